"""Balances the TCP and UDP services of a file in the kernel, for the conntrack and IPVS agents.

A *data plane* is the part that forwards packets, such as an nftables table. A *plan* is what it must do. All decisions
come from the affinity agent's pool and selection, so every balancer follows the same rules.

agent          adds the balancer to the conntrack or IPVS agent
runner         its thread, its services and their reloads
config         the services of a file that the kernel can serve
planner        derives a service's plan from its pool
service_rules  tracks how far the kernel has followed that plan, for the service's report
synchronizer   applies the plans, and cuts and counts flows
data_plane     the plan, and the interface that each agent implements
serving        decides whether the host can serve, which routes it announces, and whether it may reset clients
readiness      decides whether it could take over from the others, for the reports
host           the interface through which a gateway or director supplies the facts for both
forwarding     tests whether the host may forward packets
reachability   decides whether this host has lost its path to the backends
fault_file     records why the host cannot serve, for keepalived
metrics        the balancer's metrics
"""

__all__: list[str] = []
