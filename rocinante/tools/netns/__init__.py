"""A lab of Linux gateways in local network namespaces.

`network.py` provides the hosts and their links, `gateway.py` a standard gateway with keepalived and the agent,
`node.py` a datacenter's cluster, and `topology.py` the complete lab."""

__all__: list[str] = []
