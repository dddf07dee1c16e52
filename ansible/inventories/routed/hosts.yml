---
# Two routed datacenters, each with its own cluster, gateways and MQTT brokers. Connections survive a move between them.
# The routers need a WAN and a backup path for it, such as a tunnel between their uplinks (docs/ansible/gateways.md).
# The addresses are reserved for documentation: the playbooks refuse to run until you replace them.
all:
  vars:
    rocinante_cluster: example
    rocinante_package: rocinante.deb
rocinante:
  hosts:
    dc1-node1: {ansible_host: 192.0.2.11}
    dc1-node2: {ansible_host: 192.0.2.12}
    dc1-node3: {ansible_host: 192.0.2.13}
    dc2-node1: {ansible_host: 198.51.100.11}
    dc2-node2: {ansible_host: 198.51.100.12}
    dc2-node3: {ansible_host: 198.51.100.13}
rocinante_gateways:
  vars:
    # Both datacenters have the same names and listen addresses, but their own backends.
    rocinante_gateway_services:
      mqtt:
        protocol: tcp
        listen: 203.0.113.1:1883
        failover: true  # without a usable backend, use those of the other datacenter
        backends:
          - {group: "{{ rocinante_datacenter }}_brokers", port: 1883}
    rocinante_gateway_bgp:
      as: 65010
      neighbors: "{{ routers }}"
      # The networks of the listen addresses and of all return addresses. Nothing else is announced.
      networks: [203.0.113.0/24, 10.255.0.0/16]
  hosts:
    # A return address is on no interface. BGP routes it to its gateway.
    dc1-gateway1: {ansible_host: 192.0.2.21, rocinante_gateway_return_addresses: [10.255.1.16/28]}
    dc1-gateway2: {ansible_host: 192.0.2.22, rocinante_gateway_return_addresses: [10.255.1.32/28]}
    dc2-gateway1: {ansible_host: 198.51.100.21, rocinante_gateway_return_addresses: [10.255.2.16/28]}
    dc2-gateway2: {ansible_host: 198.51.100.22, rocinante_gateway_return_addresses: [10.255.2.32/28]}
dc1:
  vars:
    rocinante_datacenter: dc1
    routers: [{address: 192.0.2.1, as: 65001}]
  hosts:
    dc1-node[1:3]: {}
    dc1-gateway[1:2]: {}
dc2:
  vars:
    rocinante_datacenter: dc2
    routers: [{address: 198.51.100.1, as: 65002}]
  hosts:
    dc2-node[1:3]: {}
    dc2-gateway[1:2]: {}
# The backends. The collection reads their addresses, and never connects to them.
dc1_brokers:
  hosts:
    dc1-broker1: {ansible_host: 192.0.2.131}
    dc1-broker2: {ansible_host: 192.0.2.132}
dc2_brokers:
  hosts:
    dc2-broker1: {ansible_host: 198.51.100.131}
    dc2-broker2: {ansible_host: 198.51.100.132}
