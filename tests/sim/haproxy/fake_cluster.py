"""An idealized cluster of one datacenter, as the HAProxy agent sees it: an ordered history of stick table changes, with
links to other datacenters.

If two datacenters write the same entry, the greater stamp wins in both. Clears are stamped in the future, as in
`rocinante/state/sticks/rows.py`."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from functools import partial
from typing import Final, NamedTuple

from rocinante.agents.haproxy.bounds import ENDLESS_MS, FOLLOW_PAUSE_S
from rocinante.agents.haproxy.cluster import Batch, Change, Listener
from rocinante.client import EventKind
from rocinante.errors import Unavailable
from rocinante.state.sticks.rows import CLEAR_US, ahead_from, clear_stamp
from rocinante.sticks import StickTable, decode_data
from tests.sim.scheduler import World

from .processes import Place

Where = tuple[StickTable, str]
"""A stick table and the source of its entries."""
TIMEOUT_S: Final = 10.0
TOLD_S: Final = 0.0002
"""Interval between two changes that are delivered to an agent."""
EPOCH_MS: Final = 1_700_000_000_000
REMEMBERED_S: Final = 3_600.0
"""Time for which the tombstone of a cleared entry is kept."""
FROM_LEADER: Final = 0.8
"""Fraction of agents that watch the leader and therefore receive uncommitted writes."""
DISORDERED: Final = 0.1
"""Fraction of uncommitted writes that overtake older changes because the agent is lagging."""
FAILS: Final = 0.02
"""Fraction of uncommitted writes that fail and are retried later."""
LATE_MS: Final = 1_000
"""Changes that are older than this are delivered with their age."""


class Row(NamedTuple):
    data: bytes | None
    """The encoded values, or None for a tombstone."""
    stamp: int
    ends_s: float
    writer: str = ""

    @property
    def clear(self) -> int:
        """The stamp of the clear that preceded this write, if there was one."""
        return self.stamp - self.stamp % CLEAR_US

    def wins_over(self, other: Row) -> bool:
        """Returns whether this row replaces `other`. Two datacenters can write equal stamps just after a clear, in
        which case the greater data wins."""
        if self.stamp != other.stamp or other.data is None:
            return self.stamp > other.stamp
        return self.data is None or self.data > other.data


@dataclass(slots=True)
class Written:
    """One write or clear in the cluster's history."""

    where: Where
    rows: dict[bytes, Row]
    cleared: int = 0
    """Stamp up to which the entire table was cleared, or 0."""
    gone: list[bytes] | None = None
    """The keys that the clear removed, or None if it removed all."""


@dataclass(eq=False)
class Early:
    """A write that has reached the leader but is not committed yet."""

    change: Change
    after: int
    """Length of the history when the leader received the write."""
    at: int | None = None
    """Position of the write in the history, once it is committed."""


@dataclass(eq=False)
class Site:
    world: World
    name: str
    delay_s: float
    clock_s: float = 0.0
    """Error of the cluster's clock."""
    loses: float = 0.0
    """Fraction of writes whose response is lost."""
    is_away: bool = False
    """Whether the cluster has lost its quorum. It then accepts no writes and delivers no changes."""
    tables: dict[Where, dict[bytes, Row]] = field(default_factory=dict)
    log: list[Written] = field(default_factory=list)
    others: list[Site] = field(default_factory=list)
    is_apart: bool = False
    """Whether the links to other datacenters are down."""
    cleared: dict[Where, int] = field(default_factory=dict)
    """Table → stamp of its last full clear, which covers all entries that are not newer."""
    written_s: dict[tuple[str, bytes], float] = field(default_factory=dict)
    """Table name and key → time of the last write by an agent."""
    cleared_s: dict[tuple[str, bytes], float] = field(default_factory=dict)
    """Table name and key → time of the last clear."""
    clears_told: dict[tuple[Place, int, str, bytes], tuple[int, float]] = field(default_factory=dict)
    """(agent host, generation, table name, key) → stamp of the last clear that this agent process knows, and the time
    at which it first received it. The key b"" stands for the entire table."""
    followers: list[AgentCluster] = field(default_factory=list)
    _unsent: list[tuple[Site, Written]] = field(default_factory=list)
    _stamp: int = 0

    @property
    def now_ms(self) -> int:
        """The current time on the cluster's clock."""
        return EPOCH_MS + int((self.world.now + self.clock_s) * 1_000)

    def write(
        self, where: Where, entries: dict[bytes, bytes], left_ms: dict[bytes, int], writer: str, seen: int = 0
    ) -> None:
        now_s, lives_ms = self.world.now, where[0].expire_ms or ENDLESS_MS
        self._stamp = stamp = max(self._stamp + 1, self.now_ms * 1_000)
        there, cleared = self.tables.setdefault(where, {}), self.cleared.get(where, 0)
        rows, missed = {}, {}
        for key, data in entries.items():
            before = there.get(key) or Row(None, cleared, 0.0)
            newest = max(before.stamp, cleared)
            if newest >= stamp and seen and newest - newest % CLEAR_US > seen:
                missed[key] = before._replace(writer="")  # delivered to the writer as a correction
            else:
                ends_s = now_s + min(left_ms.get(key, lives_ms), lives_ms) / 1_000
                rows[key] = Row(data, max(newest + 1, stamp), ends_s, writer)
        there.update(rows)
        for some in (rows, missed):
            if some:
                self._tell_all(Written(where, some))

    def clear(self, name: str, keys: Sequence[bytes] = ()) -> bool:
        """Clears all tables with this name, as `rocinante stick clear` does. Returns False if the cluster is
        unavailable."""
        if self.is_away:
            return False
        for where in list(self.tables):
            if where[0].name != name:
                continue
            there, cleared = self.tables[where], self.cleared.get(where, 0)
            some = {key: there[key].stamp if key in there else 0 for key in keys or there}
            stamp = clear_stamp(self.now_ms, max(cleared, *some.values(), 0))
            self.cleared_s.update(dict.fromkeys(((name, key) for key in some), self.world.now))
            if keys:
                rows = dict.fromkeys(keys, Row(None, stamp, self.world.now + REMEMBERED_S))
                there.update(rows)
                self._tell_all(Written(where, rows))
            else:
                there.clear()
                self.cleared[where] = stamp
                self._tell_all(Written(where, {}, stamp))
        return True

    def _tell_all(self, written: Written) -> None:
        self._log(written)
        self._unsent += [(other, written) for other in self.others]
        self._send()

    def _log(self, written: Written) -> None:
        self.log.append(written)
        for each in self.followers:
            each.tell()

    def _send(self) -> None:
        if self.is_apart:
            return
        unsent, self._unsent = self._unsent, []
        for other, written in unsent:
            self.world.at(0.02 + self.delay_s, None, "link", lambda o=other, w=written: o.apply_remote(w))  # type: ignore[misc]

    def take(self, written: Written) -> None:
        """Applies the entries and clears of another datacenter that are newer than the local ones."""
        where, name = written.where, written.where[0].name
        there, cleared = self.tables.setdefault(where, {}), self.cleared.get(where, 0)
        ahead = ahead_from(self.now_ms)
        if written.cleared > cleared:
            self.cleared[where] = written.cleared
            old = [key for key, row in there.items() if row.stamp <= written.cleared]
            gone = [there.pop(key) and key for key in old]
            self.cleared_s.update(dict.fromkeys(((name, key) for key in gone), self.world.now))
            self._log(Written(where, {}, written.cleared, gone if there else None))
        newer = {
            key: row
            for key, row in written.rows.items()
            if row.stamp > cleared and (key not in there or row.wins_over(there[key]))
        }
        if newer:
            self._stamp = max(self._stamp, *(row.stamp for row in newer.values() if row.stamp <= ahead), 0)
            there.update(newer)
            gone = [key for key, row in newer.items() if row.data is None]
            self.cleared_s.update(dict.fromkeys(((name, key) for key in gone), self.world.now))
            self._log(Written(where, newer))

    def join(self, *, is_apart: bool) -> None:
        self.is_apart = is_apart
        self._send()

    def knows(self, name: str, key: bytes) -> bool:
        """Returns whether the cluster has an entry or a tombstone for `key`."""
        return any(where[0].name == name and key in rows for where, rows in self.tables.items())

    def value(self, name: str, key: bytes, column: str, source: str = "") -> int | str:
        """Returns the value of `column` in the most recently written entry for `key`, or 0 if there is none."""
        found = [
            (rows[key].stamp, where, rows[key])
            for where, rows in self.tables.items()
            if (where[0].name, where[1]) == (name, source) and key in rows
        ]
        if not found:
            return 0
        _, (table, _), row = max(found, key=lambda each: each[0])
        if row.data is None or row.ends_s <= self.world.now:
            return 0
        value = decode_data(table, row.data)[column]
        assert isinstance(value, int | str)
        return value or 0


class AgentCluster:
    """A fake `StickBackend` that connects one agent process to a `FakeStickCluster`."""

    def __init__(self, world: World, site: Site, place: Place) -> None:
        self._world, self._site, self._place = world, site, place
        self._life = place.life
        self._listener: Listener | None = None
        self._at: int | None = None
        """The agent's position in the history, or None if it needs a full sync."""
        self._coming: list[Change] = []
        self._is_telling = self._was_away = self._is_closed = False
        self._early: list[Early] = []
        """Uncommitted writes that have not been delivered to this agent yet."""
        self._is_from_leader = world.chance() < FROM_LEADER
        self.is_cut = False
        """Whether the agent cannot reach the cluster."""

    @property
    def is_behind(self) -> bool:
        """Whether any changes have not been delivered to the agent yet."""
        return bool(self._coming or self._early) or self._at is None or self._at < len(self._site.log)

    def put(self, batch: Batch) -> Future[None]:
        done, seen, began_s = Future[None](), max(batch.seen, 1), self._world.now
        keys, data, left_ms = list(batch.keys), list(batch.data), batch.left_ms or ()
        times = {key: left for key, left in zip(keys, left_ms, strict=False) if left is not None}
        change = Change(EventKind.PUT, batch.table, batch.source, keys, data, writer=batch.writer, stamp=seen)
        change.is_early = True

        def write(early: Early | None) -> None:
            if early is not None:
                early.at = len(self._site.log)
            entries = dict(zip(keys, data, strict=True))
            self._site.write((batch.table, batch.source), entries, times, batch.writer, seen)
            self._site.written_s.update(((batch.table.name, key), self._world.now) for key in keys)

        self._later(self._delay(), lambda: self._arrive(done, write, began_s, change if batch.is_early else None))
        return done

    def _arrive(
        self, done: Future[None], write: Callable[[Early | None], None], since_s: float, change: Change | None
    ) -> None:
        """Receives a write at the leader, forwards it to the subscribers and starts to commit it."""
        early = None
        if change is not None and not self.is_cut:
            early = Early(change, len(self._site.log))
            for each in self._site.followers:
                each.hear(early)
        if early is not None and self._world.chance() < FAILS:
            self._later(0.2, lambda: self._arrive(done, write, since_s, change))
        else:
            self._later(self._delay(), lambda: self._write(done, partial(write, early), since_s))

    def hear(self, early: Early) -> None:
        if self._is_from_leader and not self._is_closed:
            self._early.append(early)
            self.tell()

    def _write(self, done: Future[None], write: Callable[[], None], since_s: float) -> None:
        if self._is_closed:
            done.cancel()
        elif not self._site.is_away and not self.is_cut:
            write()
            if self._world.chance() < self._site.loses:
                self._later(TIMEOUT_S, lambda: done.set_exception(Unavailable("no node responded")))
            else:
                self._later(self._delay(), lambda: done.set_result(None))
        elif self._world.now - since_s > TIMEOUT_S:
            done.set_exception(Unavailable("no node responded"))
        else:
            self._later(0.2, lambda: self._write(done, write, since_s))

    def follow(self, listener: Listener) -> None:
        self._listener = listener
        self._site.followers.append(self)
        self.tell()

    def close(self) -> None:
        self._is_closed = True
        if self in self._site.followers:
            self._site.followers.remove(self)

    def lose_place(self) -> None:
        """Forces a full sync, as if the cluster had discarded changes that this agent has not received."""
        self._at = None
        self._coming.clear()
        self._early.clear()
        self.tell()

    def tell(self) -> None:
        """Schedules the delivery of new changes."""
        if not self._is_telling and not self._is_closed:
            self._is_telling = True
            self._later(self._delay(), self._tell_next)

    def _tell_next(self) -> None:
        """Delivers the next change, in history order."""
        if self._is_closed:
            return
        assert self._listener is not None
        if self._site.is_away or self.is_cut:
            if not self._was_away:
                self._was_away = True
                self._later(TIMEOUT_S, self._say_away)
            self._later(FOLLOW_PAUSE_S, self._tell_next)
            return
        self._was_away = False
        if not self._coming and self._at is not None and (early := self._next_early(self._at)) is not None:
            self._listener(early.change)
            self._later(TOLD_S, self._tell_next)
            return
        if self._at is None:
            self._at = len(self._site.log)
            self._coming = [Change(EventKind.RESET), *self._whole(), Change(EventKind.SYNCED)]
        if not self._coming and self._at < len(self._site.log):
            self._coming = self._changes(self._site.log[self._at])
            self._at += 1
        if self._coming:
            change = self._coming.pop(0)
            self._note_clear(change)
            self._listener(change)
        self._is_telling = self.is_behind
        if self._is_telling:
            self._later(TOLD_S, self._tell_next)

    def _next_early(self, at: int) -> Early | None:
        """Returns the next uncommitted write to deliver, or None. A write is never delivered after its committed
        change."""
        self._early = [each for each in self._early if each.at is None or each.at >= at]
        for each in self._early:
            if each.after <= at or self._world.chance() < DISORDERED:
                self._early.remove(each)
                return each
        return None

    def _note_clear(self, change: Change) -> None:
        if change.kind is not EventKind.DELETE or change.table is None:
            return
        told = self._site.clears_told
        for key in change.keys or (b"",):
            process = self._place, self._life, change.table.name, key
            if process not in told or told[process][0] < change.stamp:
                told[process] = change.stamp, self._world.now

    def _say_away(self) -> None:
        if self._was_away and not self._is_closed and self._listener is not None:
            self._at = None
            self._coming.clear()
            self._early.clear()
            self._listener(Change(None, problem="no node responded"))

    def _whole(self) -> list[Change]:
        """Returns the changes of a full sync: all entries, and the clears of entries that HAProxy may still have."""
        site = self._site
        found = [Change(EventKind.DELETE, *where, stamp=stamp) for where, stamp in site.cleared.items()]
        for where, rows in site.tables.items():
            there = {key: row for key, row in rows.items() if row.ends_s > self._world.now}
            ahead = ahead_from(site.now_ms)
            found += [
                Change(EventKind.DELETE, *where, [key], stamp=row.clear)
                for key, row in there.items()
                if row.data is None or row.stamp > ahead
            ]
            if lives := {key: row for key, row in there.items() if row.data is not None}:
                found.append(self._written(where, lives, ""))
        return found

    def _changes(self, written: Written) -> list[Change]:
        """Converts a history entry to changes. As in the real client, clears and writes are separate changes."""
        if written.cleared:
            is_some = written.gone is not None
            made = Change(EventKind.DELETE, *written.where, written.gone or [], stamp=written.cleared)
            return [made] if written.gone or not is_some else []
        gone = {key: row for key, row in written.rows.items() if row.data is None}
        there = {key: row for key, row in written.rows.items() if row.data is not None}
        changes = []
        if gone:
            stamp = max(row.stamp for row in gone.values())
            changes.append(Change(EventKind.DELETE, *written.where, list(gone), stamp=stamp))
        if there:
            changes.append(self._written(written.where, there, next(iter(there.values())).writer))
        return changes

    def _written(self, where: Where, rows: dict[bytes, Row], writer: str) -> Change:
        table, source = where
        made = Change(
            EventKind.PUT, table, source, list(rows), [row.data or b"" for row in rows.values()], writer=writer
        )
        made.stamp = max(row.stamp for row in rows.values())
        lives_s = (table.expire_ms or ENDLESS_MS) / 1_000
        ages_ms = [max(int((lives_s - (row.ends_s - self._world.now)) * 1_000), 0) for row in rows.values()]
        if any(age > LATE_MS for age in ages_ms):
            made.ages_ms = ages_ms
        return made

    def _delay(self) -> float:
        return self._site.delay_s * (0.5 + self._world.chance())

    def _later(self, delay_s: float, act: object) -> None:
        if self._place.life == self._life:
            self._world.at(delay_s, self._place, "cluster", act)  # type: ignore[arg-type]
