---
# A node, a backend and the standby gateway. vrrp_active.yml adds the other gateway.
all:
  vars:
    lab_service: 10.81.1.5
rocinante:
  vars: {rocinante_datacenter: dc1, rocinante_allow_downtime: true, rocinante_tokens: [anonymous]}
  hosts:
    dc1a: {ansible_host: 10.81.1.11}
rocinante_gateways:
  vars:
    rocinante_gateway_addresses: [{address: 10.81.1.5/24, interface: eth0}]
    rocinante_gateway_services:
      stream: {protocol: tcp, listen: "10.81.1.5:7000", backends: [{group: app, port: 7000}]}
      datagram: {protocol: udp, listen: "10.81.1.5:7000", check: {send: "?"}, backends: [{group: app, port: 7000}]}
  hosts:
    dc1c: {ansible_host: 10.81.1.13}
app:
  hosts:
    dc1d: {ansible_host: 10.81.1.14}
