"""Tests the deadline that a flow gets from an update that names no lifetime."""

from dataclasses import replace
from functools import partial
from types import SimpleNamespace

import pytest

from rocinante.errors import InvalidArgument
from rocinante.flows import FlowFlag, TcpState, packed, times_ms
from rocinante.flows.batch import encode_single_batch
from rocinante.flows.timeouts import NO_DEADLINE, TIMEOUT_NAMES, TimeoutTable
from rocinante.server.api.handlers.flow_updates import UpdateEncoder, UpdateFlowsRequestOptions, list_live_entries
from rocinante.server.api.handlers.flows import encode_put_body
from rocinante.state.command import CommandKind
from rocinante.state.flow_lifetimes import UpdateLifetimes
from rocinante.tables.flow_commands import encode_origin
from tests.unit.state.harness import snapshot_chunks, upgrade_driver
from tests.unit.state.link_helpers import Cluster, flow, import_changes, new_cluster, put, put_changes

NOW_MS = 50_000_000
STORED_MS = NOW_MS + 100_000
SECONDS = dict.fromkeys(TIMEOUT_NAMES, 600) | {"tcp_established": 9000, "tcp_close": 10, "udp_stream": 120}
TIMEOUTS = TimeoutTable(SECONDS, {7: SECONDS | {"tcp_close": 3}})
OLD = "10.0.0.1:80"
NEW = "10.0.0.2:80"
CLOSE = {"tcp_state": TcpState.CLOSE}
STATE = {"fields": ("tcp_state",)}
OPEN = {"tcp_state": TcpState.SYN_RECV}
MOVE = {"if_backend": OLD}


@pytest.fixture(params=[(1, b""), (30, b""), (2, b"data")], ids=["single", "bulk", "variable"])
def records(request):
    count, data = request.param
    fields = {"backend": OLD, "tcp_state": TcpState.ESTABLISHED, "application_data": data}
    return [flow(10 * number, 1, STORED_MS, **fields) for number in range(count)]


def make_node(cluster, timeouts=TIMEOUTS):
    return SimpleNamespace(
        state=cluster.machine,
        now_ms=lambda: NOW_MS,
        collect_flow_timeouts=partial(UpdateLifetimes.for_batch, timeouts=timeouts),
        prepare_flows=partial(timeouts.fill_times, now_ms=NOW_MS),
    )


def encode(cluster, records, changes, options, timeouts=TIMEOUTS):
    """Builds the command as a node does. The requested records have no times and no state unless `changes` has them."""
    node = make_node(cluster, timeouts)
    changes = {"updated_ms": 0, "deadline_ms": 0, "tcp_state": TcpState.NONE} | changes
    batch = encode_single_batch([replace(record, **changes) for record in records])
    return UpdateEncoder(UpdateFlowsRequestOptions(**options)).encode(node, encode_origin("dc2"), batch)


def update(cluster, *arguments):
    """Applies an update, and returns the set of the resulting deadlines."""
    response = cluster.do(CommandKind.FLOW_UPDATE, encode(cluster, *arguments))
    assert all(response.applied)
    return {times_ms(entry.value)[0] for entry in list_live_entries(response)}


def cluster_with(records):
    cluster = new_cluster()
    put(cluster, "dc2", *records)
    return cluster


@pytest.mark.parametrize(
    ("changes", "options", "lifetime_s"),
    [
        (CLOSE, STATE, 10),
        (CLOSE, STATE | {"ttl_ms": 7000}, 7),
        (CLOSE | {"deadline_ms": NOW_MS + 7000}, {"fields": ("tcp_state", "deadline_ms")}, 7),
        (CLOSE, {"fields": ("mark",)}, 100),
        ({"tcp_state": TcpState.ESTABLISHED}, STATE, 100),
        ({"flags": FlowFlag.SEEN_REPLY}, {"fields": ("flags",)}, 100),
        ({}, {"fields": ("deadline_ms",), "if_present": True}, 9000),
        ({"backend": NEW}, MOVE, 100),
        ({"backend": NEW, "tcp_state": TcpState.ESTABLISHED}, MOVE, 100),
        ({"backend": NEW}, MOVE | {"fields": ("backend",)}, 100),
        ({"backend": NEW}, MOVE | {"ttl_ms": 7000}, 7),
        ({"backend": NEW, "deadline_ms": NOW_MS + 7000}, MOVE, 7),
        ({"backend": NEW} | CLOSE, MOVE, 10),
        ({}, MOVE, 600),
    ],
)
def test_update_derives_deadline(records, changes, options, lifetime_s):
    assert update(cluster_with(records), records, changes, options) == {NOW_MS + 1000 * lifetime_s}


def put_as_client(cluster, records, pack=bytes):
    batch = pack(encode_single_batch(records))
    cluster.do(CommandKind.FLOW_PUT, encode_put_body(make_node(cluster), encode_origin("dc2"), batch))


@pytest.mark.parametrize("source", ["deadline", "ttl", "renewal"])
@pytest.mark.parametrize(
    ("explicit_s", "changes", "lifetime_s"), [(30, OPEN, 30), (9000, OPEN, 9000), (30, CLOSE, 10), (5, CLOSE, 5)]
)
def test_explicit_lifetime_is_only_shortened_by_closing_state(records, source, explicit_s, changes, lifetime_s):
    cluster = cluster_with(records)
    if source == "deadline":
        put_as_client(cluster, [replace(record, deadline_ms=NOW_MS + 1000 * explicit_s) for record in records])
    else:
        fields = ("deadline_ms",) if source == "renewal" else ()
        update(cluster, records, {}, {"ttl_ms": 1000 * explicit_s, "fields": fields, "if_present": True})
    update(cluster, records, {"mark": 1}, {"fields": ("mark",)})
    update(cluster, records, {"backend": NEW}, MOVE)
    cluster.machine.restore(snapshot_chunks(cluster.machine))
    assert update(cluster, records, changes, STATE) == {NOW_MS + 1000 * lifetime_s}


def test_update_that_lists_the_deadline_returns_a_renewed_flow_to_its_default_lifetime(records):
    cluster = cluster_with([replace(record, tcp_state=TcpState.SYN_SENT) for record in records])
    established = {"tcp_state": TcpState.ESTABLISHED}
    update(cluster, records, {}, {"ttl_ms": 60_000, "fields": ("deadline_ms",), "if_present": True})
    assert update(cluster, records, established, STATE) == {NOW_MS + 60_000}
    assert update(cluster, records, established, {"fields": ("tcp_state", "deadline_ms")}) == {NOW_MS + 9_000_000}
    assert update(cluster, records, OPEN, STATE) == {NOW_MS + 600_000}


def test_default_lifetime_replaces_explicit_one_and_follows_state(records):
    cluster = new_cluster()
    put_as_client(cluster, records)
    put_as_client(cluster, [replace(record, deadline_ms=0) for record in records])
    update(cluster, records, {"deadline_ms": STORED_MS}, {"fields": ("mark",)})
    assert update(cluster, records, OPEN, STATE) == {NOW_MS + 600_000}


@pytest.mark.parametrize(("count", "data", "pack"), [(4, b"", bytes), (80, b"", packed), (4, b"data", bytes)])
def test_batch_mixes_explicit_and_default_lifetimes(count, data, pack):
    records = [flow(10 * number, 1, number % 2 * STORED_MS, application_data=data) for number in range(count)]
    cluster = new_cluster()
    put_as_client(cluster, records, pack)
    assert update(cluster, records[1::2], OPEN, STATE) == {STORED_MS}
    assert update(cluster, records[::2], OPEN, STATE) == {NOW_MS + 600_000}


def test_timeout_depends_on_zone_protocol_and_reply(records):
    first = records[0]
    records += [replace(first, original=first.original._replace(**key)) for key in ({"zone": 7}, {"protocol": 17})]
    changes = CLOSE | {"flags": FlowFlag.SEEN_REPLY}
    deadlines = update(cluster_with(records), records, changes, {"fields": ("tcp_state", "flags")})
    assert deadlines == {NOW_MS + 10_000, NOW_MS + 3000, NOW_MS + 120_000}


def test_state_change_keeps_flow_that_never_expires(records):
    cluster = cluster_with([replace(record, deadline_ms=NO_DEADLINE) for record in records])
    assert update(cluster, records, CLOSE, STATE) == {NO_DEADLINE}


@pytest.mark.parametrize(("changes", "options"), [(CLOSE, STATE), ({"backend": NEW, "updated_ms": 5}, MOVE)])
def test_deadline_is_kept_if_timeouts_are_off(records, changes, options):
    assert update(cluster_with(records), records, changes, options, TimeoutTable(None)) == {STORED_MS}


@pytest.mark.parametrize("fields", [(), ("backend",)])
def test_move_keeps_remaining_lifetime_of_flow_whose_clock_is_held(records, fields):
    cluster = cluster_with([flow(1)])
    cluster.machine.links.hold_ms = NOW_MS
    held = [replace(record, deadline_ms=9000) for record in records]
    import_changes(cluster, put_changes(*held), source_ms=1000, local_ms=1000)
    assert update(cluster, records, {"backend": NEW}, MOVE | {"fields": fields}) == {NOW_MS + 8000}


def test_cluster_version_5_rejects_timeouts(records):
    cluster = Cluster()
    upgrade_driver(cluster, 5)
    put(cluster, "dc2", *records)
    with pytest.raises(InvalidArgument, match="unknown conditions"):
        cluster.do(CommandKind.FLOW_UPDATE, encode(cluster, records, CLOSE, STATE))


def test_corrupt_timeouts_do_not_stop_state_machine():
    records = [flow(1, 1, STORED_MS)]
    body = encode(new_cluster(), records, CLOSE, STATE)
    cluster = cluster_with(records)
    for offset in range(len(body)):
        assert isinstance(cluster.outcome(CommandKind.FLOW_UPDATE, body[:offset]), InvalidArgument)
        cluster.outcome(CommandKind.FLOW_UPDATE, body[:offset] + b"\xff" + body[offset + 1 :])
