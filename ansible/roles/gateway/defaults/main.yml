---
gateway_addresses: []
gateway_manage_keepalived: true
gateway_unicast_peers: []
gateway_return_addresses: []
gateway_bgp: {}
gateway_interface: "{{ ansible_facts.default_ipv4.interface | default('eth0') }}"
gateway_priority: 100
gateway_router_id: 51
gateway_advert_seconds: 0.1
gateway_services: ""
gateway_install: "{{ 'always' if gateway_services else 'on-takeover' }}"
gateway_group: ""
gateway_sync_delay: ""
gateway_options: ""
