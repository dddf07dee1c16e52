"""Bugs in links between datacenters (rocinante/server/links, services/link*.py, state/): each kind was shipped once."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Bug, bug, linked_bug

PLACES: Final = (
    linked_bug(
        "a source that was replaced or restored is read on from the old place",
        "cilium #32005, nats-server #6206, patroni #1749, kafka #22248, etcd #13271",
        (
            "server/api/grpc/link_export.py",
            "if not place.index or place.incarnation != self._incarnation or not self._has(place.epoch, place.index):",
            "if not place.index:",
        ),
        (
            "server/api/grpc/link_export.py",
            "        if place.index > self._state.position.index:\n",
            "        if False:\n",
        ),
        script="tests/integration/grpc/test_link.py::test_who_comes_with_a_place_of_another_history_gets_the_whole_table",
    ),
    linked_bug(
        "the place runs ahead of what was sent",
        "consul-replicate #29",
        (
            "server/api/grpc/link_export.py",
            "        place = self._place(index)\n",
            "        place = self._place(index + 1)\n",
        ),
        seed=10,
    ),
    linked_bug(
        "a command from another place is taken",
        "haproxy #1497: what came twice counted twice",
        ("state/links/apply.py", "before.place != asked.expected", "False"),
        script="tests/unit/state/test_link_import.py::test_a_command_that_comes_again_or_from_another_place_changes_nothing",
    ),
)
TABLES: Final = (
    linked_bug(
        "a table that has only begun to come is taken for all there is",
        "consul-replicate #82",
        ("state/links/apply.py", "sweeping=bool(asked.flags & ImportFlags.WHOLE)", "sweeping=bool(asked.flags)"),
        script="tests/unit/state/test_link_tables.py::test_only_what_did_not_come_is_swept_and_only_in_the_end",
    ),
    linked_bug(
        "a source that begins empty is believed",
        "cilium #26067",
        (
            "server/api/grpc/link.py",
            "        if not self._state.incarnation and not is_own and origin != first.datacenter:\n",
            "        if False:\n",
        ),
        (
            "server/api/grpc/link_export.py",
            "is_recovering = self._own and (is_ahead or not self._incarnation)",
            "is_recovering = False",
        ),
        ("server/api/grpc/link_export.py", " or (self._prefixes and not self._incarnation)):", "):"),
        script="tests/integration/grpc/test_link.py::test_a_hub_that_has_just_begun_is_read_by_nobody_else",
    ),
    linked_bug(
        "a listing of keys is taken for all that there ever was",
        "consul-replicate #82",
        ("state/replicated_keys/keys.py", "if frame.seen.get(mine.writer, 0) >= mine.number:", "if True:"),
        script="tests/unit/state/test_replicated_keys.py::test_nothing_is_deleted_because_a_listing_is_empty_or_cut_off",
    ),
)
DELETIONS: Final = (
    linked_bug(
        "the source keeps a queue for who is away",
        "patroni #2949",
        ("tables/tombstones.py", "while trail.count > most:", "while False:"),
        script="tests/unit/state/test_change_tracking.py::test_beyond_a_share_of_the_flows_nobody_knows_what_is_gone",
    ),
    linked_bug(
        "deletions do not travel",
        "cilium #24740, KeyDB #83",
        ("state/links/commands.py", "        elif change.kind is FlowChange.DELETE:\n", "        elif False:\n"),
        script="tests/unit/state/test_link_import.py::test_whatever_the_log_takes_the_table_is_the_sources",
    ),
    linked_bug(
        "the dead return when the record of their deletion is gone",
        "cockroach #173238",
        ("state/replicated_keys/keys.py", " or region.seen.get(stamp.writer, 0) >= stamp.number:", ":"),
        script="tests/unit/state/test_replicated_keys.py::test_what_was_deleted_stays_deleted_after_a_long_absence",
    ),
    linked_bug(
        "what comes back round a ring is taken for new",
        "pglogical #210, kafka #22079",
        ("state/replicated_keys/keys.py", "if stamp.writer == self.writer or region", "if region"),
        script="tests/unit/state/test_replicated_keys.py::test_what_was_deleted_stays_deleted_after_a_long_absence",
    ),
    linked_bug(
        "at equal times each side keeps its own",
        "cockroach #168541",
        (
            "state/replicated_keys/writes.py",
            'return stamp.ms, names.get(stamp.writer, ""), stamp.writer, stamp.number',
            'return stamp.ms, "", 0, 0',
        ),
        script="tests/unit/state/test_replicated_keys.py::test_at_equal_times_the_name_decides_and_equal_values_are_no_conflict",
    ),
)
LARGE: Final = (
    linked_bug(
        "a deletion that waits for its step is none yet",
        "found here: a value that was deleted comes back in one datacenter alone",
        ("state/replicated_keys/keys.py", "            if bulk is not None:\n                bulk.settle(key)\n", ""),
        script="tests/unit/state/test_replicated_bulk_delete.py"
        "::test_a_write_from_elsewhere_is_compared_with_a_deletion_that_waits_for_its_step",
    ),
    linked_bug(
        "a late step takes the stamp of a key that was written again",
        "found here: nodes of one cluster differ",
        ("state/replicated_keys/prefix.py", " and key not in self._settled]", "]"),
        script="tests/unit/state/test_replicated_bulk_delete.py"
        "::test_whenever_the_steps_run_all_nodes_and_datacenters_come_to_the_same[0]",
    ),
    linked_bug(
        "a whole table lacks the deletions that wait for their steps",
        "found here: a value that was deleted stays in the datacenter that was away",
        ("state/links/reads.py", "while self._state.store.delete_some():", "while False:"),
        script="tests/unit/state/test_replicated_bulk_delete.py::test_a_whole_table_has_the_deletions_that_wait_for_their_steps",
    ),
    linked_bug(
        "a large deletion is forgotten as if it had been early",
        "found here: datacenters differ after a clock was ahead",
        ("state/replicated_keys/keys.py", "        self.latest_ms = max(self.latest_ms, stamp.ms)\n", ""),
        script="tests/unit/state/test_replicated_bulk_delete.py::test_forgotten_deletions_count_as_late_as_the_latest_of_them",
    ),
    linked_bug(
        "a cluster gets its name in the middle of a large deletion",
        "found here: nodes of one cluster differ",
        (
            "state/applier.py",
            "        self._state.store.finish()\n        links.incarnation = number\n",
            "        links.incarnation = number\n",
        ),
        script="tests/unit/state/test_replicated_bulk_delete.py::test_a_new_name_or_other_prefixes_find_all_stamps[48]",
    ),
    linked_bug(
        "the place is told before all deletions are",
        "found here: after a break of the link, the rest of them never comes",
        (
            "server/api/grpc/link_export.py",
            "Response(mode=Response.CHANGED, now_ms=now_ms, changes=changes, records=records)",
            "Response(place=self._place(index), now_ms=now_ms, changes=changes, records=records)",
        ),
        script="tests/integration/grpc/test_link.py::test_it_comes_in_parts_beside_the_flows_and_only_the_end_has_a_place",
    ),
)
TIME: Final = (
    linked_bug(
        "flows of another datacenter end by the time here",
        "hazelcast #5457",
        ("tables/links.py", "if imported is None or not now_ms or not imported.source_ms:", "if True:"),
        script="tests/unit/state/test_link_import.py::test_a_silent_source_stands_still_for_a_while",
    ),
    linked_bug(
        "the link does not come back when leadership does",
        "consul #12295",
        (
            "server/links/manager.py",
            "        self._pulling.pop(name).task.cancel()\n",
            "        self._pulling[name].task.cancel()\n",
        ),
        script="tests/integration/links/test_leader_change.py::test_the_link_comes_back_with_leadership",
    ),
    linked_bug(
        "a link is alive and idle",
        "etcd #9569",
        ("server/links/puller.py", "async with asyncio.timeout(_HANGS_S):", "async with asyncio.timeout(None):"),
        script="tests/integration/links/test_source_selection.py::test_a_source_that_says_nothing_is_gone_and_another_one_is_asked",
    ),
    linked_bug(
        "a lag looks healthy while nothing moves",
        "milvus #46116, cloudnative-pg #2003",
        ("server/links/progress.py", "(silent_ms if is_late else 0)", "0"),
        script="tests/integration/links/test_lag.py::test_silence_is_lag_and_idleness_is_none",
    ),
)


def _failover_bug(name: str, seed: int, *patches: tuple[str, str, str]) -> Bug:
    """Reverts the fix of a fault of version 0.4.0. The failover oracle must find it."""
    return bug(name, "found here: version 0.4.0", *patches, seed=seed)._replace(lives="failover")


FAILOVER: Final = (
    _failover_bug(
        "a full table rejects the deletions of a link",
        11,
        ("server/links/puller.py", "not state.rules.causal_links and response.records", "response.records"),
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
            "state/links/reads.py",
            "return not positions or any(",
            "return not positions or (links.incarnation and not links.history.fork(copy)) or any(",
        ),
    ),
    _failover_bug(
        "flow writes are ordered by wall clocks",
        2,
        ("state/flow_order.py", "if tables.causal_links and tables.links.imports:", "if False:"),
        ("flows/timeouts.py", "[untimed] = now_ms + ahead_ms", "[untimed] = now_ms"),
    ),
    _failover_bug(
        "a rewound log is not detected",
        4,
        (
            "state/links/reads.py",
            "return not positions or any(",
            "return not positions or links.history.fork(copy) is not None or any(",
        ),
    ),
    _failover_bug(
        "a recovery keeps the ended flows of a backup",
        2,
        ("state/links/recovery.py", "        outdated |= store.are_marked(rows)\n", "        pass\n"),
        ("state/links/reads.py", "(self._state.rules.causal_links and tables.traces.has(origin))", "False"),
    ),
)
LINKS: Final = (*PLACES, *TABLES, *DELETIONS, *LARGE, *TIME, *FAILOVER)
