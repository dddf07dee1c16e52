---
argument_specs:
  main:
    short_description: Configures a host as an IPVS director with connection failover
    description:
      - Configures the kernel and the IPVS agent, and keepalived if director_addresses is set. See docs/ipvs.md.
      - Refuses a change that leaves a working service without a backend, and restores a host that fails its checks.
    options:
      director_addresses:
        type: list
        elements: dict
        default: []
        description: >-
          The virtual addresses that fail over between the directors. If empty, you manage keepalived and
          IP forwarding.
        options:
          address:
            type: str
            required: true
            description: The IPv4 or IPv6 address with its prefix length, such as 192.0.2.1/24.
          interface:
            type: str
            required: true
            description: The interface that carries the address.
      director_services:
        type: raw
        default: ""
        description: >-
          The TCP and UDP services whose drains and health the director follows: a mapping from their names to their
          settings, or the path of a services file on the control machine. The role generates their virtual servers.
          Without director_addresses, your own keepalived includes them from /etc/keepalived/rocinante.conf.
      director_method:
        type: str
        choices: [nat, dr, tun]
        default: nat
        description: The forwarding method of director_services, which is NAT, direct routing or IPIP tunnels.
      director_virtual_servers:
        type: str
        default: ""
        description: Your own virtual_server blocks for keepalived. director_addresses requires these or director_services.
      director_unicast_peers:
        type: list
        elements: str
        default: []
        description: The own addresses of all directors on the VRRP interface, for a network without multicast.
      director_interface:
        type: str
        default: "{{ ansible_facts.default_ipv4.interface | default('eth0') }}"
        description: The interface for VRRP advertisements.
      director_priority:
        type: int
        default: 100
        description: The VRRP priority, from 1 to 150 and unique per director. The ready director with the highest priority holds the addresses.
      director_router_id:
        type: int
        default: 52
        description: Keepalived's virtual_router_id. It must be the same for these directors and otherwise unique in their network.
      director_group:
        type: str
        default: ipvs
        description: The director group. Connections are shared only within a group.
      director_options:
        type: str
        default: ""
        description: Additional options of `rocinante agent ipvs`.
