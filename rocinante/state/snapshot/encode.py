"""Serializes the replicated state to snapshot content. `format.py` defines the layout.

A frozen state is serialized while `apply` continues. It pins the key versions at its revision, and the flow stores copy
rows before overwriting them (`tables/rows.py`). It holds the state machine lock for one chunk at a time.

A node's local snapshot refers to the keys on its disk instead of containing them: the STORED, BLOCKS and LEASED
sections replace the VERSIONS sections. For a follower or a backup, `inline_key_versions` puts the versions back."""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from hashlib import blake2b
from itertools import chain, islice
from typing import Final, NamedTuple, Protocol, TypeVar

import numpy as np
from numpy.typing import NDArray

from rocinante import limits
from rocinante.state.auth_store import account_items, encode_head
from rocinante.state.etcd_alarms import ALARM_LAYOUT
from rocinante.state.kv.backend import Keys, all_kept, all_whole
from rocinante.state.kv.disk import DiskKeys
from rocinante.state.kv.revision_scan import InOrder, Located, joined, located
from rocinante.state.kv.versions import Lock, Pair
from rocinante.state.leases import RENEWED_LAYOUT, UPTIME_LAYOUT, encode_pauses, lease_items
from rocinante.state.replicated_keys.snapshot_format import key_sections
from rocinante.state.snapshot.format import VERSION, VERSION_OLDEST, SnapshotError, Tag, frame, rechunk, unframe
from rocinante.state.state import State
from rocinante.state.sticks.tables import freeze
from rocinante.state.versions import FIRST, decode_rules, encode_rules
from rocinante.tables.flow_commands import WIDTHS, read_origin, write_origin, write_text
from rocinante.tables.link_history import History, encode_history, encode_positions
from rocinante.tables.links import Imported
from rocinante.tables.rows import FrozenRows, Piece
from rocinante.tables.tombstones import FrozenTrail

META_LAYOUT: Final = struct.Struct(">QQQqq")
KEY_LAYOUT: Final = struct.Struct(">H")
VERSION_LAYOUT: Final = struct.Struct(">qIqqqBI")
SESSION_LAYOUT: Final = struct.Struct(">QQQ")
OUTCOME_LAYOUT: Final = struct.Struct(">QQI")
STORE_LAYOUT: Final = struct.Struct(">BIQQQ")
ROWS_LAYOUT: Final = struct.Struct(">QI")
OUTSIDE_LAYOUT: Final = struct.Struct(">I")
ROWS_PIECE: Final = 4096
"""Number of rows per snapshot section."""
_ROWS_TOGETHER: Final = 4 * ROWS_PIECE
"""Number of rows copied per lock acquisition (0.2 ms, or 1 ms if all of them have changed since the freeze). The lock
is available only briefly while `apply` is busy."""
FREE_PIECE: Final = 65_536
MARKS_PIECE: Final = 65_536
NUMBER_LAYOUT: Final = struct.Struct(">Q")
END_LAYOUT: Final = struct.Struct(">QQQQ")
TRACES_LAYOUT: Final = struct.Struct(">BQQ")
LINK_LAYOUT: Final = struct.Struct(">QQIQQBQ")
COPY_LAYOUT: Final = struct.Struct(">QQqQ?")
LIVE_LAYOUT: Final = struct.Struct(">I")
LEASED_LAYOUT: Final = struct.Struct(">q")
_SECTION_BYTES: Final = 256 * 1024
"""Target size of a snapshot section that contains small records."""

_PLACES_TOGETHER: Final = 65_536

_Section = tuple[int, bytes]
T = TypeVar("T")


class Around(Protocol):
    """A function that wraps the iterator of a key scan, for example to throttle or cancel it."""
    def __call__(self, items: Iterable[T], /) -> Iterator[T]: ...


class FrozenState:
    """A point-in-time view of the replicated state after one log entry, from which snapshots are written. It retains
    memory until it is closed, directly or as a context manager. It can be used from any thread."""

    def __init__(self, state: State, lock: AbstractContextManager[object]) -> None:
        """Freezes the state. The caller must hold the lock. Only the sessions, leases, free row numbers and tombstones
        of replicated keys are copied."""
        self.index = state.index
        self.term = state.term
        self.revision = state.store.revision
        self._now_ms, self._time_corrections = state.now_ms, state.time_corrections
        self._rules = state.rules
        self._incarnation, self._imports = state.tables.links.incarnation, state.tables.links.imports
        self._history, self._tracks_changes = state.tables.links.history, state.tables.links.tracks_changes
        self._changes_since, self._trails = state.tables.traces.since, state.tables.traces.freeze()
        self._ended_ms = state.tables.traces.ended_ms
        self._keys = state.keys.freeze()
        self.leases = state.leases.all.copy()
        self._pauses = encode_pauses(state.leases)
        self._uptime_ms, self._renewed = state.uptime_ms, state.leases.renewed.copy()
        self.accounts, self._alarms = state.accounts, state.alarms
        self._lock = lock
        self._store = state.store
        self.compacted = state.store.compacted
        self._sessions, self._outcomes = state.sessions.keep()
        self._tables = [
            _FrozenTable(table.origin, [table.stores[width].freeze() for width in WIDTHS if width in table.stores])
            for table in state.tables.of("")
        ]
        self._sticks = freeze(state.sticks)
        self._store.pins.append(self.compacted)
        self._recoverable = state.store.stored.recoverable()
        self._leases = state.leases
        if self._recoverable is not None:
            self._leases.hold()
        self._closed = False
        self._drained = False

    def chunks(self, chunk_bytes: int = limits.SNAPSHOT_CHUNK_BYTES) -> Iterator[bytes]:
        """Yields the snapshot content in chunks of `chunk_bytes`, of which the last may be shorter. Can be called more
        than once."""
        return rechunk(self._content(), chunk_bytes)

    def drain(self) -> Iterator[bytes]:
        """Yields the content of a node-local snapshot in parts of arbitrary size, after which the frozen state cannot
        be read again.

        Rows are released as they are read, so later changes to them need no copy. Keys on this node's disk are
        referenced rather than included."""
        content = self._content(own=True)
        self._drained = True
        return content

    def digest(self) -> bytes:
        """Returns the BLAKE2b-256 hash of the snapshot content. It is identical on all nodes after the same log entry,
        and equals the digest of the snapshot file."""
        digest = blake2b(digest_size=32)
        for part in self._content():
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
            if self._recoverable is not None:
                self._leases.release()
            stores = [store for table in self._tables for store in table.stores]
            for rows in [*stores, *(stick.rows for stick in self._sticks)]:
                rows.close()
        self._tables, self._sticks, self._sessions, self._outcomes = [], [], [], []

    @property
    def closed(self) -> bool:
        return self._closed

    def __enter__(self) -> FrozenState:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    @property
    def keys_name(self) -> str:
        """The name of the on-disk key store that `drain` references instead of writing key versions. Empty if the
        content includes the versions."""
        return "" if self._recoverable is None else self._recoverable.name

    def _content(self, *, own: bool = False) -> Iterator[bytes]:
        if self._closed or self._drained:
            raise ValueError("cannot read the frozen state: it is closed or already drained")
        return frame(VERSION_OLDEST if self._rules is FIRST else VERSION, self._sections(own=own))

    def _sections(self, *, own: bool) -> Iterator[_Section]:
        """Yields all sections of the snapshot. They depend only on the frozen state."""
        yield Tag.META, META_LAYOUT.pack(self.index, self.term, self._now_ms, self.revision, self.compacted)
        if self._rules is not FIRST:
            yield Tag.RULES, encode_rules(self._rules.number)
        if self._incarnation or self._imports:
            yield Tag.LINKS, _encode_links(self._incarnation, self._imports)
        if self._history != History():
            yield Tag.HISTORY, encode_history(self._history)
        if self._rules.causal_links:
            yield from _copy_sections(self._imports)
        if self._tracks_changes:
            ended = NUMBER_LAYOUT.pack(self._ended_ms) if self._ended_ms else b""
            yield Tag.CHANGES, NUMBER_LAYOUT.pack(self._changes_since) + ended
            yield from _trace_sections(self._trails)
        yield from key_sections(self._keys, self._rules)
        yield from packed(Tag.LEASES, lease_items(self.leases))
        if self._pauses:
            yield Tag.PAUSES, self._pauses
        if self._rules.by_uptime:
            yield Tag.UPTIME, UPTIME_LAYOUT.pack(self._uptime_ms)
            yield from packed(Tag.RENEWED, (RENEWED_LAYOUT.pack(*item) for item in self._renewed.items()))
        if self._time_corrections:
            yield Tag.TIME_CORRECTIONS, NUMBER_LAYOUT.pack(self._time_corrections)
        yield from packed(Tag.ETCD_ALARMS, (ALARM_LAYOUT.pack(*alarm) for alarm in sorted(self._alarms)))
        if self.accounts.revision > 1:
            yield Tag.ACCESS, encode_head(self.accounts)
            yield from packed(Tag.ACCOUNTS, account_items(self.accounts))
        versions = 0
        if own and self._recoverable is not None:
            name, size_bytes, counts = self._recoverable
            yield Tag.STORED, write_origin(name) + NUMBER_LAYOUT.pack(size_bytes)
            blocks = zip(*counts, strict=True)
            yield from packed(Tag.BLOCKS, (write_text(first) + LIVE_LAYOUT.pack(live) for first, live in blocks))
            leased = self._leases.held(self._lock)
            yield from packed(Tag.LEASED, (LEASED_LAYOUT.pack(lease) + write_text(key) for lease, key in leased))
        else:
            for section, count in key_versions(self._store.stored, self.compacted, self.revision, self._lock):
                versions += count
                yield section
        sessions, outcomes, tables = self._sessions, self._outcomes, self._tables
        yield from packed(Tag.SESSIONS, (SESSION_LAYOUT.pack(*session) for session in sessions))
        yield from packed(
            Tag.OUTCOMES, (OUTCOME_LAYOUT.pack(session, seq, len(kept)) + kept for session, seq, kept in outcomes)
        )
        for table in tables:
            origin = table.origin.encode()
            yield Tag.TABLE, bytes((len(origin),)) + origin + bytes((len(table.stores),))
            for store in table.stores:
                yield from self._store_sections(store)
        for header, rows in self._sticks:
            yield Tag.STICK, header
            yield from self._row_sections(rows)
        yield Tag.END, END_LAYOUT.pack(versions, len(sessions), len(outcomes), len(tables))

    def located(self, revision: int, around: Around) -> Located:
        """Scans the store and returns the locations of all key versions that are needed at `revision`. `wrap_scan`
        wraps the scan's iterator, and can throttle or cancel it."""
        keys = self._store.stored
        if (walks := keys.walks(revision)) is not None:
            return joined(around(walks.places(self.compacted, revision, _PLACES_TOGETHER)))
        return located(around(all_kept(keys, self.compacted, revision, self._lock)), hold=self._recoverable is None)

    def in_order(self, found: Located, chosen: NDArray[np.bool_] | None = None) -> tuple[InOrder, Callable[[], None]]:
        """Returns the key versions selected by `mask` (all if None) in revision order, and a release function. The
        versions remain readable after `close`, until that function is called."""
        made = self._store.stored.in_order(found, chosen)
        return made, (lambda: None) if self._recoverable is None else self._store.pin(self._lock)

    def _store_sections(self, store: FrozenRows) -> Iterator[_Section]:
        free = len(store.free)
        yield Tag.STORE, STORE_LAYOUT.pack(store.key_bytes, store.slot_bytes, store.used, store.live, free)
        yield from self._row_sections(store)

    def _row_sections(self, store: FrozenRows) -> Iterator[_Section]:
        free = store.free
        for first in range(0, store.used, _ROWS_TOGETHER):
            stop = min(first + _ROWS_TOGETHER, store.used)
            with self._lock:
                payloads = [
                    _encode_piece(store.piece(at, at + ROWS_PIECE), changes=self._tracks_changes)
                    for at in range(first, stop, ROWS_PIECE)
                ]
                if self._drained:
                    store.leave(stop)
            for payload in payloads:
                yield Tag.ROWS, payload
        for first in range(0, len(free), FREE_PIECE):
            yield Tag.FREE_ROWS, free[first : first + FREE_PIECE].astype(">u4").tobytes()
        for first in range(0, store.used, MARKS_PIECE):
            with self._lock:
                marks = store.marks(first, first + MARKS_PIECE)
            if marks.any():
                yield Tag.MARKS, NUMBER_LAYOUT.pack(first) + np.packbits(marks).tobytes()


def rules_in(chunks: Iterable[bytes]) -> int:
    """Returns the cluster version number recorded in a snapshot, reading only its first sections. Raises
    `SnapshotError`."""
    found = [decode_rules(payload) for tag, payload in islice(unframe(chunks), 2) if tag == Tag.RULES]
    return found[0] if found else FIRST.number


class _FrozenTable(NamedTuple):
    """The flows of one origin at the time the state was frozen."""

    origin: str
    stores: list[FrozenRows]


def key_versions(keys: Keys, compacted: int, revision: int, lock: Lock) -> Iterator[tuple[_Section, int]]:
    """Yields the VERSIONS sections with all key versions that are still needed at `revision` after a compaction at
    `compacted`, each with its number of versions."""
    if (walks := keys.walks(revision)) is None:
        return _version_sections(all_whole(keys, compacted, revision, lock))
    return (((Tag.VERSIONS, payload), count) for payload, count in walks.sections(compacted, revision, _SECTION_BYTES))


def _version_sections(found: Iterable[Pair]) -> Iterator[tuple[_Section, int]]:
    parts: list[bytes] = []
    size = count = 0
    for key, (main, sub, create, version, value, lease) in found:
        content = value or b""
        fixed = VERSION_LAYOUT.pack(main, sub, create, version, lease, value is not None, len(content))
        parts += (KEY_LAYOUT.pack(len(key)), key, fixed, content)
        size += KEY_LAYOUT.size + len(key) + len(fixed) + len(content)
        count += 1
        if size >= _SECTION_BYTES:
            yield (Tag.VERSIONS, b"".join(parts)), count
            parts, size, count = [], 0, 0
    if parts:
        yield (Tag.VERSIONS, b"".join(parts)), count


def _encode_links(incarnation: int, imports: Mapping[str, Imported]) -> bytes:
    parts = [NUMBER_LAYOUT.pack(incarnation)]
    for origin, one in sorted(imports.items()):
        flags = one.paused | one.sweeping << 1
        fixed = LINK_LAYOUT.pack(*one.place, one.source_ms, one.here_ms, flags, one.refused)
        parts += (write_origin(origin), write_origin(one.source), fixed)
    return b"".join(parts)


def _copy_sections(imports: Mapping[str, Imported]) -> Iterator[_Section]:
    for origin, one in sorted(imports.items()):
        fixed = COPY_LAYOUT.pack(*one.position, one.skew_ms, one.skipped, one.incomplete)
        yield Tag.COPY, write_origin(origin) + fixed + encode_positions(one.epochs)


def _trace_sections(trails: Iterable[FrozenTrail]) -> Iterator[_Section]:
    for (origin, key_bytes), since, pieces in trails:
        for last, records in pieces or ((0, b""),):
            yield Tag.TRACES, write_origin(origin) + TRACES_LAYOUT.pack(key_bytes, since, last) + records


def _encode_piece(piece: Piece, *, changes: bool) -> bytes:
    outside: list[bytes] = []
    for row in sorted(piece.outside):
        value = piece.outside[row]
        outside += (OUTSIDE_LAYOUT.pack(len(value)), value)
    return b"".join(
        (
            ROWS_LAYOUT.pack(piece.first, len(piece.states)),
            piece.states.data,
            piece.keys.data,
            piece.slots.data,
            *outside,
            piece.changed.astype(">u4").tobytes() if changes and piece.changed is not None else b"",
        )
    )


def packed(tag: int, items: Iterator[bytes]) -> Iterator[_Section]:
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


def whole_content(chunks: Iterable[bytes], keys: DiskKeys, lock: Lock) -> Iterator[bytes]:
    """Yields the content of a snapshot with its reference to the on-disk key store replaced by the key versions, in
    parts of arbitrary size.

    A snapshot that already contains its keys is passed through unchanged. Raises `SnapshotError` if the snapshot is
    corrupt or has been superseded by a later one."""
    sections = unframe(chunks)
    first = list(islice(sections, 2))
    version = VERSION if any(tag == Tag.RULES for tag, _ in first) else VERSION_OLDEST
    return frame(version, _completed(chain(first, sections), keys, lock))


def _completed(sections: Iterable[_Section], keys: DiskKeys, lock: Lock) -> Iterator[_Section]:
    revision = compacted = versions = 0
    for tag, payload in sections:
        if tag == Tag.META:
            *_, revision, compacted = META_LAYOUT.unpack(payload)
        if tag == Tag.STORED:
            if read_origin(payload, 0)[0] != keys.name or keys.sweeper.allowed > max(0, compacted):
                raise SnapshotError("snapshot: the key store that it refers to has since been replaced or compacted")
            for section, count in key_versions(keys, compacted, revision, lock):
                versions += count
                yield section
        elif tag == Tag.END and versions:
            yield Tag.END, END_LAYOUT.pack(versions, *END_LAYOUT.unpack(payload)[1:])
        elif tag not in (Tag.BLOCKS, Tag.LEASED):
            yield tag, payload
