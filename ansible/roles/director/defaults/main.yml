---
director_addresses: []
director_unicast_peers: []
director_services: ""
director_method: nat
director_virtual_servers: ""
director_interface: "{{ ansible_facts.default_ipv4.interface | default('eth0') }}"
director_priority: 100
director_router_id: 52
director_group: ipvs
director_options: ""
