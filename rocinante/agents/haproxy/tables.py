"""The agent's copy of the cluster's stick tables, whose entries it sends to each HAProxy, and the sums over load
balancers. PURE.

Changes are numbered, and a HAProxy's position is the last change that it has. The agent sends it the entries that
changed after its position. They are found in a list of the latest changes, or, if the list does not reach back far
enough, in the entries themselves. While a HAProxy is slow, an entry may change any number of times without taking more
memory.

A sum is a table of its own: the entries that each load balancer has in one table are added up into it. HAProxy declares
it, but no rule of its configuration tracks anything in it. So HAProxy never pushes its entries, and they are not
counted twice.
"""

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
"""When a table is read again, two times of the same write differ by less than this."""


Entry = tuple[bytes | None, int, int, Peer | None]
"""(data, or None for a cleared entry; time of the write by this agent's clock; number of that change; the HAProxy that
has the entry already, because it wrote it). It is a plain tuple, because creating one runs no Python code."""
_NOTHING: Final[Entry] = (None, 0, 0, None)


class TableCopy:
    """The copy of one table: a shared one, or that of one load balancer (`source`)."""

    def __init__(self, table: StickTable, source: str = "") -> None:
        self.table, self.source = table, source
        self.layout = layout_of(table)
        self.siblings: list[TableCopy] = []
        """Tables of the same name with other columns or another expiry. They exist while the load balancers'
        configuration is being changed. HAProxy uses the columns that it also has."""
        self.entries: dict[bytes, Entry] = {}
        self.change = 0
        """The number of the last change."""
        self._changes: deque[tuple[int, list[bytes]]] = deque()
        self._changed_keys = 0
        self._from = 0
        """The number of the first change that is still in the list of the latest changes."""
        self.cleared_ms: int | None = None
        """The time of the last clear of the whole table."""
        self.seen = 0
        """The greatest stamp of the cluster's changes in this copy, without the changes of keys in `lately`."""
        self.last_clear = 0
        """The stamp of the last clear of the whole table."""
        self.lately: dict[bytes, tuple[int, int, int]] = {}
        """Key that was cleared, but not with the whole table → the stamp of that clear, the time of its arrival, and
        the number of that change."""
        self.early: dict[bytes, int] = {}
        """Key that was sent to HAProxys before its commit (watcher.py) → the time of sending. The next change of the
        key removes it."""
        self._coming: set[bytes] | None = None
        """The keys that have arrived while the table is read again; None at other times."""
        self.unswept: list[bytes] = []
        """The keys that `sweep` still has to check in this round."""
        self._empty_since_ms: int | None = None

    def put(
        self,
        keys: list[bytes],
        data: Iterable[bytes | None],
        written_ms: Iterable[int] | int,
        by: Peer | None,
        but: Set[bytes] = frozenset(),
    ) -> None:
        """Applies a write. Call it in the cluster's order. `by`: the HAProxy that has these entries, except the keys
        in `but`."""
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
        """Records the stamp of the last change, which was a clear. Without keys the whole table was cleared."""
        if keys:
            self.lately.update(dict.fromkeys(keys, (stamp, now_ms, self.change)))
        else:
            self.seen, self.last_clear = max(self.seen, stamp), stamp

    def knows_clear(self, keys: list[bytes], stamp: int) -> bool:
        """Whether this clear arrived before. When a table is read again, the clears of the last minutes arrive again,
        even if the entries were written since. Without this check, a HAProxy would lose such entries for a moment."""
        if not keys:
            return 0 < stamp <= self.last_clear
        return stamp > 0 and all(key in self.lately and stamp <= self.lately[key][0] for key in keys)

    def note_write(self, keys: list[bytes], stamp: int) -> None:
        """Records the stamp of a write. The stamp of a recently cleared key is ahead of the time. So it is ignored,
        because it cannot be compared with stamps of other keys."""
        if stamp > self.seen and (not self.lately or self.lately.keys().isdisjoint(keys)):
            self.seen = stamp

    def clear(self, keys: list[bytes], now_ms: int) -> list[bytes]:
        """Clears these keys, or without keys the whole table. Returns those that existed. A HAProxy may have an entry
        that is not in the copy, from before this agent was started. So single keys are always marked as cleared."""
        if not keys:
            self.cleared_ms = now_ms
            if self._coming is not None:
                return []  # removed entries do not arrive, and are deleted at the end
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
        """Whether a writer that had received this stamp had also received the last clear of this key."""
        return seen >= max(self.last_clear, self.lately[key][0] if key in self.lately else 0)

    def correct(self, keys: list[bytes], now_ms: int) -> None:
        """Marks these keys as changed, so that all HAProxys receive them again."""
        lives_ms = self.table.expire_ms or bounds.ENDLESS_MS
        found = [self.entries.get(key, _NOTHING) for key in keys]
        found = [entry if entry[1] + lives_ms > now_ms else _NOTHING for entry in found]
        self._set(keys, [entry[0] for entry in found], [entry[1] or now_ms for entry in found])

    def cleared(self, keys: Iterable[bytes], peer: Peer) -> set[bytes]:
        """Returns those of these keys that were cleared, even if they were written again since. Clears that this
        HAProxy has received are ignored."""
        has, lately = peer.seen[self].change, self.lately
        found = ((key, self.entries.get(key)) for key in keys)
        return {
            key
            for key, entry in found
            if (entry is not None and entry[0] is None) or (key in lately and lately[key][2] > has)
        }

    def _put_again(self, keys: list[bytes], data: Iterable[bytes | None], times: Iterable[int]) -> None:
        """Applies a part of a table that is read again. Only entries that differ count as changes."""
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
        """Returns the keys that changed after this change; after 0: all keys."""
        if not 0 < change >= self._from:
            return [key for key, entry in self.entries.items() if entry[2] > change]
        parts = []
        for number, keys in reversed(self._changes):
            if number <= change:
                break
            parts.append(keys)
        return parts[0] if len(parts) == 1 else list(dict.fromkeys(key for keys in reversed(parts) for key in keys))

    def newer_by_others(self, keys: Iterable[bytes], change: int, peer: Peer) -> set[bytes]:
        """Returns those of these keys that another writer than this HAProxy has written after this change."""
        there, entries = self.entries.keys() & keys, self.entries  # mostly none, and found quickly
        return {key for key in there if entries[key][2] > change and entries[key][3] is not peer}

    def is_older(self, key: bytes, written_ms: int) -> bool:
        """Whether a sibling (see `siblings`) has a newer entry for the key."""
        found = (each.entries.get(key) for each in self.siblings)
        return any(entry is not None and entry[1] > written_ms for entry in found)

    def wrong(self, data: Iterable[bytes]) -> set[int]:
        """Returns the positions of invalid data. HAProxy would close the connection if it received such data."""
        wrong = set()
        for number, each in enumerate(data):
            try:
                self.layout.check(each)
            except StickError:
                wrong.add(number)
        return wrong

    # --- reading the whole table again

    def begin_anew(self) -> None:
        self._coming = set()

    def end_anew(self, now_ms: int) -> None:
        """Ends reading the table again. Entries that did not arrive are removed."""
        coming, self._coming = self._coming, None
        if coming is not None and (gone := [key for key in self.entries if key not in coming]):
            self.clear(gone, now_ms)
        self.early = dict.fromkeys(self.early, now_ms)  # their writers may not have reached the cluster either

    # --- time

    def is_idle(self, now_ms: int) -> bool:
        """Whether the table has had no entries for a long time."""
        if self.entries or self._coming is not None:
            self._empty_since_ms = None
            return False
        if self._empty_since_ms is None:
            self._empty_since_ms = now_ms
        return now_ms - self._empty_since_ms > bounds.IDLE_MS

    def sweep(self, now_ms: int, most: int) -> int:
        """Checks the next entries, up to `most`, and removes the expired ones. Returns the number of checked
        entries."""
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
        """Frees the entries of a copy that HAProxys no longer receive. Peers may still use the object as a key."""
        self.entries, self.unswept, self._changed_keys = {}, [], 0
        self._changes.clear()


_LATELY_MS: Final = 600_000
"""After this time, a clear no longer moves the stamps of new writes ahead."""
_CLEARED_MS: Final = 600_000
"""How long cleared entries are kept for HAProxys that reconnect."""


_U32: Final = 0xFFFF_FFFF
_OF_CONNECTIONS: Final = ("gpc0", "gpt0")
"""Columns that can have the sum of open connections, if the table does not use them itself. HAProxy accepts `conn_cur`
from peers only from 3.2 on, and only for tables with `recv-only`."""
_BY_NAME: Final = {each.name: each for each in TYPES.values()}


class Sum:
    """The sum of one table. `members`: the copies of that table, one for each load balancer (more while its columns
    change)."""

    def __init__(self, name: str, key_type: KeyType, key_bytes: int) -> None:
        self._name, self._key_type, self._key_bytes = name, key_type, key_bytes
        self.members: list[TableCopy] = []
        self.copy: TableCopy | None = None
        self.changed: dict[bytes, None] = {}
        """Keys whose sums have to be computed."""
        self._of_connections: tuple[str, ...] = ()

    def add(self, member: TableCopy) -> None:
        """Adds a load balancer's copy. The sum gets the copy's columns, too."""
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
        """Computes up to `most` of the sums that are due."""
        assert self.copy is not None
        keys = list(self.changed)[:most]
        made: list[bytes | None] = []
        for key in keys:
            del self.changed[key]
            made.append(self._sum(key, now_ms, self.copy.table))
        self.copy.put(keys, made, now_ms, None)

    def _sum(self, key: bytes, now_ms: int, table: StickTable) -> bytes | None:
        """Returns the sum for a key, or None if no load balancer has the key."""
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
    """The agent's tables. `sums`: name of a table → name of the table that gets its sum."""

    def __init__(self, sums: Mapping[str, str]) -> None:
        self.sums = sums
        self._targets = frozenset(sums.values())
        self._copies: dict[tuple[StickTable, str], TableCopy] = {}
        self._made: dict[tuple[str, KeyType, int], Sum] = {}
        self._for: dict[str, list[TableCopy]] = {}
        self._unswept: list[TableCopy] = []
        """The tables that `sweep` still has to check in this round."""

    def __iter__(self) -> Iterator[TableCopy]:
        return iter(self._copies.values())

    def source_of(self, table: StickTable, peer: Peer) -> str:
        """Returns the load balancer that owns this table's entries, or "" for a shared table."""
        return peer.name if table.name in self.sums else ""

    def is_sum(self, table: StickTable) -> bool:
        return table.name in self._targets

    def find(self, table: StickTable, source: str) -> TableCopy | None:
        """Returns the copy of a table, or None if there is none yet."""
        return self._copies.get((table, source))

    def get(self, table: StickTable, source: str) -> TableCopy | None:
        """Returns the copy of a table, and creates it if necessary. None: there are too many tables."""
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
        """Returns the copies with sums."""
        return [made.copy for made in self._made.values() if made.copy is not None]

    def sweep(self, now_ms: int) -> None:
        """Removes expired entries, also those of the sums. Each call checks some entries, one table after the other."""
        if not self._unswept:
            self._unswept = [*self._copies.values(), *self.made]
        most = bounds.SWEEP_ENTRIES
        while self._unswept and most:
            most -= self._unswept[-1].sweep(now_ms, most)
            if not self._unswept[-1].unswept:
                self._unswept.pop()

    def forget_idle(self, now_ms: int) -> list[tuple[StickTable, str]]:
        """Removes tables that have been empty for a long time, and returns them. They are unused, or older
        definitions."""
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
        """Returns the copies that this HAProxy receives: shared tables, sums, and the tables with its own counts, which
        it loses in a restart."""
        found = self._for.get(peer.name)
        if found is None:
            found = self.made
            for copy in self._copies.values():
                if copy.source == peer.name or (not copy.source and copy.table.name not in self.sums):
                    found.append(copy)
            self._for[peer.name] = found
        return found

    def changed(self, copy: TableCopy, keys: list[bytes]) -> bool:
        """Records changed keys. Returns whether sums have to be computed."""
        made = self._made.get((self.sums.get(copy.table.name, ""), copy.table.key_type, copy.table.key_bytes))
        if made is None or not copy.source:
            return False
        made.changed.update(dict.fromkeys(keys))
        return True

    def make_sums(self, now_ms: int) -> bool:
        """Computes some of the changed sums. Returns whether more are left."""
        due = [each for each in self._made.values() if each.changed]
        for each in due:
            each.go_on(now_ms, bounds.SUM_ENTRIES)
        return any(each.changed for each in due)
