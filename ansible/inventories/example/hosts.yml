---
# Two datacenters of three nodes. A datacenter is a group below `rocinante` that sets rocinante_datacenter.
# The addresses are reserved for documentation: the playbooks refuse to run until you replace them.
rocinante:
  children:
    dc1:
      vars:
        rocinante_datacenter: dc1
      hosts:
        dc1a: {ansible_host: 192.0.2.11}
        dc1b: {ansible_host: 192.0.2.12}
        dc1c: {ansible_host: 192.0.2.13}
    dc2:
      vars:
        rocinante_datacenter: dc2
      hosts:
        dc2a: {ansible_host: 198.51.100.11}
        dc2b: {ansible_host: 198.51.100.12}
        dc2c: {ansible_host: 198.51.100.13}
# The hosts of the agents: also rocinante_gateways, rocinante_directors, rocinante_load_balancers, rocinante_rate_limits
# and rocinante_sniffers. ../application has agents with their services.
rocinante_sticky_sessions:
  hosts: {}
