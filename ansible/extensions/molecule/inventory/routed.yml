---
# Two datacenters, each with a subnet for its node and its gateways, and another for its backends.
all:
  vars:
    lab_service: 10.82.0.1
    routed_service:
      listen: "{{ lab_service }}:7000"
      balance: connection
      failover: true
      backends: [{group: "{{ rocinante_datacenter }}_app", port: "{{ routed_port | default(7000) }}"}]
rocinante:
  vars:
    rocinante_access:
      - {name: deploy, secret: deploy-0123456789abcdef, may: "backends: write"}
  hosts:
    dc1a: {ansible_host: 10.81.1.11, rocinante_datacenter: dc1}
    dc2a: {ansible_host: 10.81.3.11, rocinante_datacenter: dc2}
rocinante_gateways:
  vars:
    rocinante_datacenter: dc1
    rocinante_gateway_group: edge # the generated token then has only its zone and its services
    rocinante_gateway_bgp:
      as: 65010
      neighbors: [{address: "{{ ansible_host | regex_replace('[0-9]+$', '1') }}", as: "{{ routed_as | default(65001) }}"}]
      networks: [10.82.0.1, 10.255.0.0/16]
    rocinante_gateway_services: "{{ routed_services | combine(routed_more | default({})) }}"
    routed_services:
      stream: "{{ routed_service | combine({'protocol': 'tcp'}) }}"
      datagram: "{{ routed_service | combine({'protocol': 'udp', 'check': {'send': '?'} }) }}"
  hosts:
    dc1b: {ansible_host: 10.81.1.12, rocinante_gateway_return_addresses: [10.255.1.1]}
    dc1c: {ansible_host: 10.81.1.13, rocinante_gateway_return_addresses: [10.255.1.2]}
    dc2a: {rocinante_gateway_return_addresses: [10.255.2.1]}
dc1_app:
  hosts:
    dc1appa: {ansible_host: 10.81.2.11}
    dc1appb: {ansible_host: 10.81.2.12}
dc2_app:
  hosts:
    dc2appa: {ansible_host: 10.81.4.11}
    dc2appb: {ansible_host: 10.81.4.12}
# The host that replaces dc1a.
spare:
  hosts:
    dc1d: {ansible_host: 10.81.1.14}
