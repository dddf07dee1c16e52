"""A `peers` section of HAProxy (src/peers.c): whom it dials, when it asks to be taught, and when it gives up."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from typing import Final, Protocol

from .peer import CONNECT, CONNECTED, HEARTBEAT_MS, RECONNECT_MS, SUCCESS, Peer, Wire
from .table import Table
from .versions import Version

RESYNC_MS: Final = 5_000
SILENCE_MS: Final = 5_000
"""The silence of a peer after which the connection is ended."""


class Alarm(Protocol):
    def cancel(self) -> None: ...


class Surroundings(Protocol):
    """The part of its machine that a HAProxy uses: clock, timers, connections, chance."""

    def now_ms(self) -> int: ...

    def later(self, delay_ms: int, act: Callable[[], None], /) -> Alarm: ...

    def dial(self, peer: Peer, /) -> Wire:
        """Open a connection. Its events reach `peer.opened`, `received` and `closed`."""

    def chance(self) -> float: ...


class Lesson(Enum):
    """The teacher that a new process waits for, to be taught all entries."""

    FROM_OLD_PROCESS = auto()
    FROM_PEERS = auto()
    OVER = auto()
    """It was taught, or has given up."""


class Peers:
    """`follows`: an old process of this HAProxy still runs, and hands over what it has."""

    def __init__(
        self, name: str, tables: list[Table], surroundings: Surroundings, version: Version, *, follows: bool
    ) -> None:
        self.name, self.tables, self.surroundings, self.version = name, tables, surroundings, version
        self.lesson = Lesson.FROM_OLD_PROCESS
        self.is_assigned = False
        """One of the peers is to teach."""
        self.was_taught = False
        """Whole, by a peer that had everything."""
        self.is_stopping = False
        self.teaches_until: Callable[[], None] | None = None
        """Called once an old process has handed over."""
        self._follows = follows
        self._gives_up_ms: int | None = None
        self.local = Peer(self, name, is_local=True)
        self.remotes: list[Peer] = []
        self._alarm: Alarm | None = None
        self._is_due = False
        for table in tables:
            table.changed = self.wake

    def add(self, name: str) -> Peer:
        """Adds the section's line for another peer."""
        peer = Peer(self, name, is_local=False)
        self.remotes.append(peer)
        return peer

    @property
    def is_waiting_for_old(self) -> bool:
        return self.lesson is Lesson.FROM_OLD_PROCESS

    @property
    def is_waiting_for_peers(self) -> bool:
        return self.lesson is Lesson.FROM_PEERS

    @property
    def is_up_to_date(self) -> bool:
        """Whether it calls itself up to date at the end of a lesson that it gives."""
        return self.lesson is Lesson.OVER

    def wake(self) -> None:
        """Schedules the next look at all peers."""
        if not self._is_due:
            self._is_due = True
            self.surroundings.later(0, self._sync)

    def postpone(self) -> None:
        """Restarts the wait for a peer that teaches."""
        self._gives_up_ms = self.surroundings.now_ms() + RESYNC_MS

    def assign(self, peer: Peer) -> None:
        """It is to teach."""
        self.is_assigned = peer.is_teacher = True

    def learned(self, *, whole: bool) -> None:
        """The teacher has finished."""
        self.is_assigned = False
        if whole:
            self.lesson, self.was_taught = Lesson.OVER, True
        else:
            self.postpone()
            self.wake()

    # --- process_peer_sync

    def _sync(self) -> None:
        self._is_due = False
        if self._alarm is not None:
            self._alarm.cancel()
            self._alarm = None
        now_ms = self.surroundings.now_ms()
        if self.is_stopping:
            self._hand_over()
            return
        if self._gives_up_ms is None:
            self._gives_up_ms = now_ms + RESYNC_MS
        has_expired = self._gives_up_ms <= now_ms
        if self.lesson is Lesson.FROM_OLD_PROCESS and (not self._follows or has_expired) and not self.is_assigned:
            self.lesson = Lesson.FROM_PEERS
            self._gives_up_ms = now_ms + RESYNC_MS
        wake_ms = [each for peer in self.remotes if (each := self._look(peer, now_ms)) is not None]
        if self.lesson is Lesson.FROM_PEERS and not self.is_assigned and self._gives_up_ms <= now_ms:
            self.lesson = Lesson.OVER
        if self.lesson is not Lesson.OVER and self._gives_up_ms > now_ms:
            wake_ms.append(self._gives_up_ms)
        if wake_ms:
            self._alarm = self.surroundings.later(max(min(wake_ms) - now_ms, 1), self._sync)

    def _look(self, peer: Peer, now_ms: int) -> int | None:
        """Dial it, have it teach, push to it, or see whether it lives; when to look again."""
        if peer.wire is not None and now_ms - peer.heard_ms >= SILENCE_MS:
            if peer.status == SUCCESS:
                wait_ms = RECONNECT_MS if peer.has_spoken else 50 + int(self.surroundings.chance() * 2_000)
                peer.redials_ms = now_ms + wait_ms
            peer.end()
        if peer.wire is None:
            if peer.status == 0 or (peer.status in (CONNECT, CONNECTED, SUCCESS) and peer.redials_ms <= now_ms):
                peer.dial(now_ms + RECONNECT_MS)
                return now_ms + SILENCE_MS
            return peer.redials_ms if peer.redials_ms > now_ms else None
        ends_ms = peer.heard_ms + SILENCE_MS
        if peer.status != SUCCESS:
            return ends_ms
        if self.lesson is Lesson.FROM_PEERS and not self.is_assigned and not peer.is_behind:
            self.assign(peer)
            peer.work()
            return ends_ms
        if any(each.last_pushed != each.table.local_update for each in peer.shared):
            peer.has_to_beat, peer.beats_ms = False, now_ms + HEARTBEAT_MS
            peer.work()
        elif peer.beats_ms <= now_ms:
            peer.beats_ms, peer.has_to_beat = now_ms + HEARTBEAT_MS, True
            peer.work()
        return min(ends_ms, peer.beats_ms)

    # --- the end of an old process

    def stop(self, handed_over: Callable[[], None]) -> None:
        """Leave all peers, and teach the new process."""
        self.is_stopping, self.teaches_until = True, handed_over
        for peer in self.remotes:
            peer.end()
        self.wake()

    def _hand_over(self) -> None:
        if self.teaches_until is None:
            return
        if self.local.has_taught or self.local.status not in (0, SUCCESS, CONNECTED):
            done, self.teaches_until = self.teaches_until, None
            done()
        elif self.local.wire is None:
            self.local.dial(0)
        elif self.local.status == SUCCESS:
            self.local.work()
