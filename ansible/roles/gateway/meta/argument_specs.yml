---
argument_specs:
  main:
    short_description: Configures a host as a gateway with connection failover
    description:
      - Configures the kernel, the conntrack agent, keepalived and BIRD. If it enables forwarding for services,
        the host forwards only their flows.
      - Refuses a change that leaves a working service without a backend, and restores a host that fails its checks.
    options:
      gateway_addresses:
        type: list
        elements: dict
        default: []
        description: The virtual IPv4 addresses that fail over between the gateways. Required without gateway_return_addresses.
        options:
          address:
            type: str
            required: true
            description: The address with its prefix length, such as 192.0.2.1/24.
          interface:
            type: str
            required: true
            description: The interface that carries the address.
      gateway_manage_keepalived:
        type: bool
        default: true
        description: Whether the role installs and configures keepalived. Otherwise you move gateway_addresses yourself.
      gateway_unicast_peers:
        type: list
        elements: str
        default: []
        description: The own addresses of all gateways on the VRRP interface, for a network without multicast.
      gateway_return_addresses:
        type: list
        elements: str
        default: []
        description: >-
          The source addresses of the flows that this gateway balances: at most one address or prefix for IPv4, and one for IPv6.
          A prefix has up to 16 addresses.
      gateway_bgp:
        type: dict
        default: {}
        description: >-
          Makes the role install and configure BIRD. The keys are C(as), C(neighbors) with the C(address) and C(as) of each router,
          the C(networks) of all listen and return addresses, and optionally C(router_id).
      gateway_interface:
        type: str
        default: "{{ ansible_facts.default_ipv4.interface | default('eth0') }}"
        description: The interface for VRRP advertisements.
      gateway_priority:
        type: int
        default: 100
        description: The VRRP priority, from 1 to 150 and unique per gateway. The ready gateway with the highest priority holds the addresses.
      gateway_router_id:
        type: int
        default: 51
        description: Keepalived's virtual_router_id. It must be the same for these gateways and otherwise unique in their network.
      gateway_advert_seconds:
        type: float
        default: 0.1
        description: The VRRP advertisement interval. Another gateway takes over after three intervals.
      gateway_services:
        type: raw
        default: ""
        description: >-
          The TCP and UDP services that the gateway balances: a mapping from their names to their settings, or the path of
          a services file on the control machine. Invalid services are rejected. If empty, the gateway balances nothing.
      gateway_install:
        type: str
        choices: [on-takeover, always]
        default: "{{ 'always' if gateway_services else 'on-takeover' }}"
        description: When the flows of the other gateways are installed in the kernel. The UDP clients of services need C(always).
      gateway_group:
        type: str
        default: ""
        description: >-
          The gateway group, for a cluster with gateways at several sites. Connections fail over only within a group.
      gateway_sync_delay:
        type: str
        default: ""
        description: >-
          A duration such as C(1s). The gateway then shares only the flows that outlive it, which saves CPU time, and a failure
          loses the younger ones. It needs gateway_addresses or gateway_return_addresses. If empty, each flow is shared at once.
      gateway_options:
        type: str
        default: ""
        description: Additional options of `rocinante agent conntrack`.
