"""`rocinante agent conntrack`: replicates the connection tracking table of a Linux gateway to the other gateways.

| Modules | Purpose |
| --- | --- |
| agent, gateway | the process and its event loop; the replication logic |
| roles, replication_scope | which connections a gateway may install, replace and end; which are replicated at all |
| local_flows, dirty_flows, flow | the local kernel's connections, and those not yet written to the cluster |
| remote_flows, cluster_view | the other gateways' connections, and the watch that delivers them |
| installer, timeout_refresh | installing remote flows in the kernel, and maintaining their policy timeouts |
| helper_monitor | finding the sequence number adjustments of NAT helpers, which cause no event |
| packet_hold | delaying a connection's first reply until its flow is committed |
| record_conversion, backend_field | conversion between conntrack entries and flow records; the backend in a record |
| consistency_check, metrics | replication coverage; the agent's metrics |
| saved_state | state that survives an agent restart |
| ctnetlink, netlink, netlink_requests, entry | access to the conntrack table, and its netlink messages |
| balancing_agent, prerequisites | the agent with `--services`; what the host must provide for it |
| data_plane, entry_filter, tcp_reset | applying the balancer's plans; counting and cutting flows; telling both ends |
| buckets, ruleset | which client gets which backend; the rules for that |
| nftables, nftables_socket | their table in the kernel; its netlink messages |
| return_rules, return_addresses, return_check | the rules for return addresses; the others'; the test of its own |
| upkeep, strays | the thread that maintains those; when a connection without an entry is reset |
| announcements, announcer | which routes the gateway should attract; the process that gives them to a routing daemon |
| addresses, routes, sysctl | the host's IP addresses; its routes; kernel settings |
"""

__all__: list[str] = []
