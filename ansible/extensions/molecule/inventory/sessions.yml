---
# One node with an affinity agent, so an upgrade is also an outage of the cluster.
rocinante:
  vars:
    rocinante_datacenter: dc1
    rocinante_allow_downtime: true
  hosts:
    dc1a: {ansible_host: 10.81.1.11}
sticky_sessions:
  hosts:
    dc1a: {}
