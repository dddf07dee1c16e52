---
# Two datacenters: three nodes, and one. The active gateway comes first, and the standby has no node. dc1c is their client.
rocinante:
  vars:
    rocinante_tokens: [anonymous]
  children:
    dc1:
      vars:
        rocinante_datacenter: dc1
      hosts:
        dc1a: {ansible_host: 10.81.1.11}
        dc1b: {ansible_host: 10.81.1.12}
        dc1c: {ansible_host: 10.81.1.13}
    dc2:
      vars:
        rocinante_datacenter: dc2
      hosts:
        dc2a: {ansible_host: 10.81.2.11}
gateways:
  vars:
    rocinante_datacenter: dc1
    gateway_interface: eth0
    rocinante_gateway_addresses:
      - {address: 10.81.1.5/24, interface: eth0}
  hosts:
    dc1a: {gateway_priority: 110}
    dc1d: {ansible_host: 10.81.1.14}
