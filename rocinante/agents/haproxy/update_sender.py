"""Builds the updates for one HAProxy: the changes of each table since the last change that it acknowledged. Performs no
I/O.

    sender = UpdateSender(peer, timed=True)
    while data := sender.build_next_chunk(replicas, now_ms):
        send(data)

A HAProxy receives the latest state of each entry, except for its own writes. If it wrote an entry concurrently with
another HAProxy, it receives the cluster's result (see `find_concurrent_keys`), so that all instances converge.

Some entries are sent before they are committed (see `build_uncommitted`). They are not resent after the commit if the
HAProxy is certain to still have them, which is the case if it has neither received nor pushed another state of the
entry since."""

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
"""TTL that is sent for a cleared entry so that it expires immediately."""
_HEADS: Final = {
    kind: [bytes((STICK, kind, length)) for length in range(ONE_BYTE)] for kind in (Stick.TIMED_UPDATE, Stick.UPDATE)
}
"""Precomputed headers of update frames with an explicit ID, indexed by body length. HAProxy 3.3 and later miscounts
updates without an ID and acknowledges the wrong ones."""


@dataclass(slots=True, eq=False)
class _Taught:
    """Send state of one table on one HAProxy connection."""

    copy: TableCopy
    definition: bytes
    """Encoded frame that announces the table."""
    seen: Seen
    planned: int = 0
    """Number of the change that the HAProxy reaches once it has received all of `keys`."""
    keys: list[bytes] = field(default_factory=list)
    """Keys to send, starting at index `next_index`."""
    at: int = 0
    _places: dict[bytes, int] = field(default_factory=dict)
    """Maps a key to its index in `keys`. Built on first use."""
    is_resync: bool = False
    """Whether the table is being sent as part of a full resync. HAProxy pushes nothing during one, so there are no
    concurrent writes."""
    again: dict[bytes, None] = field(default_factory=dict)
    """Keys queued to be resent in the next round."""
    anew: dict[bytes, None] = field(default_factory=dict)
    """Subset of `keys` that is resent even if the HAProxy wrote the entry itself."""
    early: dict[bytes, tuple[bytes | None, int]] = field(default_factory=dict)
    """Maps a key to the data that was sent before its commit and the ID of that update or a later one. No other state
    of the key has been sent to or pushed by the HAProxy since."""
    unacked: deque[tuple[int, int | None, frozenset[bytes]]] = field(default_factory=deque)
    """Sent but unacknowledged updates, as tuples of the last update ID, the change that the HAProxy reaches by
    acknowledging it (or None), and the keys."""

    def plan(self) -> None:
        if self.at >= len(self.keys) and (self.again or self.copy.change != self.planned):
            keys = self.copy.since(self.planned) if self.copy.change != self.planned else []
            self.anew, self.again = self.again, {}
            if self.anew:
                keys = list(self.anew | dict.fromkeys(keys))
            self.keys, self.at, self._places = keys, 0, {}
            self.planned = self.copy.change

    def without_early(self, keys: list[bytes]) -> list[bytes]:
        """Returns the subset of `keys` whose current state was not already sent to the HAProxy before the commit."""
        entries, found = self.copy.entries, []
        for key in keys:
            data, update = self.early.pop(key, (None, 0))
            if data is None or key in self.anew or key not in entries or entries[key][0] != data:
                found.append(key)
                continue
            for at, (number, change, kept) in enumerate(self.unacked):
                if number == update:  # as with any committed change, the HAProxy may write the entry concurrently
                    self.unacked[at] = number, change, kept | {key}
        return found

    def still_to_tell(self, entries: Iterable[bytes]) -> set[bytes]:
        """Returns the keys among `entries` that are queued but not yet sent."""
        if not self._places:
            self._places = dict(zip(self.keys, range(len(self.keys)), strict=True))
        places, at = self._places, self.at
        return {key for key in entries if places.get(key, -1) >= at}


class Teacher:
    """Builds the update frames for one HAProxy connection and tracks their acknowledgement. `timed` indicates that the
    HAProxy supports updates with a remaining TTL."""

    def __init__(self, peer: Peer, *, timed: bool) -> None:
        self._peer, self.is_timed = peer, timed
        self._told = Told()
        self._tables: dict[TableCopy, _Taught] = {}
        self._names: dict[int, str] = {}
        """Maps the agent's table ID to the table name."""
        self._current: TableCopy | None = None
        """Table that the last sent update belonged to."""
        self._update = 0
        self._asked = False
        """Whether the HAProxy has requested a full resync whose end marker has not been sent yet."""
        self._asked_ms: int | None = None
        """Time at which the requested full resync started."""
        self._finished_at: int | None = None
        self._is_cut_short = False
        self.taught = 0

    @property
    def is_asked(self) -> bool:
        """Whether the HAProxy has requested a full resync and has not yet confirmed its end."""
        return self._asked or self._finished_at is not None

    @property
    def is_unconfirmed(self) -> bool:
        """Whether the end marker of a full resync has been sent but not confirmed."""
        return self._finished_at is not None

    def teach_all(self, peer: Peer, *, is_asked: bool) -> None:
        """Resets the send state so that a HAProxy without entries receives all tables again. `is_requested` means that
        it has requested a full resync and expects an end marker."""
        self._peer, self._asked, self._asked_ms = peer, is_asked, None
        for copy, taught in self._tables.items():
            self._tables[copy] = _Taught(copy, taught.definition, peer.seen[copy], is_resync=is_asked)

    def tell_again(self, copy: TableCopy, keys: Iterable[bytes]) -> None:
        """Queues the cluster's entries for `keys` to be resent, because they override the HAProxy's conflicting
        entries."""
        if (taught := self._tables.get(copy)) is not None:
            taught.again.update(dict.fromkeys(keys))

    def next(self, copies: Iterable[TableCopy], now_ms: int) -> bytes:
        """Returns the next chunk of frames to send, or empty bytes if the HAProxy is up to date."""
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
        """Ends the full resync and returns its end marker.

        HAProxy 3.3 and later sends nothing during a full resync and closes a connection on which it has sent nothing
        for 5 s. A long resync is therefore cut short, and the remaining entries follow as regular updates."""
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
        """Returns `frames`, preceded by their table definition if the previous update belonged to another table."""
        if taught.copy is self._current:
            return frames
        self._current = taught.copy
        return taught.definition + frames

    def early(self, copy: TableCopy, entries: Mapping[bytes, Entry], now_ms: int) -> bytes:
        """Returns the update frames for uncommitted entries, omitting those that the HAProxy wrote itself. Returns
        empty bytes during a full resync."""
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
        """Records a change that requires no update. The HAProxy reaches it once it has acknowledged the preceding
        updates."""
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
        """Encodes the update frames for `keys` and returns them with the keys that were included. Skips entries that
        need no update."""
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

    # --- responses from HAProxy

    def acknowledged(self, number: int, update: int, now_s: float) -> None:
        """Handles HAProxy's acknowledgement of an update. HAProxy uses the table ID that it last received for a table
        with that name."""
        name = self._names.get(number)
        for taught in self._tables.values():
            if taught.copy.table.name == name:
                self._has(taught, update, now_s)

    def confirmed(self, now_s: float) -> bool:
        """Handles HAProxy's confirmation of the end of a full resync, and returns whether the resync was complete.
        HAProxy 3.3 and later does not acknowledge the individual updates of a full resync."""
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
        """Returns the keys whose latest state the HAProxy may not have received when it pushed `entries`, because that
        state was unsent or unacknowledged."""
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
        """Returns the pushed keys whose uncommitted state had been sent to the HAProxy but may not have arrived before
        the push."""
        taught = self._tables.get(copy)
        if taught is None or not taught.early:
            return set()
        unacked = {number for number, _, _ in taught.unacked}
        return {key for key in entries if taught.early.pop(key, (None, 0))[1] in unacked}
