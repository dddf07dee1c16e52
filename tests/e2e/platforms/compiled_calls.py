"""Calls every function and method of the installed C extension and prints a digest of each one's results.

The script fails if one is not covered, or if the calls change the reference count of None, True or False. Those objects
are immortal since Python 3.12. An extension built with newer headers may omit references that 3.11 needs, and one built
with older headers may increment their counts on 3.14 until they overflow."""

from __future__ import annotations

import gc
import hashlib
import json
import sys
import tempfile
import threading
import time
from collections import defaultdict
from pathlib import Path
from typing import Any, Final

import numpy as np

from rocinante import native
from rocinante.flows import FlowRecord, FlowTuple, encode_batch
from rocinante.flows.batch import payload, split
from rocinante.pb.etcd import rpc_pb2
from rocinante.raft.types import Entry, EntryKind, MessageType
from rocinante.server.peers.codec import _CLASSES
from rocinante.state.command import Kind, framed
from rocinante.state.kv.versions import UNREAD, Change, Version
from rocinante.storage.leveldb import _address_of
from rocinante.storage.wal_format import State
from rocinante.tables.mmap_array import words_for

ROUNDS: Final = 20
ROWS: Final = 64
MODULE: Final[Any] = native.compiled
VERSION: Final = Version(2, 0, 2, 1, b"value", 0)
CHANGES: Final = [Change(b"key", VERSION, None), Change(b"key", Version(3, 0, 0, 0, None, 0), VERSION)]
ENTRIES: Final = (Entry(1, 1, EntryKind.NORMAL, b"data"),)
RESULTS: Final[dict[str, Any]] = defaultdict(hashlib.sha256)


def call(owner: Any, name: str, *arguments: object, varies: bool = False) -> Any:
    """Calls a function or method and adds its result to the digest, unless the result `varies` between runs."""
    result = getattr(owner, name)(*arguments)
    label = name if owner is MODULE else f"{type(owner).__name__}.{name}"
    RESULTS[label].update(b"" if varies else repr(result).encode())
    return result


def call_flow_functions() -> None:
    flows = [FlowTuple.from_text("tcp", f"192.0.2.1:{port}", "198.51.100.7:443") for port in range(1, ROWS + 1)]
    call(MODULE, "flow_key", flows[0])
    call(MODULE, "flow_key", FlowTuple.from_text("tcp", "[2001:db8::1]:1", "[2001:db8::2]:2"))
    (batch,) = encode_batch([FlowRecord(flow) for flow in flows])
    call(MODULE, "pack", batch)  # too uniform to be packed
    (batch,) = encode_batch(
        [FlowRecord(flow, deadline_ms=at << 36, updated_ms=at << 35) for at, flow in enumerate(flows)]
    )
    packed = call(MODULE, "pack", batch)
    for name in ("find_invalid_record", "is_complete"):
        call(MODULE, name, batch)
    for name in ("is_canonical_packed", "has_invalid_records", "unpack"):
        call(MODULE, name, packed)
    keys, values = (np.zeros(ROWS, part.dtype) for part in split(payload(batch), 16))
    call(MODULE, "unpack_keys", packed, keys)
    call(MODULE, "unpack_values", packed, values)
    rows, states = np.arange(ROWS, dtype=np.int64), np.zeros(ROWS, np.uint8)
    table = (np.zeros_like(values), np.zeros(1, np.uint64), states, np.zeros(ROWS, np.uint32))
    call(MODULE, "write_packed", rows, packed, *table, None)
    call(MODULE, "write_values", rows, values, *table, 1)
    places, copies = np.zeros(ROWS, np.uint32), (np.zeros_like(keys),)
    kept = call(MODULE, "save_rows", rows, places, 0, 0, (keys,), copies)
    call(MODULE, "restore_rows", places, kept, copies, (keys,))
    call(MODULE, "search", keys, 16, 0, ROWS, keys[3].tobytes() + b"\xff" * 16, rows)

    index = MODULE.Index(np.zeros(ROWS, "V16"), np.zeros(words_for(ROWS), np.uint32), 16, bytes(range(32)))
    call(index, "insert_one", 0, keys[0].tobytes())
    call(index, "find_one", keys[0].tobytes())
    call(index, "find", keys[:8], rows[:8])
    call(index, "add", keys[:8], rows[:8], np.zeros(0, np.int64), 1)
    states[8:] = 0
    call(index, "find_or_add", keys[:16], rows[:16], np.zeros(0, np.uint32), 8, states)
    call(index, "remove", rows[:4])
    index.counts = index.counts
    RESULTS["Index.counts"].update(repr(index.counts).encode())
    RESULTS["Index.pages"].update(repr(index.pages).encode())


def call_log_functions() -> None:
    if call(MODULE, "supports_crc32"):
        call(MODULE, "crc32", bytes(range(256)))
    RESULTS["crc32"].update(b"")
    call(MODULE, "crc32c", bytes(range(256)), 0)
    for entries in (ENTRIES, (Entry(1, 1, EntryKind.NORMAL, bytes(1 << 20)),)):
        call(MODULE, "encode_frame", 1, 1, State(1), b"meta", entries)
        message = call(MODULE, "encode_message", MessageType.APPEND, 2, 1, 1, 0, 0, entries, 0, False, 0, 0, 0, False)
        call(MODULE, "decode_batch", message or b"\xff", _CLASSES)

    put = rpc_pb2.PutRequest(key=b"key", value=b"value")
    compare = rpc_pb2.Compare(key=b"key", target=rpc_pb2.Compare.MOD, mod_revision=2)
    requests = {
        Kind.KV_PUT: put,
        Kind.KV_DELETE: rpc_pb2.DeleteRangeRequest(key=b"key"),
        Kind.KV_TXN: rpc_pb2.TxnRequest(compare=[compare], success=[rpc_pb2.RequestOp(request_put=put)]),
        Kind.LEASE_GRANT: rpc_pb2.LeaseGrantRequest(TTL=5),
    }
    for kind, request in requests.items():
        call(MODULE, "parse_write", kind, request.SerializeToString())
        for name in ("parse_writes", "count_writes"):
            call(MODULE, name, framed(kind, 1, 1, 0, request.SerializeToString()))
    call(MODULE, "encode_headers", 7, 2)


def call_handover(directory: Path) -> None:
    handover = MODULE.NativeWalWriter()
    call(handover, "claim")
    call(handover, "wake")
    call(handover, "wait")
    with (directory / "log").open("wb") as log:
        for name, arguments in (("release", ()), ("submit", (log.fileno(), 0, b"frame", log.fileno(), 8, b"slot"))):
            thread = threading.Thread(target=handover.wait, daemon=True)
            thread.start()
            while not handover.claim():
                time.sleep(0.001)
            call(handover, name, *arguments)
            thread.join()


def call_key_functions(directory: Path) -> None:
    call(MODULE, "gc_untrack_changes", list(CHANGES), {b"key": [VERSION]})
    call(MODULE, "encode_pairs", [(b"key", VERSION)], 2, False)
    items = sorted(call(MODULE, "encode_changes", CHANGES, {}))
    call(
        MODULE,
        "decode_newest_versions",
        [item for item in items if item[0][:1] == b"k"],
        bytes(12),
        b"",
        9,
        Version,
        UNREAD,
    )

    heads = MODULE.NativeVersionCache(1 << 20, bytes(16), Version, UNREAD, is_complete=False)
    call(heads, "preload", [(b"key", VERSION)])
    call(heads, "update", [(b"deleted", None)])
    call(heads, "lookup", [b"key", b"deleted", b"unknown"])
    call(heads, "mark_complete")
    call(heads, "invalidate", [b"key"])

    sizes = {"cache_bytes": 1 << 20, "write_buffer_bytes": 1 << 20, "file_bytes": 1 << 20}
    database = MODULE.NativeLevelDb(_address_of, bytes(directory / "db"), True, **sizes, files_open=100, bloom_bits=10)
    call(database, "write", items, [b"missing"], False)
    for key in (items[0][0], b"missing"):
        call(database, "get", key)
        call(database, "get_all", [key])
        call(database, "seek_all", [key], [key + b"\0"])
    for items_max in (1, 100):
        call(database, "scan", b"a", b"z", items_max, 1 << 20)
    call(database, "compact", b"a", b"z")
    call(database, "size", b"a", b"z", varies=True)
    call(database, "lookup_times", varies=True)
    for iterator in (
        MODULE.SnapshotScanner(database, database, compacted=0, revision=3, limit=1 << 20),
        MODULE.PositionScanner(database, database, compacted=0, revision=3, limit=1 << 20),
        MODULE.RevisionScanner(database, np.array([2, 3], np.int64), np.zeros(2, np.uint32), chunk_bytes=1 << 20),
    ):
        call(iterator, "__next__")
        assert list(iterator) == []
    call(database, "close")


def call_all() -> None:
    with tempfile.TemporaryDirectory(prefix="rocinante-calls-") as directory:
        call_flow_functions()
        call_log_functions()
        call_handover(Path(directory))
        call_key_functions(Path(directory))


def exported_names() -> set[str]:
    names = set()
    for name, value in vars(MODULE).items():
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
    assert native.in_use, native.why_not
    call_all()
    assert set(RESULTS) == exported_names(), set(RESULTS) ^ exported_names()
    before = reference_counts()
    for _ in range(ROUNDS):
        call_all()
    drift = [after - first for first, after in zip(before, reference_counts(), strict=True)]
    # A faulty call changes a count in every round. The interpreter's caches change it only a few times.
    assert max(map(abs, drift)) < ROUNDS / 2, f"reference counts of None, True and False changed by {drift}"
    print(json.dumps({name: digest.hexdigest() for name, digest in sorted(RESULTS.items())}))


if __name__ == "__main__":
    main()
