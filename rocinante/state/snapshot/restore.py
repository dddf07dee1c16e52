"""Rebuilds the replicated state from snapshot content (`format.py` defines the layout). All content is validated, and
nothing from an incomplete snapshot is used."""

from __future__ import annotations

import struct
from collections.abc import Iterable
from typing import Final

import numpy as np
from google.protobuf.message import DecodeError

from rocinante.errors import InvalidArgument
from rocinante.flows.batch import SLOT_BYTES
from rocinante.state import bounds
from rocinante.state.auth_store import read_head, read_items
from rocinante.state.command import decode_outcome
from rocinante.state.etcd_alarms import ALARM_LAYOUT
from rocinante.state.kv.backend import IN_MEMORY, Keys, KeySource, Recoverable
from rocinante.state.kv.index import Counts
from rocinante.state.kv.versions import Version
from rocinante.state.leases import LEASE_LAYOUT, RENEWED_LAYOUT, UPTIME_LAYOUT, Lease, read_pauses
from rocinante.state.replicated_keys.snapshot_format import KeysLoader
from rocinante.state.sessions import KeptOutcome, KeptSession, Sessions
from rocinante.state.snapshot import encode
from rocinante.state.snapshot.format import SnapshotError, Tag, takers, unframe
from rocinante.state.state import State
from rocinante.state.sticks.tables import read_header
from rocinante.state.versions import decode_rules, rules_of
from rocinante.tables import bounds as table_bounds
from rocinante.tables.duplicates import Duplicates
from rocinante.tables.flow_commands import WIDTHS, read_origin, read_text
from rocinante.tables.flow_rows import ROWS_MAX, FlowTable
from rocinante.tables.link_history import EpochPosition, read_history, read_positions
from rocinante.tables.links import Imported, LinkPlace
from rocinante.tables.rows import OUTSIDE, OVER, Piece, RowStore

_BESIDE_META: Final = frozenset(tag for tag in Tag if tag > Tag.END) - {Tag.MARKS, Tag.STICK}


def restore_state(chunks: Iterable[bytes], source: KeySource = IN_MEMORY) -> State:
    """Builds and returns the state that a snapshot contains. Raises `SnapshotError` if the content is invalid."""
    builder = _Builder(source)
    try:
        for tag, payload in unframe(chunks):
            try:
                builder.take(tag, payload)
            except SnapshotError:
                raise
            except (struct.error, ValueError, IndexError, OverflowError, DecodeError, InvalidArgument) as error:
                raise SnapshotError(f"snapshot: cannot decode a section with tag {tag}: {error}") from error
        return builder.finish()
    except BaseException:
        builder.give_up()
        raise


class _KeysBuilder:
    """Builds a key store from the key versions in a snapshot, which must be sorted by key and revision."""

    def __init__(self, source: KeySource) -> None:
        self.source = source
        self.count = 0
        self.leased: list[tuple[int, bytes]] = []
        self._keys: Keys | None = None
        self._key = b""
        self._versions: list[Version] = []
        """The versions read so far for the current key. More may follow in the next section."""

    def _store(self) -> Keys:
        if self._keys is None:
            self._keys = self.source.fresh()
        return self._keys

    def take(self, payload: bytes, revision: int, compacted: int) -> None:
        keys, key_layout, layout = self._store(), encode.KEY_LAYOUT, encode.VERSION_LAYOUT
        at, end = 0, len(payload)
        while at < end:
            (key_bytes,) = key_layout.unpack_from(payload, at)
            at += key_layout.size
            key = payload[at : at + key_bytes]
            at += key_bytes
            main, sub, create, version, lease, is_value, length = layout.unpack_from(payload, at)
            at += layout.size
            value = payload[at : at + length]
            at += length
            last = (self._key, *self._versions[-1][:2]) if self._versions else (b"", 0, 0)
            if at > end or not 1 < main <= revision or last >= (key, main, sub) or (length and not is_value):
                raise SnapshotError(f"snapshot: the version of key {key!r} at revision {main} is invalid or out of order")
            if key != self._key:
                self._pass_on(keys, compacted)
                self._key, self._versions = key, []
            self._versions.append(Version(main, sub, create, version, value if is_value else None, lease))
            self.count += 1

    def _pass_on(self, keys: Keys, compacted: int) -> None:
        if self._versions:
            keys.load(self._key, self._versions, compacted)
            if lease := self._versions[-1].lease:
                self.leased.append((lease, self._key))

    def finish(self, revision: int, compacted: int) -> Keys:
        keys = self._store()
        self._pass_on(keys, compacted)
        keys.loaded(revision, compacted)
        return keys

    def give_up(self) -> None:
        if self._keys is not None:
            self.source.forget(self._keys)


class _Builder:
    """Builds the replicated state from snapshot sections, and validates their order and content."""

    def __init__(self, source: KeySource) -> None:
        self._state = State()
        self._keys = _KeysBuilder(source)
        self._stored_name = ""
        """Name of the on-disk key store that the snapshot refers to. Empty if the snapshot contains the keys."""
        self._stored_bytes = 0
        self._counts = Counts([], [])
        self._revision = 0
        self._compacted = 0
        self._sessions: list[KeptSession] = []
        self._outcomes: list[KeptOutcome] = []
        self._table: FlowTable | None = None
        self._origin = ""
        self._stores_due = 0
        self._store: RowStore | None = None
        self._store_expected = (0, 0, 0)
        """Expected row counts of the current store: (used, live, free)."""
        self._has_changes = False
        """Whether the snapshot records when each row last changed."""
        self._sticks_due = -1
        """Number of stick tables that are still expected, or -1 if not known yet."""
        self._last_tag = 0
        self._ended = False
        self._handlers = takers(self, KeysLoader(self._state.keys))

    def take(self, tag: int, payload: bytes) -> None:
        if tag in _BESIDE_META:
            due = self._last_tag == Tag.META
        elif tag == Tag.MARKS:
            due = self._last_tag in (Tag.ROWS, Tag.FREE_ROWS)
        else:
            due = tag >= self._last_tag or tag in (Tag.TABLE, Tag.STORE)
            due = due and (self._sticks_due < 0 or tag not in (Tag.TABLE, Tag.STORE))
        if self._ended or (tag == Tag.META) != (self._last_tag == 0) or not due:
            raise SnapshotError(f"snapshot: a section with tag {tag} is not allowed after one with tag {self._last_tag}")
        if tag in (Tag.TABLE, Tag.STICK, Tag.END):
            self._end_table()
        handler = self._handlers.get(tag)
        if handler is None:
            raise SnapshotError(f"snapshot: unknown section tag {tag}")
        handler(payload)
        if tag not in (*_BESIDE_META, Tag.MARKS):
            self._last_tag = Tag.STORE if tag == Tag.STICK else tag

    def finish(self) -> State:
        if not self._ended:
            raise SnapshotError("snapshot: the END section is missing")
        try:
            self._state.sessions = Sessions.load(self._sessions, self._outcomes)
        except ValueError as error:
            raise SnapshotError(f"snapshot: {error}") from error
        store, keys = self._state.store, self._keys
        store.revision, store.compacted = self._revision, self._compacted
        try:
            if self._stored_name:
                stored = Recoverable(self._stored_name, self._stored_bytes, self._counts)
                store.keys = keys.source.found(stored, self._revision, self._compacted)
            else:
                store.keys = keys.finish(self._revision, self._compacted)
            self._state.leases.load(keys.leased)
        except ValueError as error:
            raise SnapshotError(f"snapshot: {error}") from error
        self._state.tables.duplicates = Duplicates(self._state.tables.stores())
        self._state.keys.writer = self._state.tables.links.incarnation
        self._state.tables.links.keys_changed = self._state.index
        if self._state.tables.links.incarnation and not self._has_changes:
            self._state.tables.traces.since = self._state.index  # the snapshot is from a release without change tracking
        return self._state

    def take_meta(self, payload: bytes) -> None:
        state = self._state
        state.index, state.term, state.now_ms, self._revision, self._compacted = encode.META_LAYOUT.unpack(payload)
        if self._revision < 1 or not -1 <= self._compacted <= self._revision:
            raise SnapshotError(f"snapshot: invalid revision {self._revision} or compacted revision {self._compacted}")

    def take_rules(self, payload: bytes) -> None:
        self._state.rules = rules_of(decode_rules(payload))

    def take_links(self, payload: bytes) -> None:
        links = self._state.tables.links
        (links.incarnation,) = encode.NUMBER_LAYOUT.unpack_from(payload)
        at = encode.NUMBER_LAYOUT.size
        while at < len(payload):
            origin, at = read_origin(payload, at)
            source, at = read_origin(payload, at)
            *place, source_ms, here_ms, flags, refused = encode.LINK_LAYOUT.unpack_from(payload, at)
            at += encode.LINK_LAYOUT.size
            if not origin or origin <= max(links.imports, default="") or flags > 3:
                raise SnapshotError(f"snapshot: the link for origin {origin!r} is invalid or out of order")
            paused, sweeping = bool(flags & 1), bool(flags & 2)
            links.set(origin, Imported(source, LinkPlace(*place), source_ms, here_ms, paused, sweeping, refused))

    def take_history(self, payload: bytes) -> None:
        self._state.tables.links.history = read_history(payload)

    def take_copy(self, payload: bytes) -> None:
        links = self._state.tables.links
        origin, at = read_origin(payload, 0)
        epoch, last, skew_ms, skipped, incomplete = encode.COPY_LAYOUT.unpack_from(payload, at)
        epochs, end = read_positions(payload, at + encode.COPY_LAYOUT.size)
        if origin not in links.imports or end != len(payload):
            raise SnapshotError(f"snapshot: the replica section for origin {origin!r} has no matching link or has an invalid length")
        imported = links.imports[origin]._replace(epochs=epochs, position=EpochPosition(epoch, last))
        links.set(origin, imported._replace(skew_ms=skew_ms, skipped=skipped, incomplete=incomplete))

    def take_changes(self, payload: bytes) -> None:
        traces, number = self._state.tables.traces, encode.NUMBER_LAYOUT
        (traces.since,) = number.unpack(payload[: number.size])
        if ended := payload[number.size :]:
            (traces.ended_ms,) = number.unpack(ended)
        if self._has_changes or not self._state.tables.links.tracks_changes:
            raise SnapshotError("snapshot: the CHANGES section is duplicated, or the cluster does not track changes")
        self._has_changes = True

    def take_traces(self, payload: bytes) -> None:
        origin, at = read_origin(payload, 0)
        key_bytes, since, last = encode.TRACES_LAYOUT.unpack_from(payload, at)
        if not self._has_changes or not origin or key_bytes not in WIDTHS:
            raise SnapshotError(f"snapshot: unexpected or invalid flow tombstones for origin {origin!r}")
        records = payload[at + encode.TRACES_LAYOUT.size :]
        self._state.tables.traces.load((origin, key_bytes), since, [(last, records)] if last else ())

    def take_leases(self, payload: bytes) -> None:
        leases = self._state.leases.all
        for identifier, ttl_s, ends_ms in LEASE_LAYOUT.iter_unpack(payload):
            if identifier in leases:
                raise SnapshotError(f"snapshot: duplicate lease {identifier:x}")
            leases[identifier] = Lease(ttl_s, ends_ms)

    def take_pauses(self, payload: bytes) -> None:
        read_pauses(self._state.leases, payload)

    def take_uptime(self, payload: bytes) -> None:
        (self._state.uptime_ms,) = UPTIME_LAYOUT.unpack(payload)

    def take_renewed(self, payload: bytes) -> None:
        self._state.leases.renewed.update(RENEWED_LAYOUT.iter_unpack(payload))

    def take_time_corrections(self, payload: bytes) -> None:
        (self._state.time_corrections,) = encode.NUMBER_LAYOUT.unpack(payload)

    def take_etcd_alarms(self, payload: bytes) -> None:
        self._state.alarms |= frozenset(ALARM_LAYOUT.iter_unpack(payload))

    def take_access(self, payload: bytes) -> None:
        self._state.accounts = read_head(payload)

    def take_accounts(self, payload: bytes) -> None:
        self._state.accounts = read_items(self._state.accounts, payload)

    def take_versions(self, payload: bytes) -> None:
        if self._stored_name:
            raise SnapshotError("snapshot: contains both key versions and a reference to an on-disk key store")
        self._keys.take(payload, self._revision, self._compacted)

    def take_stored(self, payload: bytes) -> None:
        name, at = read_origin(payload, 0)
        if self._stored_name or not name:
            raise SnapshotError("snapshot: the name of the on-disk key store is empty or specified twice")
        self._stored_name, (self._stored_bytes,) = name, encode.NUMBER_LAYOUT.unpack(payload[at:])

    def take_blocks(self, payload: bytes) -> None:
        names, live = self._counts
        at = 0
        while at < len(payload):
            name, at = read_text(payload, at)
            (number,) = encode.LIVE_LAYOUT.unpack_from(payload, at)
            at += encode.LIVE_LAYOUT.size
            if names and name <= names[-1]:
                raise SnapshotError(f"snapshot: the key block starting at {name!r} is out of order")
            names.append(name)
            live.append(number)

    def take_leased(self, payload: bytes) -> None:
        at = 0
        while at < len(payload):
            (lease,) = encode.LEASED_LAYOUT.unpack_from(payload, at)
            key, at = read_text(payload, at + encode.LEASED_LAYOUT.size)
            self._keys.leased.append((lease, key))

    def give_up(self) -> None:
        self._keys.give_up()

    def take_sessions(self, payload: bytes) -> None:
        self._sessions += map(KeptSession._make, encode.SESSION_LAYOUT.iter_unpack(payload))

    def take_outcomes(self, payload: bytes) -> None:
        at, end = 0, len(payload)
        while at < end:
            session, seq, length = encode.OUTCOME_LAYOUT.unpack_from(payload, at)
            at += encode.OUTCOME_LAYOUT.size
            outcome = payload[at : at + length]
            decode_outcome(outcome)
            self._outcomes.append(KeptOutcome(session, seq, outcome))
            at += length
        if at != end:
            raise SnapshotError("snapshot: the last cached command outcome in a section is truncated")

    def take_table(self, payload: bytes) -> None:
        self._end_store()
        origin_end = 1 + payload[0]
        origin = payload[1:origin_end].decode()
        if len(payload) != origin_end + 1 or not 1 <= payload[-1] <= len(WIDTHS):
            raise SnapshotError("snapshot: a flow table header is truncated or has an invalid store count")
        if origin <= self._origin or len(self._state.tables.tables) >= table_bounds.FLOW_ORIGINS_MAX:
            raise SnapshotError(f"snapshot: the flow table of origin {origin!r} is out of order or exceeds the limit on origins")
        self._origin = origin
        self._stores_due = payload[-1]
        self._table = self._state.tables.add(origin)

    def take_store(self, payload: bytes) -> None:
        self._end_store()
        table = self._table
        key_bytes, slot_bytes, used, live, free = encode.STORE_LAYOUT.unpack(payload)
        if table is None or not self._stores_due or key_bytes in table.stores:
            raise SnapshotError("snapshot: unexpected or duplicate row store section")
        if SLOT_BYTES.get(key_bytes) != slot_bytes or used > ROWS_MAX or not live:
            raise SnapshotError(f"snapshot: invalid row store: {key_bytes}-byte keys, {slot_bytes}-byte slots, {used} rows")
        self._stores_due -= 1
        self._store = table.store(key_bytes)
        self._store_expected = (used, live, used - live)
        if free != used - live:
            raise SnapshotError(f"snapshot: {live} live rows and {free} free rows do not add up to {used} used rows")

    def take_stick(self, payload: bytes) -> None:
        store, used, live, following = read_header(payload, self._state.entry)
        sticks, name = self._state.sticks, (store.definition, store.source)
        if self._sticks_due not in (-1, following + 1) or name <= max(sticks.stores, default=(b"", "")):
            raise SnapshotError(f"snapshot: stick table {store.table.name!r} is unexpected or out of order")
        self._sticks_due = following
        sticks.stores[name] = store
        if used:
            self._store = store.rows
            self._store_expected = (used, live, used - live)

    def take_rows(self, payload: bytes) -> None:
        store = self._due_store()
        first, count = encode.ROWS_LAYOUT.unpack_from(payload)
        at = encode.ROWS_LAYOUT.size
        states = np.frombuffer(payload, np.uint8, count, at)
        at += count
        if not 1 <= count <= encode.ROWS_PIECE or (states > OVER).any():
            raise SnapshotError(f"snapshot: a section of {count} rows has an invalid row count or row state")
        live = int(np.count_nonzero(states))
        keys = np.frombuffer(payload, store.keys.dtype, live, at)
        at += keys.nbytes
        slots = np.frombuffer(payload, store.slots.dtype, live, at)
        at += slots.nbytes
        outside: dict[int, bytes] = {}
        for row in (np.flatnonzero(states == OUTSIDE) + first).tolist():
            (length,) = encode.OUTSIDE_LAYOUT.unpack_from(payload, at)
            at += encode.OUTSIDE_LAYOUT.size
            outside[row] = payload[at : at + length]
            at += length
        changed = None
        if self._has_changes:
            changed = np.frombuffer(payload, ">u4", live, at).astype(np.uint32)
            at += changed.nbytes
        if at != len(payload):
            raise SnapshotError("snapshot: the length of a ROWS section does not match its content")
        store.load(Piece(first, states, keys, slots, outside, changed))

    def take_free_rows(self, payload: bytes) -> None:
        self._due_store().load_free(np.frombuffer(payload, ">u4").astype(np.uint32))

    def take_marks(self, payload: bytes) -> None:
        (first,) = encode.NUMBER_LAYOUT.unpack_from(payload)
        marks = np.unpackbits(np.frombuffer(payload, np.uint8, offset=encode.NUMBER_LAYOUT.size))
        self._due_store().load_marks(first, marks.astype(np.bool_))

    def _due_store(self) -> RowStore:
        if self._store is None:
            raise SnapshotError("snapshot: a row section appears before its store header")
        return self._store

    def _end_store(self) -> None:
        store, self._store = self._store, None
        if store is None:
            return
        found = (store.used, store.live, store.used - store.live)
        if found != self._store_expected:
            raise SnapshotError(f"snapshot: a row store has {found} (used, live, free) rows, expected {self._store_expected}")
        store.check_loaded()

    def _end_table(self) -> None:
        self._end_store()
        if self._stores_due:
            raise SnapshotError(f"snapshot: {self._stores_due} row stores of origin {self._origin!r} are missing")
        self._table = None

    def take_end(self, payload: bytes) -> None:
        found = (self._keys.count, len(self._sessions), len(self._outcomes), len(self._state.tables.tables))
        if encode.END_LAYOUT.unpack(payload) != found:
            raise SnapshotError(f"snapshot: the END section lists {encode.END_LAYOUT.unpack(payload)} (versions, sessions, outcomes, tables), but {found} were found")
        if self._sticks_due > 0:
            raise SnapshotError(f"snapshot: {self._sticks_due} stick tables are missing")
        if len(self._sessions) > bounds.SESSIONS_MAX:
            raise SnapshotError(f"snapshot: {len(self._sessions)} client sessions exceed the limit of {bounds.SESSIONS_MAX}")
        self._ended = True
