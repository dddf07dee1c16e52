"""Fuzz targets for on-disk formats: log records, membership changes, snapshot files and snapshot state."""

import struct
import zlib
from collections.abc import Callable
from hashlib import blake2b
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final

from rocinante.errors import StorageError
from rocinante.raft.membership import decode_change, decode_config, encode_change
from rocinante.raft.types import (
    ConfigChange,
    ConfigChangeKind,
    ConfigTransition,
    EntryKind,
    HardState,
    InvalidChange,
    MembershipConfig,
    RaftEntry,
    SingleConfigChange,
    SnapshotMeta,
)
from rocinante.server.interfaces import ClusterMember
from rocinante.server.node.persistence.snapshot_stream import encode_members, split_snapshot
from rocinante.state.machine import StateMachine
from rocinante.state.snapshot.format import MAGIC, SnapshotError, frame_sections, parse_sections
from rocinante.state.snapshot.format import VERSION as STATE_VERSION
from rocinante.storage import record_format, wal_format
from rocinante.storage.migration import leveldb_log_format
from rocinante.storage.record_format import CorruptionError
from rocinante.storage.snapshots import DIGEST_BYTES, FileSnapshotStore, format_file_name
from rocinante.storage.types import NodeIdentity
from tests.fuzz.samples import sample_machine
from tests.fuzz.targets import FuzzTarget
from tests.unit.storage.legacy_directory import encode_entry, encode_format, encode_numbers

CONFIG: Final = MembershipConfig(voters=frozenset({1, 2, 2**64 - 1}), learners=frozenset({7}))
JOINT: Final = MembershipConfig(frozenset({1, 2}), frozenset({2, 3}), frozenset({9}), frozenset({3}), auto_leave=True)

Codec = tuple[Callable[[bytes], Any], Callable[[Any], bytes]]
CODECS: Final[list[Codec]] = [
    (leveldb_log_format.decode_entry, encode_entry),
    (leveldb_log_format.decode_format_version, encode_format),
    (record_format.decode_identity, record_format.encode_identity),
    (leveldb_log_format.decode_log_bounds, encode_numbers),
    (leveldb_log_format.decode_hard_state, encode_numbers),
    (
        lambda value: record_format.decode_snapshot_meta(record_format.verify_checksum(value)),
        lambda meta: record_format.add_checksum(record_format.encode_snapshot_meta(meta)),
    ),
]


def fuzz_record(data: bytes) -> None:
    """Decodes a record. The first byte selects the decoder and whether to add a valid checksum, without which the
    decoder stops early."""
    if not data:
        return
    decode, encode = CODECS[data[0] % len(CODECS)]
    value = data[1:] if data[0] & 0x80 else record_format.add_checksum(data[1:])
    try:
        decoded = decode(value)
    except CorruptionError:
        return
    reencoded = encode(decoded)
    assert decode(reencoded) == decoded
    if decode is not CODECS[5][0]:  # The input may have IDs in any order, and duplicates.
        assert reencoded == value, (value, decoded, reencoded)


def record_seeds() -> list[bytes]:
    values: list[tuple[int, bytes]] = [
        (0, encode_entry(RaftEntry(7, 3, EntryKind.NORMAL, b"data"))),
        (0, encode_entry(RaftEntry(8, 3, EntryKind.CONFIG, b""))),
        (1, encode_format(1)),
        (2, record_format.encode_identity(NodeIdentity(1, 2, "dc1"))),
        (3, encode_numbers(leveldb_log_format.LegacyLogBounds(1, 9, 4))),
        (4, encode_numbers(HardState(3, 2, 9))),
        (5, record_format.add_checksum(record_format.encode_snapshot_meta(SnapshotMeta(9, 3, CONFIG)))),
        (5, record_format.add_checksum(record_format.encode_snapshot_meta(SnapshotMeta(9, 3, JOINT)))),
    ]
    return [bytes((kind,)) + value[4:] for kind, value in values] + [
        bytes((0x80 + (kind - 0x80) % len(CODECS),)) + value for kind, value in values
    ]


def fuzz_config_change(data: bytes) -> None:
    """Decodes the input as the data of a CONFIG entry and checks the round trip."""
    try:
        change, result = decode_change(data), decode_config(data)
    except InvalidChange:
        return
    reencoded = encode_change(change, result)
    assert (decode_change(reencoded), decode_config(reencoded)) == (change, result)


FRAME: Final = struct.Struct(">4sQQQI")
SEGMENT_SALT: Final = 7


def fuzz_wal_frame(data: bytes) -> None:
    """Decodes the input as the body of a WAL frame with valid checksums."""
    head = FRAME.pack(b"FRAM", SEGMENT_SALT, 1, len(data), zlib.crc32(data))
    try:
        frame = wal_format.decode_frame(record_format.add_checksum(head) + data, 0, SEGMENT_SALT, 1)
        assert frame is not None
        entries = list(wal_format.decode_entries(record_format.add_checksum(head) + data, frame))
    except CorruptionError:
        return
    assert len(entries) == frame.entry_count
    reencoded = b"".join(
        wal_format.encode_frame(
            SEGMENT_SALT, 1, frame.state, record_format.encode_snapshot_meta(frame.state.snapshot), tuple(entries)
        )
    )
    decoded = wal_format.decode_frame(reencoded, 0, SEGMENT_SALT, 1)
    assert decoded is not None
    assert (decoded.state, list(wal_format.decode_entries(reencoded, decoded))) == (frame.state, entries)


def frame_seeds() -> list[bytes]:
    entries = RaftEntry(8, 3, EntryKind.NORMAL, b"data"), RaftEntry(9, 3, EntryKind.CONFIG, b"")
    state = wal_format.WalState(4, 1, 5, 9, HardState(3, 2, 8), SnapshotMeta(7, 3, JOINT))
    meta = record_format.encode_snapshot_meta(state.snapshot)
    return [
        b"".join(wal_format.encode_frame(SEGMENT_SALT, 1, state, meta, subset))[36:]
        for subset in (entries, entries[1:], ())
    ]


def change_seeds() -> list[bytes]:
    context = encode_members([ClusterMember(0, "node4", "127.0.0.1", 35004, 8004)])
    add = ConfigChange((SingleConfigChange(ConfigChangeKind.ADD_LEARNER, 7),), context=context)
    swap = ConfigChange(
        (SingleConfigChange(ConfigChangeKind.ADD_VOTER, 9), SingleConfigChange(ConfigChangeKind.REMOVE, 1)),
        ConfigTransition.JOINT_IMPLICIT,
    )
    return [
        encode_change(add, CONFIG),
        encode_change(add),
        encode_change(swap, JOINT),
        encode_change(ConfigChange(transition=ConfigTransition.LEAVE), CONFIG),
    ]


META: Final = SnapshotMeta(9, 3, CONFIG)
_PREFIX: Final = struct.Struct(">8sII")
_scratch_directory: list[TemporaryDirectory[str]] = []
"""The scratch directory, which is removed when the process exits."""


def scratch_directory() -> Path:
    """Returns a temporary directory shared by all runs in this process, in /dev/shm if that exists."""
    if not _scratch_directory:
        shared = Path("/dev/shm")
        _scratch_directory.append(TemporaryDirectory(prefix="rocinante-fuzz-", dir=shared if shared.is_dir() else None))
    return Path(_scratch_directory[0].name)


def fuzz_snapshot_file(data: bytes) -> None:
    """Reads the input as a snapshot file. If the first byte is odd, its checksum and digest are corrected first."""
    if not data:
        return
    content = _repair_checksums(data[1:]) if data[0] & 1 else data[1:]
    path = scratch_directory() / format_file_name(META)
    path.write_bytes(content)
    try:
        store = FileSnapshotStore(scratch_directory())
        listed = store.list()
        problem = store.check_integrity(META)
        for snapshot in listed:
            if snapshot.meta == META:
                _check_snapshot_read(store, snapshot, problem)
    finally:
        path.unlink()


def _check_snapshot_read(store: FileSnapshotStore, snapshot: Any, problem: str | None) -> None:
    try:
        read = b"".join(store.read(snapshot, 64))
    except StorageError:
        assert problem is not None
        return
    assert problem is None, problem
    assert len(read) == snapshot.size_bytes


def _repair_checksums(content: bytes) -> bytes:
    """Wraps arbitrary metadata and content in valid lengths, checksums and a digest."""
    if len(content) < _PREFIX.size + 12 + DIGEST_BYTES + 4:
        return content
    magic, version, meta_bytes = _PREFIX.unpack_from(content)
    trailer_bytes = DIGEST_BYTES if version == 1 else DIGEST_BYTES + 4
    meta_bytes = min(meta_bytes, len(content) - _PREFIX.size - 12 - trailer_bytes)
    meta = content[_PREFIX.size : _PREFIX.size + meta_bytes]
    body = content[_PREFIX.size + meta_bytes + 12 : len(content) - trailer_bytes]
    head = _PREFIX.pack(magic, version, meta_bytes) + meta + struct.pack(">Q", len(body))
    body += blake2b(body, digest_size=DIGEST_BYTES).digest()
    end = b"" if version == 1 else struct.pack(">I", zlib.crc32(body))
    return head + struct.pack(">I", zlib.crc32(head)) + body + end


def snapshot_file_seeds() -> list[bytes]:
    seeds = []
    for version, content in ((1, b""), (1, b"content " * 20), (2, b""), (2, b"content " * 20)):
        meta = record_format.encode_snapshot_meta(META)
        body = _PREFIX.pack(b"ROCISNAP", version, len(meta)) + meta + bytes(12) + content + bytes(DIGEST_BYTES + 4)
        seeds += [b"\x01" + body, b"\x00" + _repair_checksums(body)]
    return seeds


def fuzz_snapshot_state(data: bytes) -> None:
    """Restores a state machine from the input.

    If the first byte is 0, the rest is used unchanged. Otherwise it is parsed as sections (u8 tag, u16 length, payload)
    and framed with valid checksums, so that the section decoders are reached."""
    if not data:
        return
    content = data[1:] if data[0] == 0 else b"".join(frame_sections(STATE_VERSION, _parse_sections(data[1:])))
    machine = StateMachine()
    try:
        position = machine.restore([content[offset : offset + 50] for offset in range(0, len(content), 50)])
    except SnapshotError:
        assert machine.position == (0, 0)
        assert machine.revision == 1
        return
    assert machine.position == position
    # An accepted snapshot is a complete state, so it must survive another snapshot and restore.
    with machine.freeze() as frozen:
        written = b"".join(frozen.chunks(1024))
    other = StateMachine()
    other.restore([written])
    with other.freeze() as frozen:
        assert b"".join(frozen.chunks(1024)) == written


def _parse_sections(data: bytes) -> list[tuple[int, bytes]]:
    sections, offset = [], 0
    while offset + 3 <= len(data):
        tag, length = data[offset], int.from_bytes(data[offset + 1 : offset + 3])
        sections.append((tag, data[offset + 3 : offset + 3 + length]))
        offset += 3 + length
    return sections


def state_seeds() -> list[bytes]:
    seeds = []
    for machine in (StateMachine(), sample_machine()):
        if not machine.position.index:
            machine.apply(1, 1, b"")
        with machine.freeze() as frozen:
            content = b"".join(frozen.chunks(1 << 20))
        sections = b"".join(
            bytes((tag,)) + len(payload).to_bytes(2) + payload for tag, payload in parse_sections([content])
        )
        seeds += [b"\x00" + content, b"\x01" + sections]
    return [*seeds, b"\x00" + MAGIC + STATE_VERSION.to_bytes(2) + b"\x01\x7f\xff\xff\xff"]


def fuzz_snapshot_header(data: bytes) -> None:
    """Parses the member list at the start of a snapshot."""
    try:
        members, rest = split_snapshot([data[offset : offset + 7] for offset in range(0, len(data), 7)])
    except StorageError:
        return
    assert b"".join(rest) == data[4 + int.from_bytes(data[:4]) :]
    for identifier, member in members.items():
        assert isinstance(member.name, str)
        assert 0 < identifier < 2**64
        assert 0 <= member.port <= 65535
    encode_members(members.values())


def snapshot_header_seeds() -> list[bytes]:
    rows = [ClusterMember(0, f"node{n}", "127.0.0.1", 35000 + n, 8000 + n) for n in (1, 2, 3)]
    rows.append(ClusterMember(0, "six", "2001:db8::1", 1, 65535))
    heads = [encode_members(rows[:count]) for count in (0, 1, 4)]
    return [len(head).to_bytes(4) + head + b"RSTATE" for head in heads]


TARGETS: Final = [
    FuzzTarget("record", fuzz_record, record_seeds, 512, 400),
    FuzzTarget("frame", fuzz_wal_frame, frame_seeds, 512),
    FuzzTarget("change", fuzz_config_change, change_seeds, 512),
    FuzzTarget("snapshot_file", fuzz_snapshot_file, snapshot_file_seeds, 1024),
    FuzzTarget("snapshot_head", fuzz_snapshot_header, snapshot_header_seeds, 1024),
    FuzzTarget("state", fuzz_snapshot_state, state_seeds, 8192, 250),
]
