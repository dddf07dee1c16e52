"""`rocinante agent conntrack`: replicates the connection tracking table of a Linux gateway to the other gateways.

An event takes this path. `ctnetlink` receives a batch, and `message_decoder` makes an entry of the last event of each
connection. `young_events` converts that to a record (`record_codec`), and stores it in `young_flows`. Only if the flow
has a conflict, an extension or some age does it call the rules, which begin in `local_flows`. `write_queue` collects
the records, and `cluster_sync` writes them. On another gateway, `cluster_sync` passes them to `remote_flows` and then
to `installer`, which converts them back to entries, and `request_encoder` to requests.

| Modules | Purpose |
| --- | --- |
| agent, gateway, readiness | the process and its event loop; the replication loop; what it is ready for |
| role_switch, table_scanner, cluster_sync | its three jobs: takeovers, scans, and the exchange with the cluster |
| roles, replication_scope | which connections a gateway may install, replace and end; which are replicated at all |
| flow_table | the mirror of the local kernel's connections |
| young_flows, young_events | those that have had no conflict, as bare records; their events |
| local_flows, flow | the rules for all others, which consist of the next four rows; their state |
| traffic, idle_time | the packet counters, and whether this gateway carries a flow; for how long it has had no packet |
| new_flows, write_queue | which entries the cluster needs; those not yet written |
| flow_removals, orphans | what the removal of an entry means for the other gateways; what that of a record means here |
| copies | the other gateways' records of local flows, and the lifetime of their copies |
| sharing_policy, sync_delay, flood | how promptly new flows are shared; delaying them; sharing only the assured ones |
| local_balancer, omissions | the interface to agents/gateway; its connections that are not replicated |
| remote_flows, cluster_view | the other gateways' connections, and the watch that delivers them |
| installer, timeout_refresh | installing remote flows in the kernel, and maintaining their policy timeouts |
| lookup_scan, flow_poller | a scan without the closed connections; renewing UDP flows while the scans are late |
| helper_monitor | finding the sequence number adjustments of NAT helpers, which cause no event |
| packet_hold | delaying a connection's first reply until its flow is committed |
| record_codec, record_conversion | converting between entries and flow records; comparing and merging records |
| consistency_check, metrics, table_usage | replication coverage; the agent's metrics; the warning of a full table |
| saved_state, restart_recovery | state that survives an agent restart; what happened between two agents |
| entry, entry_extensions | a conntrack entry; its optional parts |
| message_decoder, request_encoder, layout | messages to entries; entries to requests; the kernel's numbers in both |
| ctnetlink, netlink, batch_socket | access to the conntrack table; netlink in general; receiving messages in bulk |
| event_filter, event_pacing, poll_set | dropping needless events; reading the others in batches; waiting for input |
| addresses, sysctl | the host's IP addresses; kernel settings |
"""

__all__: list[str] = []
