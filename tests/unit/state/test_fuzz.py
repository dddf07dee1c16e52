"""Fuzz tests: `apply` handles arbitrary bytes in an entry, and rejected commands change nothing."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante.errors import InvalidArgument, RocinanteError
from rocinante.flows import FlowFilter, encode_batch
from rocinante.formats.protobuf_wire import encode_varint
from rocinante.pb.etcd import rpc_pb2
from rocinante.state import command
from rocinante.state.command import CommandKind, decode_outcome, encode_outcome
from rocinante.state.datacenter_links.commands import (
    LinkImportFlags,
    LinkSetAction,
    encode_ended_flows_change,
    encode_incarnation,
    encode_key_changes,
    encode_link_action,
    encode_link_flow_changes,
    encode_link_import,
    encode_link_sweep,
    encode_link_takeover,
    encode_link_time,
    encode_replicated_prefixes,
    encode_stick_changes,
)
from rocinante.state.machine import StateMachine
from rocinante.state.replicated_keys.writes import (
    ReplicatedKeyEntry,
    ReplicatedKeyFrame,
    ReplicatedKeyFrameKind,
    VersionStamp,
)
from rocinante.state.stick_tables.commands import (
    StickTableChange,
    StickTableClear,
    StickTableExpire,
    encode_stick_clear,
)
from rocinante.state.stick_tables.commands import encode_stick_expire as encode_stick_expire
from rocinante.state.stick_tables.commands import encode_stick_put as encode_stick_put
from rocinante.stick_tables import table_bytes
from rocinante.stick_tables.batch import StickEntry, encode_entries
from rocinante.tables.datacenter_links import LinkPosition
from rocinante.tables.flow_commands import RowRange, encode_delete, encode_expire, encode_put
from tests.unit.state.harness import Driver, snapshot_chunks, state_digest
from tests.unit.state.link_helpers import delete_changes, flow, import_changes, put, put_changes
from tests.unit.state.link_helpers import new_cluster as new_driver
from tests.unit.state.stick_helpers import TABLES, clear
from tests.unit.state.stick_helpers import put as put_sticks

SESSION = 9


STICKS = [StickEntry(number.to_bytes(4), b"\x01\x02\x03\x04\x05\x02s1") for number in range(5)]


def _build_initial_state() -> tuple[list[bytes], LinkPosition]:
    """Returns a snapshot with one link in the middle of a full sync and one that awaits a sweep, and the position of
    the first link."""
    driver = new_driver()
    driver.do(CommandKind.LINK_KEYS, encode_replicated_prefixes("dc1", (b"b", b"c")))
    position = LinkPosition(driver.machine.prefixes_changed_index, 6, 1)
    driver.do(CommandKind.SESSION_OPEN, session=SESSION)
    for name in (b"a", b"b", b"c"):
        driver.put(name, b"1")
    put(driver, "dc1", *(flow(number, deadline_ms=500) for number in range(10)))
    single_part_sync = LinkImportFlags.FULL_SYNC_START | LinkImportFlags.FULL_SYNC_DONE
    for origin, next_position, flags in (
        ("dc3", position, LinkImportFlags.FULL_SYNC_START),
        ("dc5", LinkPosition(5, 7), single_part_sync),
    ):
        import_changes(
            driver, put_changes(*(flow(number) for number in range(1, 12))), LinkPosition(5, 5), origin=origin
        )
        import_changes(driver, put_changes(flow(5)), next_position, origin=origin, flags=flags)
    driver.do(CommandKind.FLOW_DELETE, encode_delete("dc1", [flow(1).key]))
    for source in ("", "lb1"):
        put_sticks(driver, TABLES[0], *STICKS, source=source, now_ms=500)
    clear(driver, "web", (int(TABLES[0].key_type), STICKS[0].key), source="lb1", now_ms=600)
    return snapshot_chunks(driver.machine), position


INITIAL_SNAPSHOT, LINK_POSITION = _build_initial_state()
CHANGES = [
    *put_changes(flow(1), flow(17), flow(3)),
    *put_changes(flow(2, backend_name="web")),
    *delete_changes(flow(3), flow(11)),
]
BODIES = {
    CommandKind.KV_PUT: rpc_pb2.PutRequest(key=b"a", value=b"new", prev_kv=True).SerializeToString(),
    CommandKind.KV_DELETE: rpc_pb2.DeleteRangeRequest(key=b"a", range_end=b"z", prev_kv=True).SerializeToString(),
    CommandKind.KV_TXN: rpc_pb2.TxnRequest(
        compare=[rpc_pb2.Compare(key=b"a", target=rpc_pb2.Compare.VALUE, value=b"1")],
        success=[rpc_pb2.RequestOp(request_put={"key": b"a"}), rpc_pb2.RequestOp(request_range={"key": b"a"})],
        failure=[rpc_pb2.RequestOp(request_txn={"success": [{"request_delete_range": {"key": b"b"}}]})],
    ).SerializeToString(),
    CommandKind.KV_COMPACT: rpc_pb2.CompactionRequest(revision=3).SerializeToString(),
    CommandKind.FLOW_PUT: encode_put("dc1", encode_batch([flow(1), flow(2)])[0]),
    CommandKind.FLOW_DELETE: encode_delete("dc1", [flow(1).key, flow(5).key]),
    CommandKind.FLOW_EXPIRE: encode_expire(1000, RowRange("dc1", 16, 0, 9)),
    CommandKind.SESSION_OPEN: b"",
    CommandKind.SESSION_CLOSE: b"",
    CommandKind.CLOCK: (77).to_bytes(8),
    CommandKind.LINK_INCARNATION: encode_incarnation(3),
    CommandKind.LINK_IMPORT: encode_link_import(
        "dc3",
        "dc4",
        LINK_POSITION,
        LinkPosition(5, 7),
        source_ms=9,
        local_ms=8,
        flags=LinkImportFlags.FULL_SYNC_DONE,
        changes=encode_link_flow_changes(CHANGES)[0]
        + encode_ended_flows_change(16, flow(4).key, (9).to_bytes(8))
        + encode_stick_changes(
            [StickTableChange(TABLES[0], table_bytes(TABLES[0]), "", encode_entries(STICKS[:2]), 10**6)]
        )
        + encode_key_changes(
            [
                ReplicatedKeyFrame(
                    ReplicatedKeyFrameKind.WRITES,
                    b"b",
                    [ReplicatedKeyEntry(b"bad", VersionStamp(9, 5, 1), b"2")],
                    {5: "dc4"},
                )
            ]
        ),
    ),
    CommandKind.LINK_SWEEP: encode_link_sweep(RowRange("dc5", 16, 0, 9)),
    CommandKind.LINK_SET: encode_link_action("dc3", LinkSetAction.RESYNC),
    CommandKind.LINK_TAKE: encode_link_takeover(RowRange("dc3", 16, 0, 9), "dc1", 5),
    CommandKind.LINK_KEYS: encode_replicated_prefixes("dc1", (b"b",)),
    CommandKind.LINK_TIME: encode_link_time(9),
    CommandKind.STICK_PUT: encode_stick_put(700, table_bytes(TABLES[0]), "lb1", "lb", encode_entries(STICKS)),
    CommandKind.STICK_CLEAR: encode_stick_clear(
        StickTableClear(700, "web", None, [(int(TABLES[0].key_type), STICKS[1].key)])
    ),
    CommandKind.STICK_EXPIRE: encode_stick_expire(StickTableExpire(10**9, table_bytes(TABLES[0]), "", 0, 9)),
}


@pytest.fixture(scope="module")
def machine() -> StateMachine:
    return StateMachine()


def apply_and_check(machine: StateMachine, data: bytes) -> None:
    machine.restore(INITIAL_SNAPSHOT)
    before = snapshot_without_position(machine)
    applied = machine.apply(machine.position.index + 1, 1, data)
    results = [outcome.result for outcome in applied.outcomes]
    for result in results:
        assert encode_outcome(decode_outcome(encode_outcome(result))) == encode_outcome(result)
    has_session = any(session for session, _, _ in applied.outcomes)
    if not has_session and all(isinstance(result, RocinanteError) for result in results):
        assert applied.events is None
        assert snapshot_without_position(machine) == before
    machine.kv_range(rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0"))
    machine.list_flows(FlowFilter.parse(backend="x", address=["::/0"]), 100, b"", 0)
    machine.list_stick_entries("", None, 100, b"", 0)
    list(machine.find_expired_stick_ranges(10**9, 16))
    machine.export_stick_chunk(None, 1)
    state_digest(machine)


def snapshot_without_position(machine: StateMachine) -> bytes:
    """Returns the snapshot without its first section, which contains the log position."""
    snapshot = b"".join(snapshot_chunks(machine))
    return snapshot[8 + 5 + int.from_bytes(snapshot[9:13]) + 4 :]


@given(data=st.binary(max_size=200))
def test_apply_handles_random_entry(machine: StateMachine, data: bytes) -> None:
    apply_and_check(machine, data)


@given(data=st.data())
def test_apply_handles_random_command_body(machine: StateMachine, data: st.DataObject) -> None:
    kind = data.draw(st.sampled_from(CommandKind))
    session, seq = data.draw(st.sampled_from([(0, 0), (SESSION, 1), (8, 1)]))
    apply_and_check(
        machine,
        command.pack_commands([command.encode_command(kind, session, seq, 0, data.draw(st.binary(max_size=120)))]),
    )


@given(data=st.data())
def test_apply_handles_mutated_valid_command(machine: StateMachine, data: st.DataObject) -> None:
    kind = data.draw(st.sampled_from(list(BODIES)))
    session = data.draw(st.sampled_from([0, SESSION]))
    entry = command.pack_commands([command.encode_command(kind, session, 1, 0, BODIES[kind])])
    offset = data.draw(st.integers(0, len(entry) - 1))
    apply_and_check(
        machine, entry[:offset] + data.draw(st.binary(max_size=4)) + entry[offset + data.draw(st.integers(0, 4)) :]
    )


def test_truncated_entry_is_rejected_entirely() -> None:
    driver = Driver()
    good = command.encode_command(CommandKind.KV_PUT, 0, 0, 0, BODIES[CommandKind.KV_PUT])
    data = command.pack_commands([good, good])
    for length in range(1, len(data)):
        if length == len(data) // 2:
            continue  # Exactly one command remains, which is a valid entry.
        applied = driver.machine.apply(length, 1, data[:length])
        assert [type(result) for _, _, result in applied.outcomes] == [InvalidArgument]
    assert driver.machine.revision == 1
    assert driver.machine.position.index == len(data) - 1


def test_deeply_nested_transaction_is_rejected() -> None:
    body = b""
    for _ in range(2000):  # encodes success: [RequestOp{request_txn: …}] manually, because protobuf rejects this depth
        inner = b"\x22" + encode_varint(len(body)) + body
        body = b"\x12" + encode_varint(len(inner)) + inner
    driver = Driver()
    assert isinstance(driver.outcome(CommandKind.KV_TXN, body), InvalidArgument)


def test_entry_indexes_must_increase() -> None:
    driver = Driver()
    driver.clock(5)
    with pytest.raises(ValueError, match="entry 1 cannot be applied after entry 1"):
        driver.machine.apply(1, 1, b"")
    assert driver.machine.apply(7, 2, b"").outcomes == []
    assert driver.machine.position == (7, 2)


def test_every_seed_corpus_command_applies_successfully(machine: StateMachine) -> None:
    """The seed commands must be valid. Otherwise, mutating them would be no better than random input."""
    for kind, body in BODIES.items():
        machine.restore(INITIAL_SNAPSHOT)
        if kind in (CommandKind.SESSION_OPEN, CommandKind.SESSION_CLOSE, CommandKind.CLOCK, CommandKind.LINK_TIME):
            continue
        (outcome,) = machine.apply(
            machine.position.index + 1, 1, command.pack_commands([command.encode_command(kind, 0, 0, 0, body)])
        ).outcomes
        assert outcome.result, kind.name
        assert not isinstance(outcome.result, RocinanteError), kind.name
