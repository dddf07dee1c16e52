"""The server side of the `rocinante.v1.Peer` gRPC service, which other nodes call. Its handlers run on the driver's
event loop and never block.

The first batch of a stream identifies the sender and the receiver. A stream from another cluster, for another node ID
or with an incompatible protocol version is counted and rejected with FAILED_PRECONDITION.

Incoming messages must respect the same limits as outgoing ones, so that a bug in one node or a different release cannot
affect the whole cluster. A failed check raises `MalformedPeerMessage`, which names the field. The stream then ends with
INVALID_ARGUMENT, and the entire message is discarded."""

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from threading import Lock
from typing import Final, NoReturn

from google.protobuf.message import DecodeError
from google.protobuf.message import Message as ProtoMessage

from rocinante.coded_text import CodedText, get_code
from rocinante.errors import StorageError
from rocinante.identity import format_id, server_id
from rocinante.net.client import CallFailed
from rocinante.net.codes import GrpcStatus
from rocinante.net.server_call import for_each_request
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.core import Raft
from rocinante.raft.membership import decode_change
from rocinante.raft.types import EntryKind, Message, MessageType, RaftRole, SnapshotMeta
from rocinante.server.interfaces import ClusterMember, PeerRejection
from rocinante.server.node import constants
from rocinante.server.node.config_reports import ConfigReports
from rocinante.server.node.consensus.membership import MembershipManager
from rocinante.server.node.consensus.recovery import DataLossRecovery
from rocinante.server.node.fatal import abort_process
from rocinante.server.node.persistence.snapshot_stream import SnapshotValidator, decode_members
from rocinante.server.node.requests.admission import IngressQueue
from rocinante.server.node.requests.read_index import AppliedIndexTracker
from rocinante.server.peers import MalformedPeerMessage, PeerTransport, decode_message
from rocinante.server.peers import constants as peers_constants
from rocinante.server.peers.channel import EXCHANGE_METHOD, METADATA_NOT_MEMBER, METADATA_REJECTION
from rocinante.server.peers.codec import decode_config
from rocinante.server.peers.transport import INSTALL_SNAPSHOT_METHOD
from rocinante.state import command
from rocinante.state.cluster_versions import OLDEST_SERVED_VERSION
from rocinante.storage import is_transient_error
from rocinante.storage.engine import SnapshotStore, SnapshotWriter
from rocinante.version import PROTOCOL_VERSION_NEWEST, PROTOCOL_VERSION_OLDEST, __version__
lazy from rocinante.server.node.bootstrap import StartupState

logger = logging.getLogger(__name__)

_DIVERGED: Final = CodedText(
    PeerRejection.DATA_DIFFERS,
    "history: the two nodes have the data of different clusters, which were started empty or restored separately. "
    "Stop the node whose data is unwanted, move its data directory away, and start it with all members listed",
)
_PUBLIC_ROLE_NAMES: Final = frozenset(role.public_name for role in RaftRole)


class PeerService:
    """Receives message streams and snapshots from peers, validates them, and passes them to the driver."""

    def __init__(
        self,
        core: Raft,
        opened: StartupState,
        *,
        ingress: IngressQueue,
        applied: AppliedIndexTracker,
        transport: PeerTransport,
        membership: MembershipManager,
        reports: ConfigReports,
        recovery: DataLossRecovery,
    ) -> None:
        self._recovery = recovery
        self._reports = reports
        self.foreign_endpoint = ""
        """The last sender that had this node as a member, but another cluster ID (`server/daemon/lineage.py`)."""
        self._identity = opened.identity
        self._state = opened.state
        self._history = opened.history
        self._snapshots = opened.engine.snapshots
        self._core = core
        self._ingress = ingress
        self._applied = applied
        self._transport, self._membership = transport, membership
        self._unknown_peers = UnknownPeerTracker()
        self._snapshot_executor = ThreadPoolExecutor(max_workers=1, thread_name_prefix="snapshot-write")
        self._lock = Lock()
        self._is_receiving_snapshot = False
        self._logged_rejections: dict[int, str] = {}
        self.rejected_count = 0
        self.malformed_count = 0

    def get_handlers(self) -> dict[str, Callable[[AsyncIterator[bytes]], Awaitable[ProtoMessage]]]:
        """Returns the gRPC handlers by method path. Each consumes a stream of serialized requests, and returns one
        response or raises `CallFailed`."""
        return {EXCHANGE_METHOD: self._handle_message_stream, INSTALL_SNAPSHOT_METHOD: self._handle_install_snapshot}

    def close(self) -> None:
        self._snapshot_executor.shutdown(wait=False, cancel_futures=True)

    # --- peer validation

    def validate_hello(self, hello: pb.Hello) -> str:
        """Validates a peer's `Hello` and records the connection. Returns the reason for rejecting the peer, or "" if it
        is accepted."""
        identity, cluster_version = self._identity, self._state.cluster_version.number
        if hello.cluster_id != identity.cluster_id:
            if hello.to == identity.node_id:
                self.foreign_endpoint = ClusterMember(hello.sender, hello.name, hello.address, hello.port, 0).endpoint
            return (
                f"cluster_id: {format_id(hello.cluster_id)} does not match the local cluster ID "
                f"{format_id(identity.cluster_id)}"
                f"{f', restored as {identity.lineage!r}' if identity.lineage else ''}; compare name, "
                "datacenter and lineage "
                "(rocinante status -o json). If only one of the two nodes was restored, stop the other, move its data "
                "directory away, and start it again"
            )
        if hello.to != identity.node_id:
            return f"to: {format_id(hello.to)} does not match the local node ID {format_id(identity.node_id)}"
        if hello.rules < OLDEST_SERVED_VERSION.number:
            return (
                f"rules: the peer's release does not support cluster version {OLDEST_SERVED_VERSION.number}, which "
                f"{__version__} requires: upgrade one release at a time, without skipping any"
            )
        if not hello.HasField("history"):
            return "history: missing, so the peer runs a release before 0.11: finish the upgrade with 0.11 first"
        if not PROTOCOL_VERSION_OLDEST <= hello.protocol_version <= PROTOCOL_VERSION_NEWEST:
            return (
                f"protocol_version: {hello.protocol_version} is outside the supported range {PROTOCOL_VERSION_OLDEST} "
                f"to {PROTOCOL_VERSION_NEWEST}: upgrade one release at a time, without skipping any"
            )
        if hello.rules < cluster_version:
            return (
                f"protocol_version: {hello.protocol_version} is too old for cluster version {cluster_version}: "
                "install the same release as on the other nodes"
            )
        if hello.sender == identity.node_id:
            return "sender: must differ from the receiving node's ID"
        self._history.record_peer(hello.sender, hello)
        if self._history.has_diverged(hello.sender):
            return _DIVERGED
        if not self._membership.is_known(hello.sender):
            self._unknown_peers.record_hello(hello)
        self._reports.record(hello.sender, hello.config)
        self._transport.on_peer_connected(hello.sender)
        return ""

    def find_non_member_index(self, sender: int) -> int:
        """Returns the local applied index if the sending peer is known not to be a cluster member as of that index, and
        otherwise 0."""
        if self._membership.is_known(sender) or not self._unknown_peers.is_non_member(sender, self._applied.value):
            return 0
        if self._recovery.active:
            return 0  # this node may have its members only from a file, which can omit a real one
        if self._core.durable_state.commit < self._membership.last_change_index:
            return 0  # the removal is not durable yet: after a restart, the removed node's vote would be needed again
        self._membership.remove_provisional_peer(sender)
        return max(1, self._applied.value)  # 1 is the bootstrap index, used if nothing has been applied yet

    def _check_hello(self, hello: pb.Hello) -> None:
        if reason := self.validate_hello(hello):
            self._reject(hello.sender, reason)
        self._check_member(hello.sender)

    def _check_member(self, sender: int) -> None:
        """Rejects a sender that is not a member of the cluster.

        The check runs for each batch. A removed node is not sent the entry that removes it, so it learns of its removal
        from this rejection. A stream also ends if one of its nodes has since joined another history."""
        if self._history.has_diverged(sender):
            self._reject(sender, _DIVERGED)
        if applied_index := self.find_non_member_index(sender):
            reason = f"sender: {format_id(sender)} is not a member of this cluster; see `rocinante members add`"
            self._reject(sender, reason, (METADATA_NOT_MEMBER, str(applied_index)))

    def _reject(self, sender: int, reason: str, *metadata: tuple[str, str]) -> NoReturn:
        """Ends a peer's stream. Repeated rejections for the same reason are logged only once."""
        self.rejected_count += 1
        if self._logged_rejections.get(sender) != reason:
            if len(self._logged_rejections) >= peers_constants.PEER_LOGGED_ERRORS_MAX:
                self._logged_rejections.clear()
            self._logged_rejections[sender] = reason
            logger.warning("rejected peer %s: %s", format_id(sender), reason)
        code = METADATA_REJECTION, get_code(reason) or PeerRejection.OTHER
        raise CallFailed(GrpcStatus.FAILED_PRECONDITION, reason, (code, *metadata))

    # --- messages

    async def _handle_message_stream(self, requests: AsyncIterator[bytes]) -> pb.PeerGoodbye:
        try:
            await self._read_message_batches(requests)
        except (DecodeError, MalformedPeerMessage) as error:
            self.malformed_count += 1
            logger.warning("received a malformed message from a peer: %s", error)
            raise CallFailed(GrpcStatus.INVALID_ARGUMENT, f"PeerBatch: {error}") from None
        return pb.PeerGoodbye()

    async def _read_message_batches(self, requests: AsyncIterator[bytes]) -> None:
        sender = 0

        def handle_batch(raw: bytes) -> None:
            nonlocal sender
            batch = pb.PeerBatch.FromString(raw)
            if not sender:
                if not batch.HasField("hello"):
                    raise MalformedPeerMessage("hello: missing in the first batch")
                self._check_hello(batch.hello)
                sender = batch.hello.sender
                self._reports.count_stream(sender, 1)
            self._check_member(sender)
            self.receive_messages(sender, batch.messages)

        try:
            await for_each_request(requests, handle_batch)
        finally:
            if sender:
                self._reports.count_stream(sender, -1)

    def receive_messages(self, sender: int, messages: Sequence[pb.PeerMessage]) -> None:
        """Validates a peer's messages and queues them for the driver. Raises `MalformedPeerMessage`, which closes the
        stream."""
        self._transport.record_contact(sender)
        if not self._membership.is_known(sender) and messages:
            self._unknown_peers.record_commit_index(sender, messages)
            if peer := self._unknown_peers.get_member_if_ahead(sender, self._applied.value):
                self._membership.add_provisional_peer(peer)
        raft_messages: list[Message] = []
        frames: list[tuple[int, pb.PeerMessage]] = []
        for frame in messages:
            if frame.WhichOneof("message") == "raft":
                message = decode_message(frame.raft)
                if message.sender != sender:
                    raise MalformedPeerMessage(
                        f"sender: {format_id(message.sender)} does not match the stream's sender {format_id(sender)}"
                    )
                if message.entries:
                    validate_config_changes(message)
                raft_messages.append(message)
            else:
                validate_frame(frame)
                frames.append((sender, frame))
                if frame.HasField("info"):
                    self._history.record_peer(sender, frame.info)
                    self._reports.record(sender, frame.info.config)
        if self._history.admits(sender):
            self._ingress.put_messages(raft_messages, frames)
        elif not self._history.has_diverged(sender):
            self._ingress.put_messages([], [(sender, frame) for _, frame in frames if frame.HasField("info")])

    # --- snapshots

    async def _handle_install_snapshot(self, requests: AsyncIterator[bytes]) -> pb.SnapshotInstalled:
        try:
            return await self._read_snapshot(requests)
        except (DecodeError, ValueError) as error:
            self.malformed_count += 1
            logger.warning("received an invalid snapshot from a peer: %s", error)
            raise CallFailed(GrpcStatus.INVALID_ARGUMENT, f"SnapshotChunk: {error}") from None

    async def _read_snapshot(self, requests: AsyncIterator[bytes]) -> pb.SnapshotInstalled:
        loop = asyncio.get_running_loop()
        incoming: IncomingSnapshot | None = None
        offset = total_bytes = 0
        try:
            async for raw in requests:
                chunk = pb.SnapshotChunk.FromString(raw)
                if incoming is None:
                    incoming, total_bytes = self._start_receiving_snapshot(chunk), chunk.total_bytes
                    if incoming is None:
                        return pb.SnapshotInstalled(
                            accepted=False, reason="the peer is not accepting this snapshot right now"
                        )
                if chunk.offset != offset:
                    raise ValueError(f"offset: expected {offset}, got {chunk.offset}")
                offset += len(chunk.data)
                if offset > total_bytes:
                    raise ValueError(f"data: exceeds the announced size of {total_bytes} bytes")
                await loop.run_in_executor(self._snapshot_executor, incoming.write, chunk.data)
            if incoming is None:
                raise ValueError("the stream contains no chunks")
            if offset != total_bytes:
                raise ValueError(f"total_bytes: expected {total_bytes} bytes, received {offset}")
            finished, incoming = incoming, None
            # Complete this even if the stream breaks now. A snapshot that is neither finished nor aborted would block
            # all later ones.
            await asyncio.shield(loop.run_in_executor(self._snapshot_executor, finished.finish))
            return pb.SnapshotInstalled(accepted=True)
        except StorageError as error:
            raise CallFailed(GrpcStatus.UNAVAILABLE, str(error)) from None
        finally:
            if incoming is not None:
                await asyncio.shield(loop.run_in_executor(self._snapshot_executor, incoming.abort))

    def _start_receiving_snapshot(self, first_chunk: pb.SnapshotChunk) -> IncomingSnapshot | None:
        if not first_chunk.HasField("hello"):
            raise MalformedPeerMessage("hello: missing in the first chunk")
        self._check_hello(first_chunk.hello)
        if not first_chunk.index or not first_chunk.index_term or not first_chunk.config.voters:
            raise ValueError("index, index_term, config: must not be empty")
        meta = SnapshotMeta(first_chunk.index, first_chunk.index_term, decode_config(first_chunk.config))
        return self.receive_snapshot(
            first_chunk.hello.sender, first_chunk.term, meta, first_chunk.total_bytes, first_chunk.digest
        )

    def receive_snapshot(
        self, sender: int, term: int, meta: SnapshotMeta, total_bytes: int, digest: bytes
    ) -> IncomingSnapshot | None:
        """Starts receiving a snapshot. Returns None if the snapshot is stale, another one is being received, this
        node has a log conflict, or the sender is not known to have its history."""
        if not self._history.admits(sender):
            return None
        message = Message(MessageType.SNAPSHOT, self._identity.node_id, sender, term, snapshot=meta)
        if meta.index <= self._applied.value:
            # The leader does not know this node's progress, so let the core respond. Without a response, the leader
            # would resend the same snapshot.
            self._ingress.put_messages([message], [])
            return None
        with self._lock:
            if self._is_receiving_snapshot or self._core.log_conflict:
                return None
            self._is_receiving_snapshot = True
        logger.info(
            "receiving snapshot %d (%d bytes) from %s",
            meta.index,
            total_bytes,
            self._membership.get_member_name(sender),
        )
        return IncomingSnapshot(self, self._snapshots, meta, digest, message)

    def on_snapshot_finished(self, message: Message | None) -> None:
        with self._lock:
            self._is_receiving_snapshot = False
        if message is not None:
            self._ingress.put_messages([message], [])


class IncomingSnapshot:
    """Writes the chunks of an incoming snapshot to a file, and notifies the Raft core once the file is durable.

    A single worker thread calls the methods in order. A disk failure terminates the node. If the node is only out of
    disk space or file descriptors, `write` and `finish` raise `StorageError`, and the leader resends the snapshot."""

    def __init__(
        self, service: PeerService, store: SnapshotStore, meta: SnapshotMeta, digest: bytes, message: Message
    ) -> None:
        self._service = service
        self._digest = digest
        self._message = message
        self._store = store
        self._meta = meta
        self._sink: SnapshotWriter | None = None
        self._content_check = SnapshotValidator()

    def write(self, chunk: bytes) -> None:
        self._content_check.feed(chunk)
        try:
            if self._sink is None:
                self._sink = self._store.create(self._meta)
            self._sink.write(chunk)
        except StorageError as error:
            self._handle_storage_error(error)

    def finish(self) -> None:
        if self._sink is None:
            self._service.on_snapshot_finished(None)
            raise ValueError("data: the snapshot is empty")
        try:
            self._content_check.finish()
            self._sink.finish(self._digest)
        except ValueError:
            self._sink.abort()
            self._service.on_snapshot_finished(None)
            raise
        except StorageError as error:
            self._service.on_snapshot_finished(None)
            self._handle_storage_error(error)
        self._service.on_snapshot_finished(self._message)

    def _handle_storage_error(self, error: StorageError) -> NoReturn:
        """Re-raises a transient storage error, and terminates the node on any other."""
        if not is_transient_error(error):
            abort_process(error)
        logger.error("cannot store snapshot %d from the leader right now: %s", self._meta.index, error)
        raise error

    def abort(self) -> None:
        if self._sink is not None:
            self._sink.abort()
        self._service.on_snapshot_finished(None)


def validate_frame(frame: pb.PeerMessage) -> None:
    """Validates forwarded requests, rejections and node information against their limits. Other message types have no
    limits."""
    kind = frame.WhichOneof("message")
    if kind == "forward":
        _validate_forwarded_request(frame.forward)
    elif kind == "info":
        if frame.info.role not in _PUBLIC_ROLE_NAMES:
            raise MalformedPeerMessage(f"info.role: unknown role {frame.info.role[:40]!r}")
        _check_text_length("info.version", frame.info.version)
    elif kind == "dropped":
        _check_text_length("dropped.reason", frame.dropped.reason)
    elif kind == "read_response":
        _check_text_length("read_response.refused", frame.read_response.refused)


def validate_config_changes(message: Message) -> None:
    """Validates the member descriptions in a message's membership changes. `decode_message` has already checked that
    each change can be decoded."""
    for entry in message.entries:
        if entry.kind is not EntryKind.CONFIG or not (context := decode_change(entry.data).context):
            continue
        try:
            decode_members(context)
        except ValueError as error:
            raise MalformedPeerMessage(
                f"entries: invalid members in the membership change at index {entry.index}: {error}"
            ) from None


def _validate_forwarded_request(forward: pb.Forward) -> None:
    """Validates the number and size of the commands in a forwarded request.

    The request becomes one log entry, which must fit in a peer message. A larger entry would block the cluster
    permanently."""
    commands = forward.commands
    if not 1 <= len(commands) <= constants.ENTRY_COMMANDS_MAX:
        raise MalformedPeerMessage(
            f"forward.commands: got {len(commands)} commands, expected 1 to {constants.ENTRY_COMMANDS_MAX}"
        )
    sizes = [len(encoded_command) for encoded_command in commands]
    if min(sizes) < command.HEADER_BYTES:
        raise MalformedPeerMessage(f"forward.commands: {min(sizes)} bytes is too short for a command")
    bytes_max = constants.COMMAND_BYTES_MAX if len(sizes) == 1 else constants.ENTRY_BYTES_MAX
    if sum(sizes) > bytes_max:
        raise MalformedPeerMessage(f"forward.commands: {sum(sizes)} bytes exceed the limit of {bytes_max}")


def _check_text_length(field: str, text: str) -> None:
    if len(text) > constants.PEER_TEXT_CHARACTERS_MAX:
        raise MalformedPeerMessage(
            f"{field}: {len(text)} characters exceed the limit of {constants.PEER_TEXT_CHARACTERS_MAX}"
        )


class UnknownPeerTracker:
    """Tracks peers that are not in the local configuration, either because their addition is not yet applied or because
    they were removed.

    Raft requires a node to accept entries from leaders and grant votes to candidates outside its latest configuration
    (dissertation, section 4.1). Otherwise a voter that was offline while another voter was added could never follow the
    new one. An unknown peer is therefore served as long as its log may be ahead of the local log. Once this node has
    applied up to the peer's commit index, the peer is told that it was removed. This is safe because the log orders all
    configurations.

    Used only on the driver's thread."""

    def __init__(self) -> None:
        self._members: dict[int, ClusterMember] = {}
        self._commits: dict[int, int] = {}
        """The highest commit index that each sender has reported on its current stream."""

    def record_hello(self, hello: pb.Hello) -> None:
        """Records an unknown peer's address if it matches the peer's ID.

        The peer's previous commit index is discarded, because it reports a new one after reconnecting."""
        self._commits.pop(hello.sender, None)
        try:
            matches_id = bool(hello.address) and server_id(hello.address, hello.port) == hello.sender
        except ValueError:
            matches_id = False
        if matches_id:
            self._members[hello.sender] = ClusterMember(hello.sender, hello.name, hello.address, hello.port, 0)
            while len(self._members) > constants.UNKNOWN_PEERS_MAX:
                evicted_id = next(iter(self._members))
                del self._members[evicted_id]
                self._commits.pop(evicted_id, None)

    def record_commit_index(self, sender: int, frames: Iterable[pb.PeerMessage]) -> None:
        """Updates an unknown peer's commit index from its messages."""
        if sender not in self._members:
            return
        for frame in frames:
            kind = frame.WhichOneof("message")
            if kind == "raft" and frame.raft.type != MessageType.APPEND:
                continue  # a heartbeat's commit index is capped at this node's match index
            commit = frame.info.commit if kind == "info" else frame.raft.commit if kind == "raft" else 0
            if commit > self._commits.get(sender, 0):
                self._commits[sender] = commit

    def get_member_if_ahead(self, sender: int, applied: int) -> ClusterMember | None:
        """Returns an unknown peer's address if its commit index is ahead of `applied`, and otherwise None. Such a peer
        may be a newly added member."""
        return self._members.get(sender) if self._commits.get(sender, 0) > applied else None

    def is_non_member(self, sender: int, applied: int) -> bool:
        """Returns whether an unknown peer is certainly not a member: it has no valid address, or its commit index is
        not ahead of `applied`."""
        return sender not in self._members or 0 < self._commits.get(sender, 0) <= applied
