"""A model of HAProxy's `peers` section (src/peers.c): reconnects, heartbeats, and the resync state machine."""

from __future__ import annotations

from collections.abc import Callable
from enum import Enum, auto
from typing import Final, Protocol

from .peer import CONNECT, CONNECTED, HEARTBEAT_MS, RECONNECT_MS, SUCCESS, Peer, Wire
from .table import Table
from .versions import Version

RESYNC_MS: Final = 5_000
SILENCE_MS: Final = 5_000
"""Time without data from a peer after which HAProxy closes the connection."""


class Alarm(Protocol):
    def cancel(self) -> None: ...


class Surroundings(Protocol):
    """The services of the host that a HAProxy process uses: clock, timers, connections and random numbers."""

    def now_ms(self) -> int: ...

    def later(self, delay_ms: int, act: Callable[[], None], /) -> Alarm: ...

    def dial(self, peer: Peer, /) -> Wire:
        """Opens a connection to `peer`. Its events go to `Peer.on_connected`, `Peer.on_data` and `Peer.on_close`."""

    def chance(self) -> float: ...


class Lesson(Enum):
    """The source from which a new process is waiting to learn all entries."""

    FROM_OLD_PROCESS = auto()
    FROM_PEERS = auto()
    OVER = auto()
    """The resync has completed or timed out."""


class Peers:
    """One `peers` section of a process. `has_old_process` is True if the process before a reload is still running and
    will teach this one."""

    def __init__(
        self, name: str, tables: list[Table], surroundings: Surroundings, version: Version, *, follows: bool
    ) -> None:
        self.name, self.tables, self.surroundings, self.version = name, tables, surroundings, version
        self.lesson = Lesson.FROM_OLD_PROCESS
        self.is_assigned = False
        """Whether a peer has been chosen to learn from."""
        self.was_taught = False
        """Whether the process has completed a resync from an up-to-date peer."""
        self.is_stopping = False
        self.teaches_until: Callable[[], None] | None = None
        """Callback that runs when this stopping process has finished teaching the new one."""
        self._follows = follows
        self._gives_up_ms: int | None = None
        self.local = Peer(self, name, is_local=True)
        self.remotes: list[Peer] = []
        self._alarm: Alarm | None = None
        self._is_due = False
        for table in tables:
            table.changed = self.wake

    def add(self, name: str) -> Peer:
        """Adds a remote peer, as a `peer` line in the section does."""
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
        """Whether this process ends the resyncs that it serves as finished rather than partial."""
        return self.lesson is Lesson.OVER

    def wake(self) -> None:
        """Schedules the sync task, which checks all peers."""
        if not self._is_due:
            self._is_due = True
            self.surroundings.later(0, self._sync)

    def postpone(self) -> None:
        """Restarts the resync timeout."""
        self._gives_up_ms = self.surroundings.now_ms() + RESYNC_MS

    def assign(self, peer: Peer) -> None:
        """Chooses `peer` as the one to learn from."""
        self.is_assigned = peer.is_teacher = True

    def learned(self, *, whole: bool) -> None:
        """Handles the end of a resync. `complete` is False if the peer reported it as partial."""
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
        """Connects to a peer, assigns it the resync, pushes updates or sends a heartbeat, as needed. Returns the time
        of the next check, or None."""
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

    # --- soft stop of an old process

    def stop(self, handed_over: Callable[[], None]) -> None:
        """Disconnects from all remote peers and starts to teach the new process."""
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
