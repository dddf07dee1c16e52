"""Handles the peers protocol connection of one HAProxy: handshake, heartbeats, updates and full resyncs."""

from __future__ import annotations

import asyncio
import logging
import re
import socket
from collections.abc import Callable, Iterable, Mapping
from itertools import chain
from math import inf
from typing import Final, Protocol, cast

from rocinante.agents.haproxy import bounds
from rocinante.agents.haproxy.metrics import printable
from rocinante.agents.haproxy.peer import Peer, Start
from rocinante.agents.haproxy.protocol import (
    CONFIRM,
    FINISHED,
    HEARTBEAT,
    PARTIAL,
    RESYNC,
    Ack,
    Announced,
    Control,
    FrameError,
    Pushed,
    Receiver,
    ack,
)
from rocinante.agents.haproxy.resync_conflicts import Meeting
from rocinante.agents.haproxy.table_limit_workaround import AGAIN_S, TABLES_AT_ONCE, ManyTables
from rocinante.agents.haproxy.tables import Entry, TableCopy, Tables
from rocinante.agents.haproxy.update_sender import Teacher
from rocinante.agents.haproxy.writer import Writers
from rocinante.sticks import StickError

log = logging.getLogger(__name__)
_BEGINS: Final = b"HAProxyS "
_VERSION: Final = re.compile(rb"HAProxyS (\d{1,3})\.(\d{1,3})")
_TLS_HANDSHAKE: Final = b"\x16"
"""First byte that a TLS client sends."""
_WELCOME: Final = b"200\n"
_BAD_VERSION: Final = b"502\n"


class SessionOwner(Protocol):
    """Shared state and event callbacks that a `HaproxySession` needs. `StickReplicator` implements it."""

    tables: Tables
    writers: Writers
    now_s: Callable[[], float]
    taught: int
    ended_for_a_reason: int

    @property
    def is_whole(self) -> bool:
        """Whether the agent has loaded all of the cluster's tables."""

    def now_ms(self) -> int: ...

    def admits(self, session: Session, called: str, name: str, process: str) -> Peer | None: ...

    def begins_empty(self, session: Session) -> Peer: ...

    def announced(self, session: Session, announced: Announced) -> None: ...

    def compare(self, session: Session, pushed: Pushed, meeting: Meeting) -> None: ...

    def pushed(self, session: Session, pushed: Pushed, *, is_resync: bool) -> None: ...

    def ended(self, session: Session) -> None: ...


class Session(asyncio.Protocol):
    """The peers protocol connection of one HAProxy. Runs on the agent's event loop."""

    def __init__(self, exchange: SessionOwner) -> None:
        self._exchange = exchange
        self._loop = asyncio.get_running_loop()
        self._hello = b""
        self._receiver = Receiver()
        self.peer: Peer | None = None
        self._safe_before: frozenset[int] = frozenset()
        """HAProxy's IDs of the tables that had acknowledged updates on an earlier connection."""
        self.host = self.address = ""
        self._teacher: Teacher | None = None
        """Builds the updates for this HAProxy. None until it is served, and after the connection has ended."""
        self._is_timed = False
        """Whether the HAProxy supports timed updates, which carry the remaining TTL of an entry."""
        self._early: bytes | None = None
        """Bytes received while the agent is still loading the cluster's tables, or None if the session is not waiting
        for them."""
        self._writable = self._readable = True
        self._heard_s = self._sent_s = self._pushed_s = self.began_s = self._exchange.now_s()
        self._ask_from_s = 0.0
        self._is_settled = False
        self.sends_all = False
        """Whether the HAProxy is currently sending a full resync."""
        self._meeting: Meeting | None = None
        """Comparison in progress that determines whether the HAProxy has the cluster's tables."""
        self._many_tables = ManyTables()

    # --- asyncio protocol callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)
        self._transport.set_write_buffer_limits(bounds.SEND_BYTES)
        # Keep the send buffer small, because entries in it cannot be replaced with newer ones.
        if (connection := transport.get_extra_info("socket")) is not None:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, bounds.SOCKET_BYTES)
        self.host, port = (transport.get_extra_info("peername") or ("?", 0))[:2]
        self.address = f"{self.host}:{port}"

    def connection_lost(self, _exc: Exception | None) -> None:
        self._exchange.ended(self)
        self._teacher = self._early = None
        if self.sends_all:
            self._known.must_ask = True  # the full resync was interrupted

    def pause_writing(self) -> None:
        self._writable = False

    def resume_writing(self) -> None:
        self._writable = True
        self.teach()

    def data_received(self, data: bytes) -> None:
        self._heard_s = self._exchange.now_s()
        try:
            if self.peer is None:
                self._hello += data
                data = self._greet()
            if data:
                self._take(data)
        except (FrameError, StickError) as error:
            self.end(str(error))
            return
        if len(data) >= bounds.TURN_BYTES and self._readable:
            self._transport.pause_reading()  # otherwise the event loop keeps reading this connection as long as it has data
            self._loop.call_soon(self._read_on)

    def _read_on(self) -> None:
        if self._readable and not self._transport.is_closing():
            self._transport.resume_reading()

    # --- handshake

    def _greet(self) -> bytes:
        """Parses the handshake and returns the bytes that follow it, or empty bytes while it is incomplete. Raises
        PeersProtocolError if it is invalid."""
        if self._hello.startswith(_TLS_HANDSHAKE):
            raise FrameError("peer uses TLS, which the agent's port does not support: remove `ssl` from the agent's line in `peers`")
        lines = self._hello.split(b"\n", 3)
        if not _BEGINS.startswith(self._hello[: len(_BEGINS)]) or sum(map(len, lines[:3])) > bounds.HELLO_BYTES_MAX:
            raise FrameError("invalid handshake: expected HAProxy's peers protocol")
        if len(lines) < 4:
            return b""
        version = _VERSION.fullmatch(lines[0].rstrip(b"\r"))
        if version is None or version[1] != b"2":
            log.warning("%s: unsupported peers protocol version: %s", self, _shown(lines[0]))
            self._transport.write(_BAD_VERSION)
            self._transport.close()
            return b""
        called, (name, _, process) = _shown(lines[1]), _shown(lines[2]).partition(" ")
        if not 0 < len(name.encode()) <= bounds.NAME_BYTES_MAX:
            raise FrameError(f"peer name has {len(name.encode())} bytes, expected 1 to {bounds.NAME_BYTES_MAX}")
        peer = self._exchange.admits(self, called, name, process)
        if peer is None:
            self._transport.close()
            return b""
        self.peer, self._is_timed = peer, int(version[2]) > 0
        self._write(_WELCOME)
        self._hello, self._early = b"", b""
        self._begin()
        return lines[3]

    def _begin(self) -> None:
        """Starts serving the HAProxy if the agent has loaded the cluster's tables."""
        if not self._exchange.is_whole:
            return
        peer, early, self._early = self._known, self._early, None
        self._teacher, self._safe_before = Teacher(peer, timed=self._is_timed), frozenset(peer.safe)
        if self._is_timed and peer.may_have_restarted:
            self._meeting, self._safe_before = Meeting(), frozenset()
        self._many_tables.gets_stuck = peer.gets_stuck
        self._loop.call_later(bounds.SETTLE_S, self.teach)
        if early:
            self.read(on=True)
            self.data_received(early)

    # --- receiving from HAProxy

    def _take(self, data: bytes) -> None:
        if self._early is not None:
            self._early += data
            if len(self._early) > bounds.EARLY_BYTES_MAX:
                self.read(on=False)
            return
        for event in self._receiver.feed(data):
            if isinstance(event, Pushed):
                if self._meeting is None and self._many_tables.is_repeat(event, self._known.safe):
                    event.table.first = None
                    self.acknowledge(event.table.number, event.update)
                    continue
                self._pushed_s = self._heard_s
                if self._meeting is not None:
                    self._compare_tables(self._meeting, event)
                    continue
                if event.table.first == 1 and event.table.number in self._safe_before:
                    # This is a new process with the same process ID, because the old one would continue its update IDs.
                    self._begin_empty(has_asked=False)
                self._exchange.pushed(self, event, is_resync=self.sends_all and bool(event.left_ms))
            elif isinstance(event, Ack):
                self.taught.acknowledged(event.table, event.update, self._heard_s)
            elif isinstance(event, Announced):
                self._exchange.announced(self, event)
            else:
                self._control(event)
        if self._receiver.problems:
            for problem in self._receiver.problems:
                log.warning("%s: %s", self, printable(problem))
            self._receiver.problems.clear()

    def _compare_tables(self, meeting: Meeting, event: Pushed) -> None:
        """Feeds pushed updates into the table comparison, and requests a full resync from the HAProxy if that has not
        been done yet."""
        if meeting.asked_s is None:
            self._request_resync()
        if self.sends_all and event.left_ms:
            meeting.answers(event.table, self._heard_s)
            self._exchange.compare(self, event, meeting)
        else:
            safe = self._known.safe if self._known.knows_tables else {}
            meeting.wait(event, safe.get(event.table.number))
        if meeting.is_full:
            self._end_meeting()

    def _request_resync(self) -> None:
        """Requests a full resync from the HAProxy."""
        self.sends_all, self._known.must_ask = True, False
        if self._meeting is not None:
            self._meeting.asked_s = self._exchange.now_s()
        self._write(RESYNC)

    def _end_meeting(self) -> None:
        """Ends the table comparison, applies its result to the peer, and processes the updates that it held back."""
        if (meeting := self._meeting) is None:
            return
        self._meeting = None
        if not meeting.is_known and any(copy.entries for copy in self._copies()):
            self._begin_empty(has_asked=False)
        else:
            self._known.compared_s = -inf if meeting.goes_on else self._heard_s
            if self._known.start is Start.EMPTY:
                self._known.start = Start.UNKNOWN
        self._known.must_ask = self._known.may_have_restarted = False
        for copy, older in meeting.behind.items():
            seen = self._known.seen[copy]
            seen.older, seen.older_until = older, copy.change
        for pushed in chain.from_iterable(meeting.early.values()):
            self._exchange.pushed(self, pushed, is_resync=False)
        for pushed in meeting.held:
            self._exchange.pushed(self, pushed, is_resync=True)
        self._loop.call_soon(self.teach)

    def _control(self, event: Control) -> None:
        if event.frame == RESYNC:
            self._meeting = None
            self._begin_empty(has_asked=True)
            self.teach()
        elif event.frame in (FINISHED, PARTIAL):
            if self._meeting is not None:
                self._meeting.is_answered()
            self._end_meeting()
            self.sends_all = self._known.gets_stuck = self._many_tables.gets_stuck = False
            self._write(CONFIRM)
            self._known.is_learning = event.frame == PARTIAL
            if event.frame == PARTIAL:
                self._known.must_ask, self._ask_from_s = True, self._heard_s + bounds.ASK_AGAIN_S
            else:  # in a reload, the old process may have sent outdated sums
                for copy in self._exchange.tables.made:
                    self.taught.tell_again(copy, copy.entries)
                self.teach()
        elif event.frame == CONFIRM:
            self._known.gets_stuck = self._many_tables.gets_stuck = False
            self._end_resync()

    def _end_resync(self) -> None:
        """Handles the HAProxy's confirmation that the agent's full resync has ended."""
        if self.taught.confirmed(self._heard_s):
            self._known.had_all_s = self._heard_s

    def _begin_empty(self, *, has_asked: bool) -> None:
        self._safe_before, self._is_settled = frozenset(), has_asked or self._is_settled
        self.peer = self._exchange.begins_empty(self)
        self.taught.teach_all(self.peer, is_asked=has_asked)

    def tell_again(self, copy: TableCopy, keys: Iterable[bytes]) -> None:
        """Resends the cluster's entries for `keys`, because they override the HAProxy's conflicting entries."""
        if self._teacher is not None:
            self._teacher.tell_again(copy, keys)
            self._known.seen[copy].corrected.update(keys)

    # --- sending to HAProxy

    def acknowledge(self, table: int, update: int) -> None:
        """Acknowledges an update to the HAProxy after the cluster has committed it."""
        if self._teacher is not None:
            self._known.safe[table] = update
            self._write(ack(table, update))

    def teach(self) -> None:
        """Sends all pending changes to the HAProxy, as fast as it reads them."""
        if self._early is not None:
            self._begin()
        if self._teacher is None or not self._writable or not self._has_settled():
            return
        if self._meeting is not None:  # the HAProxy would include these updates in its full resync
            if self._meeting.asked_s is None:
                self._request_resync()
            return
        copies = self._copies()
        before = self._teacher.taught
        while self._writable and (data := self._teacher.next(copies, self._exchange.now_ms())):
            self._write(data)
        self._exchange.taught += self._teacher.taught - before

    def teach_early(self, copy: TableCopy, entries: Mapping[bytes, Entry]) -> bool:
        """Sends uncommitted entries if no other updates are queued for the HAProxy. Returns whether any were sent."""
        if self._teacher is None or not self._writable or self._meeting is not None or not self._has_settled():
            return False
        data = self._teacher.early(copy, entries, self._exchange.now_ms())
        if data:
            self._write(data)
        return bool(data)

    def _has_all(self) -> bool:
        """Returns whether the HAProxy has acknowledged the cluster's entries in every table that it has announced."""
        seen, names = self._known.seen, self._names()
        return bool(names) and all(
            seen[copy].change or not copy.change or copy.table.name not in names for copy in self._copies()
        )

    def _names(self) -> set[str]:
        """Returns the names of the tables that the HAProxy has announced."""
        return {each.table.name for each in self._receiver.tables.values()}

    def _copies(self) -> list[TableCopy]:
        """Returns the table replicas that are sent to this HAProxy."""
        return self._exchange.tables.copies_for(self._known)

    def _has_settled(self) -> bool:
        """Returns whether the HAProxy has finished pushing the changes that it made while it was disconnected.

        HAProxy pushes the current state of an entry. If it received the cluster's entries first, it would push those
        instead of its own."""
        if not self._is_settled:
            now_s = self._exchange.now_s()
            self._is_settled = (
                now_s - max(self.began_s, self._pushed_s) >= bounds.SETTLE_S
                or now_s - self.began_s >= bounds.SETTLE_MAX_S
            )
        return self._is_settled

    def read(self, *, on: bool) -> None:
        """Pauses or resumes reading from the HAProxy."""
        if on == self._readable or self._transport.is_closing():
            return
        self._readable = on
        self._heard_s = self._exchange.now_s()
        (self._transport.resume_reading if on else self._transport.pause_reading)()

    def look(self, now_s: float, late_s: float) -> None:
        """Runs the periodic checks of the session: closes an unresponsive connection, sends heartbeats, and requests a
        full resync from a new HAProxy.

        `loop_delay_s` is the time for which the agent was too busy to read."""
        self._heard_s += late_s
        if not self._is_settled:
            self.teach()
        if self.peer is None:
            if now_s - self.began_s > bounds.HELLO_S:
                self.end("handshake timed out")
        elif now_s - self._heard_s > bounds.SILENCE_S and self._readable:
            self.end(f"no data received for {bounds.SILENCE_S:.0f} s" if self._writable else "peer stopped reading")
        elif self._known.must_ask and self._may_request_resync(now_s):
            self._request_resync()
        elif now_s - self._sent_s > bounds.HEARTBEAT_S:
            self._write(HEARTBEAT)
        if self._teacher is not None:
            self._known.is_taught = self._known.is_taught or self._has_all()
            self._work_around_many_tables(now_s)
        if (meeting := self._meeting) is not None:
            meeting.heard_s += late_s
            if now_s - max(meeting.asked_s or now_s, meeting.heard_s) > bounds.ANSWER_S:
                self._end_meeting()

    def _work_around_many_tables(self, now_s: float) -> None:
        """Applies the workaround for a HAProxy that has stopped pushing updates because it has too many tables (see
        `table_limit_workaround.py`)."""
        many_tables, peer = self._many_tables, self._known
        has_many = max(self._receiver.tables, default=0) > TABLES_AT_ONCE
        is_unconfirmed = self.taught.is_unconfirmed
        if many_tables.note(now_s, owes=self.sends_all or is_unconfirmed, said_s=self._pushed_s):
            # HAProxy announces all of its tables in a full resync.
            many_tables.gets_stuck = many_tables.gets_stuck or is_unconfirmed or has_many
        is_due = many_tables.is_due(now_s, self._exchange.writers.waiting, is_resync=self.sends_all)
        if not is_due or not self._writable or self._exchange.writers.is_away:
            return
        self._write(many_tables.help(now_s, peer.safe, is_resync=self.sends_all))
        self.sends_all = False
        self._end_meeting()
        if has_many:
            self._end_resync()  # a HAProxy with this bug never sends the confirmation
        if has_many and not peer.gets_stuck:
            peer.gets_stuck = True
            log.warning(
                "%s: because of a HAProxy bug, this instance does not push all updates when it has more than %d tables. The agent works around it, which delays updates by up to %.1f s. To avoid the bug, set `tune.peers.max-updates-at-once 10000` in `global` or use a HAProxy release from after October 2023",
                self,
                TABLES_AT_ONCE,
                AGAIN_S,
            )

    def _may_request_resync(self, now_s: float) -> bool:
        """Returns whether the agent may request a full resync now. It must not do so during its own full resync, and
        avoids it while the HAProxy is pushing updates, because the push would restart."""
        if self._teacher is None or not self._is_timed or self.sends_all or self._teacher.is_asked:
            return False
        if now_s < self._ask_from_s:
            return False
        if now_s - self._pushed_s > bounds.ASK_S and not self._exchange.writers.waiting:
            return True
        # A pending entry may be newer than its version in the full resync, which would be written first.
        return now_s - self.began_s > bounds.ASK_BUSY_S and not self._exchange.writers.is_away

    def is_left_by(self, peer: Peer) -> bool:
        """Returns whether the HAProxy has abandoned this connection without closing it and opened a new one as `peer`.
        A HAProxy with several `peers` sections uses several connections concurrently."""
        is_same = self.peer is not None and self.peer.writer == peer.writer
        return is_same and self._readable and self._exchange.now_s() - self._heard_s > bounds.LEFT_S

    def silent_from(self, ticked_s: float) -> float | None:
        """Returns the time since which the HAProxy is considered disconnected because its network or host failed
        without closing the connection, or None if it may still be running.

        `last_tick_s` is the last time at which the agent was able to read."""
        return self._heard_s + bounds.LEFT_S if self._readable and ticked_s - self._heard_s > bounds.LEFT_S else None

    def is_of_another(self, other: Session) -> bool:
        """Returns whether another session with the same peer name belongs to a different HAProxy. Each table belongs to
        one `peers` section, so the connections of one HAProxy have no table in common."""
        return self._known.writer != other._known.writer or not self._names().isdisjoint(other._names())

    def end(self, why: str) -> None:
        """Logs the reason together with the HAProxy's name and closes the connection."""
        self._exchange.ended_for_a_reason += 1
        log.warning("%s: %s; closing the connection", self, printable(why))
        self.close()

    def close(self) -> None:
        """Closes the connection without a response. HAProxy then reconnects after a few seconds, which it would not do
        after a rejection."""
        self._teacher = self._early = None
        self._transport.abort()

    def _write(self, data: bytes) -> None:
        self._sent_s = self._exchange.now_s()
        self._transport.write(data)

    @property
    def taught(self) -> Teacher:
        assert self._teacher is not None
        return self._teacher

    @property
    def _known(self) -> Peer:
        assert self.peer is not None
        return self.peer

    def __str__(self) -> str:
        return f"{self.peer.name} ({self.address})" if self.peer is not None else self.address


def _shown(line: bytes) -> str:
    """Decodes a handshake line to printable text, even if it is not valid UTF-8."""
    return printable(line.rstrip(b"\r").decode(errors="backslashreplace"))
