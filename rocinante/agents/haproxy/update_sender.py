"""Creates the updates for one HAProxy: all changes of each table since the last change that it has acknowledged. PURE.

    teacher = Teacher(peer, timed=True)
    while data := teacher.next(copies, now_ms):
        send(data)

A HAProxy receives the latest state of each entry, but not its own writes. If it wrote an entry at the same time as
another HAProxy, it receives the cluster's result (`crossed`), so that all HAProxys converge.

A few entries are sent before their commit (`early`). They are not sent again after it if the HAProxy certainly still
has them, because it has received and pushed no other state of the entry since.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from itertools import repeat
from typing import Final

from rocinante.agents.haproxy import bounds
from rocinante.agents.haproxy.entry_codec import Told
from rocinante.agents.haproxy.peer import Peer, Seen
from rocinante.agents.haproxy.protocol import FINISHED, STICK, U32, Stick, define, is_from
from rocinante.agents.haproxy.tables import Entry, TableCopy
from rocinante.sticks import KeyType, table_bytes
from rocinante.sticks.varint import ONE_BYTE, varint

_AT_ONCE_MS: Final = 1
"""The remaining life that is sent for a cleared entry, so that it expires at once."""
_HEADS: Final = {
    kind: [bytes((STICK, kind, length)) for length in range(ONE_BYTE)] for kind in (Stick.TIMED_UPDATE, Stick.UPDATE)
}
"""The heads of updates with a number, by length. From 3.3 on HAProxy miscounts updates without a number, and
acknowledges wrong ones."""


@dataclass(slots=True, eq=False)
class _Taught:
    """The HAProxy's progress in one table, on this connection."""

    copy: TableCopy
    definition: bytes
    """The frame that announces the table."""
    seen: Seen
    planned: int = 0
    """The last change that the HAProxy has once it has received all `keys`."""
    keys: list[bytes] = field(default_factory=list)
    """The keys to send, from `at` on."""
    at: int = 0
    _places: dict[bytes, int] = field(default_factory=dict)
    """Key → its position in `keys`. Filled on first use."""
    is_resync: bool = False
    """Whether the table is part of a full resync. HAProxy pushes nothing during it, so there are no concurrent
    writes."""
    again: dict[bytes, None] = field(default_factory=dict)
    """Keys to send once more."""
    anew: dict[bytes, None] = field(default_factory=dict)
    """Those of `keys` that are sent once more, even if the HAProxy wrote the entry itself."""
    early: dict[bytes, tuple[bytes | None, int]] = field(default_factory=dict)
    """Key → its data that was sent before the commit, and the number of that update or a later one. No other state of
    the key was sent to the HAProxy or pushed by it since."""
    unacked: deque[tuple[int, int | None, frozenset[bytes]]] = field(default_factory=deque)
    """Sent updates without an acknowledgement, as (the last update's number, the change up to which the HAProxy then
    has everything, or None, the keys)."""

    def plan(self) -> None:
        if self.at >= len(self.keys) and (self.again or self.copy.change != self.planned):
            keys = self.copy.since(self.planned) if self.copy.change != self.planned else []
            self.anew, self.again = self.again, {}
            if self.anew:
                keys = list(self.anew | dict.fromkeys(keys))
            self.keys, self.at, self._places = keys, 0, {}
            self.planned = self.copy.change

    def without_early(self, keys: list[bytes]) -> list[bytes]:
        """Returns those of these keys whose present state was not sent to the HAProxy before the commit."""
        entries, found = self.copy.entries, []
        for key in keys:
            data, update = self.early.pop(key, (None, 0))
            if data is None or key in self.anew or key not in entries or entries[key][0] != data:
                found.append(key)
                continue
            for at, (number, change, kept) in enumerate(self.unacked):
                if number == update:  # the HAProxy may write the entry at the same time, as with any committed change
                    self.unacked[at] = number, change, kept | {key}
        return found

    def still_to_tell(self, entries: Iterable[bytes]) -> set[bytes]:
        """Returns the keys of these entries that still have to be sent."""
        if not self._places:
            self._places = dict(zip(self.keys, range(len(self.keys)), strict=True))
        places, at = self._places, self.at
        return {key for key in entries if places.get(key, -1) >= at}


class Teacher:
    """Creates the updates for one HAProxy (see the module). `timed`: it supports updates with the remaining life of an
    entry."""

    def __init__(self, peer: Peer, *, timed: bool) -> None:
        self._peer, self.is_timed = peer, timed
        self._told = Told()
        self._tables: dict[TableCopy, _Taught] = {}
        self._names: dict[int, str] = {}
        """The agent's number of a table → its name."""
        self._current: TableCopy | None = None
        """The table that the last update belonged to."""
        self._update = 0
        self._asked = False
        """Whether the HAProxy has requested a full resync whose end was not sent yet."""
        self._asked_ms: int | None = None
        """The time at which the requested full resync began."""
        self._finished_at: int | None = None
        self._is_cut_short = False
        self.taught = 0

    @property
    def is_asked(self) -> bool:
        """Whether the HAProxy has requested a full resync and has not confirmed its end."""
        return self._asked or self._finished_at is not None

    @property
    def is_unconfirmed(self) -> bool:
        """Whether the end of a full resync was sent and is not confirmed."""
        return self._finished_at is not None

    def teach_all(self, peer: Peer, *, is_asked: bool) -> None:
        """Sends everything again, to a HAProxy that has no entries. `is_asked`: it has requested a full resync, and
        waits for the end."""
        self._peer, self._asked, self._asked_ms = peer, is_asked, None
        for copy, taught in self._tables.items():
            self._tables[copy] = _Taught(copy, taught.definition, peer.seen[copy], is_resync=is_asked)

    def tell_again(self, copy: TableCopy, keys: Iterable[bytes]) -> None:
        """Sends these entries again, because the HAProxy has others and the cluster's are kept."""
        if (taught := self._tables.get(copy)) is not None:
            taught.again.update(dict.fromkeys(keys))

    def next(self, copies: Iterable[TableCopy], now_ms: int) -> bytes:
        """Returns the next bytes to send, or empty bytes when the HAProxy has received everything."""
        if self._asked:
            if self._asked_ms is None:
                self._asked_ms = now_ms
            elif now_ms - self._asked_ms > bounds.RESYNC_MS // max(self._peer.asked, 1):
                return self._finish(is_cut_short=True)
        for copy in copies:
            taught = self._tables.get(copy) or self._begin(copy)
            taught.plan()
            while taught.at < len(taught.keys):
                if made := self._some(taught, now_ms):
                    return made
            taught.is_resync = False
        return self._finish(is_cut_short=False) if self._asked else b""

    def _finish(self, *, is_cut_short: bool) -> bytes:
        """Ends the full resync. From 3.3 on HAProxy sends nothing during a full resync, and closes a connection on
        which it was silent for 5 s. So a long one is cut short, and the remaining entries follow as ordinary
        updates."""
        self._asked, self._finished_at, self._is_cut_short = False, self._update, is_cut_short
        for taught in self._tables.values():
            taught.is_resync = False
        return FINISHED

    def _begin(self, copy: TableCopy) -> _Taught:
        number, seen = len(self._tables) + 1, self._peer.seen[copy]
        self._names[number] = copy.table.name
        definition, planned = define(number, table_bytes(copy.table)), 0 if self._asked else seen.change
        taught = self._tables[copy] = _Taught(copy, definition, seen, planned, is_resync=self._asked)
        return taught

    def _some(self, taught: _Taught, now_ms: int) -> bytes:
        keys = taught.keys[taught.at : taught.at + bounds.TEACH_ENTRIES]
        taught.at += len(keys)
        is_end = taught.at >= len(taught.keys)
        change = taught.planned if is_end else None
        if taught.early:
            keys = taught.without_early(keys)
        frames, told = self._frames(taught, keys, taught.copy.entries, now_ms)
        if not frames:
            self._skip(taught, change, now_ms)
            return b""
        kept = frozenset[bytes]() if taught.is_resync else frozenset(told)
        taught.unacked.append((self._update, change, kept))
        self.taught += len(told)
        return self._defined(taught, frames)

    def _defined(self, taught: _Taught, frames: bytes) -> bytes:
        """Returns these updates, after the definition of their table if the HAProxy needs it."""
        if taught.copy is self._current:
            return frames
        self._current = taught.copy
        return taught.definition + frames

    def early(self, copy: TableCopy, entries: Mapping[bytes, Entry], now_ms: int) -> bytes:
        """Returns the updates for entries that are not committed yet. It returns none during a full resync, or for
        entries that the HAProxy has written itself."""
        taught = self._tables.get(copy)
        if taught is None or taught.is_resync or self._asked:
            return b""
        keys = [key for key, entry in entries.items() if entry[3] is not self._peer]
        frames, told = self._frames(taught, keys, entries, now_ms)
        if not told:
            return b""
        taught.early.update((key, (entries[key][0], self._update)) for key in told)
        taught.unacked.append((self._update, None, frozenset()))
        self.taught += len(told)
        return self._defined(taught, frames)

    def _skip(self, taught: _Taught, change: int | None, now_ms: int) -> None:
        """Records a change that needs no update. The HAProxy has it when it has acknowledged the previous updates."""
        if change is None:
            return
        if taught.unacked:
            update, _, kept = taught.unacked[-1]
            taught.unacked[-1] = update, change, kept
        else:
            taught.seen.note(change, now_ms / 1000)

    def _frames(
        self, taught: _Taught, keys: list[bytes], entries: Mapping[bytes, Entry], now_ms: int
    ) -> tuple[bytes, list[bytes]]:
        """Returns the encoded updates for these keys, and their keys. Entries that need no update are left out."""
        copy, layout = taught.copy, taught.copy.layout
        expire_ms, ages_from_ms = copy.table.expire_ms, layout.ages_from_ms
        is_timed = self.is_timed and expire_ms > 0
        heads = _HEADS[Stick.TIMED_UPDATE if is_timed else Stick.UPDATE]
        is_text = copy.table.key_type is KeyType.STRING
        has_text, known = layout.has_text, self._told.known(layout).get
        me, anew, corrected = self._peer, taught.anew, taught.seen.corrected
        made: list[bytes] = []
        told: list[bytes] = []
        age_ms, left, number = -1, b"", b""
        first = self._update + 1 if self._update + len(keys) < U32 else 1
        for key, next_number in zip(keys, map(int.to_bytes, range(first, first + len(keys)), repeat(4)), strict=True):
            entry = entries.get(key)
            if entry is None or (entry[3] is me and key not in anew and key not in corrected):
                continue
            data, written_ms, _, _ = entry
            if copy.siblings and copy.is_older(key, written_ms):
                continue
            if now_ms - written_ms != age_ms:
                age_ms = max(now_ms - written_ms, 0)
                left = min(expire_ms - age_ms, U32).to_bytes(4) if is_timed and age_ms < expire_ms else b""
            if data is None:
                said = self._told.without_server(layout, layout.empty) if has_text else layout.empty
                time_left = _AT_ONCE_MS.to_bytes(4) if is_timed else b""
            else:
                if expire_ms and age_ms >= expire_ms:
                    continue
                if ages_from_ms is not None and age_ms >= ages_from_ms:
                    data = layout.aged(data, age_ms)
                said, time_left = (known(data) or self._told.said(layout, data)) if has_text else data, left
            key_said = varint(len(key)) + key if is_text else key
            length = 4 + len(time_left) + len(key_said) + len(said)
            head = heads[length] if length < ONE_BYTE else heads[0][:2] + varint(length)
            number = next_number
            made += (head, number, time_left, key_said, said)
            told.append(key)
        if told:
            self._update = int.from_bytes(number)
        return b"".join(made), told

    # --- answers of the HAProxy

    def acknowledged(self, number: int, update: int, now_s: float) -> None:
        """Handles an acknowledgement. HAProxy uses the number that it last received for a table of this name."""
        name = self._names.get(number)
        for taught in self._tables.values():
            if taught.copy.table.name == name:
                self._has(taught, update, now_s)

    def confirmed(self, now_s: float) -> bool:
        """Handles the confirmation that the full resync has ended. From 3.3 on HAProxy acknowledges no update of a full
        resync. Returns whether it was complete."""
        if self._finished_at is None:
            return False
        for taught in self._tables.values():
            self._has(taught, self._finished_at, now_s)
        self._finished_at = None
        return not self._is_cut_short

    @staticmethod
    def _has(taught: _Taught, update: int, now_s: float) -> None:
        while taught.unacked and is_from(update, taught.unacked[0][0]):
            _, change, _ = taught.unacked.popleft()
            if change is not None:
                taught.seen.note(change, now_s)

    def crossed(self, copy: TableCopy, entries: dict[bytes, bytes]) -> set[bytes]:
        """Returns the keys whose latest state the HAProxy may not have received when it pushed these entries. That
        state was not sent yet, or not acknowledged."""
        taught = self._tables.get(copy)
        crossed: set[bytes] = set()
        if taught is not None:
            for _, _, keys in taught.unacked:
                if not keys.isdisjoint(entries):
                    crossed |= entries.keys() & keys
        told = taught.planned if taught is not None else self._peer.seen[copy].change
        if copy.change > told:
            crossed |= copy.newer_by_others(entries, told, self._peer)
        if taught is not None and taught.at < len(taught.keys):
            crossed |= copy.newer_by_others(taught.still_to_tell(entries), 0, self._peer)
        return crossed

    def crossed_early(self, copy: TableCopy, entries: Iterable[bytes]) -> set[bytes]:
        """Returns the keys that were sent before their commit, and that the HAProxy may not have received when it
        pushed them."""
        taught = self._tables.get(copy)
        if taught is None or not taught.early:
            return set()
        unacked = {number for number, _, _ in taught.unacked}
        return {key for key in entries if taught.early.pop(key, (None, 0))[1] in unacked}
