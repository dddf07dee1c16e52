---
rocinante_gateway_group: edge
rocinante_gateway_addresses:
  - {address: 192.0.2.1/24, interface: eth0}
  - {address: 198.51.100.1/24, interface: eth1}
rocinante_gateway_services:
  mqtt:
    protocol: tcp
    listen: 192.0.2.1:1883
    backends:
      - {group: brokers, port: 1883}
