"""Direct tests of the position, flow, expiry and capacity rules in docs/internals/links.md. The local origin is dc2.

They use no fixtures, so that tests/mutation can run them without pytest."""

from dataclasses import replace
from unittest.mock import patch

import pytest

from rocinante.errors import FailedPrecondition
from rocinante.flows import FlowFilter, TcpState
from rocinante.flows.field_mask import FieldMask
from rocinante.state.command import CommandKind
from rocinante.state.datacenter_links.commands import (
    LinkImportFlags,
    LinkSetAction,
    LinkSourceState,
    encode_ended_flows_change,
    encode_link_action,
    encode_link_takeover,
    encode_replicated_prefixes,
)
from rocinante.state.flow_update import ExistenceCondition, FlowUpdateOptions
from rocinante.tables import constants
from rocinante.tables.datacenter_links import FULL_SYNC_PART_MAX, LinkPhase, LinkPosition
from rocinante.tables.flow_commands import encode_delete_where, encode_end_where, encode_expire, encode_row_range
from tests.unit.state.harness import copy_machine, upgrade_driver
from tests.unit.state.link_helpers import (
    Cluster,
    FlowLink,
    all_rows,
    apply_update,
    delete_changes,
    dump_flows,
    end_flows,
    expire_flows,
    flow,
    import_changes,
    linked_cluster,
    put,
    put_changes,
    run_full_sync,
    visible_timestamps,
)

FULL_SYNC = LinkPosition.full_sync_start(0, 99)
AMPLE = 1 << 30


def subscriber_with(*records, **options):
    """Returns a cluster that has imported the records from dc1."""
    local = linked_cluster()
    import_changes(local, put_changes(*records), **options)
    return local


def set_link(cluster, action):
    return cluster.do(CommandKind.LINK_SET, encode_link_action("dc1", action))


def end_origin(cluster, origin, now_ms):
    """Applies a filtered deletion that matches all flows of an origin."""
    body = encode_end_where(now_ms, encode_delete_where(all_rows(origin), FlowFilter()))
    return cluster.do(CommandKind.FLOW_END_WHERE, body)


# --- positions


def test_position_phases_keep_released_encoding():
    synced = LinkPosition.synced(7, 9)
    last_part = FULL_SYNC.with_full_sync_part(FULL_SYNC_PART_MAX - 1)
    positions = [LinkPosition(), FULL_SYNC, last_part, synced.with_incremental_part(1), synced]
    assert {tuple(position): position.phase for position in positions} == {
        (0, 0, 0): LinkPhase.UNSYNCED,
        (0, 99, 1): LinkPhase.FULL_SYNC,
        (0, 99, 2**31 - 1): LinkPhase.FULL_SYNC,
        (7, 9, 2**31 + 1): LinkPhase.INCREMENTAL_SYNC,
        (7, 9, 0): LinkPhase.SYNCED,
    }


def test_paused_link_imports_nothing():
    local = subscriber_with()
    set_link(local, LinkSetAction.PAUSE)
    assert import_changes(local, put_changes(flow(1))) == 0
    assert visible_timestamps(local) == {}


def test_full_sync_for_previous_prefixes_is_ignored():
    local = subscriber_with()
    local.do(CommandKind.LINK_KEYS, encode_replicated_prefixes("dc2", [b"a"]))
    assert import_changes(local, (), FULL_SYNC, flags=LinkImportFlags.FULL_SYNC_START) == 0
    current = LinkPosition.full_sync_start(local.machine.prefixes_changed_index, 99)
    assert import_changes(local, (), current, flags=LinkImportFlags.FULL_SYNC_START) == 1


def test_full_sync_ends_older_records_only_by_tombstone():
    local = linked_cluster()
    put(local, "dc2", flow(1, 5), flow(2, 5))
    import_changes(local, put_changes(flow(1, 10), flow(2, 10)))
    source = linked_cluster()
    put(source, "dc1", flow(1, 10))
    end_flows(source, 20, 1)
    run_full_sync(source, local, "dc1")
    assert visible_timestamps(local) == {2: 5}


def test_sync_dates_deletion_by_last_tombstone_of_flow():
    local = subscriber_with(flow(1, 10))
    source = linked_cluster()
    for written_ms in (10, 30):
        put(source, "dc1", flow(1, written_ms))
        end_flows(source, written_ms + 10, 1)
    run_full_sync(source, local, "dc1")
    import_changes(local, put_changes(flow(1, 30)), origin="dc3")
    assert visible_timestamps(local) == {}


def test_incremental_sync_needs_all_tombstones():
    source = linked_cluster()
    put(source, "dc1", flow(1), flow(2))
    index = source.machine.position.index
    with patch.object(constants, "TOMBSTONES_MIN", 1):
        end_flows(source, 20, 1)
        assert source.machine.has_changes_since("dc1", index)
        end_flows(source, 20, 2)
    assert not source.machine.has_changes_since("dc1", index)


# --- conflicts


def test_lookup_returns_newest_record_or_first_origin():
    local = linked_cluster()
    put(local, "dc2", flow(1, 5), flow(2, 10), flow(3, 15))
    import_changes(local, put_changes(*(flow(n, 10, 100, backend="10.0.0.1:80") for n in (1, 2, 3))))
    assert [local.machine.get_flows([flow(n).key], 50)[0].origin for n in (1, 2, 3)] == ["dc1", "dc1", "dc2"]
    assert visible_timestamps(local, 100) == {3: 15}


def test_write_outranks_known_records_and_deletions():
    local = subscriber_with(flow(1, 500))
    import_changes(local, delete_changes(flow(2, 600)))
    put(local, "dc2", flow(1, 10), flow(2, 10), flow(3, 10))
    assert visible_timestamps(local) == {1: 501, 2: 600, 3: 10}


def test_timestamps_follow_fastest_plausible_clock():
    local = subscriber_with(source_state=LinkSourceState(skew_ms=5000))
    import_changes(local, origin="dc3", source_state=LinkSourceState(skew_ms=3_600_001))
    assert local.machine.links.max_skew_ms == 5000


def test_deletion_ends_earlier_concurrent_write():
    local = subscriber_with(flow(1, 10), flow(2, 10))
    put(local, "dc2", flow(3, 10), flow(4, 10))
    end_flows(local, 50, 1)
    end_origin(local, "dc1", 50)
    end_origin(local, "dc2", 50)
    import_changes(local, put_changes(flow(1, 49), flow(2, 49), flow(3, 49), flow(4, 50)), origin="dc3")
    assert visible_timestamps(local) == {4: 50}


def test_deletion_with_slow_clock_ends_concurrently_copied_flow():
    local = subscriber_with(flow(1, 100), flow(2, 100))
    taker = subscriber_with(flow(1, 100), flow(2, 100))
    assert taker.do(CommandKind.LINK_TAKE, encode_link_takeover(all_rows("dc1"), "dc3")) == 2
    end_flows(local, 50, 1)
    end_origin(local, "dc1", 50)
    run_full_sync(taker, local, "dc3")
    assert visible_timestamps(local) == {}


def test_filtered_deletion_spares_successor_of_matching_record():
    local = subscriber_with(flow(1, 10))
    put(local, "dc2", flow(1, 20))
    end_origin(local, "dc1", 50)
    assert visible_timestamps(local) == {1: 20}


def test_expiry_ends_only_older_records():
    local = linked_cluster()
    put(local, "dc2", flow(1, 9), flow(2, 10))
    import_changes(local, put_changes(flow(1, 10, 100), flow(2, 10, 100)))
    expire_flows(local, "dc1", 100)
    assert visible_timestamps(local) == {2: 10}


def test_superseded_record_stays_hidden_when_resent():
    local = subscriber_with(flow(1, 10), flow(2, 10))
    end_flows(local, 50, 1, 2)
    import_changes(local, put_changes(flow(1, 10), flow(2, 60)))
    assert visible_timestamps(local) == {2: 60}


def test_deletion_of_imported_flow_reaches_its_origin():
    origin = linked_cluster()
    put(origin, "dc1", flow(1, 10), flow(2, 10))
    local = subscriber_with(flow(1, 10), flow(2, 10))
    end_flows(local, 50, 1)
    run_full_sync(local, origin, "dc2")
    assert visible_timestamps(origin) == {2: 10}


def test_end_of_record_is_withheld_while_third_origin_has_successor():
    origin = linked_cluster()
    put(origin, "dc1", flow(1, 10))
    local = subscriber_with(flow(1, 10))
    import_changes(local, put_changes(flow(1, 20, 100)), origin="dc3")
    expire_flows(local, "dc3", 100)
    import_changes(local, put_changes(flow(1, 30, 200)), origin="dc3")
    run_full_sync(local, origin, "dc2")
    assert visible_timestamps(origin) == {1: 10}, "the flow must not vanish before dc3's record arrives"
    assert dump_flows(local.machine, "dc1") == {}
    index = local.machine.position.index
    expire_flows(local, "dc3", 200)
    for changes, _ in local.export_chunks("dc2", index):
        import_changes(origin, changes, origin="dc2")
    assert visible_timestamps(origin) == {}


def test_end_reported_by_source_also_ends_record_that_it_has_lost():
    local = subscriber_with(flow(1, 10))
    ended = encode_ended_flows_change(16, flow(1).key, (50).to_bytes(8))
    import_changes(local, ended, source_state=LinkSourceState(is_causal=True))
    assert visible_timestamps(local) == {}


def test_shortened_deadline_does_not_end_late_record():
    local = subscriber_with()
    put(local, "dc2", flow(1, 20, 900))
    put(local, "dc2", flow(1, 30, 800))
    import_changes(local, put_changes(flow(1, 10)))
    assert len(dump_flows(local.machine, "dc1")) == 1


def test_renewal_extends_flow_but_loses_to_earlier_move():
    local = subscriber_with(flow(1, 10, 100), flow(2, 10, 100))
    renewal = FlowUpdateOptions(ExistenceCondition.PRESENT, fields=FieldMask.DEADLINE_MS, now_ms=90)
    apply_update(local, renewal, [flow(1, 90, 500), flow(2, 90, 500)])
    import_changes(local, put_changes(flow(2, 20, 400)))
    assert visible_timestamps(local, 200) == {1: 10, 2: 20}


# --- takeover and retirement


def test_takeover_lasts_until_origin_writes_again():
    local = subscriber_with(flow(1))
    set_link(local, LinkSetAction.TAKEOVER)
    import_changes(local, put_changes(flow(1)), FULL_SYNC, flags=LinkImportFlags.FULL_SYNC_START)
    import_changes(local, flags=LinkImportFlags.FULL_SYNC_DONE)
    assert copy_machine(local.machine).imports["dc1"].taken_over
    import_changes(local, put_changes(flow(2)))
    assert not local.machine.imports["dc1"].taken_over


def test_filtered_deletion_ends_taken_over_flows_of_paused_link():
    local = subscriber_with(flow(1, 10), flow(2, 10))
    set_link(local, LinkSetAction.TAKEOVER)
    set_link(local, LinkSetAction.PAUSE)
    put(local, "dc2", flow(2, 20))
    assert end_origin(local, "dc1", 50) == 1
    set_link(local, LinkSetAction.RESUME)
    import_changes(local, put_changes(flow(1, 10)))
    assert visible_timestamps(local) == {2: 20}


def test_copying_replica_does_not_end_its_records():
    local = subscriber_with(flow(1, 10))
    local.do(CommandKind.LINK_TAKE, encode_link_takeover(all_rows("dc1"), "dc2"))
    assert local.machine.count_flows_by_origin() == {"dc1": 1, "dc2": 1}
    assert local.machine.get_flow_usage()[0] == 1


def test_dropping_retired_replica_ends_replaced_records():
    local = linked_cluster()
    put(local, "dc2", flow(1, 5), flow(2, 10), flow(3, 15))
    import_changes(local, put_changes(flow(1, 10), flow(2, 10), flow(3, 10)))
    with pytest.raises(FailedPrecondition, match="not paused"):
        local.do(CommandKind.LINK_DROP, encode_row_range(all_rows("dc1")))
    set_link(local, LinkSetAction.PAUSE)
    assert local.do(CommandKind.LINK_DROP, encode_row_range(all_rows("dc1"))) == 3
    assert visible_timestamps(local) == {2: 10, 3: 15}


def test_discarding_replica_of_linked_datacenter_keeps_replaced_records():
    local = linked_cluster()
    put(local, "dc2", flow(1, 5))
    import_changes(local, put_changes(flow(1, 10)))
    set_link(local, LinkSetAction.PAUSE)
    local.do(CommandKind.FLOW_DELETE_WHERE, encode_delete_where(all_rows("dc1"), FlowFilter()))
    assert visible_timestamps(local) == {1: 5}


def test_cluster_version_5_applies_link_commands_as_released():
    local = Cluster()
    upgrade_driver(local, 5)
    import_changes(
        local, put_changes(flow(1), flow(2)) + put_changes(flow(3)), source_state=LinkSourceState(flows_max=1)
    )
    assert visible_timestamps(local).keys() == {1, 2}


# --- expiry


def test_origin_clock_stops_for_hold_time():
    local = subscriber_with(flow(1, 1, 125), source_ms=100, local_ms=1000)
    local.machine.links.hold_ms = 50
    assert visible_timestamps(local, 1074) == {1: 1}
    assert visible_timestamps(local, 1075) == {}


def test_origin_clock_moves_back_only_for_correction():
    local = subscriber_with(source_ms=100_000, local_ms=1)
    import_changes(local, source_ms=99_000, local_ms=1)
    assert local.machine.origin_now_ms("dc1", 1) == 100_000
    import_changes(local, source_ms=30_000, local_ms=1)
    assert local.machine.origin_now_ms("dc1", 1) == 30_000


def test_restart_delays_expiry_by_at_most_hold_time():
    local = subscriber_with(flow(1, 1, 250), flow(2, 1, 500), source_ms=100, local_ms=1000)
    links = local.machine.links
    links.hold_ms = 20
    for now_ms, expected in {1240: {1, 2}, 1260: {1, 2}, 1261: {2}, 1419: {2}, 1420: set()}.items():
        links.update_startup_hold(1240, now_ms)
        assert visible_timestamps(local, now_ms).keys() == expected


def assert_closed_flow_stays_closed(local):
    """Lets dc3's record of a closed connection expire, and then delivers dc1's record of the open connection."""
    closed = replace(flow(1, 20, 9000), tcp_state=TcpState.TIME_WAIT)
    import_changes(local, put_changes(closed), origin="dc3", local_ms=9000)
    expire_flows(local, "dc3", 9000)
    import_changes(local, put_changes(flow(1, 10)))
    assert 1 not in visible_timestamps(local)


def test_closed_flow_leaves_tombstone_while_source_is_silent():
    assert_closed_flow_stays_closed(subscriber_with(local_ms=1))


def test_closed_flow_leaves_tombstone_during_sync():
    assert_closed_flow_stays_closed(subscriber_with(next_position=FULL_SYNC, local_ms=9000))


def test_closed_flow_leaves_tombstone_while_replica_is_incomplete():
    limits = LinkSourceState(flows_max=1, flow_bytes_max=AMPLE)
    assert_closed_flow_stays_closed(subscriber_with(flow(2), flow(1, 10), local_ms=9000, source_state=limits))


def test_closed_flow_leaves_tombstone_only_while_link_is_pending():
    for has_pending_links, expected in ((True, {}), (False, {1: 10})):
        local = linked_cluster()
        put(local, "dc2", replace(flow(1, 20, 9000), tcp_state=TcpState.TIME_WAIT))
        local.do(CommandKind.FLOW_EXPIRE, encode_expire(9000, all_rows("dc2"), has_pending_links=has_pending_links))
        import_changes(local, put_changes(flow(1, 10)))
        assert visible_timestamps(local) == expected


def test_earlier_deletion_does_not_backdate_tombstone():
    local = linked_cluster()
    import_changes(local, delete_changes(flow(1, 30)))
    import_changes(local, delete_changes(flow(1, 10), flow(2, 10)))
    subscriber = linked_cluster()
    run_full_sync(local, subscriber, "dc1")
    for cluster in (local, subscriber):
        import_changes(cluster, put_changes(flow(1, 20), flow(2, 20)), origin="dc3")
        assert visible_timestamps(cluster) == {2: 20}


def test_shortened_record_with_future_timestamp_does_not_postdate_deletion():
    local = subscriber_with(flow(1, 1000, 9000))
    import_changes(local, put_changes(flow(1, 1000, 8000)))
    import_changes(local, delete_changes(flow(1, 10)))
    import_changes(local, put_changes(flow(1, 20)), origin="dc3")
    assert visible_timestamps(local) == {1: 20}


def test_expiry_of_moved_flow_leaves_tombstone():
    local = subscriber_with(flow(1, 10))
    put(local, "dc2", flow(1, 20, 100))
    expire_flows(local, "dc2", 100)
    import_changes(local, delete_changes(flow(1, 20)))  # removes the superseded row
    lagging = subscriber_with(flow(1, 10))
    run_full_sync(local, lagging, "dc2")
    assert visible_timestamps(lagging) == {}


def test_incremental_sync_ends_flow_that_expired_after_shortened_deadline():
    source = linked_cluster()
    local = linked_cluster()
    put(source, "dc1", flow(1, 10, 9000), flow(2, 10))
    run_full_sync(source, local, "dc1")
    put(source, "dc1", flow(1, 20, 100))
    expire_flows(source, "dc1", 100)
    list(FlowLink(source, local, "dc1").incremental_sync())
    assert visible_timestamps(local) == {2: 10}


# --- capacity


def test_full_table_skips_only_new_flows():
    limits = LinkSourceState(flows_max=3, flow_bytes_max=AMPLE)
    local = linked_cluster()
    put(local, "dc2", flow(1))
    import_changes(local, put_changes(flow(2), flow(3), flow(4)), source_state=limits)
    changes = put_changes(flow(1, 5), flow(2, 5), flow(5, 5)) + delete_changes(flow(3))
    import_changes(local, changes, source_state=limits)
    assert visible_timestamps(local) == {1: 5, 2: 5}
    assert local.machine.imports["dc1"].skipped == 2


def test_import_stops_within_one_flow_of_byte_limit():
    for name in ("", "web" * 20):
        records = [flow(number, backend_name=name) for number in range(300)]
        largest_bytes = subscriber_with(records[7]).machine.get_flow_usage()[1]
        local = subscriber_with(*records, source_state=LinkSourceState(flows_max=AMPLE, flow_bytes_max=10_000))
        count, size_bytes = local.machine.get_flow_usage()
        assert 10_000 <= size_bytes < 10_000 + largest_bytes
        assert local.machine.imports["dc1"].skipped == len(records) - count


def test_repeated_record_does_not_count_as_skipped():
    record = flow(1, backend_name="web")
    local = subscriber_with(record, record, source_state=LinkSourceState(flows_max=1, flow_bytes_max=AMPLE))
    assert not local.machine.imports["dc1"].incomplete


def test_replica_is_incomplete_from_passing_skipped_flow_until_full_sync():
    limits = LinkSourceState(flows_max=1, flow_bytes_max=AMPLE)
    local = subscriber_with(flow(1))
    before = local.machine.describe_replica("dc1")
    import_changes(local, put_changes(flow(2)), LinkPosition.synced(7, 1).with_incremental_part(1), source_state=limits)
    assert local.machine.describe_replica("dc1") == before, "a recovering source waits until it covers this replica"
    import_changes(local)
    import_changes(local, (), FULL_SYNC, flags=LinkImportFlags.FULL_SYNC_START)
    assert local.machine.describe_replica("dc1").incomplete
    import_changes(local, flags=LinkImportFlags.FULL_SYNC_DONE)
    assert not local.machine.describe_replica("dc1").incomplete
