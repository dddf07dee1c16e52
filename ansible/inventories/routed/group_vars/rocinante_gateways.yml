---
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
