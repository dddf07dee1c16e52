"""A model of HAProxy's `peers` section (src/peers.c): reconnects, heartbeats, and the resync state machine."""

from collections.abc import Callable
from enum import Enum, auto
from typing import Final, Protocol

from .peer import CONNECT, CONNECTED, HEARTBEAT_MS, RECONNECT_MS, SUCCESS, Peer, PeerConnection
from .table import TableModel
from .versions import HaproxyVersion

RESYNC_TIMEOUT_MS: Final = 5_000
PEER_TIMEOUT_MS: Final = 5_000
"""Time without data from a peer after which HAProxy closes the connection."""


class TimerHandle(Protocol):
    def cancel(self) -> None: ...


class ProcessEnv(Protocol):
    """The services of the host that a HAProxy process uses: clock, timers, connections and random numbers."""

    def now_ms(self) -> int: ...

    def call_later(self, delay_ms: int, callback: Callable[[], None], /) -> TimerHandle: ...

    def connect(self, peer: Peer, /) -> PeerConnection:
        """Opens a connection to `peer`. Its events go to `Peer.on_connected`, `Peer.on_data` and `Peer.on_close`."""

    def random_float(self) -> float: ...


class ResyncState(Enum):
    """The source from which a new process is waiting to learn all entries."""

    FROM_LOCAL = auto()
    FROM_REMOTE = auto()
    FINISHED = auto()
    """The resync has completed or timed out."""


class PeersSection:
    """One `peers` section of a process. `has_old_process` is True if the process before a reload is still running and
    will teach this one."""

    def __init__(
        self, name: str, tables: list[TableModel], env: ProcessEnv, version: HaproxyVersion, *, has_old_process: bool
    ) -> None:
        self.name, self.tables, self.env, self.version = name, tables, env, version
        self.resync_state = ResyncState.FROM_LOCAL
        self.resync_assigned = False
        """Whether a peer has been chosen to learn from."""
        self.fully_synced = False
        """Whether the process has completed a resync from an up-to-date peer."""
        self.is_stopping = False
        self.on_teach_complete: Callable[[], None] | None = None
        """Callback that runs when this stopping process has finished teaching the new one."""
        self._has_old_process = has_old_process
        self._resync_deadline_ms: int | None = None
        self.local = Peer(self, name, is_local=True)
        self.remotes: list[Peer] = []
        self._timer: TimerHandle | None = None
        self._sync_scheduled = False
        for table in tables:
            table.on_change = self.wake

    def add_peer(self, name: str) -> Peer:
        """Adds a remote peer, as a `peer` line in the section does."""
        peer = Peer(self, name, is_local=False)
        self.remotes.append(peer)
        return peer

    @property
    def needs_local_resync(self) -> bool:
        return self.resync_state is ResyncState.FROM_LOCAL

    @property
    def needs_remote_resync(self) -> bool:
        return self.resync_state is ResyncState.FROM_REMOTE

    @property
    def is_up_to_date(self) -> bool:
        """Whether this process ends the resyncs that it serves as finished rather than partial."""
        return self.resync_state is ResyncState.FINISHED

    def wake(self) -> None:
        """Schedules the sync task, which checks all peers."""
        if not self._sync_scheduled:
            self._sync_scheduled = True
            self.env.call_later(0, self._sync)

    def restart_resync_timeout(self) -> None:
        """Restarts the resync timeout."""
        self._resync_deadline_ms = self.env.now_ms() + RESYNC_TIMEOUT_MS

    def assign_resync(self, peer: Peer) -> None:
        """Chooses `peer` as the one to learn from."""
        self.resync_assigned = peer.learn_assigned = True

    def finish_resync(self, *, complete: bool) -> None:
        """Handles the end of a resync. `complete` is False if the peer reported it as partial."""
        self.resync_assigned = False
        if complete:
            self.resync_state, self.fully_synced = ResyncState.FINISHED, True
        else:
            self.restart_resync_timeout()
            self.wake()

    # --- process_peer_sync

    def _sync(self) -> None:
        self._sync_scheduled = False
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        now_ms = self.env.now_ms()
        if self.is_stopping:
            self._teach_new_process()
            return
        if self._resync_deadline_ms is None:
            self._resync_deadline_ms = now_ms + RESYNC_TIMEOUT_MS
        has_expired = self._resync_deadline_ms <= now_ms
        if (
            self.resync_state is ResyncState.FROM_LOCAL
            and (not self._has_old_process or has_expired)
            and not self.resync_assigned
        ):
            self.resync_state = ResyncState.FROM_REMOTE
            self._resync_deadline_ms = now_ms + RESYNC_TIMEOUT_MS
        wake_ms = [each for peer in self.remotes if (each := self._check_peer(peer, now_ms)) is not None]
        if (
            self.resync_state is ResyncState.FROM_REMOTE
            and not self.resync_assigned
            and self._resync_deadline_ms <= now_ms
        ):
            self.resync_state = ResyncState.FINISHED
        if self.resync_state is not ResyncState.FINISHED and self._resync_deadline_ms > now_ms:
            wake_ms.append(self._resync_deadline_ms)
        if wake_ms:
            self._timer = self.env.call_later(max(min(wake_ms) - now_ms, 1), self._sync)

    def _check_peer(self, peer: Peer, now_ms: int) -> int | None:
        """Connects to a peer, assigns it the resync, pushes updates or sends a heartbeat, as needed. Returns the time
        of the next check, or None."""
        if peer.connection is not None and now_ms - peer.last_received_ms >= PEER_TIMEOUT_MS:
            if peer.status == SUCCESS:
                wait_ms = RECONNECT_MS if peer.is_alive else 50 + int(self.env.random_float() * 2_000)
                peer.reconnect_at_ms = now_ms + wait_ms
            peer.end()
        if peer.connection is None:
            if peer.status == 0 or (peer.status in (CONNECT, CONNECTED, SUCCESS) and peer.reconnect_at_ms <= now_ms):
                peer.connect(now_ms + RECONNECT_MS)
                return now_ms + PEER_TIMEOUT_MS
            return peer.reconnect_at_ms if peer.reconnect_at_ms > now_ms else None
        timeout_at_ms = peer.last_received_ms + PEER_TIMEOUT_MS
        if peer.status != SUCCESS:
            return timeout_at_ms
        if self.resync_state is ResyncState.FROM_REMOTE and not self.resync_assigned and not peer.not_up_to_date:
            self.assign_resync(peer)
            peer.send_messages()
            return timeout_at_ms
        if any(each.last_pushed != each.table.local_update for each in peer.shared):
            peer.heartbeat_due, peer.heartbeat_at_ms = False, now_ms + HEARTBEAT_MS
            peer.send_messages()
        elif peer.heartbeat_at_ms <= now_ms:
            peer.heartbeat_at_ms, peer.heartbeat_due = now_ms + HEARTBEAT_MS, True
            peer.send_messages()
        return min(timeout_at_ms, peer.heartbeat_at_ms)

    # --- soft stop of an old process

    def stop(self, on_teach_complete: Callable[[], None]) -> None:
        """Disconnects from all remote peers and starts to teach the new process."""
        self.is_stopping, self.on_teach_complete = True, on_teach_complete
        for peer in self.remotes:
            peer.end()
        self.wake()

    def _teach_new_process(self) -> None:
        if self.on_teach_complete is None:
            return
        if self.local.teach_complete or self.local.status not in (0, SUCCESS, CONNECTED):
            done, self.on_teach_complete = self.on_teach_complete, None
            done()
        elif self.local.connection is None:
            self.local.connect(0)
        elif self.local.status == SUCCESS:
            self.local.send_messages()
