"""The outgoing connections from this node to its peers. Each peer has two channels and at most one snapshot transfer.

`send` never blocks. It queues the message on the appropriate channel, or reports that it was dropped. Appends,
forwarded requests and their responses use the append channel. Heartbeats, votes and other small, urgent messages use
the heartbeat channel."""

from __future__ import annotations

import asyncio
import logging
import math
import threading
from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from rocinante import limits
from rocinante.errors import StorageError
from rocinante.net.dial import CallFailed, Dial, dial
from rocinante.net.tokens import Keyring, bearer_metadata
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.types import Message, MessageType
from rocinante.runtime_env import REAL, Surroundings
from rocinante.server.interfaces import Member
from rocinante.server.peers import bounds
from rocinante.server.peers.channel import KEEPALIVE, Channel, Outbox
from rocinante.server.peers.codec import Encoded, encode_config, encode_frame, encode_message
from rocinante.storage.types import SnapshotFile, SnapshotReader
from rocinante.version import PROTOCOL_VERSION

logger = logging.getLogger(__name__)

INSTALL: Final = "/rocinante.v1.Peer/InstallSnapshot"
_APPEND_CHANNEL: Final = frozenset({MessageType.APPEND, MessageType.APPEND_RESPONSE})


class ReportTimer:
    """Tracks whether a peer's last status report is too old to be trusted.

    Peers send a report every second. With packet loss or a stalled thread, other messages may arrive while reports do
    not. The first reports after such a gap may have been buffered in the connection, so only a later one counts as
    fresh."""

    def __init__(self) -> None:
        self._arrived_at: float | None = None
        self._resumed_at = -math.inf

    def arrived(self, now: float) -> None:
        if self._is_silent(now):
            self._resumed_at = now
        self._arrived_at = now

    def is_overdue(self, now: float) -> bool:
        is_backlog = self._arrived_at is not None and self._arrived_at - self._resumed_at < bounds.REPORT_BACKLOG_S
        return is_backlog or self._is_silent(now)

    def _is_silent(self, now: float) -> bool:
        return self._arrived_at is not None and (now - self._arrived_at) * 1000 > bounds.PEER_FRESH_MS


@dataclass(slots=True)
class _Link:
    member: Member
    append: Channel
    heartbeat: Channel
    heard_at: float = 0.0
    report_timer: ReportTimer = field(default_factory=ReportTimer)
    """Detects stale status reports. `last_contact_at` is the monotonic time of the last batch from the peer, or 0 if
    there was none."""
    info: pb.NodeInfo | None = None
    lag: int = 0
    transfer: SnapshotTransfer | None = None
    channels: tuple[Channel, ...] = field(default=())


class Transport:
    """Manages the channels and snapshot transfers to all peers, and tracks each peer's last contact and status report.

    Mutating methods and callbacks run on the driver's event loop. `max_cluster_version` is the newest cluster version
    that this node supports."""

    def __init__(
        self,
        *,
        cluster_id: int,
        own: Member,
        rules: int,
        keyring: Keyring | None = None,
        dial: Dial = dial,
        around: Surroundings = REAL,
    ) -> None:
        self._cluster_id = cluster_id
        self._own, self._rules = own, rules
        self._node_id = own.id
        self.on_change: Callable[[], None] = lambda: None
        """A callback for when a channel connects or disconnects."""
        self.on_gone: Callable[[int], None] = lambda _peer: None
        """A callback that receives the ID of a peer whose process has exited, so that its host refuses connections."""
        self.on_stranger: Callable[[int, int], None] = lambda _peer, _index: None
        """A callback for when a peer rejects this node as a non-member. It receives the peer's ID and the log index on
        which the rejection is based."""
        self.election_ms: Callable[[], int] = lambda: 0
        """Returns the configured election timeout, which operators scale to the round-trip time between nodes."""
        self._keyring = keyring or Keyring()
        self._dial = dial
        self._monotonic = around.monotonic
        self._protocol_version = PROTOCOL_VERSION
        self._lock = threading.Lock()
        self._links: dict[int, _Link] = {}
        self._paused = False
        self.unsent = 0

    def add(self, member: Member) -> None:
        """Opens the channels to a peer. Has no effect if the peer is already known at the same address."""
        with self._lock:
            known = self._links.get(member.id)
            if member.id == self._node_id or (known and known.member.endpoint == member.endpoint):
                return
            link = self._make_link(member)
            self._links[member.id] = link
            if not self._paused:
                link.append.start()
                link.heartbeat.start()

    def remove(self, identifier: int) -> None:
        with self._lock:
            link = self._links.pop(identifier, None)
        if link:
            self._stop_link(link)

    def _make_link(self, member: Member) -> _Link:
        def channel(kind: str, messages_max: int) -> Channel:
            outbox = Outbox(messages_max=messages_max, bytes_max=bounds.PEER_QUEUE_BYTES_MAX)
            on_gone = self.on_gone if kind == "heartbeat" else None
            on_stranger = partial(self.on_stranger, member.id)
            hello = self._hello(member.id, kind)
            return Channel(kind, member, hello, outbox, self.on_change, on_gone, on_stranger, self._keyring, self._dial)

        append = channel("append", bounds.PEER_QUEUE_MESSAGES_MAX)
        heartbeat = channel("heartbeat", bounds.PEER_HEARTBEAT_QUEUE_MESSAGES_MAX)
        append.dial_timeout_s = heartbeat.dial_timeout_s = self._dial_timeout_s
        return _Link(member, append, heartbeat, channels=(append, heartbeat))

    def _dial_timeout_s(self) -> float:
        return max(bounds.PEER_DIAL_TIMEOUT_S, self.election_ms() / 1000)

    def _hello(self, to: int, channel: str) -> pb.Hello:
        return pb.Hello(
            cluster_id=self._cluster_id,
            sender=self._node_id,
            to=to,
            protocol_version=self._protocol_version,
            channel=channel,
            address=self._own.address,
            port=self._own.port,
            name=self._own.name,
            rules=self._rules,
        )

    def speak(self, protocol_version: int) -> None:
        """Sets the protocol version that is announced at the start of every new stream."""
        if protocol_version == self._protocol_version:
            return
        with self._lock:
            self._protocol_version = protocol_version
            for link in self._links.values():
                for channel in link.channels:
                    channel.hello.protocol_version = protocol_version

    @staticmethod
    def _stop_link(link: _Link) -> None:
        for channel in link.channels:
            channel.stop()
        if link.transfer:
            link.transfer.stop()

    def send(self, message: Message) -> bool:
        """Sends a Raft message. Returns False if it was dropped because the peer is unknown or disconnected, or its
        queue is full."""
        link = self._links.get(message.to)
        if link is not None:
            channel = link.append if message.type in _APPEND_CHANNEL else link.heartbeat
            if channel.send(encode_message(message)):
                return True
        self.unsent += 1
        return False

    def prepare(self, message: Message) -> Callable[[], bool] | None:
        """Returns a callback that sends an append response from another thread, or None if the message must go through
        `send`.

        The callback returns whether it sent the message."""
        link = self._links.get(message.to)
        return None if link is None else link.append.prepare(encode_message(message))

    def send_frame(self, to: int, frame: pb.PeerMessage | Encoded, *, urgent: bool = False) -> bool:
        """Sends a peer message that does not come from the Raft core, such as a forwarded request, a read index or node
        information. Returns False if it was dropped."""
        link = self._links.get(to)
        encoded = frame if isinstance(frame, Encoded) else encode_frame(frame)
        if link is not None and (link.heartbeat if urgent else link.append).send(encoded):
            return True
        self.unsent += 1
        return False

    def send_snapshot(
        self, to: int, term: int, snapshot: SnapshotFile, store: SnapshotReader, on_done: Callable[[bool], None]
    ) -> bool:
        """Starts sending a snapshot to a peer. Returns False if the peer is unknown, a transfer to it is in progress,
        or no thread can be started."""

        def done(ok: bool) -> None:
            with self._lock:
                if (link := self._links.get(to)) and link.transfer is transfer:
                    link.transfer = None
            on_done(ok)

        with self._lock:
            link = self._links.get(to)
            if link is None or link.transfer is not None:
                return False
            hello, token = self._hello(to, "snapshot"), self._keyring.tokens.presented
            transfer = SnapshotTransfer(link.member, hello, term, snapshot, store, done, token, self._dial)
            transfer.dial_timeout_s = self._dial_timeout_s()
            link.transfer = transfer
        try:
            transfer.start()
        except RuntimeError:  # thread limit reached; the leader retries later
            with self._lock:
                link.transfer = None
            return False
        return True

    def greeted(self, sender: int) -> None:
        """Rechecks the address of a peer that has just connected to this node, in case it has moved."""
        if link := self._links.get(sender):
            for channel in link.channels:
                channel.look_again()

    def heard(self, sender: int) -> None:
        if link := self._links.get(sender):
            link.heard_at = self._monotonic()

    def keep_info(self, sender: int, info: pb.NodeInfo, commit: int) -> None:
        """Stores a peer's status report and computes its lag relative to the local commit index `commit`.

        The lag is computed on arrival, because the report may be a second old by the time it is read."""
        if link := self._links.get(sender):
            link.info = info
            link.report_timer.arrived(self._monotonic())
            link.lag = max(0, commit - info.applied)

    def lag(self, identifier: int) -> int:
        """Returns the number of entries by which a peer lagged behind this node at its last report."""
        link = self._links.get(identifier)
        return link.lag if link else 0

    def heard_ms(self, identifier: int) -> int:
        """Returns the milliseconds since the last batch from a peer, or -1 if none has arrived."""
        link = self._links.get(identifier)
        if link is None or not link.heard_at:
            return -1
        return int((self._monotonic() - link.heard_at) * 1000)

    def connected(self, identifier: int) -> bool:
        """Returns whether both channels to a peer are open and a message from it has arrived recently."""
        link = self._links.get(identifier)
        if link is None or not all(channel.outbox.is_open for channel in link.channels):
            return False
        return 0 <= self.heard_ms(identifier) <= bounds.PEER_FRESH_MS

    def problem(self, identifier: int) -> str:
        """Returns a human-readable reason why this node cannot connect to a peer, or "" if it is connected or the
        reason is unknown."""
        link = self._links.get(identifier)
        return link.heartbeat.problem if link else ""

    def info(self, identifier: int) -> pb.NodeInfo | None:
        link = self._links.get(identifier)
        return link.info if link else None

    def is_info_overdue(self, identifier: int) -> bool:
        link = self._links.get(identifier)
        return link is not None and link.report_timer.is_overdue(self._monotonic())

    def peers(self) -> list[int]:
        return list(self._links)

    def links(self) -> list[tuple[Member, tuple[Channel, ...]]]:
        """Returns each peer with its channels, for metrics."""
        return [(link.member, link.channels) for link in list(self._links.values())]

    def pause(self) -> None:
        """Closes all channels while gRPC is disabled. `resume` reopens them."""
        with self._lock:
            if self._paused:
                return
            self._paused = True
            links = list(self._links.values())
        for link in links:
            self._stop_link(link)

    def resume(self) -> None:
        with self._lock:
            if not self._paused:
                return
            self._paused = False
            members = [link.member for link in self._links.values()]
            self._links.clear()
        for member in members:
            self.add(member)

    def stop(self) -> None:
        self.pause()
        self._links.clear()


class _GivenUpError(Exception):
    """The sending node aborted a snapshot transfer."""


class SnapshotTransfer:
    """Streams a snapshot to one peer in chunks, under gRPC flow control.

    Each transfer runs on a thread named `snapshot-<peer>` with its own event loop, so it may block on disk reads.
    Appends and heartbeats continue on their own channels. `on_done(ok)` is called exactly once, on the transfer's
    thread."""

    dial_timeout_s: float = bounds.PEER_DIAL_TIMEOUT_S

    def __init__(
        self,
        peer: Member,
        hello: pb.Hello,
        term: int,
        snapshot: SnapshotFile,
        store: SnapshotReader,
        on_done: Callable[[bool], None],
        token: str = "",
        dial: Dial = dial,
    ) -> None:
        """Creates a transfer without starting it. `token` is the access token that this node presents to the peer."""
        self.peer = peer
        self.sent_bytes = 0
        self._hello = hello
        self._term = term
        self._snapshot = snapshot
        self._store = store
        self._on_done = on_done
        self._metadata = bearer_metadata(token)
        self._dial = dial
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name=f"snapshot-{peer.name}", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def stop(self) -> None:
        self._stopped.set()

    def _run(self) -> None:
        ok, problem = False, "unexpected error"
        index = self._snapshot.meta.index
        try:
            self._snapshot = self._store.digested(self._snapshot)
            logger.info("sending snapshot %d (%d bytes) to %s", index, self._snapshot.size_bytes, self.peer.name)
            answer = asyncio.run(self._send())
            ok, problem = answer.accepted, answer.reason
        except TimeoutError:
            problem = "timed out"
        except StorageError as error:
            problem = self._unreadable(error)
        except (OSError, CallFailed, _GivenUpError) as error:
            problem = str(error)
        finally:
            # Always report completion. An unfinished transfer would block all later transfers to this peer.
            if ok:
                logger.info("sent snapshot %d to %s", index, self.peer.name)
            else:
                logger.warning("failed to send snapshot %d to %s: %s", index, self.peer.name, problem)
            self._on_done(ok)

    async def _send(self) -> pb.SnapshotInstalled:
        """Streams the snapshot and returns the peer's response. The timeout applies to each chunk, not to the whole
        transfer."""
        async with asyncio.timeout(self.dial_timeout_s):
            channel = await self._dial(self.peer.endpoint, keepalive=KEEPALIVE)
        try:
            call = channel.call(INSTALL, self._metadata)
            for chunk in self._chunks():
                async with asyncio.timeout(limits.SNAPSHOT_TRANSFER_TIMEOUT_S):
                    await call.write(chunk.SerializeToString())
                self.sent_bytes += len(chunk.data)
            call.end()
            async with asyncio.timeout(limits.SNAPSHOT_TRANSFER_TIMEOUT_S):
                return pb.SnapshotInstalled.FromString(await call.read() or b"")
        finally:
            channel.close()

    def _chunks(self) -> Iterator[pb.SnapshotChunk]:
        """Yields the snapshot's header and then its data in chunks.

        Raises `_TransferAbortedError` on a stop or a read error, because ending the stream early would look like a
        shorter snapshot."""
        meta = self._snapshot.meta
        yield pb.SnapshotChunk(
            hello=self._hello,
            term=self._term,
            index=meta.index,
            index_term=meta.term,
            config=encode_config(meta.config),
            total_bytes=self._snapshot.size_bytes,
            digest=self._snapshot.digest,
        )
        try:
            for data in self._store.read(self._snapshot, limits.SNAPSHOT_CHUNK_BYTES):
                if self._stopped.is_set():
                    raise _GivenUpError("this node is stopping")
                yield pb.SnapshotChunk(offset=self.sent_bytes, data=data)
        except StorageError as error:
            raise _GivenUpError(self._unreadable(error)) from None

    def _unreadable(self, error: StorageError) -> str:
        logger.error("cannot read snapshot %d to send it to %s: %s", self._snapshot.meta.index, self.peer.name, error)
        return "cannot read the snapshot"
