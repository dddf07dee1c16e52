"""The agent's replicas of the cluster's stick tables, from which it updates each HAProxy, and the sums across load
balancers. Performs no I/O.

Changes are numbered, and a HAProxy's position is the last change that it has received. The agent sends it the entries
that changed after that position. It finds them in a log of recent changes or, if the log does not reach back far
enough, by scanning the entries. An entry can therefore change any number of times without using more memory while a
HAProxy lags.

A sum is a separate table that adds up the entries of all load balancers in one source table. HAProxy declares the sum
table, but no rule in its configuration tracks anything in it. HAProxy therefore never pushes its entries, and they are
not counted twice."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Set
from itertools import chain, repeat
from typing import Final

from rocinante.agents.haproxy import bounds
from rocinante.agents.haproxy.entry_codec import layout_of
from rocinante.agents.haproxy.peer import Peer
from rocinante.sticks import (
    TYPES,
    Column,
    KeyType,
    StickError,
    StickTable,
    decode_data,
    encode_data,
)
from rocinante.sticks.table import SERVERS
from rocinante.sticks.values import Counted, add_up

_SAME_MS: Final = 1_000
"""Maximum difference between two timestamps of the same write when a table is reloaded from the cluster."""


Entry = tuple[bytes | None, int, int, Peer | None]
"""An entry of a table replica: (data, or None if cleared; write time by this agent's clock; change number; the peer
that wrote the entry and therefore already has it). It is a plain tuple because creating one runs no Python code."""
_NOTHING: Final[Entry] = (None, 0, 0, None)


class TableCopy:
    """Local replica of one stick table, which is either shared or owned by a single load balancer (`source`)."""

    def __init__(self, table: StickTable, source: str = "") -> None:
        self.table, self.source = table, source
        self.layout = layout_of(table)
        self.siblings: list[TableCopy] = []
        """Replicas with the same table name but different columns or expiry. They exist while a configuration change is
        rolled out to the load balancers. HAProxy uses the columns that it also has."""
        self.entries: dict[bytes, Entry] = {}
        self.change = 0
        """Number of the latest change."""
        self._changes: deque[tuple[int, list[bytes]]] = deque()
        self._changed_keys = 0
        self._from = 0
        """Change number at which the log of recent changes starts."""
        self.cleared_ms: int | None = None
        """Time at which the entire table was last cleared."""
        self.seen = 0
        """Highest version stamp of the cluster's changes in this replica, excluding changes of keys in
        `recent_clears`."""
        self.last_clear = 0
        """Version stamp of the last clear of the entire table."""
        self.lately: dict[bytes, tuple[int, int, int]] = {}
        """Maps an individually cleared key to the version stamp, arrival time and change number of that clear."""
        self.early: dict[bytes, int] = {}
        """Maps a key that was sent to HAProxy before its commit (see `watcher.py`) to the time it was sent. The next
        change of the key removes it."""
        self._coming: set[bytes] | None = None
        """Keys received so far while the table is being reloaded from the cluster, or None if no reload is in
        progress."""
        self.unswept: list[bytes] = []
        """Keys that `sweep` has yet to check in the current pass."""
        self._empty_since_ms: int | None = None

    def put(
        self,
        keys: list[bytes],
        data: Iterable[bytes | None],
        written_ms: Iterable[int] | int,
        by: Peer | None,
        but: Set[bytes] = frozenset(),
    ) -> None:
        """Applies a committed write. Must be called in log order. `author` is the peer that already has these entries,
        except for the keys in `resend_keys`."""
        times = repeat(written_ms) if isinstance(written_ms, int) else written_ms
        if self._coming is not None:
            self._put_again(keys, data, times)
        else:
            self._set(keys, data, times, by, but)

    def _set(
        self,
        keys: list[bytes],
        data: Iterable[bytes | None],
        times: Iterable[int],
        by: Peer | None = None,
        but: Set[bytes] = frozenset(),
    ) -> None:
        self.change += 1
        whose = [None if key in but else by for key in keys] if but else repeat(by)
        made = zip(data, times, repeat(self.change), whose, strict=False)
        self.entries.update(zip(keys, made, strict=False))
        self._note(keys)

    def note_clear(self, keys: list[bytes], stamp: int, now_ms: int) -> None:
        """Records the version stamp of the clear that was just applied. An empty `keys` means that the entire table was
        cleared."""
        if keys:
            self.lately.update(dict.fromkeys(keys, (stamp, now_ms, self.change)))
        else:
            self.seen, self.last_clear = max(self.seen, stamp), stamp

    def knows_clear(self, keys: list[bytes], stamp: int) -> bool:
        """Returns whether this clear has already been applied.

        Reloading a table delivers the clears of the last few minutes again, even if the entries have been rewritten
        since. Without this check, HAProxy would briefly lose such entries."""
        if not keys:
            return 0 < stamp <= self.last_clear
        return stamp > 0 and all(key in self.lately and stamp <= self.lately[key][0] for key in keys)

    def note_write(self, keys: list[bytes], stamp: int) -> None:
        """Records the version stamp of a write. Ignores writes of recently cleared keys, whose stamps are ahead of the
        clock and cannot be compared with those of other keys."""
        if stamp > self.seen and (not self.lately or self.lately.keys().isdisjoint(keys)):
            self.seen = stamp

    def clear(self, keys: list[bytes], now_ms: int) -> list[bytes]:
        """Clears the given keys, or the entire table if `keys` is empty, and returns the keys that existed.

        Individual keys are always marked as cleared, because a HAProxy may hold an entry from before this agent started
        that is not in the replica."""
        if not keys:
            self.cleared_ms = now_ms
            if self._coming is not None:
                return []  # cleared entries are absent from the reload and are deleted when it ends
        gone = [
            key
            for key in keys or chain(self.entries, [key for key in self.early if key not in self.entries])
            if (entry := self.entries.get(key)) is None or entry[0] is not None or key in self.early
        ]
        there = [key for key in gone if self.entries.get(key, _NOTHING)[0] is not None]
        if self._coming is not None:
            self._coming.difference_update(gone)
        self._set(gone, repeat(None), repeat(now_ms))
        return there

    def knows(self, key: bytes, seen: int) -> bool:
        """Returns whether a writer that had received `seen_stamp` had also received the last clear of `key`."""
        return seen >= max(self.last_clear, self.lately[key][0] if key in self.lately else 0)

    def correct(self, keys: list[bytes], now_ms: int) -> None:
        """Marks the given keys as changed so that every HAProxy receives them again."""
        lives_ms = self.table.expire_ms or bounds.ENDLESS_MS
        found = [self.entries.get(key, _NOTHING) for key in keys]
        found = [entry if entry[1] + lives_ms > now_ms else _NOTHING for entry in found]
        self._set(keys, [entry[0] for entry in found], [entry[1] or now_ms for entry in found])

    def cleared(self, keys: Iterable[bytes], peer: Peer) -> set[bytes]:
        """Returns the subset of `keys` that were cleared, even if they have been rewritten since. Ignores clears that
        `peer` has already received."""
        has, lately = peer.seen[self].change, self.lately
        found = ((key, self.entries.get(key)) for key in keys)
        return {
            key
            for key, entry in found
            if (entry is not None and entry[0] is None) or (key in lately and lately[key][2] > has)
        }

    def _put_again(self, keys: list[bytes], data: Iterable[bytes | None], times: Iterable[int]) -> None:
        """Applies part of a table reload. Only entries that differ from the replica count as changes."""
        assert self._coming is not None
        self._coming.update(keys)
        self.change += 1
        changed = []
        for key, each, time_ms in zip(keys, data, times, strict=False):
            before = self.entries.get(key)
            if before is None or before[0] != each or time_ms > before[1] + _SAME_MS:
                self.entries[key] = (each, time_ms, self.change, None)
                changed.append(key)
        self._note(changed)

    def _note(self, keys: list[bytes]) -> None:
        self._changes.append((self.change, keys))
        if self.early:
            known = self.entries
            self.early = {key: s for key, s in self.early.items() if key not in known or known[key][2] != self.change}
        self._changed_keys += len(keys)
        while self._changed_keys > bounds.CHANGED_KEYS_MAX and len(self._changes) > 1:
            self._from, gone = self._changes.popleft()
            self._changed_keys -= len(gone)

    def since(self, change: int) -> list[bytes]:
        """Returns the keys that changed after the given change number, or all keys if it is 0."""
        if not 0 < change >= self._from:
            return [key for key, entry in self.entries.items() if entry[2] > change]
        parts = []
        for number, keys in reversed(self._changes):
            if number <= change:
                break
            parts.append(keys)
        return parts[0] if len(parts) == 1 else list(dict.fromkeys(key for keys in reversed(parts) for key in keys))

    def newer_by_others(self, keys: Iterable[bytes], change: int, peer: Peer) -> set[bytes]:
        """Returns the subset of `keys` that a writer other than `peer` has written after the given change number."""
        there, entries = self.entries.keys() & keys, self.entries  # usually empty, and fast to compute
        return {key for key in there if entries[key][2] > change and entries[key][3] is not peer}

    def is_older(self, key: bytes, written_ms: int) -> bool:
        """Returns whether a replica in `siblings` has an entry for `key` that is newer than `written_ms`."""
        found = (each.entries.get(key) for each in self.siblings)
        return any(entry is not None and entry[1] > written_ms for entry in found)

    def wrong(self, data: Iterable[bytes]) -> set[int]:
        """Returns the indexes of the invalid items in `data`. HAProxy would close the connection if it received
        them."""
        wrong = set()
        for number, each in enumerate(data):
            try:
                self.layout.check(each)
            except StickError:
                wrong.add(number)
        return wrong

    # --- reloading the table from the cluster

    def begin_anew(self) -> None:
        self._coming = set()

    def end_anew(self, now_ms: int) -> None:
        """Finishes reloading the table and clears the entries that the reload did not include."""
        coming, self._coming = self._coming, None
        if coming is not None and (gone := [key for key in self.entries if key not in coming]):
            self.clear(gone, now_ms)
        self.early = dict.fromkeys(self.early, now_ms)  # their writers may have been unable to reach the cluster too

    # --- expiry

    def is_idle(self, now_ms: int) -> bool:
        """Returns whether the table has been empty for longer than `TABLE_IDLE_TIMEOUT_MS`."""
        if self.entries or self._coming is not None:
            self._empty_since_ms = None
            return False
        if self._empty_since_ms is None:
            self._empty_since_ms = now_ms
        return now_ms - self._empty_since_ms > bounds.IDLE_MS

    def sweep(self, now_ms: int, most: int) -> int:
        """Checks up to `limit` entries and removes the expired ones. Returns the number of entries checked."""
        while self.lately and next(iter(self.lately.values()))[1] + _LATELY_MS < now_ms:
            del self.lately[next(iter(self.lately))]
        if not self.unswept:
            self.unswept = list(self.entries)
        some, self.unswept = self.unswept[-most:], self.unswept[:-most]
        for key in some:
            entry = self.entries.get(key)
            if entry is None:
                continue
            data, written_ms, _, _ = entry
            lives_ms = _CLEARED_MS if data is None else self.table.expire_ms or bounds.ENDLESS_MS
            if written_ms + lives_ms < now_ms:
                del self.entries[key]
        return len(some)

    def drop(self) -> None:
        """Frees the entries of a replica that is no longer sent to HAProxy. Peers may still use the object as a
        dictionary key."""
        self.entries, self.unswept, self._changed_keys = {}, [], 0
        self._changes.clear()


_LATELY_MS: Final = 600_000
"""Time after which a clear no longer advances the version stamps of new writes."""
_CLEARED_MS: Final = 600_000
"""Time for which cleared entries are kept, so that a HAProxy that reconnects learns of the clear."""


_U32: Final = 0xFFFF_FFFF
_OF_CONNECTIONS: Final = ("gpc0", "gpt0")
"""Columns that can hold the sum of open connections if the table does not use them itself. HAProxy accepts `conn_cur`
from peers only since 3.2, and only for tables with `recv-only`."""
_BY_NAME: Final = {each.name: each for each in TYPES.values()}


class Sum:
    """Computes the sum of one table across all load balancers. `members` holds one replica per load balancer, or more
    while the table's columns are being changed."""

    def __init__(self, name: str, key_type: KeyType, key_bytes: int) -> None:
        self._name, self._key_type, self._key_bytes = name, key_type, key_bytes
        self.members: list[TableCopy] = []
        self.copy: TableCopy | None = None
        self.changed: dict[bytes, None] = {}
        """Keys whose sums must be recomputed."""
        self._of_connections: tuple[str, ...] = ()

    def add(self, member: TableCopy) -> None:
        """Adds a load balancer's replica to the sum and extends the sum table with the replica's columns."""
        self.members.append(member)
        columns = {column.type.name: column for each in self.members for column in each.table.columns}
        chosen = [column for name, column in columns.items() if name not in SERVERS]
        if "conn_cur" in columns:
            self._of_connections = tuple(name for name in _OF_CONNECTIONS if name not in columns)
            chosen += [Column(_BY_NAME[name]) for name in self._of_connections]
        chosen.sort(key=lambda column: column.type.number)
        expire_ms = max(each.table.expire_ms for each in self.members)
        table = StickTable(self._name, self._key_type, self._key_bytes, expire_ms, tuple(chosen))
        if self.copy is None or self.copy.table != table:
            if self.copy is not None:
                self.copy.drop()
            self.copy = TableCopy(table)
            self.changed = {key: None for each in self.members for key in each.entries}

    def go_on(self, now_ms: int, most: int) -> None:
        """Recomputes up to `limit` of the outdated sums."""
        assert self.copy is not None
        keys = list(self.changed)[:most]
        made: list[bytes | None] = []
        for key in keys:
            del self.changed[key]
            made.append(self._sum(key, now_ms, self.copy.table))
        self.copy.put(keys, made, now_ms, None)

    def _sum(self, key: bytes, now_ms: int, table: StickTable) -> bytes | None:
        """Returns the encoded sum for a key, or None if no load balancer has an entry for it."""
        found: list[Counted] = []
        for member in self.members:
            entry = member.entries.get(key)
            if entry is None or entry[0] is None:
                continue
            age_ms = now_ms - entry[1]
            if not member.table.expire_ms or age_ms < member.table.expire_ms:
                found.append(Counted(decode_data(member.table, entry[0]), max(age_ms, 0)))
        if not found:
            return None
        values = add_up(table, found, for_haproxy=True)
        if connections := sum(int(str(each.values.get("conn_cur", 0))) for each in found):
            values.update(dict.fromkeys(self._of_connections, min(connections, _U32)))
        return encode_data(table, values)


class Tables:
    """All table replicas and sums of the agent. `sums` maps a table name to the name of the table that receives its
    sum."""

    def __init__(self, sums: Mapping[str, str]) -> None:
        self.sums = sums
        self._targets = frozenset(sums.values())
        self._copies: dict[tuple[StickTable, str], TableCopy] = {}
        self._made: dict[tuple[str, KeyType, int], Sum] = {}
        self._for: dict[str, list[TableCopy]] = {}
        self._unswept: list[TableCopy] = []
        """Replicas that `sweep` has yet to check in the current pass."""

    def __iter__(self) -> Iterator[TableCopy]:
        return iter(self._copies.values())

    def source_of(self, table: StickTable, peer: Peer) -> str:
        """Returns the name of the load balancer that owns this table's entries, or "" if the table is shared."""
        return peer.name if table.name in self.sums else ""

    def is_sum(self, table: StickTable) -> bool:
        return table.name in self._targets

    def find(self, table: StickTable, source: str) -> TableCopy | None:
        """Returns the replica of a table, or None if it does not exist yet."""
        return self._copies.get((table, source))

    def get(self, table: StickTable, source: str) -> TableCopy | None:
        """Returns the replica of a table, creating it if necessary, or None if the table limit is reached."""
        found = self._copies.get((table, source))
        if found is None and len(self._copies) < bounds.TABLES_MAX:
            found = self._copies[table, source] = TableCopy(table, source)
            self._settle(found)
        return found

    def _settle(self, copy: TableCopy) -> None:
        table = copy.table
        for each in self._copies.values():
            other = each.table
            same = (other.name, other.key_type, other.key_bytes) == (table.name, table.key_type, table.key_bytes)
            if same and each is not copy and each.source == copy.source:
                each.siblings.append(copy)
                copy.siblings.append(each)
        if copy.source and (name := self.sums.get(table.name)):
            kind = name, table.key_type, table.key_bytes
            if kind not in self._made:
                self._made[kind] = Sum(*kind)
            self._made[kind].add(copy)
        self._for.clear()

    @property
    def made(self) -> list[TableCopy]:
        """Replicas that hold the computed sums."""
        return [made.copy for made in self._made.values() if made.copy is not None]

    def sweep(self, now_ms: int) -> None:
        """Removes expired entries from the replicas and sums. Each call checks a limited number of entries, one table
        at a time."""
        if not self._unswept:
            self._unswept = [*self._copies.values(), *self.made]
        most = bounds.SWEEP_ENTRIES
        while self._unswept and most:
            most -= self._unswept[-1].sweep(now_ms, most)
            if not self._unswept[-1].unswept:
                self._unswept.pop()

    def forget_idle(self, now_ms: int) -> list[tuple[StickTable, str]]:
        """Removes the replicas that have been empty for a long time and returns their keys. Such tables are unused or
        have an obsolete definition."""
        idle = [where for where, copy in self._copies.items() if copy.is_idle(now_ms)]
        for where in idle:
            gone = self._copies.pop(where)
            gone.drop()
            for each in gone.siblings:
                each.siblings.remove(gone)
            for made in self._made.values():
                made.members = [member for member in made.members if member is not gone]
        if idle:
            self._for.clear()
        return idle

    def copies_for(self, peer: Peer) -> list[TableCopy]:
        """Returns the replicas that are sent to a HAProxy: shared tables, sums, and the tables with its own counters,
        which it loses when it restarts."""
        found = self._for.get(peer.name)
        if found is None:
            found = self.made
            for copy in self._copies.values():
                if copy.source == peer.name or (not copy.source and copy.table.name not in self.sums):
                    found.append(copy)
            self._for[peer.name] = found
        return found

    def changed(self, copy: TableCopy, keys: list[bytes]) -> bool:
        """Marks the sums of changed keys as outdated. Returns whether the replica contributes to a sum."""
        made = self._made.get((self.sums.get(copy.table.name, ""), copy.table.key_type, copy.table.key_bytes))
        if made is None or not copy.source:
            return False
        made.changed.update(dict.fromkeys(keys))
        return True

    def make_sums(self, now_ms: int) -> bool:
        """Recomputes a batch of outdated sums and returns whether more remain."""
        due = [each for each in self._made.values() if each.changed]
        for each in due:
            each.go_on(now_ms, bounds.SUM_ENTRIES)
        return any(each.changed for each in due)
