---
# One node with a rate limit agent.
rocinante:
  vars:
    rocinante_datacenter: dc1
    rocinante_allow_downtime: true
  hosts:
    dc1a: {ansible_host: 10.81.1.11}
rate_limits:
  hosts:
    dc1a:
