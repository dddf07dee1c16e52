"""The outgoing connections from this node to its peers. Each peer has two channels and at most one snapshot transfer.

`send` never blocks. It queues the message on the appropriate channel, or reports that it was dropped. Appends,
forwarded requests and their responses use the append channel. Heartbeats, votes and other small, urgent messages use
the heartbeat channel."""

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
from rocinante.net.dial import CallFailed, DialFunction, dial
from rocinante.net.tokens import TokenStore, bearer_metadata
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.types import Message, MessageType
from rocinante.runtime_env import SYSTEM_ENV, RuntimeEnv
from rocinante.server.interfaces import ClusterMember
from rocinante.server.peers import constants
from rocinante.server.peers.channel import KEEPALIVE, PeerChannel, PeerOutbox
from rocinante.server.peers.codec import EncodedMessage, encode_config, encode_frame, encode_message
from rocinante.storage.types import SnapshotFile, SnapshotReader
from rocinante.version import PROTOCOL_VERSION

logger = logging.getLogger(__name__)

INSTALL_SNAPSHOT_METHOD: Final = "/rocinante.v1.Peer/InstallSnapshot"
_APPEND_CHANNEL_TYPES: Final = frozenset({MessageType.APPEND, MessageType.APPEND_RESPONSE})


class StatusReportTimeout:
    """Tracks whether a peer's last status report is too old to be trusted.

    Peers send a report every second. With packet loss or a stalled thread, other messages may arrive while reports do
    not. The first reports after such a gap may have been buffered in the connection, so only a later one counts as
    fresh."""

    def __init__(self) -> None:
        self._arrived_at: float | None = None
        self._resumed_at = -math.inf

    def record_report(self, now: float) -> None:
        if self._has_timed_out(now):
            self._resumed_at = now
        self._arrived_at = now

    def is_overdue(self, now: float) -> bool:
        is_backlog = self._arrived_at is not None and self._arrived_at - self._resumed_at < constants.REPORT_BACKLOG_S
        return is_backlog or self._has_timed_out(now)

    def _has_timed_out(self, now: float) -> bool:
        return self._arrived_at is not None and (now - self._arrived_at) * 1000 > constants.PEER_CONTACT_TIMEOUT_MS


@dataclass(slots=True)
class _PeerConnection:
    member: ClusterMember
    append: PeerChannel
    heartbeat: PeerChannel
    last_contact_at: float = 0.0
    report_timer: StatusReportTimeout = field(default_factory=StatusReportTimeout)
    """Detects stale status reports. `last_contact_at` is the monotonic time of the last batch from the peer, or 0 if
    there was none."""
    info: pb.NodeInfo | None = None
    lag: int = 0
    transfer: SnapshotTransfer | None = None
    channels: tuple[PeerChannel, ...] = field(default=())


class PeerTransport:
    """Manages the channels and snapshot transfers to all peers, and tracks each peer's last contact and status report.

    Mutating methods and callbacks run on the driver's event loop. `max_cluster_version` is the newest cluster version
    that this node supports."""

    def __init__(
        self,
        *,
        cluster_id: int,
        local_member: ClusterMember,
        max_cluster_version: int,
        policy_store: TokenStore | None = None,
        dial: DialFunction = dial,
        env: RuntimeEnv = SYSTEM_ENV,
    ) -> None:
        self._cluster_id = cluster_id
        self._local_member, self._max_cluster_version = local_member, max_cluster_version
        self._node_id = local_member.id
        self.on_balancer_relay: Callable[[int, bytes], None] = lambda _sender, _relay: None
        """Called with `NodeInfo.balancers` of every status report, because only the last report is stored."""
        self.on_change: Callable[[], None] = lambda: None
        """A callback for when a channel connects or disconnects."""
        self.on_disconnect: Callable[[int], None] = lambda _peer: None
        """A callback that receives the ID of a peer whose process has exited, so that its host refuses connections."""
        self.on_not_member: Callable[[int, int], None] = lambda _peer, _index: None
        """A callback for when a peer rejects this node as a non-member. It receives the peer's ID and the log index on
        which the rejection is based."""
        self.election_ms: Callable[[], int] = lambda: 0
        """Returns the configured election timeout, which operators scale to the round-trip time between nodes."""
        self._policy_store = policy_store or TokenStore()
        self._dial = dial
        self._monotonic = env.monotonic
        self._protocol_version = PROTOCOL_VERSION
        self._lock = threading.Lock()
        self._connections: dict[int, _PeerConnection] = {}
        self._history = 0
        self._config_report = pb.ConfigReport()
        self._paused = False
        self.dropped_messages = 0

    def add_peer(self, member: ClusterMember) -> None:
        """Opens the channels to a peer. Has no effect if the peer is already known at the same address."""
        with self._lock:
            existing = self._connections.get(member.id)
            if member.id == self._node_id or (existing and existing.member.endpoint == member.endpoint):
                return
            link = self._create_peer_connection(member)
            self._connections[member.id] = link
            if not self._paused:
                link.append.start()
                link.heartbeat.start()

    def remove_peer(self, peer_id: int) -> None:
        with self._lock:
            link = self._connections.pop(peer_id, None)
        if link:
            self._stop_peer_connection(link)

    def _create_peer_connection(self, member: ClusterMember) -> _PeerConnection:
        def create_channel(kind: str, messages_max: int) -> PeerChannel:
            outbox = PeerOutbox(messages_max=messages_max, bytes_max=constants.PEER_QUEUE_BYTES_MAX)
            on_peer_exit = self.on_disconnect if kind == "heartbeat" else None
            on_not_member = partial(self.on_not_member, member.id)
            hello = self._build_hello_message(member.id, kind)
            return PeerChannel(
                kind, member, hello, outbox, self.on_change, on_peer_exit, on_not_member, self._policy_store, self._dial
            )

        append = create_channel("append", constants.PEER_QUEUE_MESSAGES_MAX)
        heartbeat = create_channel("heartbeat", constants.PEER_HEARTBEAT_QUEUE_MESSAGES_MAX)
        append.dial_timeout_s = heartbeat.dial_timeout_s = self._get_dial_timeout_s
        return _PeerConnection(member, append, heartbeat, channels=(append, heartbeat))

    def _get_dial_timeout_s(self) -> float:
        return max(constants.PEER_DIAL_TIMEOUT_S, self.election_ms() / 1000)

    def _build_hello_message(self, to: int, channel: str) -> pb.Hello:
        return pb.Hello(
            cluster_id=self._cluster_id,
            sender=self._node_id,
            to=to,
            protocol_version=self._protocol_version,
            channel=channel,
            address=self._local_member.address,
            port=self._local_member.port,
            name=self._local_member.name,
            rules=self._max_cluster_version,
            history=self._history,
            config=self._config_report,
        )

    def set_history(self, history: int) -> None:
        """Sets the history ID that is announced at the start of every new stream."""
        with self._lock:
            self._history = history
            for link in self._connections.values():
                for channel in link.channels:
                    channel.hello.history = history

    def set_config_report(self, report: pb.ConfigReport) -> None:
        """Sets the report on this node's files that starts every new stream."""
        with self._lock:
            self._config_report = report
            for link in self._connections.values():
                for channel in link.channels:
                    channel.hello.config.CopyFrom(report)

    def set_protocol_version(self, protocol_version: int) -> None:
        """Sets the protocol version that is announced at the start of every new stream."""
        if protocol_version == self._protocol_version:
            return
        with self._lock:
            self._protocol_version = protocol_version
            for link in self._connections.values():
                for channel in link.channels:
                    channel.hello.protocol_version = protocol_version

    @staticmethod
    def _stop_peer_connection(link: _PeerConnection) -> None:
        for channel in link.channels:
            channel.stop()
        if link.transfer:
            link.transfer.stop()

    def send(self, message: Message) -> bool:
        """Sends a Raft message. Returns False if it was dropped because the peer is unknown or disconnected, or its
        queue is full."""
        link = self._connections.get(message.to)
        if link is not None:
            channel = link.append if message.type in _APPEND_CHANNEL_TYPES else link.heartbeat
            if channel.send(encode_message(message)):
                return True
        self.dropped_messages += 1
        return False

    def send_frame(self, to: int, frame: pb.PeerMessage | EncodedMessage, *, urgent: bool = False) -> bool:
        """Sends a peer message that does not come from the Raft core, such as a forwarded request, a read index or node
        information. Returns False if it was dropped."""
        link = self._connections.get(to)
        encoded = frame if isinstance(frame, EncodedMessage) else encode_frame(frame)
        if link is not None and (link.heartbeat if urgent else link.append).send(encoded):
            return True
        self.dropped_messages += 1
        return False

    def send_snapshot(
        self, to: int, term: int, snapshot: SnapshotFile, store: SnapshotReader, on_done: Callable[[bool], None]
    ) -> bool:
        """Starts sending a snapshot to a peer. Returns False if the peer is unknown, a transfer to it is in progress,
        or no thread can be started."""

        def on_transfer_done(ok: bool) -> None:
            with self._lock:
                if (link := self._connections.get(to)) and link.transfer is transfer:
                    link.transfer = None
            on_done(ok)

        with self._lock:
            link = self._connections.get(to)
            if link is None or link.transfer is not None:
                return False
            hello, token = self._build_hello_message(to, "snapshot"), self._policy_store.tokens.presented
            transfer = SnapshotTransfer(link.member, hello, term, snapshot, store, on_transfer_done, token, self._dial)
            transfer.dial_timeout_s = self._get_dial_timeout_s()
            link.transfer = transfer
        try:
            transfer.start()
        except RuntimeError:  # thread limit reached; the leader retries later
            with self._lock:
                link.transfer = None
            return False
        return True

    def on_peer_connected(self, sender: int) -> None:
        """Rechecks the address of a peer that has just connected to this node, in case it has moved."""
        if link := self._connections.get(sender):
            for channel in link.channels:
                channel.recheck_address()

    def record_contact(self, sender: int) -> None:
        if link := self._connections.get(sender):
            link.last_contact_at = self._monotonic()

    def store_node_info(self, sender: int, info: pb.NodeInfo, commit: int) -> None:
        """Stores a peer's status report and computes its lag relative to the local commit index `commit`.

        The lag is computed on arrival, because the report may be a second old by the time it is read."""
        if link := self._connections.get(sender):
            link.info = info
            link.heartbeat.connect_error = ""
            link.report_timer.record_report(self._monotonic())
            link.lag = max(0, commit - info.applied)
            self.on_balancer_relay(sender, info.balancers)

    def get_replication_lag(self, peer_id: int) -> int:
        """Returns the number of entries by which a peer lagged behind this node at its last report."""
        link = self._connections.get(peer_id)
        return link.lag if link else 0

    def ms_since_contact(self, peer_id: int) -> int:
        """Returns the milliseconds since the last batch from a peer, or -1 if none has arrived."""
        link = self._connections.get(peer_id)
        if link is None or not link.last_contact_at:
            return -1
        return int((self._monotonic() - link.last_contact_at) * 1000)

    def is_connected(self, peer_id: int) -> bool:
        """Returns whether both channels to a peer are open and a message from it has arrived recently."""
        link = self._connections.get(peer_id)
        if link is None or not all(channel.outbox.is_open for channel in link.channels):
            return False
        return 0 <= self.ms_since_contact(peer_id) <= constants.PEER_CONTACT_TIMEOUT_MS

    def get_connect_error(self, peer_id: int) -> str:
        """Returns a human-readable reason why this node cannot connect to a peer, or "" if it is connected or the
        reason is unknown."""
        link = self._connections.get(peer_id)
        return link.heartbeat.connect_error if link else ""

    def get_node_info(self, peer_id: int) -> pb.NodeInfo | None:
        link = self._connections.get(peer_id)
        return link.info if link else None

    def is_node_info_overdue(self, peer_id: int) -> bool:
        link = self._connections.get(peer_id)
        return link is not None and link.report_timer.is_overdue(self._monotonic())

    def list_peer_ids(self) -> list[int]:
        return list(self._connections)

    def list_channels(self) -> list[tuple[ClusterMember, tuple[PeerChannel, ...]]]:
        """Returns each peer with its channels, for metrics."""
        return [(link.member, link.channels) for link in list(self._connections.values())]

    def pause(self) -> None:
        """Closes all channels while gRPC is disabled. `resume` reopens them."""
        with self._lock:
            if self._paused:
                return
            self._paused = True
            list_channels = list(self._connections.values())
        for link in list_channels:
            self._stop_peer_connection(link)

    def resume(self) -> None:
        with self._lock:
            if not self._paused:
                return
            self._paused = False
            members = [link.member for link in self._connections.values()]
            self._connections.clear()
        for member in members:
            self.add_peer(member)

    def stop(self) -> None:
        self.pause()
        self._connections.clear()


class _TransferAbortedError(Exception):
    """The sending node aborted a snapshot transfer."""


class SnapshotTransfer:
    """Streams a snapshot to one peer in chunks, under gRPC flow control.

    Each transfer runs on a thread named `snapshot-<peer>` with its own event loop, so it may block on disk reads.
    Appends and heartbeats continue on their own channels. `on_done(ok)` is called exactly once, on the transfer's
    thread."""

    dial_timeout_s: float = constants.PEER_DIAL_TIMEOUT_S

    def __init__(
        self,
        peer: ClusterMember,
        hello: pb.Hello,
        term: int,
        snapshot: SnapshotFile,
        store: SnapshotReader,
        on_done: Callable[[bool], None],
        token: str = "",
        dial: DialFunction = dial,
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
        ok, reason = False, "unexpected error"
        index = self._snapshot.meta.index
        try:
            self._snapshot = self._store.ensure_digest(self._snapshot)
            logger.info("sending snapshot %d (%d bytes) to %s", index, self._snapshot.size_bytes, self.peer.name)
            response = asyncio.run(self._stream_snapshot())
            ok, reason = response.accepted, response.reason
        except TimeoutError:
            reason = "timed out"
        except StorageError as error:
            reason = self._log_read_error(error)
        except (OSError, CallFailed, _TransferAbortedError) as error:
            reason = str(error)
        finally:
            # Always report completion. An unfinished transfer would block all later transfers to this peer.
            if ok:
                logger.info("sent snapshot %d to %s", index, self.peer.name)
            else:
                logger.warning("failed to send snapshot %d to %s: %s", index, self.peer.name, reason)
            self._on_done(ok)

    async def _stream_snapshot(self) -> pb.SnapshotInstalled:
        """Streams the snapshot and returns the peer's response. The timeout applies to each chunk, not to the whole
        transfer."""
        async with asyncio.timeout(self.dial_timeout_s):
            channel = await self._dial(self.peer.endpoint, keepalive=KEEPALIVE)
        try:
            call = channel.call(INSTALL_SNAPSHOT_METHOD, self._metadata)
            for chunk in self._generate_chunks():
                async with asyncio.timeout(limits.SNAPSHOT_TRANSFER_TIMEOUT_S):
                    await call.write(chunk.SerializeToString())
                self.sent_bytes += len(chunk.data)
            call.half_close()
            async with asyncio.timeout(limits.SNAPSHOT_TRANSFER_TIMEOUT_S):
                return pb.SnapshotInstalled.FromString(await call.read() or b"")
        finally:
            channel.close()

    def _generate_chunks(self) -> Iterator[pb.SnapshotChunk]:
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
                    raise _TransferAbortedError("this node is stopping")
                yield pb.SnapshotChunk(offset=self.sent_bytes, data=data)
        except StorageError as error:
            raise _TransferAbortedError(self._log_read_error(error)) from None

    def _log_read_error(self, error: StorageError) -> str:
        logger.error("cannot read snapshot %d to send it to %s: %s", self._snapshot.meta.index, self.peer.name, error)
        return "cannot read the snapshot"
