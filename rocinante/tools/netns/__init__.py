"""Linux gateways in network namespaces of this machine: `network.py` has the hosts and cables, `gateway.py` a stock
gateway with keepalived and the agent, `topology.py` the stage with all of them.
"""

__all__: list[str] = []
