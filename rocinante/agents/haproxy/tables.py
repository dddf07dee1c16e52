"""The agent's replicas of the cluster's stick tables, from which it updates each HAProxy, and the tables that sum
counters across load balancers. Performs no I/O."""

from collections import deque
from collections.abc import Collection, Iterator, Mapping, Sequence, Set
from functools import cache
from itertools import islice
from typing import Final, NamedTuple

import numpy as np

from rocinante.agents.haproxy import constants
from rocinante.agents.haproxy.entry_codec import get_entry_layout
from rocinante.agents.haproxy.entry_store import NO_AUTHOR, ReplicaEntry, ReplicaEntryStore
from rocinante.agents.haproxy.peer import HaproxyPeer
from rocinante.stick_tables import TYPES, Column, KeyType, StickTable, decode_data, encode_data
from rocinante.stick_tables.table import SERVER_COLUMNS
from rocinante.stick_tables.values import SourceValues, aggregate_entries
from rocinante.tables.mmap_array import I64

_SAME_WRITE_TOLERANCE_MS: Final = 1_000
"""Maximum difference between two timestamps of the same write when a table is reloaded from the cluster."""
_CHANGE_OVERHEAD_KEYS: Final = 32
"""Memory that a change takes in the change log in addition to its keys, expressed as a number of keys."""
_MISSING_ENTRY: Final[ReplicaEntry] = (None, 0, 0, NO_AUTHOR)
_MARK_COLUMNS: Final = frozenset(("gpt0", "gpt", "gpc0", "gpc1", "gpc"))
"""The general-purpose columns, in which a value other than 0 *marks* a client, for example as banned."""


class KeyClear(NamedTuple):
    """The last clear of one key."""

    stamp: int
    received_ms: int
    change: int
    issued_ms: int
    """Long before `received_ms` if a reload of the table has repeated the clear."""


class TableReplica:
    """Local replica of one stick table, which is either shared or owned by a single load balancer (`source`)."""

    def __init__(self, table: StickTable, source: str = "") -> None:
        self.table, self.source = table, source
        self.layout = get_entry_layout(table)
        self.siblings: list[TableReplica] = []
        """Replicas with the same table name but different columns or expiry. They exist while a configuration change is
        rolled out to the load balancers. HAProxy uses the columns that it also has."""
        self.entries = ReplicaEntryStore(table)
        self.change = 0
        """Number of the latest change."""
        self._change_log: deque[tuple[int, I64]] = deque()
        """The number and the rows of each recent change."""
        self._logged_key_count = 0
        self._log_start = 0
        """Change number at which the log of recent changes starts."""
        self.cleared_ms: int | None = None
        """Time at which the last clear of the entire table was issued."""
        self.seen_stamp = 0
        """Highest version stamp of the cluster's changes in this replica, excluding changes of keys in
        `recent_clears`."""
        self.last_clear_stamp = 0
        """Version stamp of the last clear of the entire table."""
        self.recent_clears: dict[bytes, KeyClear] = {}
        self.expired_marks: list[bytes] = []
        """Keys whose marks have expired here, and that HAProxy may still have (see `clear_expired_marks`)."""
        self.uncommitted_keys: dict[bytes, int] = {}
        """Maps a key that was sent to HAProxy before its commit (see `watcher.py`) to the time it was sent. The next
        change of the key removes it."""
        self._reloaded_rows: list[I64] | None = None
        """Rows of the entries received so far while the table is being reloaded from the cluster, or None if no reload
        is in progress."""
        self.next_sweep_row = 0
        """Row at which the scan for expired entries continues, or 0 if it has completed a pass."""
        self._empty_since_ms: int | None = None

    def put(
        self,
        keys: Sequence[bytes],
        data: Sequence[bytes | None],
        written_ms: I64 | Sequence[int] | int,
        author: HaproxyPeer | None,
        resend_keys: Set[bytes] = frozenset(),
    ) -> None:
        """Applies a committed write. Must be called in log order. `author` is the peer that already has these entries,
        except for the keys in `resend_keys`."""
        if self._reloaded_rows is not None:
            self._apply_reloaded_entries(keys, data, written_ms)
            self._reloaded_rows.append(self.entries.find_rows(keys))
        elif author is None:
            self._store_entries(keys, data, written_ms)
        elif resend_keys:
            authors = [NO_AUTHOR if key in resend_keys else author.author_id for key in keys]
            self._store_entries(keys, data, written_ms, authors)
        else:
            self._store_entries(keys, data, written_ms, author.author_id)

    def _store_entries(
        self,
        keys: Sequence[bytes],
        data: Sequence[bytes | None],
        written_ms: I64 | Sequence[int] | int,
        authors: Sequence[int] | int = NO_AUTHOR,
    ) -> None:
        self.change += 1
        self._append_to_change_log(self.entries.put(keys, data, written_ms, self.change, authors))
        for key, entry in self.entries.get_many(self.uncommitted_keys).items():
            if entry[2] == self.change:
                del self.uncommitted_keys[key]

    def record_clear(self, keys: Sequence[bytes], stamp: int, now_ms: int, age_ms: int) -> None:
        """Records the clear that was just applied. An empty `keys` means that the entire table was cleared."""
        if keys:
            self.recent_clears.update(dict.fromkeys(keys, KeyClear(stamp, now_ms, self.change, now_ms - age_ms)))
        else:
            self.seen_stamp, self.last_clear_stamp = max(self.seen_stamp, stamp), stamp
            self.cleared_ms = now_ms - age_ms

    def drop_older_tombstones(self, ttls_ms: Mapping[bytes, int], now_ms: int) -> None:
        """Forgets that keys were cleared if HAProxy has used them since. `ttls_ms` has their TTLs in a full resync."""
        if not self.table.expire_ms:
            return
        rows = self.entries.find_rows(ttls_ms)
        rows = rows[rows >= 0]
        for key, entry in self.entries.get_many(self.entries.get_keys(rows[self.entries.are_cleared(rows)])).items():
            clear = self.recent_clears.get(key)
            used_ms = now_ms - self.table.expire_ms + ttls_ms[key]
            if ttls_ms[key] and used_ms > (clear.issued_ms if clear else entry[1]):
                self.entries.delete(self.entries.find_rows([key]))

    def has_applied_clear(self, keys: Sequence[bytes], stamp: int) -> bool:
        """Returns whether this clear has already been applied.

        Reloading a table delivers the clears of the last few minutes again, even if the entries have been rewritten
        since. Without this check, HAProxy would briefly lose such entries."""
        if not keys:
            return 0 < stamp <= self.last_clear_stamp
        return stamp > 0 and all(key in self.recent_clears and stamp <= self.recent_clears[key].stamp for key in keys)

    def record_write_stamp(self, keys: Sequence[bytes], stamp: int) -> None:
        """Records the version stamp of a write. Ignores writes of recently cleared keys, whose stamps are ahead of the
        clock and cannot be compared with those of other keys."""
        if stamp > self.seen_stamp and (not self.recent_clears or self.recent_clears.keys().isdisjoint(keys)):
            self.seen_stamp = stamp

    def clear(self, keys: Sequence[bytes], now_ms: int) -> list[bytes]:
        """Clears the given keys, or the entire table if `keys` is empty, and returns the keys that existed.

        Individual keys are always marked as cleared, because a HAProxy may hold an entry from before this agent started
        that is not in the replica."""
        if keys:
            entries = self.entries.get_many(keys)
            existing_keys = [key for key, entry in entries.items() if entry[0] is not None]
            other_keys = [
                key for key in keys if key not in entries or (entries[key][0] is None and key in self.uncommitted_keys)
            ]
        else:
            if self._reloaded_rows is not None:
                return []  # cleared entries are absent from the reload and are deleted when it ends
            rows = self.entries.list_rows()
            existing_keys = self.entries.get_keys(rows[~self.entries.are_cleared(rows)])
            other_keys = [key for key in self.uncommitted_keys if self.entries.get(key, _MISSING_ENTRY)[0] is None]
        cleared_keys = existing_keys + other_keys
        self._store_entries(cleared_keys, [None] * len(cleared_keys), now_ms)
        return existing_keys

    def has_seen_clear(self, key: bytes, seen_stamp: int) -> bool:
        """Returns whether a writer that had received `seen_stamp` had also received the last clear of `key`."""
        clear = self.recent_clears.get(key)
        return seen_stamp >= max(self.last_clear_stamp, clear.stamp if clear else 0)

    def mark_for_resend(self, keys: list[bytes], now_ms: int) -> None:
        """Marks the given keys as changed so that every HAProxy receives them again."""
        ttl_ms = self.table.expire_ms or constants.FALLBACK_TTL_MS
        current_entries = [self.entries.get(key, _MISSING_ENTRY) for key in keys]
        current_entries = [entry if entry[1] + ttl_ms > now_ms else _MISSING_ENTRY for entry in current_entries]
        self._store_entries(
            keys, [entry[0] for entry in current_entries], [entry[1] or now_ms for entry in current_entries]
        )

    def find_cleared_keys(self, keys: Collection[bytes], peer: HaproxyPeer) -> set[bytes]:
        """Returns the subset of `keys` that were cleared, even if they have been rewritten since. Ignores clears that
        `peer` has already received."""
        position, recent_clears = peer.progress[self].change, self.recent_clears
        entries = self.entries.get_many(keys)
        return {
            key
            for key in keys
            if (key in entries and entries[key][0] is None)
            or (key in recent_clears and recent_clears[key].change > position)
        }

    def _apply_reloaded_entries(
        self, keys: Sequence[bytes], data: Sequence[bytes | None], written_ms: I64 | Sequence[int] | int
    ) -> None:
        """Applies part of a table reload. Only entries that differ from the replica count as changes."""
        if previous := self.entries.get_many(keys):
            times_ms = np.broadcast_to(written_ms, len(keys)).tolist()
            changed = {
                key: (entry_data, time_ms)
                for key, (entry_data, time_ms) in dict(zip(keys, zip(data, times_ms, strict=True), strict=True)).items()
                if (entry := previous.get(key)) is None
                or entry[0] != entry_data
                or time_ms > entry[1] + _SAME_WRITE_TOLERANCE_MS
            }
            keys, data = list(changed), [entry_data for entry_data, _ in changed.values()]
            written_ms = [time_ms for _, time_ms in changed.values()]
        self._store_entries(keys, data, written_ms)

    def _append_to_change_log(self, rows: I64) -> None:
        self._change_log.append((self.change, rows))
        self._logged_key_count += len(rows) + _CHANGE_OVERHEAD_KEYS
        while self._logged_key_count > constants.CHANGED_KEYS_MAX and len(self._change_log) > 1:
            self._log_start, dropped_rows = self._change_log.popleft()
            self._logged_key_count -= len(dropped_rows) + _CHANGE_OVERHEAD_KEYS

    def get_changed_rows(self, change: int) -> I64:
        """Returns the rows of the entries that changed after the given change number, or of all entries if it is 0.
        Some of the entries may have been deleted since."""
        if change == self.change:
            return np.empty(0, np.int64)
        if not 0 < change >= self._log_start:
            return self.entries.list_rows(after_change=change)
        if change == self.change - 1:
            return self._change_log[-1][1]
        numbers, parts = zip(*reversed(list(islice(reversed(self._change_log), self.change - change))), strict=True)
        rows = np.concatenate(parts)
        is_last_change = self.entries.get_column("change", rows) == np.repeat(numbers, list(map(len, parts)))
        latest_rows: I64 = rows[is_last_change]
        return latest_rows

    def find_written_by_others(self, keys: Collection[bytes], change: int, peer: HaproxyPeer) -> set[bytes]:
        """Returns the subset of `keys` that a writer other than `peer` has written after the given change number."""
        entries = self.entries.get_many(keys)
        return {key for key, entry in entries.items() if entry[2] > change and entry[3] != peer.author_id}

    def is_superseded(self, key: bytes, written_ms: int) -> bool:
        """Returns whether a replica in `siblings` has an entry for `key` that is newer than `written_ms`. A clear
        applies to all of them, so any entry is newer than a tombstone."""
        sibling_entries = (sibling.entries.get(key, _MISSING_ENTRY) for sibling in self.siblings)
        return any(entry[0] is not None and entry[1] > written_ms for entry in sibling_entries)

    def drop_superseded_rows(self, rows: I64) -> I64:
        """Returns the rows whose entries are not superseded, as defined by `is_superseded`."""
        for sibling in self.siblings:
            sibling_rows = sibling.entries.find_rows(self.entries.get_keys(rows))
            is_live = (sibling_rows >= 0) & ~sibling.entries.are_cleared(sibling_rows)
            is_newer = sibling.entries.get_written_ms(sibling_rows) > self.entries.get_written_ms(rows)
            rows = rows[~(is_live & (is_newer | self.entries.are_cleared(rows)))]
        return rows

    # --- reloading the table from the cluster

    def start_reload(self) -> None:
        self._reloaded_rows = []

    def finish_reload(self, now_ms: int) -> None:
        """Finishes reloading the table and clears the entries that the reload did not include."""
        reloaded_rows, self._reloaded_rows = self._reloaded_rows, None
        if reloaded_rows is not None:
            is_missing = np.ones(self.entries.row_count, np.bool_)
            for rows in reloaded_rows:
                is_missing[rows] = False
            rows = self.entries.list_rows()
            if missing_keys := self.entries.get_keys(rows[is_missing[rows]]):
                self.clear(missing_keys, now_ms)
        # Their writers may have been unable to reach the cluster too.
        self.uncommitted_keys = dict.fromkeys(self.uncommitted_keys, now_ms)

    # --- expiry

    def is_idle(self, now_ms: int) -> bool:
        """Returns whether the table has been empty for longer than `TABLE_IDLE_TIMEOUT_MS`."""
        if self.entries or self._reloaded_rows is not None:
            self._empty_since_ms = None
            return False
        if self._empty_since_ms is None:
            self._empty_since_ms = now_ms
        return now_ms - self._empty_since_ms > constants.TABLE_IDLE_TIMEOUT_MS

    def sweep_expired_entries(self, now_ms: int, limit: int) -> int:
        """Checks up to `limit` rows and removes the expired entries. Returns the number of rows checked."""
        oldest_ms = now_ms - _RECENT_CLEAR_WINDOW_MS
        while self.recent_clears and next(iter(self.recent_clears.values())).received_ms < oldest_ms:
            del self.recent_clears[next(iter(self.recent_clears))]
        first, row_count = self.next_sweep_row, self.entries.row_count
        stop = min(first + limit, row_count)
        rows = self.entries.find_expired(first, stop, now_ms)
        self.expired_marks = self._list_marked_keys(rows)
        self.entries.delete(rows)
        self.next_sweep_row = stop if stop < row_count else 0
        return stop - first

    def _list_marked_keys(self, rows: I64) -> list[bytes]:
        columns = _MARK_COLUMNS.intersection(column.type.name for column in self.table.columns)
        if not columns or self.source or self.layout.has_server_name or not self.table.expire_ms:
            return []

        @cache
        def is_marked(data: bytes) -> bool:
            values = decode_data(self.table, data)
            return any(np.any(values[name]) for name in columns)

        entries = self.entries.get_many(self.entries.get_keys(rows))
        return [key for key, entry in entries.items() if entry[0] is not None and is_marked(entry[0])]

    def clear_expired_marks(self, rewritten_keys: Set[bytes], now_ms: int) -> None:
        """Sends HAProxy a clear for each mark that the last sweep has removed.

        HAProxy schedules the removal of an entry with the table's full `expire`, also if a peer has sent a shorter TTL,
        and its rules use the entry until then."""
        keys = [key for key in self.expired_marks if key not in rewritten_keys]
        self.expired_marks = []
        self._store_entries(keys, [None] * len(keys), now_ms - constants.TOMBSTONE_TTL_MS + constants.EXPIRED_MARK_MS)

    def release(self) -> None:
        """Frees the entries of a replica that is no longer sent to HAProxy. Peers may still use the object as a
        dictionary key."""
        self.entries, self.next_sweep_row = ReplicaEntryStore(self.table), 0
        self._log_start, self._logged_key_count = self.change, 0
        self._change_log.clear()


_RECENT_CLEAR_WINDOW_MS: Final = 600_000
"""Time after which a clear no longer advances the version stamps of new writes."""


_U32_MAX: Final = 0xFFFF_FFFF
_CONNECTION_SUM_COLUMNS: Final = ("gpc0", "gpt0")
"""Columns that can hold the sum of open connections if the table does not use them itself. HAProxy accepts `conn_cur`
from peers only since 3.2, and only for tables with `recv-only`."""
_TYPES_BY_NAME: Final = {each.name: each for each in TYPES.values()}


class SumTableAggregator:
    """Computes the per-key sums of one stick table's counters across all load balancers. `members` holds one replica
    per load balancer, or more while the table's columns are being changed."""

    def __init__(self, name: str, key_type: KeyType, key_bytes: int) -> None:
        self._name = name
        self._key_type = key_type
        self._key_bytes = key_bytes
        self.members: list[TableReplica] = []
        self.replica: TableReplica | None = None
        self.dirty_keys: dict[bytes, None] = {}
        """Keys whose sums must be recomputed."""
        self._connection_columns: tuple[str, ...] = ()

    def add(self, member: TableReplica) -> None:
        """Adds a load balancer's replica to the sum and extends the sum table with the replica's columns."""
        self.members.append(member)
        columns = {column.type.name: column for contributor in self.members for column in contributor.table.columns}
        sum_columns = [column for name, column in columns.items() if name not in SERVER_COLUMNS]
        if "conn_cur" in columns:
            self._connection_columns = tuple(name for name in _CONNECTION_SUM_COLUMNS if name not in columns)
            sum_columns += [Column(_TYPES_BY_NAME[name]) for name in self._connection_columns]
        sum_columns.sort(key=lambda column: column.type.number)
        expire_ms = max(contributor.table.expire_ms for contributor in self.members)
        table = StickTable(self._name, self._key_type, self._key_bytes, expire_ms, tuple(sum_columns))
        if self.replica is None or self.replica.table != table:
            if self.replica is not None:
                self.replica.release()
            self.replica = TableReplica(table)
            self.dirty_keys = {key: None for contributor in self.members for key in contributor.entries}

    def recompute(self, now_ms: int, limit: int) -> None:
        """Recomputes up to `limit` of the outdated per-key sums of the load balancers' counters."""
        assert self.replica is not None
        keys = list(islice(self.dirty_keys, limit))
        member_entries = [member.entries.get_many(keys) for member in self.members]
        sums: list[bytes | None] = []
        for key in keys:
            del self.dirty_keys[key]
            sums.append(self._compute_sum([entries.get(key) for entries in member_entries], now_ms, self.replica.table))
        self.replica.put(keys, sums, now_ms, None)

    def _compute_sum(self, entries: list[ReplicaEntry | None], now_ms: int, table: StickTable) -> bytes | None:
        """Returns the encoded sum of the members' entries for one key, or None if no load balancer has one."""
        contributions: list[SourceValues] = []
        for member, entry in zip(self.members, entries, strict=True):
            if entry is None or entry[0] is None:
                continue
            age_ms = now_ms - entry[1]
            if not member.table.expire_ms or age_ms < member.table.expire_ms:
                contributions.append(SourceValues(decode_data(member.table, entry[0]), max(age_ms, 0)))
        if not contributions:
            return None
        values = aggregate_entries(table, contributions, for_haproxy=True)
        if connections := sum(int(str(contribution.values.get("conn_cur", 0))) for contribution in contributions):
            values.update(dict.fromkeys(self._connection_columns, min(connections, _U32_MAX)))
        return encode_data(table, values)


class TableReplicaRegistry:
    """All table replicas of the agent, and the tables that sum counters across load balancers. `sums` maps a table name
    to the name of the table that receives its sum."""

    def __init__(self, sums: Mapping[str, str]) -> None:
        self.sums = sums
        self._sum_table_names = frozenset(sums.values())
        self._replicas: dict[tuple[StickTable, str], TableReplica] = {}
        self._table_sums: dict[tuple[str, KeyType, int], SumTableAggregator] = {}
        self._replicas_by_peer: dict[str, list[TableReplica]] = {}
        self._unswept: list[TableReplica] = []
        """Replicas that `sweep` has yet to check in the current pass."""

    def __iter__(self) -> Iterator[TableReplica]:
        return iter(self._replicas.values())

    def get_source(self, table: StickTable, peer: HaproxyPeer) -> str:
        """Returns the name of the load balancer that owns this table's entries, or "" if the table is shared."""
        return peer.name if table.name in self.sums else ""

    def is_sum_table(self, table: StickTable) -> bool:
        return table.name in self._sum_table_names

    def find(self, table: StickTable, source: str) -> TableReplica | None:
        """Returns the replica of a table, or None if it does not exist yet."""
        return self._replicas.get((table, source))

    def get_or_create(self, table: StickTable, source: str) -> TableReplica | None:
        """Returns the replica of a table, creating it if necessary, or None if the table limit is reached."""
        replica = self._replicas.get((table, source))
        if replica is None and len(self._replicas) < constants.TABLES_MAX:
            replica = self._replicas[table, source] = TableReplica(table, source)
            self._register_replica(replica)
        return replica

    def _register_replica(self, replica: TableReplica) -> None:
        table = replica.table
        for candidate in self._replicas.values():
            other = candidate.table
            has_same_identity = (other.name, other.key_type, other.key_bytes) == (
                table.name,
                table.key_type,
                table.key_bytes,
            )
            if has_same_identity and candidate is not replica and candidate.source == replica.source:
                candidate.siblings.append(replica)
                replica.siblings.append(candidate)
        if replica.source and (name := self.sums.get(table.name)):
            sum_key = name, table.key_type, table.key_bytes
            if sum_key not in self._table_sums:
                self._table_sums[sum_key] = SumTableAggregator(*sum_key)
            self._table_sums[sum_key].add(replica)
        self._replicas_by_peer.clear()

    @property
    def sum_replicas(self) -> list[TableReplica]:
        """Replicas that hold the counters summed across load balancers."""
        return [table_sum.replica for table_sum in self._table_sums.values() if table_sum.replica is not None]

    def sweep(self, now_ms: int) -> None:
        """Removes expired entries from the replicas and sum tables. Each call checks a limited number of entries, one
        table at a time."""
        if not self._unswept:
            self._unswept = [*self._replicas.values(), *self.sum_replicas]
        limit = constants.SWEEP_ENTRIES
        while self._unswept and limit:
            limit -= self._unswept[-1].sweep_expired_entries(now_ms, limit)
            if not self._unswept[-1].next_sweep_row:
                self._unswept.pop()

    def remove_idle_replicas(self, now_ms: int) -> list[tuple[StickTable, str]]:
        """Removes the replicas that have been empty for a long time and returns their keys. Such tables are unused or
        have an obsolete definition."""
        idle = [table_key for table_key, replica in self._replicas.items() if replica.is_idle(now_ms)]
        for table_key in idle:
            removed = self._replicas.pop(table_key)
            removed.release()
            for sibling in removed.siblings:
                sibling.siblings.remove(removed)
            for table_sum in self._table_sums.values():
                table_sum.members = [member for member in table_sum.members if member is not removed]
        if idle:
            self._replicas_by_peer.clear()
        return idle

    def get_replicas_for_peer(self, peer: HaproxyPeer) -> list[TableReplica]:
        """Returns the replicas that are sent to a HAProxy: shared tables, counters summed across load balancers, and
        the tables with its own counters, which it loses when it restarts."""
        replicas = self._replicas_by_peer.get(peer.name)
        if replicas is None:
            replicas = self.sum_replicas
            for replica in self._replicas.values():
                if replica.source == peer.name or (not replica.source and replica.table.name not in self.sums):
                    replicas.append(replica)
            self._replicas_by_peer[peer.name] = replicas
        return replicas

    def invalidate_sums(self, replica: TableReplica, keys: Sequence[bytes]) -> bool:
        """Marks the cross-load-balancer counter sums of changed keys as outdated. Returns whether the replica
        contributes to a sum."""
        table_sum = self._table_sums.get(
            (self.sums.get(replica.table.name, ""), replica.table.key_type, replica.table.key_bytes)
        )
        if table_sum is None or not replica.source:
            return False
        table_sum.dirty_keys.update(dict.fromkeys(keys))
        return True

    def recompute_sums(self, now_ms: int) -> bool:
        """Recomputes a batch of outdated cross-load-balancer counter sums and returns whether more remain."""
        outdated = [table_sum for table_sum in self._table_sums.values() if table_sum.dirty_keys]
        for table_sum in outdated:
            table_sum.recompute(now_ms, constants.SUM_BATCH_ENTRIES)
        return any(table_sum.dirty_keys for table_sum in outdated)
