"""`rocinante agent conntrack --services`: balances and routes on a gateway whose flows `agents/conntrack` replicates.

| Modules | Purpose |
| --- | --- |
| agent, prerequisites | the agent with `--services`; what the host must provide for it |
| data_plane, entry_filter, tcp_reset | applying the balancer's plans; counting and cutting flows; resetting both ends |
| entry_tally | the counts of one dump |
| buckets, ruleset | which client gets which backend; the rules for that |
| nftables, nftables_socket | their table in the kernel; its netlink messages |
| return_rules, return_addresses, return_check | the rules for return addresses; the others'; the test of its own |
| return_ports | how many ports of its own are in use |
| upkeep, upkeep_thread, system_queries | maintaining those; its thread; its access to the cluster and the kernel |
| lost_connections, client_hash | recreating the entries that a takeover has lost; the kernel's hash for that |
| stalls, unanswered_flows | when a TCP connection is reset without a command; when a UDP flow leaves a dead backend |
| forward_probe, packet_injector | whether the host forwards its services' packets; how it passes its own through |
| wan_probe, packets | whether the other gateways could continue its flows; the packets of both probes |
| traffic_meter, meter_rules | the measurements during an evacuation; the rules for them |
| host | the gateway's facts for `agents/balancer/serving.py` |
| announcements, announcer | the file with the resulting routes; the process that gives them to a routing daemon |
| routes, routing_daemons | the host's routes; whether its BGP and VRRP daemons run |
"""

__all__: list[str] = []
