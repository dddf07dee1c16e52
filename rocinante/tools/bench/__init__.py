"""`rocinante bench`: load generators, and the clusters and other programs that are measured.

options   how a benchmark declares its options       throughput, lookup, watch, mirror, keys   of one cluster
running   a cluster under load, and its stages       failover, restart, link                   of clusters that lose
crew      processes that make load                                                             nodes, or have links
load      closed and open loops of calls             gateways, sticks, limit                   of the agents
flows     the load that writes flows                 records, traffic                          the flows of all loads
figures   percentiles, the nodes' metrics, reports   clusters                                  what is started

All load comes by gRPC, so it measures what any client would see.
"""

__all__: list[str] = []
