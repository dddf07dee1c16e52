"""Handles the peers protocol connection of one HAProxy: handshake, heartbeats, updates and full resyncs."""

import asyncio
import logging
import re
import socket
from collections.abc import Callable, Iterable, Mapping
from itertools import chain
from math import inf
from typing import Final, Protocol, cast

from rocinante.agents.haproxy import constants
from rocinante.agents.haproxy.entry_codec import get_entry_layout
from rocinante.agents.haproxy.entry_store import ReplicaEntry
from rocinante.agents.haproxy.metrics import escape_unprintable
from rocinante.agents.haproxy.peer import HaproxyPeer, HaproxyStartupKind
from rocinante.agents.haproxy.protocol import (
    HEARTBEAT,
    RESYNC_CONFIRM,
    RESYNC_FINISHED,
    RESYNC_PARTIAL,
    RESYNC_REQUEST,
    ControlFrame,
    PeersProtocolDecoder,
    PeersProtocolError,
    PushedUpdates,
    TableAnnouncement,
    UpdateAck,
    encode_ack,
)
from rocinante.agents.haproxy.resync_conflicts import PeerTableComparison
from rocinante.agents.haproxy.table_limit_workaround import ROUND_INTERVAL_S, TABLES_PER_SCAN, TableLimitWorkaround
from rocinante.agents.haproxy.tables import TableReplica, TableReplicaRegistry
from rocinante.agents.haproxy.update_sender import UpdateSender
from rocinante.agents.haproxy.writer import StickWriterGroup
from rocinante.stick_tables import StickError

log = logging.getLogger(__name__)
_HANDSHAKE_PREFIX: Final = b"HAProxyS "
_VERSION_PATTERN: Final = re.compile(rb"HAProxyS (\d{1,3})\.(\d{1,3})")
_TLS_HANDSHAKE: Final = b"\x16"
"""First byte that a TLS client sends."""
_STATUS_OK: Final = b"200\n"
_STATUS_BAD_VERSION: Final = b"502\n"


class PeerSessionCallbacks(Protocol):
    """Shared state and event callbacks that a `HaproxySession` needs. `StickReplicator` implements it."""

    tables: TableReplicaRegistry
    writers: StickWriterGroup
    now_s: Callable[[], float]
    sent_count: int
    error_close_count: int

    @property
    def has_all_tables(self) -> bool:
        """Whether the agent has loaded all of the cluster's tables."""

    def now_ms(self) -> int: ...

    def admit_session(
        self, session: HaproxySession, agent_name: str, name: str, process_id: str
    ) -> HaproxyPeer | None: ...

    def reset_peer(self, session: HaproxySession) -> HaproxyPeer: ...

    def on_table_announced(self, session: HaproxySession, announcement: TableAnnouncement) -> None: ...

    def compare_entries(
        self, session: HaproxySession, pushed: PushedUpdates, comparison: PeerTableComparison
    ) -> None: ...

    def on_updates_pushed(self, session: HaproxySession, pushed: PushedUpdates, *, is_resync: bool) -> None: ...

    def on_session_closed(self, session: HaproxySession) -> None: ...


class HaproxySession(asyncio.Protocol):
    """The peers protocol connection of one HAProxy. Runs on the agent's event loop."""

    def __init__(self, owner: PeerSessionCallbacks) -> None:
        self._owner = owner
        self._loop = asyncio.get_running_loop()
        self._handshake_buffer = b""
        self._decoder = PeersProtocolDecoder()
        self.peer: HaproxyPeer | None = None
        self._previously_acked_tables: frozenset[int] = frozenset()
        """HAProxy's IDs of the tables that had acknowledged updates on an earlier connection."""
        self.host = self.address = ""
        self._optional_sender: UpdateSender | None = None
        """Builds the updates for this HAProxy. None until it is served, and after the connection has ended."""
        self._supports_timed_updates = False
        """Whether the HAProxy supports timed updates, which carry the remaining TTL of an entry."""
        self._startup_buffer: bytes | None = None
        """Bytes received while the agent is still loading the cluster's tables, or None if the session is not waiting
        for them."""
        self._writable = self._readable = True
        self._last_received_s = self._last_sent_s = self._last_push_s = self.connected_at_s = self._owner.now_s()
        self._next_resync_request_s = 0.0
        self._is_settled = False
        self.is_receiving_resync = False
        """Whether the HAProxy is currently sending a full resync."""
        self._comparison: PeerTableComparison | None = None
        """Comparison in progress that determines whether the HAProxy has the cluster's tables."""
        self._workaround = TableLimitWorkaround()

    # --- asyncio protocol callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(constants.WRITE_BUFFER_BYTES)
        # Keep the send buffer small, because entries in it cannot be replaced with newer ones.
        if (connection := transport.get_extra_info("socket")) is not None:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, constants.SOCKET_BUFFER_BYTES)
        self.host, port = (transport.get_extra_info("peername") or ("?", 0))[:2]
        self.address = f"{self.host}:{port}"

    def connection_lost(self, _exc: Exception | None) -> None:
        self._owner.on_session_closed(self)
        self._optional_sender = self._startup_buffer = None
        if self.is_receiving_resync:
            self._connected_peer.is_resync_needed = True  # the full resync was interrupted

    def pause_writing(self) -> None:
        self._writable = False

    def resume_writing(self) -> None:
        self._writable = True
        self.send_updates()

    def data_received(self, data: bytes) -> None:
        self._last_received_s = self._owner.now_s()
        try:
            if self.peer is None:
                self._handshake_buffer += data
                data = self._process_handshake()
            if data:
                self._process_data(data)
        except (PeersProtocolError, StickError) as error:
            self.close_with_error(str(error))
            return
        if len(data) >= constants.READ_BUDGET_BYTES and self._readable:
            # Otherwise the event loop keeps reading this connection as long as it has data.
            self._transport.pause_reading()
            self._loop.call_soon(self._resume_reading)

    def _resume_reading(self) -> None:
        if self._readable and not self._transport.is_closing():
            self._transport.resume_reading()

    # --- handshake

    def _process_handshake(self) -> bytes:
        """Parses the handshake and returns the bytes that follow it, or empty bytes while it is incomplete. Raises
        PeersProtocolError if it is invalid."""
        if self._handshake_buffer.startswith(_TLS_HANDSHAKE):
            raise PeersProtocolError(
                "peer uses TLS, which the agent's port does not support: remove `ssl` from the agent's line in `peers`"
            )
        lines = self._handshake_buffer.split(b"\n", 3)
        if (
            not _HANDSHAKE_PREFIX.startswith(self._handshake_buffer[: len(_HANDSHAKE_PREFIX)])
            or sum(map(len, lines[:3])) > constants.HANDSHAKE_BYTES_MAX
        ):
            raise PeersProtocolError("invalid handshake: expected HAProxy's peers protocol")
        if len(lines) < 4:
            return b""
        version = _VERSION_PATTERN.fullmatch(lines[0].rstrip(b"\r"))
        if version is None or version[1] != b"2":
            log.warning("%s: unsupported peers protocol version: %s", self, _decode_handshake_line(lines[0]))
            self._transport.write(_STATUS_BAD_VERSION)
            self._transport.close()
            return b""
        agent_name = _decode_handshake_line(lines[1])
        (name, _, process_id) = _decode_handshake_line(lines[2]).partition(" ")
        if not 0 < len(name.encode()) <= constants.NAME_BYTES_MAX:
            raise PeersProtocolError(
                f"peer name has {len(name.encode())} bytes, expected 1 to {constants.NAME_BYTES_MAX}"
            )
        peer = self._owner.admit_session(self, agent_name, name, process_id)
        if peer is None:
            self._transport.close()
            return b""
        self.peer, self._supports_timed_updates = peer, int(version[2]) > 0
        self._write(_STATUS_OK)
        self._handshake_buffer, self._startup_buffer = b"", b""
        self._start_serving()
        return lines[3]

    def _start_serving(self) -> None:
        """Starts serving the HAProxy if the agent has loaded the cluster's tables."""
        if not self._owner.has_all_tables:
            return
        peer = self._connected_peer
        buffered = self._startup_buffer
        self._startup_buffer = None
        self._optional_sender = UpdateSender(peer, timed=self._supports_timed_updates)
        self._previously_acked_tables = frozenset(peer.acked_updates)
        if self._supports_timed_updates and peer.may_have_restarted:
            self._comparison, self._previously_acked_tables = PeerTableComparison(), frozenset()
        self._workaround.is_affected = peer.has_table_limit_bug
        self._loop.call_later(constants.SETTLE_S, self.send_updates)
        if buffered:
            self.set_reading(enabled=True)
            self.data_received(buffered)

    # --- receiving from HAProxy

    def _process_data(self, data: bytes) -> None:
        if self._startup_buffer is not None:
            self._startup_buffer += data
            if len(self._startup_buffer) > constants.STARTUP_BUFFER_BYTES_MAX:
                self.set_reading(enabled=False)
            return
        for event in self._decoder.feed(data):
            if isinstance(event, PushedUpdates):
                if self._comparison is None and self._workaround.is_duplicate(
                    event, self._connected_peer.acked_updates
                ):
                    event.table.first_update_id = None
                    self.acknowledge(event.table.table_id, event.update_id)
                    continue
                self._last_push_s = self._last_received_s
                if self._comparison is not None:
                    self._compare_tables(self._comparison, event)
                    continue
                if event.table.first_update_id == 1 and event.table.table_id in self._previously_acked_tables:
                    # This is a new process with the same process ID, because the old one would continue its update IDs.
                    self._reset_peer(is_resync_requested=False)
                self._owner.on_updates_pushed(self, event, is_resync=self.is_receiving_resync and bool(event.ttls_ms))
            elif isinstance(event, UpdateAck):
                self.sender.on_ack(event.table_id, event.update_id, self._last_received_s)
            elif isinstance(event, TableAnnouncement):
                self._owner.on_table_announced(self, event)
            else:
                self._handle_control_frame(event)
        if self._decoder.warnings:
            for warning in self._decoder.warnings:
                log.warning("%s: %s", self, escape_unprintable(warning))
            self._decoder.warnings.clear()

    def _compare_tables(self, comparison: PeerTableComparison, event: PushedUpdates) -> None:
        """Feeds pushed updates into the comparison of the HAProxy's tables with the cluster's, and requests a full
        resync from the HAProxy if that has not been done yet."""
        if comparison.requested_at_s is None:
            self._request_resync()
        if self.is_receiving_resync and event.ttls_ms:
            comparison.on_resync_progress(event.table, self._last_received_s)
            self._owner.compare_entries(self, event, comparison)
        else:
            acked_updates = self._connected_peer.acked_updates if self._connected_peer.is_synchronized else {}
            comparison.defer_updates(event, acked_updates.get(event.table.table_id))
        if comparison.is_deferral_buffer_full:
            self._finish_comparison()

    def _request_resync(self) -> None:
        """Requests a full resync from the HAProxy."""
        self.is_receiving_resync, self._connected_peer.is_resync_needed = True, False
        if self._comparison is not None:
            self._comparison.requested_at_s = self._owner.now_s()
        self._write(RESYNC_REQUEST)

    def _finish_comparison(self) -> None:
        """Ends the comparison of the HAProxy's tables with the cluster's, applies its result to the peer, and processes
        the updates that it held back."""
        if (comparison := self._comparison) is None:
            return
        self._comparison = None
        if not comparison.is_synchronized and any(replica.entries for replica in self._get_replicas()):
            self._reset_peer(is_resync_requested=False)
        else:
            self._connected_peer.verified_at_s = -inf if comparison.continues_update_ids else self._last_received_s
            if self._connected_peer.startup_kind is HaproxyStartupKind.RESTARTED:
                self._connected_peer.startup_kind = HaproxyStartupKind.UNKNOWN
        self._connected_peer.is_resync_needed = self._connected_peer.may_have_restarted = False
        for replica, stale_entries in comparison.stale_entries.items():
            progress = self._connected_peer.progress[replica]
            progress.stale_entries, progress.stale_until_change = stale_entries, replica.change
        for pushed in chain.from_iterable(comparison.deferred_updates.values()):
            self._owner.on_updates_pushed(self, pushed, is_resync=False)
        for pushed in comparison.held_updates:
            self._owner.on_updates_pushed(self, pushed, is_resync=True)
        self._loop.call_soon(self.send_updates)

    def _handle_control_frame(self, event: ControlFrame) -> None:
        if event.frame == RESYNC_REQUEST:
            self._comparison = None
            self._reset_peer(is_resync_requested=True)
            self.send_updates()
        elif event.frame in (RESYNC_FINISHED, RESYNC_PARTIAL):
            if self._comparison is not None:
                self._comparison.on_resync_finished()
            self._finish_comparison()
            self.is_receiving_resync = self._connected_peer.has_table_limit_bug = self._workaround.is_affected = False
            self._write(RESYNC_CONFIRM)
            self._connected_peer.is_receiving_from_peers = event.frame == RESYNC_PARTIAL
            if event.frame == RESYNC_PARTIAL:
                self._connected_peer.is_resync_needed = True
                self._next_resync_request_s = self._last_received_s + constants.RESYNC_RETRY_DELAY_S
            else:  # in a reload, the old process may have sent outdated sums
                for replica in self._owner.tables.sum_replicas:
                    self.sender.resend_entries(replica, replica.entries)
                self.send_updates()
        elif event.frame == RESYNC_CONFIRM:
            self._connected_peer.has_table_limit_bug = self._workaround.is_affected = False
            self._on_resync_confirmed()

    def _on_resync_confirmed(self) -> None:
        """Handles the HAProxy's confirmation that the agent's full resync has ended."""
        if self.sender.on_resync_confirmed(self._last_received_s):
            self._connected_peer.resync_completed_s = self._last_received_s

    def _reset_peer(self, *, is_resync_requested: bool) -> None:
        self._previously_acked_tables, self._is_settled = frozenset(), is_resync_requested or self._is_settled
        self.peer = self._owner.reset_peer(self)
        self.sender.restart_full_sync(self.peer, is_requested=is_resync_requested)

    def resend_entries(self, replica: TableReplica, keys: Iterable[bytes]) -> None:
        """Resends the cluster's entries for `keys`, because they override the HAProxy's conflicting entries."""
        if self._optional_sender is not None:
            self._optional_sender.resend_entries(replica, keys)
            self._connected_peer.progress[replica].corrected_keys.update(keys)

    # --- sending to HAProxy

    def acknowledge(self, table_id: int, update_id: int) -> None:
        """Acknowledges an update to the HAProxy after the cluster has committed it."""
        if self._optional_sender is not None:
            self._connected_peer.acked_updates[table_id] = update_id
            self._write(encode_ack(table_id, update_id))

    def send_updates(self) -> None:
        """Sends all pending changes to the HAProxy, as fast as it reads them."""
        if self._startup_buffer is not None:
            self._start_serving()
        if self._optional_sender is None or not self._writable or not self._has_pushed_backlog():
            return
        if self._comparison is not None:  # the HAProxy would include these updates in its full resync
            if self._comparison.requested_at_s is None:
                self._request_resync()
            return
        replicas = self._get_replicas()
        previous_count = self._optional_sender.sent_count
        while self._writable and (data := self._optional_sender.build_next_chunk(replicas, self._owner.now_ms())):
            self._write(data)
        self._owner.sent_count += self._optional_sender.sent_count - previous_count

    def send_uncommitted(self, replica: TableReplica, entries: Mapping[bytes, ReplicaEntry]) -> bool:
        """Sends uncommitted entries if no other updates are queued for the HAProxy. Returns whether any were sent."""
        if (
            self._optional_sender is None
            or not self._writable
            or self._comparison is not None
            or not self._has_pushed_backlog()
        ):
            return False
        data = self._optional_sender.build_uncommitted_frames(replica, entries, self._owner.now_ms())
        if data:
            self._write(data)
        return bool(data)

    def _has_acked_all_tables(self) -> bool:
        """Returns whether the HAProxy has acknowledged the cluster's entries in every table that it has announced."""
        progress, names = self._connected_peer.progress, self._get_table_names()
        return bool(names) and all(
            progress[replica].change or not replica.change or replica.table.name not in names
            for replica in self._get_replicas()
        )

    def _get_table_names(self) -> set[str]:
        """Returns the names of the tables that the HAProxy has announced."""
        return {announced.table.name for announced in self._decoder.tables.values()}

    def list_tables_with_servers(self) -> set[str]:
        """Returns the names of the announced tables whose entries name a server."""
        return {
            item.table.name for item in self._decoder.tables.values() if get_entry_layout(item.table).has_server_name
        }

    def _get_replicas(self) -> list[TableReplica]:
        """Returns the table replicas that are sent to this HAProxy."""
        return self._owner.tables.get_replicas_for_peer(self._connected_peer)

    def _has_pushed_backlog(self) -> bool:
        """Returns whether the HAProxy has finished pushing the changes that it made while it was disconnected.

        HAProxy pushes the current state of an entry. If it received the cluster's entries first, it would push those
        instead of its own."""
        if not self._is_settled:
            now_s = self._owner.now_s()
            self._is_settled = (
                now_s - max(self.connected_at_s, self._last_push_s) >= constants.SETTLE_S
                or now_s - self.connected_at_s >= constants.SETTLE_MAX_S
            )
        return self._is_settled

    def set_reading(self, *, enabled: bool) -> None:
        """Pauses or resumes reading from the HAProxy."""
        if enabled == self._readable or self._transport.is_closing():
            return
        self._readable = enabled
        self._last_received_s = self._owner.now_s()
        (self._transport.resume_reading if enabled else self._transport.pause_reading)()

    def check_timers(self, now_s: float, loop_delay_s: float) -> None:
        """Runs the periodic checks of the session: closes an unresponsive connection, sends heartbeats, and requests a
        full resync from a new HAProxy.

        `loop_delay_s` is the time for which the agent was too busy to read."""
        self._last_received_s += loop_delay_s
        if not self._is_settled:
            self.send_updates()
        if self.peer is None:
            if now_s - self.connected_at_s > constants.HANDSHAKE_TIMEOUT_S:
                self.close_with_error("handshake timed out")
        elif now_s - self._last_received_s > constants.RECEIVE_TIMEOUT_S and self._readable:
            self.close_with_error(
                f"no data received for {constants.RECEIVE_TIMEOUT_S:.0f} s"
                if self._writable
                else "peer stopped reading"
            )
        elif self._connected_peer.is_resync_needed and self._may_request_resync(now_s):
            self._request_resync()
        elif now_s - self._last_sent_s > constants.HEARTBEAT_INTERVAL_S:
            self._write(HEARTBEAT)
        if self._optional_sender is not None:
            self._connected_peer.has_all_tables = self._connected_peer.has_all_tables or self._has_acked_all_tables()
            self._apply_table_limit_workaround(now_s)
        if (comparison := self._comparison) is not None:
            comparison.last_received_s += loop_delay_s
            if (
                now_s - max(comparison.requested_at_s or now_s, comparison.last_received_s)
                > constants.RESYNC_IDLE_TIMEOUT_S
            ):
                self._finish_comparison()

    def _apply_table_limit_workaround(self, now_s: float) -> None:
        """Applies the workaround for a HAProxy that has stopped pushing updates because it has too many tables (see
        `table_limit_workaround.py`)."""
        workaround, peer = self._workaround, self._connected_peer
        exceeds_table_limit = max(self._decoder.tables, default=0) > TABLES_PER_SCAN
        is_unconfirmed = self.sender.is_resync_unconfirmed
        if workaround.check_stalled(
            now_s, is_response_pending=self.is_receiving_resync or is_unconfirmed, last_push_s=self._last_push_s
        ):
            # HAProxy announces all of its tables in a full resync.
            workaround.is_affected = workaround.is_affected or is_unconfirmed or exceeds_table_limit
        is_due = workaround.is_round_due(now_s, self._owner.writers.pending_count, is_resync=self.is_receiving_resync)
        if not is_due or not self._writable or self._owner.writers.is_cluster_unavailable:
            return
        self._write(workaround.build_frames(now_s, peer.acked_updates, is_resync=self.is_receiving_resync))
        self.is_receiving_resync = False
        self._finish_comparison()
        if exceeds_table_limit:
            self._on_resync_confirmed()  # a HAProxy with this bug never sends the confirmation
        if exceeds_table_limit and not peer.has_table_limit_bug:
            peer.has_table_limit_bug = True
            log.warning(
                "%s: because of a HAProxy bug, this instance does not push all updates when it has more than %d "
                "tables. The agent works around it, which delays updates by up to %.1f s. To avoid the bug, set "
                "`tune.peers.max-updates-at-once 10000` in `global` or use a HAProxy release from after October 2023",
                self,
                TABLES_PER_SCAN,
                ROUND_INTERVAL_S,
            )

    def _may_request_resync(self, now_s: float) -> bool:
        """Returns whether the agent may request a full resync now. It must not do so during its own full resync, and
        avoids it while the HAProxy is pushing updates, because the push would restart."""
        if (
            self._optional_sender is None
            or not self._supports_timed_updates
            or self.is_receiving_resync
            or self._optional_sender.is_resync_in_progress
        ):
            return False
        if now_s < self._next_resync_request_s:
            return False
        if now_s - self._last_push_s > constants.RESYNC_AFTER_IDLE_S and not self._owner.writers.pending_count:
            return True
        # A pending entry may be newer than its version in the full resync, which would be written first.
        return (
            now_s - self.connected_at_s > constants.RESYNC_DELAY_MAX_S
            and not self._owner.writers.is_cluster_unavailable
        )

    def is_superseded_by(self, peer: HaproxyPeer) -> bool:
        """Returns whether the HAProxy has abandoned this connection without closing it and opened a new one as `peer`.
        A HAProxy with several `peers` sections uses several connections concurrently."""
        is_same = self.peer is not None and self.peer.writer_name == peer.writer_name
        return is_same and self._readable and self._owner.now_s() - self._last_received_s > constants.ABANDONED_AFTER_S

    def get_abandoned_time(self, last_tick_s: float) -> float | None:
        """Returns the time since which the HAProxy is considered disconnected because its network or host failed
        without closing the connection, or None if it may still be running.

        `last_tick_s` is the last time at which the agent was able to read."""
        return (
            self._last_received_s + constants.ABANDONED_AFTER_S
            if self._readable and last_tick_s - self._last_received_s > constants.ABANDONED_AFTER_S
            else None
        )

    def is_different_haproxy(self, other: HaproxySession) -> bool:
        """Returns whether another session with the same peer name belongs to a different HAProxy. Each table belongs to
        one `peers` section, so the connections of one HAProxy have no table in common."""
        return (
            self._connected_peer.writer_name != other._connected_peer.writer_name
            or not self._get_table_names().isdisjoint(other._get_table_names())
        )

    def close_with_error(self, reason: str) -> None:
        """Logs the reason together with the HAProxy's name and closes the connection."""
        self._owner.error_close_count += 1
        log.warning("%s: %s; closing the connection", self, escape_unprintable(reason))
        self.close()

    def close(self) -> None:
        """Closes the connection without a response. HAProxy then reconnects after a few seconds, which it would not do
        after a rejection."""
        self._optional_sender = self._startup_buffer = None
        self._transport.abort()

    def _write(self, data: bytes) -> None:
        self._last_sent_s = self._owner.now_s()
        self._transport.write(data)

    @property
    def sender(self) -> UpdateSender:
        assert self._optional_sender is not None
        return self._optional_sender

    @property
    def _connected_peer(self) -> HaproxyPeer:
        assert self.peer is not None
        return self.peer

    def __str__(self) -> str:
        return f"{self.peer.name} ({self.address})" if self.peer is not None else self.address


def _decode_handshake_line(line: bytes) -> str:
    """Decodes a handshake line to printable text, even if it is not valid UTF-8."""
    return escape_unprintable(line.rstrip(b"\r").decode(errors="backslashreplace"))
