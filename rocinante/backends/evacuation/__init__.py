"""Moves the traffic of gateways and directors on request (docs/internals/evacuation.md). Performs no I/O.

A *place* is a host or a datacenter. A *move* is its evacuation, its return, or a drill that does both. Each of those
directions is a *leg*.

| Modules | Purpose |
| --- | --- |
| records, state_copies | what the cluster stores about moves and places; the copy of a state for each service |
| follower, handover | whether a balancer is evacuated now; whether it gives back what an abandoned move has brought |
| window | what a balancer reports about its traffic |
| run, request_check | the steps of one move, on the node that accepted the request; whether it can begin |
| fleet, measurements, connections | the balancers that take part; their reports; the history of each connection |
| findings, connection_verdict, rate_verdict | what the traffic of one service shows, at gateways and at directors |
| new_connections | the same for the connections that begin during a move |
| verdict, aftermath | how a leg ends; what a failed one has cost |
| messages | the results as text |
"""

__all__: list[str] = []
