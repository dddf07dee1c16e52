---
# Three nodes with generated secrets, and an agent on a host of its own.
rocinante:
  vars:
    rocinante_datacenter: dc1
  hosts:
    dc1a: {ansible_host: 10.81.1.11}
    dc1b: {ansible_host: 10.81.1.12}
    dc1c: {ansible_host: 10.81.1.13}
rate_limits:
  hosts:
    dc1d: {ansible_host: 10.81.1.14}
