"""`rocinante agent ipvs`: replicates the connection table of an IPVS director to the other directors.

The agent talks to the kernel's two sync daemons on the loopback interface. The master daemon reports local connections,
and the backup daemon installs those of other directors. Neither needs a privilege.

| Modules | Purpose |
| --- | --- |
| agent, metrics | the process, its event loop and its readiness; its metrics |
| connection_table | which record of a connection wins, and what is written to the cluster or sent to the kernel |
| sync_protocol, record_conversion | the daemons' datagrams; conversion between their entries and flow records |
| sync_sockets | receiving from the master daemon, and paced sending to the backup daemon |
| kernel_state | the kernel's services, connections, sockets and settings in /proc |
| services, server_changes | the kernel's services and real servers; what happens to the records when those change |
| data_plane | with a services file: applies the balancer's plan through keepalived, and confirms it in the kernel |
| server_plan, server_counts | the real servers that a plan requires; their open connections |
| holding_service | how the TCP connections of a dead real server outlast its removal |
| keepalived_config, track_files | keepalived's virtual servers; the files through which they follow the agent |
| host_setup | the privileged preparation of a director: sysctls, firewall rules and sync daemons |
"""

__all__: list[str] = []
