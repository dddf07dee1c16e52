"""Rebuilds the replicated state from snapshot content (`format.py` defines the layout). All content is validated, and
nothing from an incomplete snapshot is used."""

import struct
from collections.abc import Callable, Iterable
from typing import Final

import numpy as np
from google.protobuf.message import DecodeError

from rocinante.errors import InvalidArgument
from rocinante.flows.dtypes import SLOT_BYTES
from rocinante.state import constants
from rocinante.state.auth_store import decode_auth_header, decode_auth_records
from rocinante.state.cluster_versions import decode_cluster_version, get_cluster_version
from rocinante.state.command import decode_outcome
from rocinante.state.etcd_alarms import ALARM_LAYOUT
from rocinante.state.kv.backend import IN_MEMORY, BackendFactory, DiskReference, KeyBackend
from rocinante.state.kv.index import BlockKeyCounts
from rocinante.state.kv.versions import Version
from rocinante.state.leases import LEASE_LAYOUT, RENEWED_LAYOUT, UPTIME_LAYOUT, Lease, load_leader_outages
from rocinante.state.log_epochs import LogEpochs
from rocinante.state.replicated_keys.snapshot_format import ReplicatedKeysLoader
from rocinante.state.replicated_state import ReplicatedState
from rocinante.state.sessions import SavedOutcome, SavedSession, SessionTable
from rocinante.state.snapshot import encode
from rocinante.state.snapshot.format import SnapshotError, Tag, parse_sections
from rocinante.state.stick_tables.store import decode_section_header, load_new_entry_log
from rocinante.tables import constants as table_constants
from rocinante.tables.datacenter_links import LinkImportState, LinkPosition
from rocinante.tables.duplicate_flows import DuplicateFlowCounter
from rocinante.tables.flow_commands import KEY_LENGTHS, decode_origin, decode_prefixed_bytes
from rocinante.tables.flow_rows import ROWS_MAX, FlowRowStore, FlowTable
from rocinante.tables.layout import OVERFLOW, SUPERSEDED
from rocinante.tables.replication_history import EpochPosition, decode_history, decode_positions
from rocinante.tables.rows import RowChunk, RowStore
from rocinante.tables.tombstones import get_flow_key_bytes

_ROW_FLAG_TAGS: Final = (Tag.STALE_FLAGS, Tag.EXPLICIT_DEADLINES)
_TAGS_AFTER_META: Final = frozenset(tag for tag in Tag if tag > Tag.END) - {*_ROW_FLAG_TAGS, Tag.STICK}


def restore_state(chunks: Iterable[bytes], source: BackendFactory = IN_MEMORY) -> ReplicatedState:
    """Builds and returns the state that a snapshot contains. Raises `SnapshotError` if the content is invalid."""
    builder = _StateBuilder(source)
    try:
        for tag, payload in parse_sections(chunks):
            try:
                builder.add_section(tag, payload)
            except SnapshotError:
                raise
            except (struct.error, ValueError, IndexError, OverflowError, DecodeError, InvalidArgument) as error:
                raise SnapshotError(f"snapshot: cannot decode a section with tag {tag}: {error}") from error
        return builder.finish()
    except BaseException:
        builder.abort()
        raise


class _KeyStoreBuilder:
    """Builds a key store from the key versions in a snapshot, which must be sorted by key and revision."""

    def __init__(self, source: BackendFactory) -> None:
        self.source = source
        self.count = 0
        self.leased: list[tuple[int, bytes]] = []
        self._keys: KeyBackend | None = None
        self._key = b""
        self._versions: list[Version] = []
        """The versions read so far for the current key. More may follow in the next section."""

    def _get_or_create_store(self) -> KeyBackend:
        if self._keys is None:
            self._keys = self.source.create_empty()
        return self._keys

    def add_versions(self, payload: bytes, revision: int, compacted: int) -> None:
        keys = self._get_or_create_store()
        key_layout = encode.KEY_LAYOUT
        layout = encode.VERSION_LAYOUT
        offset, end = 0, len(payload)
        while offset < end:
            (key_bytes,) = key_layout.unpack_from(payload, offset)
            offset += key_layout.size
            key = payload[offset : offset + key_bytes]
            offset += key_bytes
            main, sub, create, version, lease, is_value, length = layout.unpack_from(payload, offset)
            offset += layout.size
            value = payload[offset : offset + length]
            offset += length
            last = (self._key, self._versions[-1].main, self._versions[-1].sub) if self._versions else (b"", 0, 0)
            if offset > end or not 1 < main <= revision or last >= (key, main, sub) or (length and not is_value):
                raise SnapshotError(
                    f"snapshot: the version of key {key!r} at revision {main} is invalid or out of order"
                )
            if key != self._key:
                self._flush_current_key(keys, compacted)
                self._key, self._versions = key, []
            self._versions.append(Version(main, sub, create, version, value if is_value else None, lease))
            self.count += 1

    def _flush_current_key(self, keys: KeyBackend, compacted: int) -> None:
        if self._versions:
            keys.load_key(self._key, self._versions, compacted)
            if lease := self._versions[-1].lease:
                self.leased.append((lease, self._key))

    def finish(self, revision: int, compacted: int) -> KeyBackend:
        keys = self._get_or_create_store()
        self._flush_current_key(keys, compacted)
        keys.finish_load(revision, compacted)
        return keys

    def abort(self) -> None:
        if self._keys is not None:
            self.source.release(self._keys)


class _StateBuilder:
    """Builds the replicated state from snapshot sections, and validates their order and content."""

    def __init__(self, source: BackendFactory) -> None:
        self._state = ReplicatedState()
        self._keys = _KeyStoreBuilder(source)
        self._disk_store_name = ""
        """Name of the on-disk key store that the snapshot refers to. Empty if the snapshot contains the keys."""
        self._disk_store_bytes = 0
        self._block_counts = BlockKeyCounts([], [])
        self._revision = 0
        self._compacted = 0
        self._sessions: list[SavedSession] = []
        self._outcomes: list[SavedOutcome] = []
        self._table: FlowTable | None = None
        self._origin = ""
        self._stores_remaining = 0
        self._store: RowStore | None = None
        self._expected_row_counts = (0, 0, 0)
        """Expected row counts of the current store: (used, live, free)."""
        self._has_changes = False
        """Whether the snapshot records when each row last changed."""
        self._has_tombstones = False
        self._sticks_remaining = -1
        """Number of stick tables that are still expected, or -1 if not known yet."""
        self._last_tag = 0
        self._ended = False
        self._handlers = self._list_section_loaders()

    def _list_section_loaders(self) -> dict[int, Callable[[bytes], None]]:
        keys = ReplicatedKeysLoader(self._state.replicated_keys)
        return {
            Tag.META: self.load_meta,
            Tag.RULES: self.load_rules,
            Tag.LINKS: self.load_links,
            Tag.HISTORY: self.load_history,
            Tag.REPLICA: self.load_replica,
            Tag.SKIPPED: self.load_skipped,
            Tag.SYNC_POSITION: self.load_sync_position,
            Tag.CLOCK_LEAD: self.load_clock_lead,
            Tag.NEW_STICKS: self.load_new_sticks,
            Tag.CHANGES: self.load_changes,
            Tag.FLOW_TOMBSTONES: self.load_flow_tombstones,
            Tag.LINKED_KEYS: keys.load_linked_keys,
            Tag.LATEST: keys.load_latest,
            Tag.IMPORTED_BYTES: keys.load_imported_bytes,
            Tag.KEY_PREFIX: keys.load_key_prefix,
            Tag.STAMPS: keys.load_stamps,
            Tag.DELETIONS: keys.load_deletions,
            Tag.BULK: keys.load_bulk,
            Tag.BULK_DELETIONS: keys.load_bulk_deletions,
            Tag.CONFLICT: keys.load_conflict,
            Tag.COUNTS: keys.load_counts,
            Tag.LEASES: self.load_leases,
            Tag.PAUSES: self.load_pauses,
            Tag.UPTIME: self.load_uptime,
            Tag.RENEWED: self.load_renewed,
            Tag.TIME_CORRECTIONS: self.load_time_corrections,
            Tag.LOG_EPOCHS: self.load_log_epochs,
            Tag.ETCD_ALARMS: self.load_etcd_alarms,
            Tag.ACCESS: self.load_access,
            Tag.ACCOUNTS: self.load_accounts,
            Tag.VERSIONS: self.load_versions,
            Tag.STORED: self.load_stored,
            Tag.BLOCKS: self.load_blocks,
            Tag.LEASED: self.load_leased,
            Tag.SESSIONS: self.load_sessions,
            Tag.OUTCOMES: self.load_outcomes,
            Tag.TABLE: self.load_table,
            Tag.STORE: self.load_store,
            Tag.ROWS: self.load_rows,
            Tag.FREE_ROWS: self.load_free_rows,
            Tag.STALE_FLAGS: self.load_stale_flags,
            Tag.EXPLICIT_DEADLINES: self.load_explicit_deadlines,
            Tag.STICK: self.load_stick,
            Tag.END: self.load_end,
        }

    def add_section(self, tag: int, payload: bytes) -> None:
        if tag in _TAGS_AFTER_META:
            is_allowed = self._last_tag == Tag.META
        elif tag in _ROW_FLAG_TAGS:
            is_allowed = self._last_tag in (Tag.ROWS, Tag.FREE_ROWS)
        else:
            is_allowed = tag >= self._last_tag or tag in (Tag.TABLE, Tag.STORE)
            is_allowed = is_allowed and (self._sticks_remaining < 0 or tag not in (Tag.TABLE, Tag.STORE))
        if self._ended or (tag == Tag.META) != (self._last_tag == 0) or not is_allowed:
            raise SnapshotError(
                f"snapshot: a section with tag {tag} is not allowed after one with tag {self._last_tag}"
            )
        if tag in (Tag.TABLE, Tag.STICK, Tag.END):
            self._finish_table()
        handler = self._handlers.get(tag)
        if handler is None:
            raise SnapshotError(f"snapshot: unknown section tag {tag}")
        handler(payload)
        if tag not in (*_TAGS_AFTER_META, *_ROW_FLAG_TAGS):
            self._last_tag = Tag.STORE if tag == Tag.STICK else tag

    def finish(self) -> ReplicatedState:
        if not self._ended:
            raise SnapshotError("snapshot: the END section is missing")
        try:
            self._state.sessions = SessionTable.load(self._sessions, self._outcomes)
        except ValueError as error:
            raise SnapshotError(f"snapshot: {error}") from error
        store, keys = self._state.store, self._keys
        store.revision, store.compacted = self._revision, self._compacted
        try:
            if self._disk_store_name:
                stored = DiskReference(self._disk_store_name, self._disk_store_bytes, self._block_counts)
                store.keys = keys.source.open_existing(stored, self._revision, self._compacted)
            else:
                store.keys = keys.finish(self._revision, self._compacted)
            self._state.leases.load(keys.leased, self._state.uptime_ms)
        except ValueError as error:
            raise SnapshotError(f"snapshot: {error}") from error
        self._state.tables.duplicates = DuplicateFlowCounter(self._state.tables.get_stores())
        self._state.replicated_keys.writer = self._state.tables.links.incarnation
        self._state.tables.links.last_key_change_index = self._state.index
        if self._state.tables.links.incarnation and not self._has_changes:
            # The snapshot is from a release without change tracking.
            self._state.tables.tombstones.since = self._state.index
        return self._state

    def load_meta(self, payload: bytes) -> None:
        state = self._state
        state.index, state.term, state.now_ms, self._revision, self._compacted = encode.META_LAYOUT.unpack(payload)
        if self._revision < 1 or not -1 <= self._compacted <= self._revision:
            raise SnapshotError(f"snapshot: invalid revision {self._revision} or compacted revision {self._compacted}")

    def load_rules(self, payload: bytes) -> None:
        self._state.cluster_version = get_cluster_version(decode_cluster_version(payload))

    def load_links(self, payload: bytes) -> None:
        links = self._state.tables.links
        (links.incarnation,) = encode.NUMBER_LAYOUT.unpack_from(payload)
        offset = encode.NUMBER_LAYOUT.size
        while offset < len(payload):
            origin, offset = decode_origin(payload, offset)
            source, offset = decode_origin(payload, offset)
            incarnation, index, part, source_ms, local_ms, flags, rejected = encode.LINK_LAYOUT.unpack_from(
                payload, offset
            )
            offset += encode.LINK_LAYOUT.size
            if not origin or origin <= max(links.imports, default="") or flags > 7:
                raise SnapshotError(f"snapshot: the link for origin {origin!r} is invalid or out of order")
            imported = LinkImportState(
                source=source,
                link_position=LinkPosition(incarnation, index, part),
                source_ms=source_ms,
                local_ms=local_ms,
                paused=bool(flags & 1),
                sweeping=bool(flags & 2),
                taken_over=bool(flags & 4),
                rejected=rejected,
            )
            links.set(origin, imported)

    def load_history(self, payload: bytes) -> None:
        self._state.tables.links.history = decode_history(payload)

    def load_replica(self, payload: bytes) -> None:
        links = self._state.tables.links
        origin, offset = decode_origin(payload, 0)
        epoch, last, skew_ms, skipped, incomplete = encode.REPLICA_LAYOUT.unpack_from(payload, offset)
        epochs, end = decode_positions(payload, offset + encode.REPLICA_LAYOUT.size)
        if origin not in links.imports or end != len(payload):
            raise SnapshotError(
                f"snapshot: the replica section for origin {origin!r} has no matching link or has an invalid length"
            )
        imported = links.imports[origin]._replace(epochs=epochs, epoch_position=EpochPosition(epoch, last))
        links.set(origin, imported._replace(skew_ms=skew_ms, skipped=skipped, incomplete=incomplete))

    def load_skipped(self, payload: bytes) -> None:
        links = self._state.tables.links
        origin, offset = decode_origin(payload, 0)
        key_bytes, sticks, is_awaited = encode.SKIPPED_LAYOUT.unpack(payload[offset:])
        if origin not in links.imports:
            raise SnapshotError(f"snapshot: the skipped data of origin {origin!r} has no matching link")
        links.set(
            origin,
            links.imports[origin]._replace(
                skipped_key_bytes=key_bytes, skipped_sticks=sticks, awaits_skipped_data=is_awaited
            ),
        )

    def load_sync_position(self, payload: bytes) -> None:
        links = self._state.tables.links
        origin, offset = decode_origin(payload, 0)
        position = EpochPosition._make(encode.SYNC_POSITION_LAYOUT.unpack(payload[offset:]))
        if origin not in links.imports:
            raise SnapshotError(f"snapshot: the sync position of origin {origin!r} has no matching link")
        links.set(origin, links.imports[origin]._replace(sync_position=position))

    def load_clock_lead(self, payload: bytes) -> None:
        links = self._state.tables.links
        origin, offset = decode_origin(payload, 0)
        (lead_ms,) = encode.NUMBER_LAYOUT.unpack(payload[offset:])
        if origin not in links.imports:
            raise SnapshotError(f"snapshot: the clock lead of origin {origin!r} has no matching link")
        links.set(origin, links.imports[origin]._replace(lead_ms=lead_ms))

    def load_new_sticks(self, payload: bytes) -> None:
        load_new_entry_log(self._state.sticks, payload)

    def load_changes(self, payload: bytes) -> None:
        tombstones, number = self._state.tables.tombstones, encode.NUMBER_LAYOUT
        (tombstones.since,) = number.unpack(payload[: number.size])
        if ended := payload[number.size :]:
            (tombstones.ended_ms,) = number.unpack(ended)
        tracks_changes = self._state.tables.links.tracks_changes
        if self._has_tombstones or not (tracks_changes or self._state.cluster_version.universal_tombstones):
            raise SnapshotError("snapshot: the CHANGES section is duplicated, or the cluster does not track changes")
        self._has_tombstones = True
        self._has_changes = tracks_changes

    def load_flow_tombstones(self, payload: bytes) -> None:
        origin, offset = decode_origin(payload, 0)
        key_bytes, since, last = encode.TOMBSTONES_LAYOUT.unpack_from(payload, offset)
        if not self._has_tombstones or not origin or get_flow_key_bytes((origin, key_bytes)) not in KEY_LENGTHS:
            raise SnapshotError(f"snapshot: unexpected or invalid flow tombstones for origin {origin!r}")
        records = payload[offset + encode.TOMBSTONES_LAYOUT.size :]
        self._state.tables.tombstones.load((origin, key_bytes), since, [(last, records)] if last else ())

    def load_leases(self, payload: bytes) -> None:
        leases = self._state.leases.all
        for lease_id, ttl_s, expires_ms in LEASE_LAYOUT.iter_unpack(payload):
            if lease_id in leases:
                raise SnapshotError(f"snapshot: duplicate lease {lease_id:x}")
            leases[lease_id] = Lease(ttl_s, expires_ms)

    def load_pauses(self, payload: bytes) -> None:
        load_leader_outages(self._state.leases, payload)

    def load_uptime(self, payload: bytes) -> None:
        (self._state.uptime_ms,) = UPTIME_LAYOUT.unpack(payload)

    def load_renewed(self, payload: bytes) -> None:
        self._state.leases.pending_renewals.update(RENEWED_LAYOUT.iter_unpack(payload))

    def load_time_corrections(self, payload: bytes) -> None:
        (self._state.time_corrections,) = encode.NUMBER_LAYOUT.unpack(payload)

    def load_log_epochs(self, payload: bytes) -> None:
        self._state.log_epochs = LogEpochs.decode(payload)

    def load_etcd_alarms(self, payload: bytes) -> None:
        self._state.alarms |= frozenset(ALARM_LAYOUT.iter_unpack(payload))

    def load_access(self, payload: bytes) -> None:
        self._state.auth_store = decode_auth_header(payload)

    def load_accounts(self, payload: bytes) -> None:
        self._state.auth_store = decode_auth_records(self._state.auth_store, payload)

    def load_versions(self, payload: bytes) -> None:
        if self._disk_store_name:
            raise SnapshotError("snapshot: contains both key versions and a reference to an on-disk key store")
        self._keys.add_versions(payload, self._revision, self._compacted)

    def load_stored(self, payload: bytes) -> None:
        name, offset = decode_origin(payload, 0)
        if self._disk_store_name or not name:
            raise SnapshotError("snapshot: the name of the on-disk key store is empty or specified twice")
        self._disk_store_name, (self._disk_store_bytes,) = name, encode.NUMBER_LAYOUT.unpack(payload[offset:])

    def load_blocks(self, payload: bytes) -> None:
        first_keys, live = self._block_counts
        offset = 0
        while offset < len(payload):
            first_key, offset = decode_prefixed_bytes(payload, offset)
            (live_count,) = encode.LIVE_COUNT_LAYOUT.unpack_from(payload, offset)
            offset += encode.LIVE_COUNT_LAYOUT.size
            if first_keys and first_key <= first_keys[-1]:
                raise SnapshotError(f"snapshot: the key block starting at {first_key!r} is out of order")
            first_keys.append(first_key)
            live.append(live_count)

    def load_leased(self, payload: bytes) -> None:
        offset = 0
        while offset < len(payload):
            (lease,) = encode.LEASED_LAYOUT.unpack_from(payload, offset)
            key, offset = decode_prefixed_bytes(payload, offset + encode.LEASED_LAYOUT.size)
            self._keys.leased.append((lease, key))

    def abort(self) -> None:
        self._keys.abort()

    def load_sessions(self, payload: bytes) -> None:
        self._sessions += map(SavedSession._make, encode.SESSION_LAYOUT.iter_unpack(payload))

    def load_outcomes(self, payload: bytes) -> None:
        offset, end = 0, len(payload)
        while offset < end:
            session, seq, length = encode.OUTCOME_LAYOUT.unpack_from(payload, offset)
            offset += encode.OUTCOME_LAYOUT.size
            outcome = payload[offset : offset + length]
            decode_outcome(outcome)
            self._outcomes.append(SavedOutcome(session, seq, outcome))
            offset += length
        if offset != end:
            raise SnapshotError("snapshot: the last cached command outcome in a section is truncated")

    def load_table(self, payload: bytes) -> None:
        self._finish_row_store()
        origin_end = 1 + payload[0]
        origin = payload[1:origin_end].decode()
        if len(payload) != origin_end + 1 or not 1 <= payload[-1] <= len(KEY_LENGTHS):
            raise SnapshotError("snapshot: a flow table header is truncated or has an invalid store count")
        if origin <= self._origin or len(self._state.tables.tables) >= table_constants.FLOW_ORIGINS_MAX:
            raise SnapshotError(
                f"snapshot: the flow table of origin {origin!r} is out of order or exceeds the limit on origins"
            )
        self._origin = origin
        self._stores_remaining = payload[-1]
        self._table = self._state.tables.add_table(origin)

    def load_store(self, payload: bytes) -> None:
        self._finish_row_store()
        table = self._table
        key_bytes, slot_bytes, used, live, free = encode.STORE_LAYOUT.unpack(payload)
        if table is None or not self._stores_remaining or key_bytes in table.stores:
            raise SnapshotError("snapshot: unexpected or duplicate row store section")
        if SLOT_BYTES.get(key_bytes) != slot_bytes or used > ROWS_MAX or not live:
            raise SnapshotError(
                f"snapshot: invalid row store: {key_bytes}-byte keys, {slot_bytes}-byte slots, {used} rows"
            )
        self._stores_remaining -= 1
        self._store = table.get_or_create_store(key_bytes)
        self._expected_row_counts = (used, live, used - live)
        if free != used - live:
            raise SnapshotError(f"snapshot: {live} live rows and {free} free rows do not add up to {used} used rows")

    def load_stick(self, payload: bytes) -> None:
        store, used, live, remaining = decode_section_header(payload, self._state.entry)
        sticks, name = self._state.sticks, (store.definition, store.source)
        if self._sticks_remaining not in (-1, remaining + 1) or name <= max(sticks.stores, default=(b"", "")):
            raise SnapshotError(f"snapshot: stick table {store.table.name!r} is unexpected or out of order")
        self._sticks_remaining = remaining
        sticks.stores[name] = store
        if used:
            self._store = store.rows
            self._expected_row_counts = (used, live, used - live)

    def load_rows(self, payload: bytes) -> None:
        store = self._require_row_store()
        first, count = encode.ROWS_LAYOUT.unpack_from(payload)
        offset = encode.ROWS_LAYOUT.size
        states = np.frombuffer(payload, np.uint8, count, offset)
        offset += count
        if not 1 <= count <= encode.ROWS_PER_SECTION or (states > SUPERSEDED).any():
            raise SnapshotError(f"snapshot: a section of {count} rows has an invalid row count or row state")
        live = int(np.count_nonzero(states))
        keys = np.frombuffer(payload, store.keys.dtype, live, offset)
        offset += keys.nbytes
        slots = np.frombuffer(payload, store.slots.dtype, live, offset)
        offset += slots.nbytes
        outside: dict[int, bytes] = {}
        for row in (np.flatnonzero(states == OVERFLOW) + first).tolist():
            (length,) = encode.OVERFLOW_LENGTH_LAYOUT.unpack_from(payload, offset)
            offset += encode.OVERFLOW_LENGTH_LAYOUT.size
            outside[row] = payload[offset : offset + length]
            offset += length
        changed = None
        if self._has_changes:
            changed = np.frombuffer(payload, ">u4", live, offset).astype(np.uint32)
            offset += changed.nbytes
        if offset != len(payload):
            raise SnapshotError("snapshot: the length of a ROWS section does not match its content")
        store.load(RowChunk(first, states, keys, slots, outside, changed))

    def load_free_rows(self, payload: bytes) -> None:
        self._require_row_store().load_free_list(np.frombuffer(payload, ">u4").astype(np.uint32))

    def load_stale_flags(self, payload: bytes) -> None:
        (first,) = encode.NUMBER_LAYOUT.unpack_from(payload)
        flags = np.unpackbits(np.frombuffer(payload, np.uint8, offset=encode.NUMBER_LAYOUT.size))
        self._require_row_store().load_stale_flags(first, flags.astype(np.bool_))

    def load_explicit_deadlines(self, payload: bytes) -> None:
        (first,) = encode.NUMBER_LAYOUT.unpack_from(payload)
        if not isinstance(store := self._require_row_store(), FlowRowStore):
            raise SnapshotError("snapshot: a stick table has explicit deadlines")
        store.explicit_deadlines.load(first, payload[encode.NUMBER_LAYOUT.size :], store.used)

    def _require_row_store(self) -> RowStore:
        if self._store is None:
            raise SnapshotError("snapshot: a row section appears before its store header")
        return self._store

    def _finish_row_store(self) -> None:
        store, self._store = self._store, None
        if store is None:
            return
        actual = (store.used, store.live, store.used - store.live)
        if actual != self._expected_row_counts:
            raise SnapshotError(
                f"snapshot: a row store has {actual} (used, live, free) rows, expected {self._expected_row_counts}"
            )
        store.check_loaded()

    def _finish_table(self) -> None:
        self._finish_row_store()
        if self._stores_remaining:
            raise SnapshotError(f"snapshot: {self._stores_remaining} row stores of origin {self._origin!r} are missing")
        self._table = None

    def load_end(self, payload: bytes) -> None:
        actual = (self._keys.count, len(self._sessions), len(self._outcomes), len(self._state.tables.tables))
        if encode.END_LAYOUT.unpack(payload) != actual:
            raise SnapshotError(
                f"snapshot: the END section lists {encode.END_LAYOUT.unpack(payload)} (versions, sessions, outcomes, "
                f"tables), but {actual} were found"
            )
        if self._sticks_remaining > 0:
            raise SnapshotError(f"snapshot: {self._sticks_remaining} stick tables are missing")
        if len(self._sessions) > constants.SESSIONS_MAX:
            raise SnapshotError(
                f"snapshot: {len(self._sessions)} client sessions exceed the limit of {constants.SESSIONS_MAX}"
            )
        self._ended = True
