"""The name, type, labels and help text of each metric that a node reports. `/metrics` takes its help texts from here,
and docs/reference/metrics.md is generated from it. A test compares that page with the metrics of a running node.

The REST server declares its own metrics, in `RestMetrics`."""

from typing import Final, NamedTuple


class MetricSpec(NamedTuple):
    name: str
    type: str
    help: str
    labels: tuple[str, ...] = ()
    """The label names, without the `le` of a histogram."""


def _gauge(name: str, help_text: str, *labels: str) -> MetricSpec:
    return MetricSpec(name, "gauge", help_text, labels)


def _counter(name: str, help_text: str, *labels: str) -> MetricSpec:
    return MetricSpec(name, "counter", help_text, labels)


def _histogram(name: str, help_text: str, *labels: str) -> MetricSpec:
    return MetricSpec(name, "histogram", help_text, labels)


NODE_METRICS: Final[dict[str, tuple[MetricSpec, ...]]] = {
    "Process": (
        _gauge(
            "node_info",
            "Identity and version of this node.",
            "cluster",
            "cluster_id",
            "datacenter",
            "lineage",
            "name",
            "storage",
            "version",
        ),
        _counter(
            "log_lines_dropped_total", "Log lines dropped because standard error or the journal did not accept them."
        ),
        _gauge("node_uptime_seconds", "Time since the node started."),
        _counter("process_written_bytes_total", "Bytes that the process has written to disk."),
        _gauge("cluster_version", "The cluster version, which determines the features and the data format."),
        _gauge("upgrade_held", "1 while the cluster version is held until `rocinante upgrade finalize`."),
        _gauge("stalled", "1 while requests make no progress on this node, which makes it not ready."),
        _gauge(
            "tls_authority_ends_timestamp_seconds",
            "Unix time at which the CA of this node's certificate expires; 0 if unknown.",
        ),
        _gauge("tls_certificate_ends_timestamp_seconds", "Unix time at which this node's TLS certificate expires."),
    ),
    "Raft": (
        _counter("apply_commands_total", "Commands applied to the state machine."),
        _counter("apply_entries_total", "Log entries applied to the state machine."),
        _gauge("apply_queue", "Batches of log entries waiting to be applied."),
        _counter("cluster_clock_jumps_total", "Jumps of this host's wall clock relative to the cluster time."),
        _gauge("cluster_clock_offset_seconds", "Time by which this host's wall clock is ahead of the cluster time."),
        _gauge("cluster_voters", "Number of voting members of the cluster."),
        _gauge("cluster_voters_connected", "Voters that this node is connected to, including itself if it is a voter."),
        _gauge("raft_applied_index", "Last log index applied to the state machine."),
        _gauge("raft_commit_index", "Last log index known to be committed."),
        _counter("raft_elections_total", "Elections started by this node."),
        _gauge("raft_first_index", "First index still retained in this node's log."),
        _gauge("raft_has_leader", "1 if this node knows a leader."),
        _gauge("raft_is_leader", "1 if this node is the leader."),
        _gauge("raft_last_index", "Last index of this node's log."),
        _counter("raft_leader_changes_total", "Leader changes seen by this node."),
        _gauge("raft_leader_silent_seconds", "Time since the last message from the leader."),
        _counter(
            "raft_messages_ignored_total",
            "Raft messages ignored because they were stale or did not apply to this node's state.",
        ),
        _gauge("raft_persisted_index", "Last log index that is synced to this node's disk."),
        _counter(
            "raft_read_rounds_total", "Heartbeat rounds that confirmed linearizable reads; one round serves many reads."
        ),
        _gauge("raft_role", "1 for the current Raft role of this node, 0 for the other roles.", "role"),
        _gauge("raft_snapshot_index", "Log index of the latest snapshot."),
        _gauge("raft_term", "Current Raft term."),
        _counter("raft_ticks_skipped_total", "Raft ticks skipped because the driver loop was late."),
        _counter("raft_turns_total", "Iterations of the Raft driver loop."),
        _gauge("raft_uncommitted_bytes", "Size of the leader's uncommitted log entries."),
        _counter(
            "raft_votes_withheld_total", "Votes withheld because this node started without data and has not caught up."
        ),
    ),
    "Peers": (
        _counter("peer_batches_total", "Batches of messages sent to a peer.", "channel", "peer"),
        _gauge("peer_connected", "1 if this node is connected to the peer.", "peer"),
        _counter("peer_connects_total", "Connections established to a peer.", "channel", "peer"),
        _counter("peer_dropped_total", "Messages to a peer dropped because its queue was full.", "channel", "peer"),
        _gauge("peer_heard_seconds", "Time since the last message from the peer; NaN if none was received.", "peer"),
        _gauge("peer_lag_entries", "Number of log entries by which the peer lags.", "peer"),
        _counter("peer_malformed_total", "Messages from peers that could not be parsed."),
        _counter(
            "peer_messages_unsent_total", "Messages to peers that were not sent because no channel could accept them."
        ),
        _gauge("peer_queue", "Messages queued for a channel to a peer.", "channel", "peer"),
        _counter(
            "peer_refused_total", "Peer streams and messages rejected because of a cluster, ID or protocol mismatch."
        ),
        _counter("peer_sent_bytes_total", "Bytes sent to a peer.", "channel", "peer"),
    ),
    "Proposals": (
        _counter("forwards_refused_total", "Proposals forwarded by other nodes that this node could not append."),
        _gauge("ingress_bytes", "Size of the client proposals waiting in the ingress buffer."),
        _counter(
            "ingress_messages_dropped_total",
            "Peer messages dropped because the ingress buffer was full; Raft resends them.",
        ),
        _gauge("ingress_proposals", "Client proposals waiting in the ingress buffer."),
        _gauge("ingress_reads", "Linearizable reads waiting for their read index."),
        _counter("ingress_refused_total", "Proposals and reads rejected because a buffer was full."),
        _counter("proposal_entries_total", "Log entries into which this node batched proposals."),
        _counter("proposals_forwarded_total", "Proposals forwarded to the leader."),
        _counter("proposals_resolved_total", "Proposals whose outcome was returned to the client."),
        _counter("proposals_retried_total", "Proposals retried, for example after a leader change."),
        _counter("proposals_unknown_total", "Proposals that timed out before their outcome was known."),
        _gauge("proposals_waiting", "Proposals whose outcome is not known yet."),
        _counter(
            "room_refused_total", "Writes rejected because a state size limit or the disk space limit was reached."
        ),
    ),
    "Storage and backups": (
        _gauge(
            "backup_last_success_timestamp_seconds",
            "Unix time of this host's last verified backup; 0 if there is none.",
        ),
        _gauge("backup_max_age_seconds", "Age at which this host's last backup is overdue."),
        _gauge("backup_scheduled", "1 while rocinante-backup.timer is enabled on this host."),
        _gauge("storage_alarms", "Number of active alarms, such as a nearly full disk."),
        _counter("storage_entries_total", "Log entries written."),
        _counter("storage_entry_bytes_total", "Bytes of log entries written."),
        _gauge(
            "storage_free_bytes",
            "Free space on the data directory's file system, including space the node holds for later use.",
        ),
        _gauge("storage_free_inodes", "Free inodes on the data directory's file system; each file needs one."),
        _histogram("storage_key_write_seconds", "Duration of a write of changed keys to the on-disk key store."),
        _gauge("storage_log_bytes", "Size of the log, on disk or in memory."),
        _gauge("storage_queue", "Writes waiting for the disk."),
        _gauge("storage_reserve_bytes", "Free disk space below which writes are rejected (storage.diskReserveBytes)."),
        _gauge("storage_snapshot_bytes", "Size of the snapshots on disk."),
        _gauge("storage_snapshot_last_seconds", "Duration of the last snapshot."),
        _counter("storage_snapshots_taken_total", "Snapshots taken by this node."),
        _gauge("storage_sync_pending_seconds", "Age of the oldest pending log sync; 0 if there is none."),
        _histogram("storage_sync_seconds", "Duration of a synced write to the write-ahead log."),
        _counter("storage_writes_total", "Synced writes to the write-ahead log."),
    ),
    "Stored data": (
        _gauge("flow_bytes_max", "Configured limit flows.maxBytes."),
        _counter("flow_expire_commands_total", "Flow expiry commands that this node proposed as the leader."),
        _gauge("flow_records", "Flow records in the table, across all origins."),
        _gauge("flow_records_max", "Configured limit flows.max."),
        _counter("flow_records_written_total", "Flow records in applied batches; reset by a snapshot from the leader."),
        _counter("flow_released_bytes_total", "Memory of emptied flow tables that was released to the kernel."),
        _gauge("kv_bytes_max", "Configured limit limits.keyBytes, which applies to state_kv_bytes."),
        _gauge("kv_keys", "Current number of keys."),
        _gauge("kv_revision", "Revision of the key-value store."),
        _gauge("state_flow_bytes", "Size of the flow records, as counted against flows.maxBytes."),
        _gauge("state_flow_origins", "Datacenters that own flow records."),
        _gauge("state_flows", "Flow records in the state machine."),
        _gauge("state_keys", "Keys in the state machine."),
        _gauge("state_kv_bytes", "Size of all keys and values, including past versions."),
        _gauge("state_kv_history", "Key versions retained for past revisions."),
        _gauge("state_leases", "Number of etcd leases."),
        _gauge("state_session_result_bytes", "Size of the results cached for client retries."),
        _gauge("state_session_results", "Results cached for client retries."),
        _gauge("state_sessions", "Number of client sessions."),
        _gauge("state_stick_bytes", "Approximate size of the stick tables."),
        _gauge("state_stick_entries", "Number of stick table entries."),
        _gauge("state_stick_tables", "Number of stick tables, counted once per source."),
        _counter("stick_entries_written_total", "Stick table entries applied; reset by a snapshot from the leader."),
        _counter("stick_expire_commands_total", "Stick table expiry commands that this node proposed as the leader."),
    ),
    "Requests": (
        _counter(
            "connections_refused_total", "Client connections closed because the process ran out of file descriptors."
        ),
        _gauge("grpc_enabled", "1 if the gRPC interface is enabled."),
        _histogram(
            "grpc_request_duration_seconds", "Duration of a gRPC request, or lifetime of a stream, by method.", "method"
        ),
        _counter(
            "grpc_requests_handled_total", "gRPC requests completed, by method and status code.", "code", "method"
        ),
        _gauge("grpc_requests_in_flight", "gRPC requests currently being processed, by method.", "method"),
        _counter("grpc_requests_refused_not_ready_total", "gRPC requests rejected because the node was not ready."),
        _counter("grpc_requests_started_total", "gRPC requests started, by method.", "method"),
        _counter(
            "requests_denied_total", "gRPC and REST requests from authenticated callers that lacked the permission."
        ),
        _counter("requests_unauthenticated_total", "gRPC and REST requests without a valid access token."),
        _gauge("rest_queue_depth", "REST requests waiting for a worker thread."),
        _counter("watch_fell_behind_total", "Watches closed because the client was too slow."),
        _gauge("watch_watchers", "Watches currently open."),
    ),
    "Links": (
        _counter(
            "link_bytes_total",
            "Bytes of changes received from a remote datacenter; reset on leader change.",
            "datacenter",
        ),
        _gauge(
            "link_clock_skew_seconds",
            "Time by which a remote datacenter's clock is ahead; negative if it is behind.",
            "datacenter",
        ),
        _counter(
            "link_conflicts_total",
            "Key writes from a remote datacenter that were concurrent with a local write.",
            "datacenter",
        ),
        _gauge(
            "link_diverged", "1 while the replica of a remote datacenter's flows differs from its source.", "datacenter"
        ),
        _gauge("link_duplicated", "1 while two running clusters claim to be the same remote datacenter.", "datacenter"),
        _gauge("link_flows", "Flow records of a remote datacenter that are stored locally.", "datacenter"),
        _counter(
            "link_full_syncs_total",
            "Full syncs received from a remote datacenter; reset on leader change.",
            "datacenter",
        ),
        _gauge(
            "link_lag_records", "Approximate number of a remote datacenter's writes not yet received.", "datacenter"
        ),
        _gauge(
            "link_lag_seconds",
            "Replication lag of a remote datacenter's flows, including buffering and network time.",
            "datacenter",
        ),
        _counter(
            "link_mismatches_total",
            "Digest comparisons that found a difference between the replica and its source.",
            "datacenter",
        ),
        _gauge(
            "link_mode",
            "1 for the current state of the link from a remote datacenter, 0 for the other states.",
            "datacenter",
            "mode",
        ),
        _gauge(
            "link_out_lag_seconds",
            "Time by which a remote datacenter lags behind this datacenter's flows.",
            "datacenter",
        ),
        _counter(
            "link_records_total",
            "Flow records received from a remote datacenter; reset on leader change.",
            "datacenter",
        ),
        _counter("link_refused_total", "Invalid changes from a remote datacenter that were skipped.", "datacenter"),
        _counter(
            "link_verifications_total",
            "Digest comparisons of a remote datacenter's flows with their local replica.",
            "datacenter",
        ),
    ),
    "Load balancers": (
        _gauge(
            "backend_down",
            "1 if most observers report a backend down. `state` is the operator's.",
            "backend",
            "service",
            "state",
        ),
        _gauge("backend_drains_blocked", "1 if a service's drains will wait for a silent or stopped agent.", "service"),
        _gauge(
            "backend_last_has_deadline", "1 if a deadline will disable a service's last working backend.", "service"
        ),
        _gauge("failover_at_risk", "1 if the loss of a host or datacenter is unsafe or unknown.", "service"),
        _gauge("gateways_near_limit", "Gateways that warn of their conntrack table or their return ports.", "service"),
        _gauge("backend_failing_observers", "Agents whose last check of a backend failed.", "backend", "service"),
        _gauge("backend_sessions", "Sessions of a backend, counted once a minute.", "backend", "service"),
        _gauge(
            "backends_omitted",
            "Backends beyond the 2,000 that have metrics. Those that no balancer lists are omitted first, and failing "
            "ones last.",
            "listed",
        ),
        _gauge("backend_growth", "Largest growth factor of a backend's flows over the previous hour; 0 if below 10."),
        _counter("balancer_claims_total", "Claims of all balancers."),
        _counter("balancer_conflicts_total", "Flows for which a balancer used another backend than the others."),
        _counter("balancer_fallbacks_total", "Local choices that balancers used before the cluster confirmed them."),
        _gauge(
            "balancer_lag_seconds",
            "Age of the oldest copy of the flows among the balancers that are reporting.",
            "group",
        ),
        _gauge("balancer_recent_conflicts", "Conflicts that the balancers had in the last five minutes.", "group"),
        _gauge(
            "balancers",
            "Load balancers with a flow affinity in the whole cluster, by name and state.",
            "group",
            "state",
        ),
    ),
}
"""The metrics by topic. Their names omit the `rocinante_` prefix."""
