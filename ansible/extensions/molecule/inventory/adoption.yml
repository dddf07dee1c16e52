---
# An inventory of the previous release, with three nodes and an agent on a host without a node.
rocinante:
  vars:
    rocinante_datacenter: dc1
    rocinante_secure: true
    rocinante_tls_directory: "{{ lab_directory }}/certificates"
  hosts:
    dc1a: {ansible_host: 10.81.1.11}
    dc1b: {ansible_host: 10.81.1.12}
    dc1c: {ansible_host: 10.81.1.13}
rocinante_rate_limits:
  hosts:
    dc1d: {ansible_host: 10.81.1.14}
