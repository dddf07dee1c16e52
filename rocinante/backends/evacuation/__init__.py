"""Moves the traffic of gateways and directors on request (docs/internals/evacuation.md). Performs no I/O.

A *place* is a host or a datacenter. A *move* is its evacuation, its return, or a drill that does both.

    records      what the cluster stores: the running moves, the evacuated places, and the last verifications
    traffic      what a balancer measures in one second, and the comparison of those measurements
    run          the steps of one move, which the node that accepted the request performs
    fleet        the balancers that take part in a move, as that node sees them
    measurements collects their measurements for that node
    messages     the results as text
    follower     decides on a balancer whether it is evacuated now
"""

__all__: list[str] = []
