"""The methods of `rocinante.v1.Peer`, which the other nodes call. They run on the driver's event loop, and never block.

The first batch of a stream names its sender and its receiver. A stream from another cluster, for another node id or of
an incompatible protocol is refused with FAILED_PRECONDITION and counted.

The messages must keep the limits that this software keeps itself. So a defect of one node, or another version, does not
spread to every node. A check that fails raises MalformedMessage, which names the field. Then the stream ends with
INVALID_ARGUMENT, and nothing of the message is used.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from threading import Lock
from typing import TYPE_CHECKING, Final, NoReturn

from google.protobuf.message import DecodeError
from google.protobuf.message import Message as Answer

from rocinante.errors import StorageError
from rocinante.identity import format_id, server_id
from rocinante.net.client import CallFailed
from rocinante.net.codes import Status
from rocinante.net.server_call import Requests
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.core import Raft
from rocinante.raft.membership import decode_change
from rocinante.raft.types import EntryKind, Message, MessageType, Role, SnapshotMeta
from rocinante.server.interfaces import Member
from rocinante.server.node import bounds
from rocinante.server.node.consensus.membership import Membership
from rocinante.server.node.fatal import die
from rocinante.server.node.persistence.snapshot_stream import ContentCheck, decode_members
from rocinante.server.node.requests.admission import Ingress
from rocinante.server.node.requests.read_index import AppliedIndex
from rocinante.server.peers import MalformedMessage, Transport, decode_message
from rocinante.server.peers import bounds as peers_bounds
from rocinante.server.peers.channel import EXCHANGE, METADATA_STRANGER
from rocinante.server.peers.codec import decode_batch, decode_config
from rocinante.server.peers.transport import INSTALL
from rocinante.state import command
from rocinante.storage import is_passing
from rocinante.storage.engine import SnapshotSink, SnapshotStore
from rocinante.version import PROTOCOL_VERSION_NEWEST, PROTOCOL_VERSION_OLDEST

if TYPE_CHECKING:
    from rocinante.server.node.bootstrap import Opened

logger = logging.getLogger(__name__)

_ROLES: Final = frozenset(role.public for role in Role)
_UNSAID_RULES_MAX: Final = 3
"""Nodes up to version 0.3.0 do not say which rules they know. They know rules up to their protocol's number plus one,
and none after these."""


class Receiver:
    """See the module."""

    def __init__(
        self,
        core: Raft,
        opened: Opened,
        *,
        ingress: Ingress,
        applied: AppliedIndex,
        transport: Transport,
        membership: Membership,
    ) -> None:
        self._identity, self._state, self._snapshots = opened.identity, opened.state, opened.engine.snapshots
        self._core, self._ingress, self._applied = core, ingress, applied
        self._transport, self._membership = transport, membership
        self._unknown = UnknownPeers()
        self._disk = ThreadPoolExecutor(max_workers=1, thread_name_prefix="snapshot-write")
        self._lock = Lock()
        self._receiving = False
        self._refusals: dict[int, str] = {}
        self.refused = 0
        self.malformed = 0

    def methods(self) -> dict[str, Callable[[AsyncIterator[bytes]], Awaitable[Answer]]]:
        """The methods by path. Each takes the bytes of many requests, returns one answer, and raises CallFailed."""
        return {EXCHANGE: self._exchange, INSTALL: self._install}

    def close(self) -> None:
        self._disk.shutdown(wait=False, cancel_futures=True)

    # --- the sender of a stream

    def greet(self, hello: pb.Hello) -> str:
        """Returns why this peer is refused, or "" when it is welcome."""
        own, rules = self._identity, self._state.rules.number
        if hello.cluster_id != own.cluster_id:
            return (
                f"cluster_id: {format_id(hello.cluster_id)} is another cluster, this is {format_id(own.cluster_id)}"
                f"{f', restored as {own.lineage!r}' if own.lineage else ''}; compare name, datacenter and lineage "
                "(rocinante status -o json). A node from before a restore is stopped, its data directory is moved "
                "away, and it starts again"
            )
        if hello.to != own.node_id:
            return f"to: {format_id(hello.to)} is not this node, which is {format_id(own.node_id)}"
        if not PROTOCOL_VERSION_OLDEST <= hello.protocol_version <= PROTOCOL_VERSION_NEWEST:
            return (
                f"protocol_version: {hello.protocol_version} is not spoken here, {PROTOCOL_VERSION_OLDEST} to "
                f"{PROTOCOL_VERSION_NEWEST} are: go from version to version, leaving out none"
            )
        if (hello.rules or min(hello.protocol_version + 1, _UNSAID_RULES_MAX)) < rules:
            return (
                f"protocol_version: {hello.protocol_version} cannot follow this cluster any more, which applies by "
                f"rules {rules}: install the version of the others"
            )
        if hello.sender == own.node_id:
            return "sender: is this node's own id"
        if not self._membership.is_known(hello.sender):
            self._unknown.greet(hello)
        self._transport.greeted(hello.sender)
        return ""

    def stranger_at(self, sender: int) -> int:
        """0: the sender is a member. Otherwise the log index up to which this node has applied the log, by which the
        sender is no member."""
        if self._membership.is_known(sender) or not self._unknown.is_stranger(sender, self._applied.value):
            return 0
        if self._core.durable.commit < self._membership.changed_at:
            return 0  # a restart would forget the removal: the removed node would stop, and its vote be needed again
        self._membership.part(sender)
        return max(1, self._applied.value)  # 1, the index with which the cluster began, if nothing was applied yet

    def _check_greeting(self, hello: pb.Hello) -> None:
        if refusal := self.greet(hello):
            self._note_refusal(hello.sender, refusal)
            raise CallFailed(Status.FAILED_PRECONDITION, refusal)
        self._check_member(hello.sender)

    def _check_member(self, sender: int) -> None:
        """Refuse a sender that is not a member. This is checked for each batch: a removed node learns of its removal
        from the refusal, because nobody sends it the log entry."""
        if known := self.stranger_at(sender):
            refusal = f"sender: {format_id(sender)} is not a member of this cluster"
            self._note_refusal(sender, refusal)
            raise CallFailed(Status.FAILED_PRECONDITION, refusal, ((METADATA_STRANGER, str(known)),))

    def _note_refusal(self, sender: int, refusal: str) -> None:
        """Count a refusal. A peer that comes again and again with the same fault gets one line in the log."""
        self.refused += 1
        if self._refusals.get(sender) != refusal:
            if len(self._refusals) >= peers_bounds.PEER_PROBLEMS_SAID_MAX:
                self._refusals.clear()
            self._refusals[sender] = refusal
            logger.warning("refused a peer (id %s): %s", format_id(sender), refusal)

    # --- messages

    async def _exchange(self, requests: AsyncIterator[bytes]) -> pb.PeerGoodbye:
        try:
            await self._read_batches(requests)
        except (DecodeError, MalformedMessage) as error:
            self.malformed += 1
            logger.warning("a peer sent what is no message: %s", error)
            raise CallFailed(Status.INVALID_ARGUMENT, f"PeerBatch: {error}") from None
        return pb.PeerGoodbye()

    async def _read_batches(self, requests: AsyncIterator[bytes]) -> None:
        sender = 0

        def take(raw: bytes) -> None:
            nonlocal sender
            if sender and (decoded := decode_batch(raw)) is not None and self.receive_decoded(sender, decoded):
                return
            batch = pb.PeerBatch.FromString(raw)
            if not sender:
                if not batch.HasField("hello"):
                    raise MalformedMessage("hello: missing in the first batch")
                self._check_greeting(batch.hello)
                sender = batch.hello.sender
                if isinstance(requests, Requests):
                    requests.allow_direct_frames()
            self._check_member(sender)
            self.receive(sender, batch.messages)

        if isinstance(requests, Requests):
            await requests.each(take)
            return
        async for raw in requests:
            take(raw)

    def receive(self, sender: int, messages: Sequence[pb.PeerMessage]) -> None:
        """Takes messages of a peer. Raises MalformedMessage, which ends the stream."""
        self._transport.heard(sender)
        if not messages:
            return
        if not self._membership.is_known(sender):
            self._unknown.heard(sender, messages)
            if guest := self._unknown.ahead(sender, self._applied.value):
                self._membership.meet(guest)
        core: list[Message] = []
        frames: list[tuple[int, pb.PeerMessage]] = []
        for frame in messages:
            if frame.WhichOneof("message") == "raft":
                message = decode_message(frame.raft)
                _check_sender(message, sender)
                check_changes(message)
                core.append(message)
            else:
                check_frame(frame)
                frames.append((sender, frame))
        self._ingress.put_messages(core, frames)

    def receive_decoded(self, sender: int, messages: list[Message]) -> bool:
        """Takes messages that are decoded already. Returns False for a peer in no known configuration, whose messages
        must go through `receive`."""
        if not self._membership.is_known(sender):
            return False
        self._transport.heard(sender)
        for message in messages:
            _check_sender(message, sender)
        self._ingress.put_messages(messages, [])
        return True

    # --- snapshots

    async def _install(self, requests: AsyncIterator[bytes]) -> pb.SnapshotInstalled:
        try:
            return await self._read_snapshot(requests)
        except (DecodeError, ValueError) as error:
            self.malformed += 1
            logger.warning("a snapshot from a peer cannot be used: %s", error)
            raise CallFailed(Status.INVALID_ARGUMENT, f"SnapshotChunk: {error}") from None

    async def _read_snapshot(self, requests: AsyncIterator[bytes]) -> pb.SnapshotInstalled:
        loop = asyncio.get_running_loop()
        receiver: IncomingSnapshot | None = None
        offset = total = 0
        try:
            async for raw in requests:
                chunk = pb.SnapshotChunk.FromString(raw)
                if receiver is None:
                    receiver, total = self._begin_snapshot(chunk), chunk.total_bytes
                    if receiver is None:
                        return pb.SnapshotInstalled(accepted=False, reason="not wanted now")
                if chunk.offset != offset:
                    raise ValueError(f"offset: {chunk.offset} where {offset} was expected")
                offset += len(chunk.data)
                if offset > total:
                    raise ValueError(f"data: more than the {total} bytes announced")
                await loop.run_in_executor(self._disk, receiver.write, chunk.data)
            if receiver is None:
                raise ValueError("empty")
            if offset != total:
                raise ValueError(f"total_bytes: {total} announced, {offset} came")
            finished, receiver = receiver, None
            # This goes on even if the stream breaks now. A snapshot that is neither finished nor aborted would block
            # all later ones.
            await asyncio.shield(loop.run_in_executor(self._disk, finished.finish))
            return pb.SnapshotInstalled(accepted=True)
        except StorageError as error:
            raise CallFailed(Status.UNAVAILABLE, str(error)) from None
        finally:
            if receiver is not None:
                await asyncio.shield(loop.run_in_executor(self._disk, receiver.abort))

    def _begin_snapshot(self, first: pb.SnapshotChunk) -> IncomingSnapshot | None:
        if not first.HasField("hello"):
            raise MalformedMessage("hello: missing in the first chunk")
        self._check_greeting(first.hello)
        if not first.index or not first.index_term or not first.config.voters:
            raise ValueError("index, index_term, config: must not be empty")
        meta = SnapshotMeta(first.index, first.index_term, decode_config(first.config))
        return self.receive_snapshot(first.hello.sender, first.term, meta, first.total_bytes, first.digest)

    def receive_snapshot(
        self, sender: int, term: int, meta: SnapshotMeta, total_bytes: int, digest: bytes
    ) -> IncomingSnapshot | None:
        """Begins to receive a snapshot. None: it is not wanted now, because another one is on its way or this one is
        old."""
        message = Message(MessageType.SNAPSHOT, self._identity.node_id, sender, term, snapshot=meta)
        if meta.index <= self._applied.value:
            # The leader does not know how far this node is, and the core will tell it. Without an answer, it would send
            # the same snapshot again.
            self._ingress.put_messages([message], [])
            return None
        with self._lock:
            if self._receiving or self._core.conflict:
                return None
            self._receiving = True
        logger.info(
            "receiving snapshot %d (%d bytes) from %s", meta.index, total_bytes, self._membership.name_of(sender)
        )
        return IncomingSnapshot(self, self._snapshots, meta, digest, message)

    def snapshot_ended(self, message: Message | None) -> None:
        with self._lock:
            self._receiving = False
        if message is not None:
            self._ingress.put_messages([message], [])


def _check_sender(message: Message, sender: int) -> None:
    """Raises MalformedMessage if a peer sends a message in the name of another node."""
    if message.sender != sender:
        raise MalformedMessage(f"sender: {format_id(message.sender)} on the stream of {format_id(sender)}")


class IncomingSnapshot:
    """Writes the chunks of a snapshot to a file, and tells the core once that is durable. One worker thread calls the
    methods, in order. If the disk fails, the node ends. If there is only no room or no file descriptor, `write` and
    `finish` raise StorageError, and the leader sends the snapshot again."""

    def __init__(
        self, receiver: Receiver, store: SnapshotStore, meta: SnapshotMeta, digest: bytes, message: Message
    ) -> None:
        self._receiver = receiver
        self._digest = digest
        self._message = message
        self._store = store
        self._meta = meta
        self._sink: SnapshotSink | None = None
        self._check = ContentCheck()

    def write(self, chunk: bytes) -> None:
        self._check.feed(chunk)
        try:
            if self._sink is None:
                self._sink = self._store.create(self._meta)
            self._sink.write(chunk)
        except StorageError as error:
            self._refuse(error)

    def finish(self) -> None:
        if self._sink is None:
            self._receiver.snapshot_ended(None)
            raise ValueError("data: a snapshot without content")
        try:
            self._check.end()
            self._sink.finish(self._digest)
        except ValueError:
            self._sink.abort()
            self._receiver.snapshot_ended(None)
            raise
        except StorageError as error:
            self._receiver.snapshot_ended(None)
            self._refuse(error)
        self._receiver.snapshot_ended(self._message)

    def _refuse(self, error: StorageError) -> NoReturn:
        """Ends the node if the disk has failed. Otherwise raises the error."""
        if not is_passing(error):
            die(error)
        logger.error("the leader's snapshot %d cannot be stored now: %s", self._meta.index, error)
        raise error

    def abort(self) -> None:
        if self._sink is not None:
            self._sink.abort()
        self._receiver.snapshot_ended(None)


def check_frame(frame: pb.PeerMessage) -> None:
    """Checks forwarded requests, refusals, and node information. All other messages have no limits, and pass."""
    kind = frame.WhichOneof("message")
    if kind == "forward":
        _check_forward(frame.forward)
    elif kind == "info":
        if frame.info.role not in _ROLES:
            raise MalformedMessage(f"info.role: {frame.info.role[:40]!r} is not a role")
        _check_text("info.version", frame.info.version)
    elif kind == "dropped":
        _check_text("dropped.reason", frame.dropped.reason)
    elif kind == "read_response":
        _check_text("read_response.refused", frame.read_response.refused)


def check_changes(message: Message) -> None:
    """Checks the members that membership changes describe. `decode_message` has checked already that each change can be
    read."""
    for entry in message.entries:
        if entry.kind is not EntryKind.CONFIG or not (context := decode_change(entry.data).context):
            continue
        try:
            decode_members(context)
        except ValueError as error:
            raise MalformedMessage(f"entries: the members in the change at {entry.index}: {error}") from None


def _check_forward(forward: pb.Forward) -> None:
    """Checks a forwarded request. It becomes one log entry, which must fit a message to a peer. A larger entry would
    stop the cluster for good."""
    commands = forward.commands
    if not 1 <= len(commands) <= bounds.ENTRY_COMMANDS_MAX:
        raise MalformedMessage(f"forward.commands: {len(commands)}; expected 1 to {bounds.ENTRY_COMMANDS_MAX}")
    sizes = [len(each) for each in commands]
    if min(sizes) < command.HEADER_BYTES:
        raise MalformedMessage(f"forward.commands: {min(sizes)} bytes are no command")
    most = bounds.COMMAND_BYTES_MAX if len(sizes) == 1 else bounds.ENTRY_BYTES_MAX
    if sum(sizes) > most:
        raise MalformedMessage(f"forward.commands: {sum(sizes)} bytes; at most {most}")


def _check_text(field: str, text: str) -> None:
    if len(text) > bounds.PEER_TEXT_CHARACTERS_MAX:
        raise MalformedMessage(f"{field}: {len(text)} characters; at most {bounds.PEER_TEXT_CHARACTERS_MAX}")


class UnknownPeers:
    """Peers that are in no configuration that this node knows. Either this node has not applied their addition yet, or
    they were removed.

    Raft needs the former: a node takes entries from a leader, and gives votes to candidates, that are not in its own
    latest configuration (dissertation, section 4.1). Otherwise a voter that was away while another one was added could
    never follow that one. So an unknown peer is served as long as its log may be ahead of this node's. Once this node
    has applied as much, the peer is told that it was removed: the log gives configurations one order.

    For the driver's thread only.
    """

    def __init__(self) -> None:
        self._members: dict[int, Member] = {}
        self._commits: dict[int, int] = {}
        """The highest commit index that each sender has reported on its present stream."""

    def greet(self, hello: pb.Hello) -> None:
        """Remembers a peer's address, if it fits the peer's id.

        An older commit index of the peer is forgotten: it connects again to report a new one.
        """
        self._commits.pop(hello.sender, None)
        try:
            fits = bool(hello.address) and server_id(hello.address, hello.port) == hello.sender
        except ValueError:
            fits = False
        if fits:
            self._members[hello.sender] = Member(hello.sender, hello.name, hello.address, hello.port, 0)
            while len(self._members) > bounds.UNKNOWN_PEERS_MAX:
                gone = next(iter(self._members))
                del self._members[gone]
                self._commits.pop(gone, None)

    def heard(self, sender: int, frames: Iterable[pb.PeerMessage]) -> None:
        """Takes the peer's commit index from its messages."""
        if sender not in self._members:
            return
        for frame in frames:
            kind = frame.WhichOneof("message")
            if kind == "raft" and frame.raft.type != MessageType.APPEND:
                continue  # the leader's heartbeats name no higher commit index than this node has
            commit = frame.info.commit if kind == "info" else frame.raft.commit if kind == "raft" else 0
            if commit > self._commits.get(sender, 0):
                self._commits[sender] = commit

    def ahead(self, sender: int, applied: int) -> Member | None:
        """The peer's address if its log is ahead of this node's: it may be a member that this node will hear of."""
        return self._members.get(sender) if self._commits.get(sender, 0) > applied else None

    def is_stranger(self, sender: int, applied: int) -> bool:
        """Whether the peer is in no configuration up to `applied`, and knows of no later entry."""
        return sender not in self._members or 0 < self._commits.get(sender, 0) <= applied
