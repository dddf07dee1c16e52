"""Mutants of the replication links between datacenters (rocinante/server, rocinante/state, rocinante/tables). Each
reproduces a kind of bug that has shipped before."""

from typing import Final

from tests.mutation.mutant import Mutant, linked_mutant, mutant

PLACES: Final = (
    linked_mutant(
        "a link resumes from its old position after the source was replaced or restored",
        "cilium #32005, nats-server #6206, patroni #1749, kafka #22248, etcd #13271",
        (
            "server/api/grpc/link_source.py",
            "            or position.incarnation != self._incarnation\n            or not "
            "self._log_contains_position(position.epoch, position.index)\n",
            "",
        ),
        (
            "server/api/grpc/link_source.py",
            "        if position.index > self._state.position.index:\n",
            "        if False:\n",
        ),
        script="tests/integration/grpc/test_link.py::test_position_from_before_source_reset_triggers_full_sync",
    ),
    linked_mutant(
        "the reported link position is ahead of the changes sent",
        "consul-replicate #29",
        (
            "server/api/grpc/link_source.py",
            "        position = self._build_log_position(index)\n",
            "        position = self._build_log_position(index + 1)\n",
        ),
        seed=10,
    ),
    linked_mutant(
        "a link import with an unexpected position is applied",
        "haproxy #1497: duplicate updates were counted twice",
        ("state/datacenter_links/apply.py", "old_link.link_position != command.expected_position", "False"),
        script="tests/unit/state/test_link_import.py::test_replayed_import_is_ignored",
    ),
)
TABLES: Final = (
    linked_mutant(
        "an incomplete full sync is treated as complete",
        "consul-replicate #82",
        (
            "state/datacenter_links/apply.py",
            "sweeping=bool(command.flags & LinkImportFlags.FULL_SYNC_DONE)",
            "sweeping=bool(command.flags)",
        ),
        script="tests/unit/state/test_link_tables.py::test_full_sync_sweeps_missing_flows_after_completion",
    ),
    linked_mutant(
        "a source that restarts empty is treated as authoritative",
        "cilium #26067",
        (
            "server/api/grpc/datacenter_link.py",
            "        if not self._state.incarnation and not is_own and origin != first_request.datacenter:\n",
            "        if False:\n",
        ),
        (
            "server/api/grpc/link_source.py",
            "return is_ahead or not self._incarnation",
            "return False",
        ),
        ("server/api/grpc/link_source.py", " or (self._prefixes and not self._incarnation):", ":"),
        script="tests/integration/grpc/test_link.py::test_newly_bootstrapped_hub_refuses_to_relay_flows",
    ),
    linked_mutant(
        "a full key sync deletes local keys that the source has never seen",
        "consul-replicate #82",
        (
            "state/replicated_keys/merge.py",
            "if frame.seen.get(local_stamp.writer, 0) >= local_stamp.sequence:",
            "if True:",
        ),
        script="tests/unit/state/test_replicated_keys.py::test_sync_from_wiped_or_partly_synced_datacenter_deletes_no_keys",
    ),
)
DELETIONS: Final = (
    linked_mutant(
        "the source retains tombstones without limit",
        "patroni #2949",
        ("tables/tombstones.py", "while log.count > count_max:", "while False:"),
        script="tests/unit/state/test_change_tracking.py::test_changes_are_unavailable_beyond_tombstone_limit",
    ),
    linked_mutant(
        "flow deletions are not replicated over links",
        "cilium #24740, KeyDB #83",
        (
            "state/datacenter_links/commands.py",
            "        elif change.kind is FlowChangeKind.DELETE:\n",
            "        elif False:\n",
        ),
        script="tests/unit/state/test_link_import.py::test_replica_converges_despite_lost_and_duplicated_imports",
    ),
    linked_mutant(
        "deleted keys reappear after their tombstones are evicted",
        "cockroach #173238",
        ("state/replicated_keys/merge.py", " or prefix_state.seen.get(stamp.writer, 0) >= stamp.sequence:", ":"),
        script="tests/unit/state/test_replicated_keys.py::test_deleted_keys_stay_deleted_after_long_outage",
    ),
    linked_mutant(
        "a datacenter's own write is reapplied when it returns through a ring of links",
        "pglogical #210, kafka #22079",
        ("state/replicated_keys/merge.py", "if stamp.writer == self._keys.writer or prefix_state", "if prefix_state"),
        script="tests/unit/state/test_replicated_keys.py::test_deleted_keys_stay_deleted_after_long_outage",
    ),
    linked_mutant(
        "conflicting writes with equal timestamps have no tiebreaker",
        "cockroach #168541",
        (
            "state/replicated_keys/writes.py",
            'return stamp.ms, names.get(stamp.writer, ""), stamp.writer, stamp.sequence',
            'return stamp.ms, "", 0, 0',
        ),
        script="tests/unit/state/test_replicated_keys.py::test_simultaneous_writes_resolve_by_datacenter_name",
    ),
)
LARGE: Final = (
    linked_mutant(
        "a remote write ignores a pending bulk deletion of its key",
        "found here: a deleted value reappears in only one datacenter",
        (
            "state/replicated_keys/keys.py",
            "            if bulk is not None:\n                bulk.tombstone_key(key)\n",
            "",
        ),
        script="tests/unit/state/test_replicated_bulk_delete.py::test_remote_write_is_ordered_against_pending_deletion",
    ),
    linked_mutant(
        "a delayed bulk deletion step removes the version stamp of a rewritten key",
        "found here: the nodes of a cluster diverge",
        ("state/replicated_keys/prefix_versions.py", " and key not in self._stamped_keys]", "]"),
        script="tests/unit/state/test_replicated_bulk_delete.py::test_replicas_converge_regardless_of_step_timing[0]",
    ),
    linked_mutant(
        "a full sync omits pending bulk deletions",
        "found here: a deleted value remains in a datacenter that was disconnected",
        ("state/datacenter_links/export.py", "while self._state.store.run_deletion_step():", "while False:"),
        script="tests/unit/state/test_replicated_bulk_delete.py::test_full_sync_includes_pending_deletions",
    ),
    linked_mutant(
        "evicted bulk deletion tombstones do not use their latest timestamp",
        "found here: datacenters diverge after a clock ran ahead",
        ("state/replicated_keys/keys.py", "        self.latest_ms = max(self.latest_ms, stamp.ms)\n", ""),
        script="tests/unit/state/test_replicated_bulk_delete.py::test_datacenters_converge_after_evicting_tombstone_with_clock_skew",
    ),
    linked_mutant(
        "the cluster incarnation is set before pending bulk deletions finish",
        "found here: the nodes of a cluster diverge",
        (
            "state/applier.py",
            "        self._state.store.finish_deletions()\n        links.incarnation = incarnation\n",
            "        links.incarnation = incarnation\n",
        ),
        script="tests/unit/state/test_replicated_bulk_delete.py::test_replicas_match_if_incarnation_or_prefixes_change_during_deletion[48]",
    ),
    linked_mutant(
        "the link position is sent before the last chunk of a bulk deletion",
        "found here: the remaining deletions are lost if the link disconnects",
        (
            "server/api/grpc/link_source.py",
            "Response(mode=Response.CHANGED, now_ms=now_ms, changes=changes, records=records)",
            "Response(place=self._build_log_position(index), now_ms=now_ms, changes=changes, records=records)",
        ),
        script="tests/integration/grpc/test_link.py::test_large_delete_is_chunked_without_delaying_flows",
    ),
)
TIME: Final = (
    linked_mutant(
        "replicated flows expire by the local clock instead of the source's clock",
        "hazelcast #5457",
        (
            "tables/datacenter_links.py",
            "if import_state is None or not now_ms or not import_state.source_ms:",
            "if True:",
        ),
        script="tests/unit/state/test_link_import.py::test_imported_flows_get_expiry_grace_period_if_source_is_unresponsive",
    ),
    linked_mutant(
        "a link does not restart when a node regains leadership",
        "consul #12295",
        (
            "server/datacenter_links/manager.py",
            "        self._running_subscribers.pop(name).task.cancel()\n",
            "        self._running_subscribers[name].task.cancel()\n",
        ),
        script="tests/integration/links/test_leader_change.py::test_replication_client_runs_only_on_leader",
    ),
    linked_mutant(
        "a stalled link stream never times out",
        "etcd #9569",
        (
            "server/datacenter_links/import_stream.py",
            "async with asyncio.timeout(_STALL_TIMEOUT_S):",
            "async with asyncio.timeout(None):",
        ),
        script="tests/integration/links/test_source_selection.py::test_subscriber_switches_away_from_unresponsive_source_node",
    ),
    linked_mutant(
        "the reported lag does not grow while a link is stalled",
        "milvus #46116, cloudnative-pg #2003",
        ("server/datacenter_links/progress.py", "(idle_ms if is_late else 0)", "0"),
        script="tests/unit/server/datacenter_links/test_lag.py::test_lag_grows_for_unresponsive_source_but_not_for_idle_source",
    ),
)


def _failover_bug(name: str, seed: int, *patches: tuple[str, str, str]) -> Mutant:
    """Defines a mutant that reverts the fix for a bug in a release. The failover oracle must detect it."""
    return mutant(name, "found here", *patches, seed=seed)._replace(simulator="failover")


FAILOVER: Final = (
    _failover_bug(
        "recovery uses only the first datacenter that responds",
        14,
        (
            "state/datacenter_links/export.py",
            "return not positions or any(",
            "return not positions or (links.incarnation and not links.history.find_fork_point(replica)) or any(",
        ),
    ),
    _failover_bug(
        "flow writes are ordered by wall clock instead of causally",
        2,
        ("state/flow_causal_order.py", "if tables.causal_links and tables.links.imports else", "if False else"),
        ("server/node/node.py", "now_ms(), self._state.links.max_skew_ms)", "now_ms(), 0)"),
    ),
    _failover_bug(
        "a renewal is ordered like any other write",
        8,
        ("state/cluster_versions.py", "neutral_renewals=True", "neutral_renewals=False"),
    ),
    _failover_bug(
        "a rewound log is not detected",
        4,
        (
            "state/datacenter_links/export.py",
            "return not positions or any(",
            "return not positions or links.history.find_fork_point(replica) is not None or any(",
        ),
    ),
    _failover_bug(
        "recovery keeps flows from a backup that have since ended",
        2,
        ("state/datacenter_links/recovery.py", "        outdated |= store.are_stale(rows)\n", "        pass\n"),
        (
            "state/datacenter_links/export.py",
            "self._state.cluster_version.causal_links and tables.tombstones.has_origin(origin)",
            "False",
        ),
        ("state/datacenter_links/apply.py", "end_revived_records(tables, origin, deleted, changes)", "pass"),
    ),
)
LINKS: Final = (*PLACES, *TABLES, *DELETIONS, *LARGE, *TIME, *FAILOVER)
