"""Balances the TCP and UDP services of a file in the kernel, for the conntrack and IPVS agents.

A *data plane* is the part that forwards packets, such as an nftables table. A *plan* is what it must do. All decisions
come from the affinity agent's pool and selection, so every balancer follows the same rules.

data_plane   the plan, and the interface that each agent implements
"""

__all__: list[str] = []
