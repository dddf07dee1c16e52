"""Serializes the replicated state to snapshot content. `format.py` defines the layout.

A frozen state is serialized while `apply` continues. It pins the key versions at its revision, and the flow stores copy
rows before overwriting them (`tables/rows.py`). It holds the state machine lock for one chunk at a time.

A node's local snapshot refers to the keys on its disk instead of containing them: the STORED, BLOCKS and LEASED
sections replace the VERSIONS sections. For a follower or a backup, `inline_key_versions` puts the versions back."""

import struct
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from hashlib import blake2b
from itertools import chain, islice
from typing import Final, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from rocinante import limits
from rocinante.state.auth_store import encode_auth_header, encode_auth_records
from rocinante.state.cluster_versions import FIRST_CLUSTER_VERSION, encode_cluster_version
from rocinante.state.etcd_alarms import ALARM_LAYOUT
from rocinante.state.kv.backend import KeyBackend, iter_retained_versions, iter_retained_with_values
from rocinante.state.kv.disk import DiskBackend
from rocinante.state.kv.revision_scan import (
    RevisionOrderedVersions,
    VersionPositions,
    collect_positions,
)
from rocinante.state.kv.versions import StateLock
from rocinante.state.leases import RENEWED_LAYOUT, UPTIME_LAYOUT, encode_lease_records, encode_outages
from rocinante.state.replicated_keys.snapshot_format import encode_key_sections
from rocinante.state.replicated_state import ReplicatedState
from rocinante.state.snapshot.format import (
    VERSION,
    VERSION_OLDEST,
    SnapshotError,
    Tag,
    frame_sections,
    parse_sections,
    rechunk,
)
from rocinante.state.stick_tables.store import encode_new_entry_logs, freeze_tables
from rocinante.tables.datacenter_links import LinkImportState
from rocinante.tables.flow_commands import KEY_LENGTHS, decode_origin, encode_origin, encode_prefixed_bytes
from rocinante.tables.replication_history import EpochHistory, encode_history, encode_positions
from rocinante.tables.rows import FrozenRowView, RowChunk
from rocinante.tables.tombstones import FrozenTombstoneLog

META_LAYOUT: Final = struct.Struct(">QQQqq")
KEY_LAYOUT: Final = struct.Struct(">H")
VERSION_LAYOUT: Final = struct.Struct(">qIqqqBI")
SESSION_LAYOUT: Final = struct.Struct(">QQQ")
OUTCOME_LAYOUT: Final = struct.Struct(">QQI")
STORE_LAYOUT: Final = struct.Struct(">BIQQQ")
ROWS_LAYOUT: Final = struct.Struct(">QI")
OVERFLOW_LENGTH_LAYOUT: Final = struct.Struct(">I")
ROWS_PER_SECTION: Final = 4096
"""Number of rows per snapshot section."""
_ROWS_PER_LOCK: Final = 4 * ROWS_PER_SECTION
"""Number of rows copied per lock acquisition (0.2 ms, or 1 ms if all of them have changed since the freeze). The lock
is available only briefly while `apply` is busy."""
FREE_ROWS_PER_SECTION: Final = 65_536
STALE_FLAGS_PER_SECTION: Final = 65_536
NUMBER_LAYOUT: Final = struct.Struct(">Q")
END_LAYOUT: Final = struct.Struct(">QQQQ")
TOMBSTONES_LAYOUT: Final = struct.Struct(">BQQ")
LINK_LAYOUT: Final = struct.Struct(">QQIQQBQ")
REPLICA_LAYOUT: Final = struct.Struct(">QQqQ?")
SKIPPED_LAYOUT: Final = struct.Struct(">QQ?")
SYNC_POSITION_LAYOUT: Final = struct.Struct(">QQ")
LIVE_COUNT_LAYOUT: Final = struct.Struct(">I")
LEASED_LAYOUT: Final = struct.Struct(">q")
_SECTION_BYTES: Final = 256 * 1024
"""Target size of a snapshot section that contains small records."""

_Section = tuple[int, bytes]


class KeyScanWrapper(Protocol):
    """A function that wraps the iterator of a key scan, for example to throttle or cancel it."""

    def __call__[T](self, items: Iterable[T], /) -> Iterator[T]: ...


class FrozenState:
    """A point-in-time view of the replicated state after one log entry, from which snapshots are written. It retains
    memory until it is closed, directly or as a context manager. It can be used from any thread."""

    def __init__(self, state: ReplicatedState, lock: AbstractContextManager[object]) -> None:
        """Freezes the state. The caller must hold the lock. Only the sessions, leases, free row numbers, deadline flags
        and tombstones of replicated keys are copied."""
        self.index = state.index
        self.term = state.term
        self.revision = state.store.revision
        self._now_ms, self._time_corrections = state.now_ms, state.time_corrections
        self._log_epochs = state.log_epochs
        self._cluster_version = state.cluster_version
        self._incarnation, self._imports = state.tables.links.incarnation, state.tables.links.imports
        self._history, self._tracks_changes = state.tables.links.history, state.tables.links.tracks_changes
        self._changes_since, self._tombstone_logs = state.tables.tombstones.since, state.tables.tombstones.freeze()
        self._ended_ms = state.tables.tombstones.ended_ms
        self._keys = state.replicated_keys.freeze()
        self.leases = state.leases.all.copy()
        self._outages = encode_outages(state.leases)
        self._uptime_ms, self._pending_renewals = state.uptime_ms, state.leases.pending_renewals.copy()
        self.auth_store, self._alarms = state.auth_store, state.alarms
        self._lock = lock
        self._store = state.store
        self.compacted = state.store.compacted
        self._sessions, self._outcomes = state.sessions.export()
        self._tables = [
            _FrozenFlowTable(
                table.origin,
                [table.stores[width].freeze() for width in KEY_LENGTHS if width in table.stores],
                {width: store.explicit_deadlines.freeze(store.used) for width, store in table.stores.items()},
            )
            for table in state.tables.select_tables("")
        ]
        self._sticks = freeze_tables(state.sticks)
        self._new_stick_entries = encode_new_entry_logs(state.sticks)
        self._store.pins.append(self.compacted)
        self._disk_store_info = state.store.base_backend.get_disk_reference()
        self._leases = state.leases
        if self._disk_store_info is not None:
            self._leases.pin_keys()
        self._closed = False
        self._drained = False

    def chunks(self, chunk_bytes: int = limits.SNAPSHOT_CHUNK_BYTES) -> Iterator[bytes]:
        """Yields the snapshot content in chunks of `chunk_bytes`, of which the last may be shorter. Can be called more
        than once."""
        return rechunk(self._encode_content(), chunk_bytes)

    def drain(self) -> Iterator[bytes]:
        """Yields the content of a node-local snapshot in parts of arbitrary size, after which the frozen state cannot
        be read again.

        Rows are released as they are read, so later changes to them need no copy. Keys on this node's disk are
        referenced rather than included."""
        content = self._encode_content(node_local=True)
        self._drained = True
        return content

    def digest(self) -> bytes:
        """Returns the BLAKE2b-256 hash of the snapshot content. It is identical on all nodes after the same log entry,
        and equals the digest of the snapshot file."""
        digest = blake2b(digest_size=32)
        for part in self._encode_content():
            digest.update(part)
        return digest.digest()

    def close(self) -> None:
        """Releases the frozen state. This takes O(1) time under the lock, because nothing needs to be merged. The
        copies are freed on the calling thread."""
        with self._lock:
            if self._closed:
                return
            self._closed = True
            self._store.pins.remove(self.compacted)
            if self._disk_store_info is not None:
                self._leases.unpin_keys()
            stores = [store for table in self._tables for store in table.stores]
            for rows in [*stores, *(stick.rows for stick in self._sticks)]:
                rows.close()
        self._tables = []
        self._sticks = []
        self._sessions = []
        self._outcomes = []

    @property
    def closed(self) -> bool:
        return self._closed

    def __enter__(self) -> FrozenState:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def key_store_name(self) -> str:
        """The name of the on-disk key store that `drain` references instead of writing key versions. Empty if the
        content includes the versions."""
        return "" if self._disk_store_info is None else self._disk_store_info.name

    def _encode_content(self, *, node_local: bool = False) -> Iterator[bytes]:
        if self._closed or self._drained:
            raise ValueError("cannot read the frozen state: it is closed or already drained")
        return frame_sections(
            VERSION_OLDEST if self._cluster_version is FIRST_CLUSTER_VERSION else VERSION,
            self._encode_sections(node_local=node_local),
        )

    def _encode_sections(self, *, node_local: bool) -> Iterator[_Section]:
        """Yields all sections of the snapshot. They depend only on the frozen state."""
        yield Tag.META, META_LAYOUT.pack(self.index, self.term, self._now_ms, self.revision, self.compacted)
        if self._cluster_version is not FIRST_CLUSTER_VERSION:
            yield Tag.RULES, encode_cluster_version(self._cluster_version.number)
        if self._incarnation or self._imports:
            yield Tag.LINKS, _encode_datacenter_links(self._incarnation, self._imports)
        if self._history != EpochHistory():
            yield Tag.HISTORY, encode_history(self._history)
        if self._cluster_version.causal_links:
            yield from _encode_replica_sections(self._imports)
        for payload in self._new_stick_entries:
            yield Tag.NEW_STICKS, payload
        if self._tracks_changes or self._cluster_version.universal_tombstones:
            ended = NUMBER_LAYOUT.pack(self._ended_ms) if self._ended_ms else b""
            yield Tag.CHANGES, NUMBER_LAYOUT.pack(self._changes_since) + ended
            yield from _encode_tombstone_sections(self._tombstone_logs)
        yield from encode_key_sections(self._keys, self._cluster_version)
        yield from pack_into_sections(Tag.LEASES, encode_lease_records(self.leases))
        if self._outages:
            yield Tag.PAUSES, self._outages
        if self._cluster_version.expires_by_uptime:
            yield Tag.UPTIME, UPTIME_LAYOUT.pack(self._uptime_ms)
            yield from pack_into_sections(
                Tag.RENEWED, (RENEWED_LAYOUT.pack(*item) for item in self._pending_renewals.items())
            )
        if self._time_corrections:
            yield Tag.TIME_CORRECTIONS, NUMBER_LAYOUT.pack(self._time_corrections)
        if self._log_epochs.epochs:
            yield Tag.LOG_EPOCHS, self._log_epochs.encode()
        yield from pack_into_sections(Tag.ETCD_ALARMS, (ALARM_LAYOUT.pack(*alarm) for alarm in sorted(self._alarms)))
        if self.auth_store.revision > 1:
            yield Tag.ACCESS, encode_auth_header(self.auth_store)
            yield from pack_into_sections(Tag.ACCOUNTS, encode_auth_records(self.auth_store))
        versions = 0
        if node_local and self._disk_store_info is not None:
            name, size_bytes, counts = self._disk_store_info
            yield Tag.STORED, encode_origin(name) + NUMBER_LAYOUT.pack(size_bytes)
            blocks = zip(*counts, strict=True)
            yield from pack_into_sections(
                Tag.BLOCKS, (encode_prefixed_bytes(first) + LIVE_COUNT_LAYOUT.pack(live) for first, live in blocks)
            )
            leased = self._leases.iter_pinned_keys(self._lock)
            yield from pack_into_sections(
                Tag.LEASED, (LEASED_LAYOUT.pack(lease) + encode_prefixed_bytes(key) for lease, key in leased)
            )
        else:
            for section, count in encode_key_versions(
                self._store.base_backend, self.compacted, self.revision, self._lock
            ):
                versions += count
                yield section
        sessions = self._sessions
        outcomes = self._outcomes
        tables = self._tables
        yield from pack_into_sections(Tag.SESSIONS, (SESSION_LAYOUT.pack(*session) for session in sessions))
        yield from pack_into_sections(
            Tag.OUTCOMES,
            (OUTCOME_LAYOUT.pack(session, seq, len(outcome)) + outcome for session, seq, outcome in outcomes),
        )
        for table in tables:
            origin = table.origin.encode()
            yield Tag.TABLE, bytes((len(origin),)) + origin + bytes((len(table.stores),))
            for store in table.stores:
                yield from self._encode_row_store_sections(store)
                yield from _encode_explicit_deadlines(table.explicit_deadlines[store.key_bytes])
        for header, rows in self._sticks:
            yield Tag.STICK, header
            yield from self._encode_row_sections(rows)
        yield Tag.END, END_LAYOUT.pack(versions, len(sessions), len(outcomes), len(tables))

    def locate_versions(self, revision: int, wrap_scan: KeyScanWrapper) -> VersionPositions:
        """Scans the store and returns the locations of all key versions that are needed at `revision`. `wrap_scan`
        wraps the scan's iterator, and can throttle or cancel it."""
        keys = self._store.base_backend
        return collect_positions(
            wrap_scan(iter_retained_versions(keys, self.compacted, revision, self._lock)),
            keep_versions=self._disk_store_info is None,
        )

    def order_by_revision(
        self, locations: VersionPositions, mask: NDArray[np.bool_] | None = None
    ) -> tuple[RevisionOrderedVersions, Callable[[], None]]:
        """Returns the key versions selected by `mask` (all if None) in revision order, and a release function. The
        versions remain readable after `close`, until that function is called."""
        ordered = self._store.base_backend.sort_by_revision(locations, mask)
        return ordered, (lambda: None) if self._disk_store_info is None else self._store.pin(self._lock)

    def _encode_row_store_sections(self, store: FrozenRowView) -> Iterator[_Section]:
        free = len(store.free)
        yield Tag.STORE, STORE_LAYOUT.pack(store.key_bytes, store.slot_bytes, store.used, store.live, free)
        yield from self._encode_row_sections(store)

    def _encode_row_sections(self, store: FrozenRowView) -> Iterator[_Section]:
        free = store.free
        for first in range(0, store.used, _ROWS_PER_LOCK):
            stop = min(first + _ROWS_PER_LOCK, store.used)
            with self._lock:
                payloads = [
                    _encode_row_chunk(
                        store.read_chunk(start, start + ROWS_PER_SECTION), with_change_indexes=self._tracks_changes
                    )
                    for start in range(first, stop, ROWS_PER_SECTION)
                ]
                if self._drained:
                    store.advance_to(stop)
            for payload in payloads:
                yield Tag.ROWS, payload
        for first in range(0, len(free), FREE_ROWS_PER_SECTION):
            yield Tag.FREE_ROWS, free[first : first + FREE_ROWS_PER_SECTION].astype(">u4").tobytes()
        for first in range(0, store.used, STALE_FLAGS_PER_SECTION):
            with self._lock:
                flags = store.read_stale_flags(first, first + STALE_FLAGS_PER_SECTION)
            if flags.any():
                yield Tag.STALE_FLAGS, NUMBER_LAYOUT.pack(first) + np.packbits(flags).tobytes()


class _FrozenFlowTable(NamedTuple):
    """The flows of one origin (owning datacenter) at the point in time that a snapshot captures."""

    origin: str
    stores: list[FrozenRowView]
    explicit_deadlines: dict[int, bytes]
    """The bitmap of each store, by key length."""


def encode_key_versions(
    keys: KeyBackend, compacted: int, revision: int, lock: StateLock
) -> Iterator[tuple[_Section, int]]:
    """Yields the VERSIONS sections with all key versions that are still needed at `revision` after a compaction at
    `compacted`, each with its number of versions."""
    parts: list[bytes] = []
    size = count = 0
    for key, (main, sub, create, version, value, lease) in iter_retained_with_values(keys, compacted, revision, lock):
        content = value or b""
        fixed = VERSION_LAYOUT.pack(main, sub, create, version, lease, value is not None, len(content))
        parts += (KEY_LAYOUT.pack(len(key)), key, fixed, content)
        size += KEY_LAYOUT.size + len(key) + len(fixed) + len(content)
        count += 1
        if size >= _SECTION_BYTES:
            yield (Tag.VERSIONS, b"".join(parts)), count
            parts = []
            size = 0
            count = 0
    if parts:
        yield (Tag.VERSIONS, b"".join(parts)), count


def _encode_datacenter_links(incarnation: int, imports: Mapping[str, LinkImportState]) -> bytes:
    parts = [NUMBER_LAYOUT.pack(incarnation)]
    for origin, link in sorted(imports.items()):
        flags = link.paused | link.sweeping << 1 | link.taken_over << 2
        fixed = LINK_LAYOUT.pack(*link.link_position, link.source_ms, link.local_ms, flags, link.rejected)
        parts += (encode_origin(origin), encode_origin(link.source), fixed)
    return b"".join(parts)


def _encode_replica_sections(imports: Mapping[str, LinkImportState]) -> Iterator[_Section]:
    for origin, link in sorted(imports.items()):
        fixed = REPLICA_LAYOUT.pack(*link.epoch_position, link.skew_ms, link.skipped, link.incomplete)
        yield Tag.REPLICA, encode_origin(origin) + fixed + encode_positions(link.epochs)
        if link.has_skipped_shared_data or link.awaits_skipped_data:
            skipped = SKIPPED_LAYOUT.pack(link.skipped_key_bytes, link.skipped_sticks, link.awaits_skipped_data)
            yield Tag.SKIPPED, encode_origin(origin) + skipped
        if link.sync_position is not None:
            yield Tag.SYNC_POSITION, encode_origin(origin) + SYNC_POSITION_LAYOUT.pack(*link.sync_position)
        if link.lead_ms:
            yield Tag.CLOCK_LEAD, encode_origin(origin) + NUMBER_LAYOUT.pack(link.lead_ms)


def _encode_tombstone_sections(tombstone_logs: Iterable[FrozenTombstoneLog]) -> Iterator[_Section]:
    for (origin, key_bytes), since, chunks in tombstone_logs:
        for last, records in chunks or ((0, b""),):
            yield Tag.FLOW_TOMBSTONES, encode_origin(origin) + TOMBSTONES_LAYOUT.pack(key_bytes, since, last) + records


def _encode_explicit_deadlines(bitmap: bytes) -> Iterator[_Section]:
    for start in range(0, len(bitmap), _SECTION_BYTES):
        yield Tag.EXPLICIT_DEADLINES, NUMBER_LAYOUT.pack(8 * start) + bitmap[start : start + _SECTION_BYTES]


def _encode_row_chunk(chunk: RowChunk, *, with_change_indexes: bool) -> bytes:
    outside: list[bytes] = []
    for row in sorted(chunk.overflow):
        value = chunk.overflow[row]
        outside += (OVERFLOW_LENGTH_LAYOUT.pack(len(value)), value)
    return b"".join(
        (
            ROWS_LAYOUT.pack(chunk.first, len(chunk.states)),
            chunk.states.data,
            chunk.keys.data,
            chunk.slots.data,
            *outside,
            chunk.change_indexes.astype(">u4").tobytes()
            if with_change_indexes and chunk.change_indexes is not None
            else b"",
        )
    )


def pack_into_sections(tag: int, items: Iterator[bytes]) -> Iterator[_Section]:
    parts: list[bytes] = []
    size = 0
    for item in items:
        parts.append(item)
        size += len(item)
        if size >= _SECTION_BYTES:
            yield tag, b"".join(parts)
            parts, size = [], 0
    if parts:
        yield tag, b"".join(parts)


def inline_key_versions(chunks: Iterable[bytes], keys: DiskBackend, lock: StateLock) -> Iterator[bytes]:
    """Yields the content of a snapshot with its reference to the on-disk key store replaced by the key versions, in
    parts of arbitrary size.

    A snapshot that already contains its keys is passed through unchanged. Raises `SnapshotError` if the snapshot is
    corrupt or has been superseded by a later one."""
    sections = parse_sections(chunks)
    first = list(islice(sections, 2))
    version = VERSION if any(tag == Tag.RULES for tag, _ in first) else VERSION_OLDEST
    return frame_sections(version, _expand_key_store_sections(chain(first, sections), keys, lock))


def _expand_key_store_sections(sections: Iterable[_Section], keys: DiskBackend, lock: StateLock) -> Iterator[_Section]:
    revision = compacted = versions = 0
    for tag, payload in sections:
        if tag == Tag.META:
            *_, revision, compacted = META_LAYOUT.unpack(payload)
        if tag == Tag.STORED:
            if decode_origin(payload, 0)[0] != keys.name or keys.compactor.allowed_revision > max(0, compacted):
                raise SnapshotError("snapshot: the key store that it refers to has since been replaced or compacted")
            for section, count in encode_key_versions(keys, compacted, revision, lock):
                versions += count
                yield section
        elif tag == Tag.END and versions:
            yield Tag.END, END_LAYOUT.pack(versions, *END_LAYOUT.unpack(payload)[1:])
        elif tag not in (Tag.BLOCKS, Tag.LEASED):
            yield tag, payload
