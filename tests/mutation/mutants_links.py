"""Bugs in links between datacenters (rocinante/server/datacenter_links, services/link*.py, state/): each kind was
shipped once."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, linked_mutant, mutant

PLACES: Final = (
    linked_mutant(
        "a source that was replaced or restored is read on from the old place",
        "cilium #32005, nats-server #6206, patroni #1749, kafka #22248, etcd #13271",
        (
            "server/api/grpc/link_export.py",
            "            or position.incarnation != self._incarnation\n            or not "
            "self._log_contains_position(position.epoch, position.index)\n",
            "",
        ),
        (
            "server/api/grpc/link_export.py",
            "        if position.index > self._state.position.index:\n",
            "        if False:\n",
        ),
        script="tests/integration/grpc/test_link.py::test_position_from_other_incarnation_triggers_full_sync",
    ),
    linked_mutant(
        "the place runs ahead of what was sent",
        "consul-replicate #29",
        (
            "server/api/grpc/link_export.py",
            "        position = self._build_link_position(index)\n",
            "        position = self._build_link_position(index + 1)\n",
        ),
        seed=10,
    ),
    linked_mutant(
        "a command from another place is taken",
        "haproxy #1497: what came twice counted twice",
        ("state/datacenter_links/apply.py", "old_link.link_position != command.expected_position", "False"),
        script="tests/unit/state/test_link_import.py::test_duplicate_or_out_of_position_import_is_ignored",
    ),
)
TABLES: Final = (
    linked_mutant(
        "a table that has only begun to come is taken for all there is",
        "consul-replicate #82",
        (
            "state/datacenter_links/apply.py",
            "sweeping=bool(command.flags & LinkImportFlags.FULL_SYNC_DONE)",
            "sweeping=bool(command.flags)",
        ),
        script="tests/unit/state/test_link_tables.py::test_full_sync_sweeps_missing_flows_after_completion",
    ),
    linked_mutant(
        "a source that begins empty is believed",
        "cilium #26067",
        (
            "server/api/grpc/datacenter_link.py",
            "        if not self._state.incarnation and not is_own and origin != first_request.datacenter:\n",
            "        if False:\n",
        ),
        (
            "server/api/grpc/link_export.py",
            "is_recovering = self._is_local_origin and (is_ahead or not self._incarnation)",
            "is_recovering = False",
        ),
        ("server/api/grpc/link_export.py", " or (self._prefixes and not self._incarnation)):", "):"),
        script="tests/integration/grpc/test_link.py::test_hub_without_incarnation_rejects_other_subscribers",
    ),
    linked_mutant(
        "a listing of keys is taken for all that there ever was",
        "consul-replicate #82",
        (
            "state/replicated_keys/keys.py",
            "if frame.seen.get(local_stamp.writer, 0) >= local_stamp.sequence:",
            "if True:",
        ),
        script="tests/unit/state/test_replicated_keys.py::test_empty_or_interrupted_listing_deletes_nothing",
    ),
)
DELETIONS: Final = (
    linked_mutant(
        "the source keeps a queue for who is away",
        "patroni #2949",
        ("tables/tombstones.py", "while log.count > count_max:", "while False:"),
        script="tests/unit/state/test_change_tracking.py::test_changes_are_unavailable_beyond_tombstone_limit",
    ),
    linked_mutant(
        "deletions do not travel",
        "cilium #24740, KeyDB #83",
        (
            "state/datacenter_links/commands.py",
            "        elif change.kind is FlowChangeKind.DELETE:\n",
            "        elif False:\n",
        ),
        script="tests/unit/state/test_link_import.py::test_replica_converges_despite_lost_and_duplicated_imports",
    ),
    linked_mutant(
        "the dead return when the record of their deletion is gone",
        "cockroach #173238",
        ("state/replicated_keys/keys.py", " or prefix_state.seen.get(stamp.writer, 0) >= stamp.sequence:", ":"),
        script="tests/unit/state/test_replicated_keys.py::test_deleted_keys_stay_deleted_after_long_outage",
    ),
    linked_mutant(
        "what comes back round a ring is taken for new",
        "pglogical #210, kafka #22079",
        ("state/replicated_keys/keys.py", "if stamp.writer == self.writer or prefix_state", "if prefix_state"),
        script="tests/unit/state/test_replicated_keys.py::test_deleted_keys_stay_deleted_after_long_outage",
    ),
    linked_mutant(
        "at equal times each side keeps its own",
        "cockroach #168541",
        (
            "state/replicated_keys/writes.py",
            'return stamp.ms, names.get(stamp.writer, ""), stamp.writer, stamp.sequence',
            'return stamp.ms, "", 0, 0',
        ),
        script="tests/unit/state/test_replicated_keys.py::test_name_breaks_ties_and_equal_values_never_conflict",
    ),
)
LARGE: Final = (
    linked_mutant(
        "a deletion that waits for its step is none yet",
        "found here: a value that was deleted comes back in one datacenter alone",
        (
            "state/replicated_keys/keys.py",
            "            if bulk is not None:\n                bulk.stamp_key(key)\n",
            "",
        ),
        script="tests/unit/state/test_replicated_bulk_delete.py::test_remote_write_is_ordered_against_pending_deletion",
    ),
    linked_mutant(
        "a late step takes the stamp of a key that was written again",
        "found here: nodes of one cluster differ",
        ("state/replicated_keys/prefix.py", " and key not in self._stamped_keys]", "]"),
        script="tests/unit/state/test_replicated_bulk_delete.py::test_replicas_converge_regardless_of_step_timing[0]",
    ),
    linked_mutant(
        "a whole table lacks the deletions that wait for their steps",
        "found here: a value that was deleted stays in the datacenter that was away",
        ("state/datacenter_links/export.py", "while self._state.store.run_deletion_step():", "while False:"),
        script="tests/unit/state/test_replicated_bulk_delete.py::test_full_sync_includes_pending_deletions",
    ),
    linked_mutant(
        "a large deletion is forgotten as if it had been early",
        "found here: datacenters differ after a clock was ahead",
        ("state/replicated_keys/keys.py", "        self.latest_ms = max(self.latest_ms, stamp.ms)\n", ""),
        script="tests/unit/state/test_replicated_bulk_delete.py::test_evicted_tombstones_use_their_latest_timestamp",
    ),
    linked_mutant(
        "a cluster gets its name in the middle of a large deletion",
        "found here: nodes of one cluster differ",
        (
            "state/applier.py",
            "        self._state.store.finish_deletions()\n        links.incarnation = incarnation\n",
            "        links.incarnation = incarnation\n",
        ),
        script="tests/unit/state/test_replicated_bulk_delete.py::test_incarnation_or_prefix_change_sees_all_stamps[48]",
    ),
    linked_mutant(
        "the place is told before all deletions are",
        "found here: after a break of the link, the rest of them never comes",
        (
            "server/api/grpc/link_export.py",
            "Response(mode=Response.CHANGED, now_ms=now_ms, changes=changes, records=records)",
            "Response(position=self._build_link_position(index), now_ms=now_ms, changes=changes, records=records)",
        ),
        script="tests/integration/grpc/test_link.py::test_large_delete_is_chunked_without_delaying_flows",
    ),
)
TIME: Final = (
    linked_mutant(
        "flows of another datacenter end by the time here",
        "hazelcast #5457",
        (
            "tables/datacenter_links.py",
            "if import_state is None or not now_ms or not import_state.source_ms:",
            "if True:",
        ),
        script="tests/unit/state/test_link_import.py::test_unresponsive_source_clock_pauses_for_hold_time",
    ),
    linked_mutant(
        "the link does not come back when leadership does",
        "consul #12295",
        (
            "server/datacenter_links/manager.py",
            "        self._running_pullers.pop(name).task.cancel()\n",
            "        self._running_pullers[name].task.cancel()\n",
        ),
        script="tests/integration/links/test_leader_change.py::test_puller_runs_only_while_leader",
    ),
    linked_mutant(
        "a link is alive and idle",
        "etcd #9569",
        (
            "server/datacenter_links/stream_consumer.py",
            "async with asyncio.timeout(_STALL_TIMEOUT_S):",
            "async with asyncio.timeout(None):",
        ),
        script="tests/integration/links/test_source_selection.py::test_puller_switches_away_from_unresponsive_node",
    ),
    linked_mutant(
        "a lag looks healthy while nothing moves",
        "milvus #46116, cloudnative-pg #2003",
        ("server/datacenter_links/progress.py", "(idle_ms if is_late else 0)", "0"),
        script="tests/integration/links/test_lag.py::test_lag_grows_when_unresponsive_but_not_idle",
    ),
)


def _failover_bug(name: str, seed: int, *patches: tuple[str, str, str]) -> Mutant:
    """Reverts the fix of a fault of version 0.4.0. The failover oracle must find it."""
    return mutant(name, "found here: version 0.4.0", *patches, seed=seed)._replace(simulator="failover")


FAILOVER: Final = (
    _failover_bug(
        "a full table rejects the deletions of a link",
        11,
        (
            "server/datacenter_links/stream_consumer.py",
            "not state.cluster_version.causal_links\n            and response.records",
            "response.records",
        ),
    ),
    _failover_bug(
        "a flow that was taken over counts twice",
        14,
        ("tables/flows.py", " - (self.duplicates.count if self.duplicates else 0)", ""),
    ),
    _failover_bug(
        "only the first datacenter that responds is recovered from",
        14,
        (
            "state/datacenter_links/export.py",
            "return not positions or any(",
            "return not positions or (links.incarnation and not links.history.find_fork_point(replica)) or any(",
        ),
    ),
    _failover_bug(
        "flow writes are ordered by wall clocks",
        2,
        ("state/flow_order.py", "if tables.causal_links and tables.links.imports:", "if False:"),
        ("flows/timeouts.py", "[missing_updated] = now_ms + ahead_ms", "[missing_updated] = now_ms"),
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
        "a recovery keeps the ended flows of a backup",
        2,
        ("state/datacenter_links/recovery.py", "        outdated |= store.are_marked(rows)\n", "        pass\n"),
        (
            "state/datacenter_links/export.py",
            "self._state.cluster_version.causal_links and tables.tombstones.has_origin(origin)",
            "False",
        ),
    ),
)
LINKS: Final = (*PLACES, *TABLES, *DELETIONS, *LARGE, *TIME, *FAILOVER)
