"""A cluster member: the Raft core connected to the disk, the peers and the state machine.

`node.Node` implements the interface that the API uses, and `replica.Replica` wires the components together.

    consensus       the driver loop around the Raft core, leadership and membership
    persistence     the WAL writer, the apply thread, snapshots and compaction
    requests        admission, proposals and linearizable reads
    maintenance     periodic work: expiry, quotas and the cluster clock
"""

__all__: list[str] = []
