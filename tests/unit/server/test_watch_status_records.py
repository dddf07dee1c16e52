"""Tests that flow watches receive status records only if they name their zone."""

from collections.abc import Iterable
from dataclasses import replace
from types import SimpleNamespace

import pytest

from rocinante.flows import decode_batch, encode_batch
from rocinante.flows.layout import KEY_V6_BYTES
from rocinante.flows.session import SESSION_ZONE
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.server.api.grpc.watch.view import ResponseBody
from rocinante.state.command import CommandKind
from rocinante.state.events import AppliedEvents
from rocinante.tables.events import FlowChangeEvent, FlowChangeKind, FlowKeyBuffer
from rocinante.tables.flow_commands import RowRange, encode_expire
from tests.support.status_records import CONNECTIONS, STATUS_RECORDS, VISIBLE_RECORDS, get_keys
from tests.unit.server.watch_helpers import make_run, make_view, parse_events
from tests.unit.state.link_helpers import delete, new_cluster, put, put_changes

SESSIONS = [record for record in VISIBLE_RECORDS if record not in CONNECTIONS]
RECORDS = SESSIONS + STATUS_RECORDS
FILTERS = {
    "unfiltered": (pb.FlowFilter(), SESSIONS),
    "origin": (pb.FlowFilter(origin="dc1"), SESSIONS),
    "protocol": (pb.FlowFilter(protocol=[253]), SESSIONS),
    "zone": (pb.FlowFilter(zone=SESSION_ZONE), RECORDS),
}
with_filters = pytest.mark.parametrize(("flow_filter", "expected"), FILTERS.values(), ids=FILTERS)
with_options = pytest.mark.parametrize("option", ["pieces", "merged", "reassignments"])


def read_keys(bodies: Iterable[ResponseBody], event_type: int = pb.FlowEvent.PUT) -> set[bytes]:
    events = [event for event in parse_events(bodies) if event.type == event_type]
    written = {record.key for event in events if event.batch for record in decode_batch(event.batch)}
    return written.union(*(FlowKeyBuffer(event.packed_keys, KEY_V6_BYTES) for event in events))


@with_filters
@with_options
def test_writes_and_deletions_omit_status_records(flow_filter, expected, option: str) -> None:
    cluster = new_cluster()
    put(cluster, "dc1", *RECORDS)
    delete(cluster, "dc1", *RECORDS)
    bodies = list(make_view(flow_filter, **{option: True}).encode_changes(make_run(cluster.history), 0))
    assert read_keys(bodies) == get_keys(expected)
    assert read_keys(bodies, pb.FlowEvent.DELETE) == get_keys(expected)


@with_filters
def test_expiries_omit_status_records(flow_filter, expected) -> None:
    cluster = new_cluster()
    put(cluster, "dc1", *(replace(record, deadline_ms=5) for record in RECORDS))
    cluster.do(CommandKind.FLOW_EXPIRE, encode_expire(10, RowRange("dc1", KEY_V6_BYTES, 0, 100)))
    bodies = make_view(flow_filter).encode_changes(make_run(cluster.history), 0)
    assert read_keys(bodies, pb.FlowEvent.EXPIRE) == get_keys(expected)


@with_filters
def test_uncommitted_writes_omit_status_records(flow_filter, expected) -> None:
    parts = make_view(flow_filter).encode_uncommitted(AppliedEvents(1, (), tuple(put_changes(*RECORDS)), 0))
    assert read_keys([ResponseBody(1, parts)]) == get_keys(expected)


@with_filters
@pytest.mark.parametrize("origins", [["dc1"], ["dc1", "dc2"]], ids=len)
def test_snapshot_omits_status_records(flow_filter, expected, origins: list[str]) -> None:
    cluster = new_cluster()
    for origin in origins:
        put(cluster, origin, *RECORDS)
    node = SimpleNamespace(state=cluster.machine, now_ms=lambda: 1)
    assert read_keys(make_view(flow_filter).encode_snapshot(node, 1)) == get_keys(expected)
    objects = parse_events(make_view(flow_filter, batches=False).encode_snapshot(node, 1))
    assert sum(len(event.flows) for event in objects) == len(expected)


@with_options
@pytest.mark.parametrize("batches", [True, False])
def test_watch_stays_silent_while_only_status_changes(option: str, batches: bool) -> None:
    cluster = new_cluster()
    put(cluster, "dc1", *STATUS_RECORDS)
    delete(cluster, "dc1", *STATUS_RECORDS)
    view = make_view(pb.FlowFilter(), batches=batches, **{option: True})
    assert not list(view.encode_changes(make_run(cluster.history), 0))


def test_unfiltered_watch_does_not_parse_other_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr("rocinante.server.api.grpc.watch.flows.filter_batch")
    for records in (CONNECTIONS, SESSIONS):
        for batch in encode_batch(records):
            change = AppliedEvents(1, (), (FlowChangeEvent(FlowChangeKind.PUT, "dc1", batch),), 0)
            assert make_view(pb.FlowFilter()).encode_uncommitted(change)[-1] is batch
