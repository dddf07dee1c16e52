"""Calls every function and method of the installed C extension and prints a digest of each one's results.

The script fails if one is not covered, or if the calls change the reference count of None, True or False. Those objects
are immortal since Python 3.12. An extension built with newer headers may omit references that 3.11 needs, and one built
with older headers may increment their counts on 3.14 until they overflow."""

from __future__ import annotations

import gc
import hashlib
import json
import socket
import struct
import sys
import tempfile
import threading
import time
from collections import OrderedDict, defaultdict, deque
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

import numpy as np

from rocinante import native
from rocinante.flows import FlowRecord, FlowTuple, encode_batch
from rocinante.flows.batch import payload, split_payload
from rocinante.pb.etcd import rpc_pb2
from rocinante.pb.v1 import flow_pb2
from rocinante.raft.types import EntryKind, Message, MessageType, RaftEntry
from rocinante.state.command import CommandKind, CommandOutcome, LogCommand, encode_framed_command
from rocinante.storage.wal_format import WalState
from rocinante.tables.mmap_array import count_index_words

ROUNDS: Final = 20
ROWS: Final = 64
EXTENSION: Final[Any] = native.compiled
ENTRIES: Final = (RaftEntry(1, 1, EntryKind.NORMAL, b"data"),)
RESULT_DIGESTS: Final[dict[str, Any]] = defaultdict(hashlib.sha256)


def record_call(owner: Any, name: str, *arguments: object, varies: bool = False) -> Any:
    """Calls a function or method and adds its result to the digest, unless the result `varies` between runs."""
    result = getattr(owner, name)(*arguments)
    label = name if owner is EXTENSION else f"{type(owner).__name__}.{name}"
    RESULT_DIGESTS[label].update(b"" if varies else repr(result).encode())
    return result


def call_flow_functions() -> None:
    flows = [FlowTuple.from_text("tcp", f"192.0.2.1:{port}", "198.51.100.7:443") for port in range(1, ROWS + 1)]
    record_call(EXTENSION, "flow_key", flows[0])
    record_call(EXTENSION, "flow_key", FlowTuple.from_text("tcp", "[2001:db8::1]:1", "[2001:db8::2]:2"))
    (batch,) = encode_batch([FlowRecord(flow) for flow in flows])
    record_call(EXTENSION, "pack", batch)  # too uniform to be packed
    messages = record_call(EXTENSION, "encode_flow_objects", 1, payload(batch), b"dc1")
    for request in (b"\x12" + messages[0], b""):
        record_call(EXTENSION, "parse_flow_objects", request, 1, 255, 1024)
    response = flow_pb2.UpdateFlowsResponse(applied=b"\1", packed={"found": b"\1", "origins": ["dc1"], "batch": batch})
    assert record_call(EXTENSION, "expand_flow_results", response.SerializeToString())
    assert record_call(EXTENSION, "expand_flow_results", b"\xff") is None
    for candidate in (batch, b""):
        record_call(EXTENSION, "fill_times", candidate, 1, 2, np.ones(256, np.uint64), np.zeros(1, np.int64))
    (batch,) = encode_batch(
        [FlowRecord(flow, deadline_ms=position << 36, updated_ms=position << 35) for position, flow in enumerate(flows)]
    )
    packed = record_call(EXTENSION, "pack", batch)
    for name in ("find_invalid_record", "is_valid_fixed"):
        record_call(EXTENSION, name, batch)
    for name in ("is_canonical_packed", "has_invalid_records", "unpack"):
        record_call(EXTENSION, name, packed)
    keys, values = (np.zeros(ROWS, part.dtype) for part in split_payload(payload(batch), 16))
    record_call(EXTENSION, "unpack_keys", packed, keys)
    record_call(EXTENSION, "unpack_values", packed, values)
    rows, states = np.arange(ROWS, dtype=np.int64), np.zeros(ROWS, np.uint8)
    table = (np.zeros_like(values), np.zeros(1, np.uint64), states, np.zeros(ROWS, np.uint32))
    record_call(EXTENSION, "write_packed", rows, packed, *table, None)
    record_call(EXTENSION, "write_values", rows, values, *table, 1)
    positions, copies = np.zeros(ROWS, np.uint32), (np.zeros_like(keys),)
    saved_count = record_call(EXTENSION, "save_rows", rows, positions, 0, 0, (keys,), copies)
    record_call(EXTENSION, "restore_rows", positions, saved_count, copies, (keys,))
    record_call(EXTENSION, "search", keys, 16, 0, ROWS, keys[3].tobytes() + b"\xff" * 16, rows)

    index = EXTENSION.Index(np.zeros(ROWS, "V16"), np.zeros(count_index_words(ROWS), np.uint32), 16, bytes(range(32)))
    record_call(index, "insert_one", 0, keys[0].tobytes())
    record_call(index, "find_one", keys[0].tobytes())
    record_call(index, "find", keys[:8], rows[:8])
    record_call(index, "add", keys[:8], rows[:8], np.zeros(0, np.int64), 1)
    states[8:] = 0
    record_call(index, "find_or_add", keys[:16], rows[:16], np.zeros(0, np.uint32), 8, states)
    commands = [LogCommand(CommandKind.FLOW_PUT, 0, 0, 0, memoryview(b"\x03dc1" + batch))]
    for stores in ([], [("dc1", (index, values, np.ones(ROWS, np.uint8)), False, 0, 0)]):
        record_call(EXTENSION, "evaluate_flow_writes", commands, 0, 1, stores, 1, 0, 0, False, False, True)
    deletion = LogCommand(CommandKind.FLOW_DELETE, 0, 0, 0, memoryview(b"\0\0\0\0\1\x10" + keys[0].tobytes()))
    arrays = ((index, values, np.ones(ROWS, np.uint8)),)
    record_call(EXTENSION, "evaluate_flow_deletions", [deletion] * 2, 0, deletion.kind, b"\0", 16, arrays)
    record_call(index, "remove", rows[:4])
    index.counts = index.counts
    RESULT_DIGESTS["Index.counts"].update(repr(index.counts).encode())
    RESULT_DIGESTS["Index.pages"].update(repr(index.pages).encode())


def call_write_stream_functions() -> None:
    flow = FlowTuple.from_text("tcp", "192.0.2.1:1", "198.51.100.7:443")
    (batch,) = encode_batch([FlowRecord(flow)])
    key = bytes(payload(batch)[:16])
    requests = [
        flow_pb2.WriteFlowsRequest(session=1, seq=1, update={"batch": batch}).SerializeToString(),
        flow_pb2.WriteFlowsRequest(session=1, seq=2, delete={"keys": [key]}).SerializeToString(),
    ]
    for request in requests:
        assert record_call(EXTENSION, "parse_flow_request", request)
    assert record_call(EXTENSION, "parse_flow_request", b"") is None
    record_call(EXTENSION, "wrap_flow_response", 1, 0x12, b"response", b"suffix")
    frames = b"".join(len(item).to_bytes(3) + bytes([0xF7, 0, 0, 0, 0, 1]) + item for item in requests)
    assert record_call(EXTENSION, "decode_direct_frames", frames, 1024) == [(1, request) for request in requests]
    assert record_call(EXTENSION, "decode_direct_frames", frames, 1) is None


def call_round_functions() -> None:
    message = flow_pb2.WriteFlowsRequest(session=1, seq=2, ack=2, delete={"keys": [b"\0\0\4" + bytes(13)]})
    request = (EXTENSION.parse_flow_request(message.SerializeToString()), b"", 1.0)
    source = SimpleNamespace(queue=deque([request, (None, b"", 1.0)]), responses=[])
    passes: tuple[list[Any], ...] = ([], [], [], [])
    templates = {(0, b""): (CommandKind.FLOW_DELETE.value, b"\0", 0, None, True)}
    record_call(
        EXTENSION,
        "take_flow_requests",
        deque([source]),
        passes,
        templates,
        lambda _: lambda *_: True,
        (99, 99, 1),
        5,
        0,
    )
    record_call(EXTENSION, "append_flow_responses", passes[0], [b"\1" + bytes(8)], 0, b"\x08\1", b"\x08\1", b"")
    (frame,) = record_call(EXTENSION, "frame_commands", [passes[0][0][2]])
    commands = record_call(EXTENSION, "unframe_commands", frame, 0, LogCommand, varies=True)
    assert record_call(EXTENSION, "unframe_commands", frame[1:], 0, LogCommand) is None
    sessions = OrderedDict({1: SimpleNamespace(floor=1, seqs=[1], used_ms=0)})
    stored = {(1, 1): b"old"}
    record_call(EXTENSION, "cache_new_outcomes", commands, [b"new"], [], sessions, stored, 5, 9, 1, CommandOutcome)
    assert stored == {(1, 2): b"new"}


def call_data_frame_methods() -> None:
    codec = EXTENSION.DataFrameCodec(0)
    assert record_call(codec, "encode", 1, [b"message"], 1) is None
    assert [record_call(codec, "start", 1, 99, 99, 99, 99) for _ in range(2)] == [True, False]
    frame = record_call(codec, "encode", 1, [b"message"], 1)
    assert [record_call(codec, "decode", frame) for _ in range(2)] == [([b"message"], b""), None]
    assert [record_call(codec, "take_activity") for _ in range(2)] == [(True, True), (False, False)]
    record_call(codec, "stop")


def call_log_functions() -> None:
    if record_call(EXTENSION, "supports_crc32"):
        record_call(EXTENSION, "crc32", bytes(range(256)))
    RESULT_DIGESTS["crc32"].update(b"")
    record_call(EXTENSION, "crc32c", bytes(range(256)), 0)
    for entries in (ENTRIES, (RaftEntry(1, 1, EntryKind.NORMAL, bytes(1 << 20)),)):
        record_call(EXTENSION, "encode_frame", 1, 1, WalState(1), b"meta", entries)
        message = record_call(
            EXTENSION, "encode_message", MessageType.APPEND, 2, 1, 1, 0, 0, entries, 0, False, 0, 0, 0, False
        )
        record_call(
            EXTENSION,
            "decode_batch",
            message or b"\xff",
            (Message, RaftEntry, (None, *MessageType), (EntryKind.NORMAL,)),
        )

    put = rpc_pb2.PutRequest(key=b"key", value=b"value")
    compare = rpc_pb2.Compare(key=b"key", target=rpc_pb2.Compare.MOD, mod_revision=2)
    requests = {
        CommandKind.KV_PUT: put,
        CommandKind.KV_DELETE: rpc_pb2.DeleteRangeRequest(key=b"key"),
        CommandKind.KV_TXN: rpc_pb2.TxnRequest(compare=[compare], success=[rpc_pb2.RequestOp(request_put=put)]),
        CommandKind.LEASE_GRANT: rpc_pb2.LeaseGrantRequest(TTL=5),
    }
    for kind, request in requests.items():
        record_call(EXTENSION, "parse_write", kind, request.SerializeToString())
        for name in ("parse_writes", "count_writes"):
            record_call(EXTENSION, name, encode_framed_command(kind, 1, 1, 0, request.SerializeToString()))
    record_call(EXTENSION, "encode_headers", 7, 2)


def call_wal_writer_methods(directory: Path) -> None:
    wal_writer = EXTENSION.NativeWalWriter()
    record_call(wal_writer, "claim")
    record_call(wal_writer, "wake")
    record_call(wal_writer, "wait")
    with (directory / "log").open("wb") as log:
        for name, arguments in (("release", ()), ("submit", (log.fileno(), 0, b"frame", log.fileno(), 8, b"slot"))):
            thread = threading.Thread(target=wal_writer.wait, daemon=True)
            thread.start()
            while not wal_writer.claim():
                time.sleep(0.001)
            record_call(wal_writer, name, *arguments)
            thread.join()


def call_stick_functions() -> None:
    entry_format, names = (4, False, b"s"), {b"s1": b"\1\1", b"\1": b"\2s1"}
    slot = bytes(20) + b"\0\3\2s1"
    frames = record_call(EXTENSION, "encode_stick_updates", bytes(8), slot, 1, entry_format, 1, names, 5, 1_000, 0)
    *_, columns = record_call(EXTENSION, "decode_stick_updates", frames * 2, 0, (99, 9, 99), entry_format, 0, names)
    key_lengths, keys, data_lengths, data, _ = columns
    record_call(EXTENSION, "find_invalid_stick_data", data_lengths, data, entry_format)
    record_call(EXTENSION, "has_duplicates", key_lengths, keys, 1)
    record_call(EXTENSION, "has_duplicates", b"", b"", 1)


def call_event_functions() -> None:
    sender, receiver = socket.socketpair(type=socket.SOCK_DGRAM)
    with sender, receiver:
        receiver.setblocking(False)
        for state in (1, 3):
            sender.send(bytes(24) + struct.pack("=HH12xHHHHB39x", 8, 3, 48, 0x8004, 44, 0x8001, state))
        events = record_call(EXTENSION, "receive_datagrams", receiver.fileno(), 9)
    assert record_call(EXTENSION, "drop_obsolete_events", events) == events[1:]


def call_all() -> None:
    with tempfile.TemporaryDirectory(prefix="rocinante-calls-") as directory:
        call_flow_functions()
        call_write_stream_functions()
        call_round_functions()
        call_data_frame_methods()
        call_log_functions()
        call_stick_functions()
        call_event_functions()
        call_wal_writer_methods(Path(directory))


def exported_names() -> set[str]:
    names = set()
    for name, value in vars(EXTENSION).items():
        if isinstance(value, type):
            names |= {f"{name}.{member}" for member in vars(value) if member[0] != "_" or member == "__next__"}
        elif callable(value):
            names.add(name)
    return names


def reference_counts() -> list[int]:
    gc.collect()
    sys._clear_type_cache()  # its empty entries hold references to None
    return [sys.getrefcount(singleton) for singleton in (None, True, False)]


def main() -> None:
    assert native.in_use, native.fallback_reason
    call_all()
    assert set(RESULT_DIGESTS) == exported_names(), set(RESULT_DIGESTS) ^ exported_names()
    before = reference_counts()
    for _ in range(ROUNDS):
        call_all()
    drift = [after - first for first, after in zip(before, reference_counts(), strict=True)]
    # A faulty call changes a count in every round. The interpreter's caches change it only a few times.
    assert max(map(abs, drift)) < ROUNDS / 2, f"reference counts of None, True and False changed by {drift}"
    print(json.dumps({name: digest.hexdigest() for name, digest in sorted(RESULT_DIGESTS.items())}))


if __name__ == "__main__":
    main()
