"""All links of this node. Each peer has two channels and at most one snapshot transfer.

`send` never blocks: it puts the message into the outbox of the right channel, or returns that it was dropped. Appends,
forwarded requests and their answers use the append channel. Heartbeats, votes and other small, urgent messages use the
heartbeat channel.
"""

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
    """Decides whether a peer's last report is too old to be trusted.

    Peers send one every second. With packet loss or a stalled thread, other messages may arrive while reports do not.
    The reports that end such a gap may have waited in the connection, so only a later one counts.
    """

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
    """self._monotonic() of the last batch from the peer; 0: never."""
    info: pb.NodeInfo | None = None
    lag: int = 0
    transfer: SnapshotTransfer | None = None
    channels: tuple[Channel, ...] = field(default=())


class Transport:
    """See the module. Methods that change something run on the driver's event loop, where the callbacks are called.
    `rules`: the newest apply rules that this node knows."""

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
        """Called when a channel connects or breaks."""
        self.on_gone: Callable[[int], None] = lambda _peer: None
        """Called with the id of a peer whose host refuses connections."""
        self.on_stranger: Callable[[int, int], None] = lambda _peer, _index: None
        """Called with the id of a peer and the log index up to which it knows that this node is no member."""
        self.election_ms: Callable[[], int] = lambda: 0
        """Returns the configured election timeout, which operators scale with the round trip between nodes."""
        self._keyring = keyring or Keyring()
        self._dial = dial
        self._monotonic = around.monotonic
        self._protocol_version = PROTOCOL_VERSION
        self._lock = threading.Lock()
        self._links: dict[int, _Link] = {}
        self._paused = False
        self.unsent = 0

    def add(self, member: Member) -> None:
        """Start the link to a peer. A known peer whose address did not change is left alone."""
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
        """Announce this protocol version at the beginning of every stream from now on."""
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
        """Send a message. Returns False if it was dropped: the peer is unknown or disconnected, or its queue is
        full."""
        link = self._links.get(message.to)
        if link is not None:
            channel = link.append if message.type in _APPEND_CHANNEL else link.heartbeat
            if channel.send(encode_message(message)):
                return True
        self.unsent += 1
        return False

    def prepare(self, message: Message) -> Callable[[], bool] | None:
        """A function that sends an answer to an append from any thread, and returns whether it did. None: only `send`
        can send it."""
        link = self._links.get(message.to)
        return None if link is None else link.append.prepare(encode_message(message))

    def send_frame(self, to: int, frame: pb.PeerMessage | Encoded, *, urgent: bool = False) -> bool:
        """Send a message that does not come from the Raft core: a forwarded request, a read point, node information."""
        link = self._links.get(to)
        encoded = frame if isinstance(frame, Encoded) else encode_frame(frame)
        if link is not None and (link.heartbeat if urgent else link.append).send(encoded):
            return True
        self.unsent += 1
        return False

    def send_snapshot(
        self, to: int, term: int, snapshot: SnapshotFile, store: SnapshotReader, on_done: Callable[[bool], None]
    ) -> bool:
        """Start a transfer. Returns False if one to that peer is in progress, the peer is not known, or no thread can
        be started."""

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
        except RuntimeError:  # at the thread limit: the leader tries again later
            with self._lock:
                link.transfer = None
            return False
        return True

    def greeted(self, sender: int) -> None:
        """A peer has connected to this node."""
        if link := self._links.get(sender):
            for channel in link.channels:
                channel.look_again()

    def heard(self, sender: int) -> None:
        if link := self._links.get(sender):
            link.heard_at = self._monotonic()

    def keep_info(self, sender: int, info: pb.NodeInfo, commit: int) -> None:
        """Keep a peer's report. `commit` is this node's own commit index now: the lag is computed at once, because the
        report may be a second old when somebody reads it."""
        if link := self._links.get(sender):
            link.info = info
            link.report_timer.arrived(self._monotonic())
            link.lag = max(0, commit - info.applied)

    def lag(self, identifier: int) -> int:
        """Entries by which the peer was behind this node at its last report."""
        link = self._links.get(identifier)
        return link.lag if link else 0

    def heard_ms(self, identifier: int) -> int:
        """Milliseconds since the last batch from that peer; -1: none has come."""
        link = self._links.get(identifier)
        if link is None or not link.heard_at:
            return -1
        return int((self._monotonic() - link.heard_at) * 1000)

    def connected(self, identifier: int) -> bool:
        """Whether the peer takes our messages and was heard lately."""
        link = self._links.get(identifier)
        if link is None or not all(channel.outbox.is_open for channel in link.channels):
            return False
        return 0 <= self.heard_ms(identifier) <= bounds.PEER_FRESH_MS

    def problem(self, identifier: int) -> str:
        """Why this node cannot connect to the peer, for people; "" if it can, or nothing is known."""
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
        """The peers with their channels, for metrics."""
        return [(link.member, link.channels) for link in list(self._links.values())]

    def pause(self) -> None:
        """Close every channel (gRPC is switched off); `resume` opens them again."""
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
    """This node gives the transfer up."""


class SnapshotTransfer:
    """Sends a snapshot to one peer, as a stream of chunks under gRPC's flow control. `on_done(ok)` is called once, from
    its thread.

    Each transfer has a thread `snapshot-<peer>` with an event loop of its own, on which it may also wait for the disk.
    Appends and heartbeats go on over their own channels meanwhile.
    """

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
        """`token`: the access token that this node presents."""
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
        ok, problem = False, "the transfer failed"
        index = self._snapshot.meta.index
        try:
            self._snapshot = self._store.digested(self._snapshot)
            logger.info("sending snapshot %d (%d bytes) to %s", index, self._snapshot.size_bytes, self.peer.name)
            answer = asyncio.run(self._send())
            ok, problem = answer.accepted, answer.reason
        except TimeoutError:
            problem = "it takes too long"
        except StorageError as error:
            problem = self._unreadable(error)
        except (OSError, CallFailed, _GivenUpError) as error:
            problem = str(error)
        finally:
            # The end is always reported: a transfer that never ends would block all later ones to this peer.
            if ok:
                logger.info("snapshot %d is at %s", index, self.peer.name)
            else:
                logger.warning("snapshot %d did not get to %s: %s", index, self.peer.name, problem)
            self._on_done(ok)

    async def _send(self) -> pb.SnapshotInstalled:
        """The transfer lasts as long as the peer takes parts of it: each has the time limit, not the whole."""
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
        """The snapshot in chunks. Raises _GivenUpError, because an early end would look like that of a shorter
        snapshot."""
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
                    raise _GivenUpError("this node stops")
                yield pb.SnapshotChunk(offset=self.sent_bytes, data=data)
        except StorageError as error:
            raise _GivenUpError(self._unreadable(error)) from None

    def _unreadable(self, error: StorageError) -> str:
        logger.error("snapshot %d cannot be read for %s: %s", self._snapshot.meta.index, self.peer.name, error)
        return "it cannot be read"
