"""`rocinante agent conntrack`: replicates the connection tracking table of a Linux gateway to the other gateways.

| Modules | Purpose |
| --- | --- |
| agent, gateway, readiness | the process and its event loop; the replication loop; what it is ready for |
| role_switch, table_scanner, cluster_sync | its three jobs: takeovers, scans, and the exchange with the cluster |
| roles, replication_scope | which connections a gateway may install, replace and end; which are replicated at all |
| local_flows, flow_table, flow | the mirror of the local kernel's connections, which consists of the next six parts |
| traffic | the packet counters, and whether this gateway carries a flow |
| new_flows, write_queue | which entries the cluster needs; those not yet written |
| flow_removals, orphans | what the removal of an entry means for the other gateways; what that of a record means here |
| copies | the other gateways' records of local flows, and the lifetime of their copies |
| sharing_policy, sync_delay, flood | how promptly new flows are shared; delaying them; sharing only the assured ones |
| local_balancer | the interface to agents/gateway |
| remote_flows, cluster_view | the other gateways' connections, and the watch that delivers them |
| installer, timeout_refresh | installing remote flows in the kernel, and maintaining their policy timeouts |
| flow_poller | renewing UDP flows while the scans are late |
| helper_monitor | finding the sequence number adjustments of NAT helpers, which cause no event |
| packet_hold | delaying a connection's first reply until its flow is committed |
| record_conversion, backend_field | conversion between conntrack entries and flow records; the backend in a record |
| consistency_check, metrics | replication coverage; the agent's metrics |
| saved_state | state that survives an agent restart |
| ctnetlink, netlink, request_encoder, entry | access to the conntrack table, and its netlink messages |
| dump_decoder, event_filter, obsolete_events | skipping closed entries, needless events, and replaced ones |
| event_pacing, poll_set | reading events in batches; waiting for input |
| addresses, sysctl, table_usage | the host's IP addresses; kernel settings; the warning before the table is full |
"""

__all__: list[str] = []
