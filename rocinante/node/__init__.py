"""The daemon: one node of a cluster, and the process around it (`daemon.run`).

Nothing is imported here: the command runs `daemon`, which loads the rest. The files by topic:

The process
    daemon          from the command line to the exit status; signals
    systemd         readiness, status and watchdog; log lines with fields
    health          readiness and liveness, derived from the progress of reads, writes and threads
    reloading       SIGHUP and new certificates: tried, then used, or refused with an alarm
    failure         the end of a node that cannot go on, and its last words to the peers
    bounds          limits and intervals of this package
The start
    claiming        which controller this process is, and to which cluster it belongs
    early           answers at REST's port before REST can
    data_directory  finds or makes the node's data directory
    opening         from the data directory to the core, the state and the members
    recovery        a node that lost its data holds back its vote
    log_conflict    takes a node out of service whose committed log conflicts with the leader's
    restoring       data directories made from a saved snapshot (offline)
Requests and the Raft core
    node            one node, as the services see it
    replica         the Raft core with its driver, disk, peers and state machine: made and connected
    requests        whether the node takes a request; the work that waits for the driver
    proposing       writes, from the client's request to the outcome: on the leader in its log, or by forwarding
    reading         the index that each read must wait for, and the wait until this node has applied it
    driver          owns the Raft core: one turn after the other
    answers         which answers have to wait for the disk, and who sends them
    ticker          Raft's clock; it lets the driver sleep through ticks that bring about nothing
    patience        sends new entries to all followers if the first ones are slow
    leadership      hands leadership over, and replaces a leader whose process has ended
The other nodes
    receiving       messages and snapshots from peers, and their checks
    membership      the members, and which nodes the transport connects to
    switch          takes the node out of the cluster's traffic, and back
The data
    disk            writes the log: one sync for all waiting entries
    apply           runs the state machine, publishes its events, resolves the outcomes
    watch           the event history that all watchers read
    key_writer      the keys that are on the disk, written there behind the log
    snapshotter     decides when to take a snapshot, and takes it
    snapshots       the content of snapshots, as followers and backups get them
    compaction      drops the log behind a snapshot
    quotas          disk space, keys and flows: alarms, and refusals when there is no more room
Time
    cluster_clock   the cluster's time
    housekeeping    about once a second: quotas, the cluster's time, and the next round of `expiry`
    expiry          the ends of flows, leases, client sessions and entries of stick tables
    rules_upgrade   moves the cluster to newer apply rules
Reports
    reports         /metrics, the peers in /v1/status, the agents that report to this node
    backup_metrics  the schedule and the last success of this host's backups
    logview         the last log entries as lines
"""

__all__: list[str] = []
