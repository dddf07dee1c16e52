"""Fuzz targets for flow batches, keys, JSON objects and cursors, and for applying log entries to the state machine."""

import json
from functools import cache
from typing import Final

from google.protobuf.message import DecodeError

from rocinante.errors import InvalidArgument, RocinanteError
from rocinante.flows import (
    FlowError,
    FlowFilter,
    check_key,
    check_records,
    decode_batch,
    encode_batch,
    iter_pairs,
    packed,
    unpack_key,
    unpack_record,
    unpacked,
    unpacked_bytes,
    validate_batch,
)
from rocinante.flows.key import IPV4_MAPPED_PREFIX, unmap_key
from rocinante.formats.flow_json import record_from_json, record_to_json
from rocinante.formats.flow_messages import encode_objects, filter_from_message, record_to_message
from rocinante.formats.flow_objects import encode_messages
from rocinante.pb.etcd import rpc_pb2
from rocinante.pb.v1 import flow_pb2
from rocinante.raft.types import EntryKind, RaftEntry
from rocinante.server.api.rest.http import decode_cursor, encode_cursor
from rocinante.server.node.consensus.log_view import describe_entry
from rocinante.state import command
from rocinante.state.command import decode_outcome, encode_outcome
from rocinante.state.machine import StateMachine
from tests.fuzz.samples import (
    packed_batches,
    sample_batches,
    sample_commands,
    sample_flow,
    sample_machine,
    sample_records,
)
from tests.fuzz.targets import FuzzTarget

BYTES_MAX: Final = 1 << 20


def fuzz_batch(data: bytes) -> None:
    try:
        info = validate_batch(data, records_max=1000, bytes_max=BYTES_MAX)
        pairs = [(bytes(key), bytes(value)) for key, value in iter_pairs(data, info)]
    except FlowError:
        return
    assert len(pairs) == info.count
    strict_error: FlowError | None = None
    try:
        check_records(data, info, backend_name_bytes_max=255, application_data_bytes_max=60_000)
    except FlowError as error:
        strict_error = error
        assert 0 <= error.index < info.count or error.field.startswith("batch"), error
    try:
        decoded = decode_batch(data, records_max=1000, bytes_max=BYTES_MAX)
    except FlowError as error:
        assert strict_error is not None, f"decode_batch rejects a batch that passes the strict check: {error}"
        return
    if strict_error is not None:
        return
    # Records that pass the strict check must re-encode to the same bytes, except that mapped addresses become IPv4.
    reencoded = encode_batch(decoded)
    flat = [pair for batch in reencoded for pair in iter_pairs(batch, validate_batch(batch, records_max=1000,
                                                                                  bytes_max=BYTES_MAX))]  # fmt: skip
    if len(reencoded) == 1 and reencoded[0][5] == data[5]:
        assert decode_batch(reencoded[0], records_max=1000, bytes_max=BYTES_MAX) == decoded
        assert reencoded[0] == data or IPV4_MAPPED_PREFIX in data
    assert sorted((bytes(k), unpack_record(k, v).updated_ms) for k, v in flat) == sorted(
        (unmap_key(key), unpack_record(key, value).updated_ms) for key, value in pairs
    )
    for record, (key, value) in zip(decoded, pairs, strict=True):
        assert unpack_record(key, value) == record
        assert record.key == record.original.turned().key() == unmap_key(key)


def fuzz_packed_batch(data: bytes) -> None:
    """Checks that a valid packed batch repacks to the same bytes, then fuzzes the unpacked batch."""
    try:
        fixed = bytes(unpacked(data, records_max=1000, bytes_max=BYTES_MAX))
    except FlowError:
        return
    if fixed != data:
        assert packed(fixed) == data
        assert unpacked_bytes(data) == len(fixed)
    fuzz_batch(fixed)


def fuzz_key(data: bytes) -> None:
    try:
        check_key(data)
    except FlowError:
        return
    original = unpack_key(data)
    assert original.key() == original.turned().key() == unmap_key(data)
    assert unpack_key(data, reverse=True) == original.turned()


@cache
def _sample_pairs() -> list[tuple[bytes, bytes]]:
    """Returns the key and value of one record of each shape."""
    infos = [(batch, validate_batch(batch, records_max=1000, bytes_max=BYTES_MAX)) for batch in sample_batches()]
    return [(bytes(key), bytes(value)) for batch, info in infos for key, value in iter_pairs(batch, info)]


def fuzz_message(data: bytes) -> None:
    """Decodes protobuf flows or a protobuf filter, as selected by the first byte."""
    try:
        if data[:1] == b"\x01":
            flow_filter = filter_from_message(flow_pb2.FlowFilter.FromString(data[1:]))
            for key, value in _sample_pairs():
                flow_filter.matches(key, value, "dc1")
            return
        batch = encode_objects(flow_pb2.PutFlowsRequest(flows=flow_pb2.PutFlowsRequest.FromString(data[1:]).flows))
    except DecodeError, InvalidArgument:
        return
    pairs = iter_pairs(batch, validate_batch(batch, records_max=len(batch), bytes_max=len(batch)))
    messages = encode_messages([("dc1", key, value) for key, value in pairs])
    expected = flow_pb2.ListFlowsResponse(flows=[record_to_message(record, "dc1") for record in decode_batch(batch)])
    assert b"".join(b"\x0a" + message for message in messages) == expected.SerializeToString()


def fuzz_json(data: bytes) -> None:
    """Decodes a flow from JSON text, as REST and the CLI do."""
    try:
        value = json.loads(data)
    except ValueError, RecursionError:
        return
    try:
        record = record_from_json(value, "flows[0]", 5)
    except InvalidArgument as error:
        assert error.message.startswith("flows[0]")
        return
    encode_batch([record])
    json_record = record_to_json(record, "dc1")
    text = json.dumps(json_record, ensure_ascii=False).encode()
    assert record_from_json(json.loads(text), "flows[0]", 5) == record or record.flags & 0x1E1


_machine: list[StateMachine] = []


def _shared_machine() -> StateMachine:
    if not _machine:
        _machine.append(sample_machine())
    return _machine[0]


def fuzz_cursor(data: bytes) -> None:
    """Uses the input as a pagination cursor, both in the REST text form and as raw bytes."""
    try:
        content = decode_cursor(data.decode("utf-8", "surrogateescape"))
        assert decode_cursor(encode_cursor(content)) == content
    except InvalidArgument:
        pass
    for scan in (
        lambda: _shared_machine().list_flows(FlowFilter.parse(), 100, data, 0),
        lambda: _shared_machine().scan_expired_flows(1000, data, rows_max=10),
    ):
        try:
            scan()
        except InvalidArgument as error:
            assert error.field == "cursor"


_initial_snapshot: list[list[bytes]] = []


def fuzz_entry(data: bytes) -> None:
    """Applies the input as a log entry. Every command must have a result, and the state must survive a snapshot and
    restore."""
    if not _initial_snapshot:
        with sample_machine().freeze() as frozen:
            _initial_snapshot.append(list(frozen.chunks(1 << 20)))
    machine = StateMachine()
    machine.restore(_initial_snapshot[0])
    applied = machine.apply(machine.position.index + 1, 1, data)
    for result in [outcome.result for outcome in applied.outcomes]:
        assert encode_outcome(decode_outcome(encode_outcome(result))) == encode_outcome(result)
    describe_entry(RaftEntry(7, 1, EntryKind.NORMAL, data), committed=True)
    with machine.freeze() as frozen:
        content = list(frozen.chunks(1 << 20))
    other = StateMachine()
    other.restore(content)
    try:
        machine.kv_range(rpc_pb2.RangeRequest(key=b"\0", range_end=b"\0"))
        machine.list_flows(FlowFilter.parse(backend="x", address=["::/0"]), 100, b"", 0)
    except RocinanteError as error:  # A documented error: the response would be too large.
        assert error.code == "RESOURCE_EXHAUSTED"


def fuzz_outcome(data: bytes) -> None:
    try:
        decoded = decode_outcome(data)
    except ValueError, DecodeError:
        return
    encode_outcome(decoded)


def json_seeds() -> list[bytes]:
    return [json.dumps(record_to_json(record, "dc1")).encode() for record in sample_records()]


def message_seeds() -> list[bytes]:
    from rocinante.formats.flow_messages import record_to_message

    flows = [record_to_message(record) for record in sample_records()]
    filters = [
        flow_pb2.FlowFilter(address=["10.0.0.0/8", "::/0"], port=[80], protocol=[6], tcp_state=[3], zone=0),
        flow_pb2.FlowFilter(backend="10.0.0.5:8443", origin="dc1"),
    ]
    return [
        b"\x00" + flow_pb2.PutFlowsRequest(flows=flows[:3]).SerializeToString(),
        b"\x00" + flow_pb2.PutFlowsRequest(flows=flows[3:]).SerializeToString(),
        *(b"\x01" + item.SerializeToString() for item in filters),
    ]


def cursor_seeds() -> list[bytes]:
    page = _shared_machine().list_flows(FlowFilter.parse(), 3, b"", 0)
    due = _shared_machine().scan_expired_flows(1, rows_max=3)
    return [page.cursor, encode_cursor(page.cursor).encode(), due.cursor]


def outcome_seeds() -> list[bytes]:
    machine = sample_machine()
    applied = machine.apply(100, 1, command.pack_commands(sample_commands()))
    return [encode_outcome(outcome.result) for outcome in applied.outcomes]


TARGETS: Final = [
    FuzzTarget("flow_batch", fuzz_batch, lambda: list(sample_batches()), 2048, 400),
    FuzzTarget("flow_packed", fuzz_packed_batch, lambda: list(packed_batches()), 2048, 400),
    FuzzTarget(
        "flow_key", fuzz_key, lambda: [sample_flow(1).key, sample_records()[2].key, sample_records()[5].key], 64
    ),
    FuzzTarget("flow_message", fuzz_message, message_seeds, 2048),
    FuzzTarget("flow_json", fuzz_json, json_seeds, 2048),
    FuzzTarget("cursor", fuzz_cursor, cursor_seeds, 256),
    FuzzTarget(
        "entry",
        fuzz_entry,
        lambda: (
            [command.pack_commands([item]) for item in sample_commands()] + [command.pack_commands(sample_commands())]
        ),
        2048,
        300,
    ),
    FuzzTarget("outcome", fuzz_outcome, outcome_seeds, 512),
]
