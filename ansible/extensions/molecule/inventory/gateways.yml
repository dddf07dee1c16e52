---
# One datacenter of three nodes. Two are gateways. The third is also a client, whose route to the operator's network
# passes through them.
rocinante:
  children:
    dc1:
      vars:
        rocinante_datacenter: dc1
      hosts:
        dc1a: {ansible_host: 10.81.1.11, gateway_priority: 110}
        dc1b: {ansible_host: 10.81.1.12}
        dc1c: {ansible_host: 10.81.1.13}
gateways:
  vars:
    gateway_interface: eth0
    gateway_addresses:
      - {address: 10.81.1.5/24, interface: eth0}
  hosts:
    dc1a: {}
    dc1b: {}
