"""An outgoing stream to a peer, run as the task `append-<peer>` or `heartbeat-<peer>` on the driver's event loop.

The channel connects, sends a `Hello`, and keeps the stream open until it fails. It then reconnects after a short,
jittered delay. Each channel has its own connection, so a large append blocked by flow control never delays a heartbeat.
Messages that had to wait for flow control are sent in one batch."""

import asyncio
import logging
import random
from collections import deque
from collections.abc import Callable, Iterable
from typing import Final

from rocinante.coded_text import CodedText
from rocinante.identity import is_ip
from rocinante.net.client import CallFailed, GrpcClientProtocol, OutgoingCall
from rocinante.net.codes import GrpcStatus
from rocinante.net.dial import (
    UNREACHABLE,
    DialFunction,
    describe_dial_error,
    dial,
    format_dial_error_clause,
    peer_address,
)
from rocinante.net.keepalive import KeepaliveOptions
from rocinante.net.resolver import RESOLVER
from rocinante.net.tokens import TokenStore, bearer_metadata
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.server.interfaces import ClusterMember, PeerRejection
from rocinante.server.peers import constants
from rocinante.server.peers.codec import EncodedMessage, encode_batch

logger = logging.getLogger(__name__)

EXCHANGE_METHOD: Final = "/rocinante.v1.Peer/Exchange"
METADATA_NOT_MEMBER: Final = "rocinante-not-a-member-at"
"""The gRPC metadata key on the rejection of a non-member. Its value is the log index at which the rejecting node knows
that the sender is not a member."""
METADATA_REJECTION: Final = "rocinante-rejection"
"""The gRPC metadata key for the code of a rejection (`PeerRejection`)."""

KEEPALIVE: Final = KeepaliveOptions(constants.PEER_KEEPALIVE_S, constants.PEER_KEEPALIVE_TIMEOUT_S)
_REJECTION_STATUSES: Final = (GrpcStatus.FAILED_PRECONDITION, GrpcStatus.UNAUTHENTICATED, GrpcStatus.PERMISSION_DENIED)


class PeerChannel:
    """A gRPC stream to one peer that reconnects automatically. `kind` is `append` or `heartbeat`."""

    def __init__(
        self,
        kind: str,
        peer: ClusterMember,
        hello: pb.Hello,
        outbox: PeerOutbox,
        on_change: Callable[[], None],
        on_peer_exit: Callable[[int], None] | None = None,
        on_not_member: Callable[[int], None] | None = None,
        policy_store: TokenStore | None = None,
        dial: DialFunction = dial,
    ) -> None:
        """Creates a channel without connecting it.

        `on_not_member` is called when the peer rejects this node as a non-member, with the log index on which the peer
        bases the rejection."""
        self.kind = kind
        self.peer = peer
        self.outbox = outbox
        self.sent_batches = self.sent_bytes = 0
        self.connect_count = 0
        self.hello = hello
        self._policy_store = policy_store or TokenStore()
        self._dial = dial
        self.dial_timeout_s: Callable[[], float] = lambda: constants.PEER_DIAL_TIMEOUT_S
        self._on_change = on_change
        self._on_peer_exit = on_peer_exit
        self._on_not_member = on_not_member
        self._rejected = False
        self._call: OutgoingCall | None = None
        """The open stream, or None."""
        self._stable_timer: asyncio.TimerHandle | None = None
        self._last_error = ""
        self.connect_error = ""
        """The reason that the last connection attempt failed, or "" if it succeeded or the peer simply did not
        respond."""
        self._peer_ip = ""
        """The remote IP address of the last connection."""
        self._exit_reported = False
        """Whether the exit of the peer's process has been reported since the last stable connection."""
        self._connection: GrpcClientProtocol | None = None
        self._address_check: asyncio.Future[None] | None = None
        self._logged_errors: set[str] = set()
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        """Starts the connection task. Must be called on the event loop's thread."""
        loop = asyncio.get_running_loop()
        self._task = loop.create_task(self._run_reconnect_loop(), name=f"{self.kind}-{self.peer.name}")

    def stop(self) -> asyncio.Task[None] | None:
        """Closes the outbox, cancels the connection task and returns it. Must be called on the event loop's thread."""
        self.outbox.close()
        if self._task is not None:
            self._task.cancel()
        return self._task

    async def _run_reconnect_loop(self) -> None:
        while True:
            try:
                connect_error = await self._connect_once()
            except Exception as error:  # top of the task: an uncaught error would disconnect the peer permanently
                logger.exception("%s channel to %s failed", self.kind, self.peer.name)
                connect_error = f"unexpected error: {error!r}"
            if self._stable_timer is not None:
                self._stable_timer.cancel()
            self._call = None
            self.outbox.close()
            self._on_change()
            if connect_error != self._last_error:
                self._log_error_once(connect_error)
                self._last_error = connect_error
                await self._probe_peer_exit()
            max_delay_s = constants.PEER_REJECTED_REDIAL_S if self._rejected else constants.PEER_REDIAL_MS_MAX / 1000
            await asyncio.sleep(random.uniform(0.5, 1.0) * max_delay_s)

    def _log_error_once(self, connect_error: str) -> None:
        """Logs each distinct connection error only once until the peer reconnects.

        The channel retries several times per second, and the errors often alternate."""
        if connect_error not in self._logged_errors and len(self._logged_errors) < constants.PEER_LOGGED_ERRORS_MAX:
            self._logged_errors.add(connect_error)
            logger.info("%s channel to %s (%s): %s", self.kind, self.peer.name, self.peer.endpoint, connect_error)

    async def _connect_once(self) -> str:
        """Connects to the peer and runs one stream until it closes. Returns a human-readable reason for the closure."""
        was_rejected, self._rejected = self._rejected, False
        try:
            async with asyncio.timeout(self.dial_timeout_s()):
                channel = await self._dial(self.peer.endpoint, keepalive=KEEPALIVE)
        except OSError as error:  # includes TimeoutError
            reason = describe_dial_error(error, self.peer.endpoint)
            self.connect_error = "" if reason == UNREACHABLE else format_dial_error_clause(error, reason)
            return reason
        if not was_rejected:  # a rejection follows the dial, so its reason stays until the peer reports
            self.connect_error = ""
        self._peer_ip, self._connection = peer_address(channel), channel
        try:
            return await self._run_stream(
                channel.call(EXCHANGE_METHOD, bearer_metadata(self._policy_store.tokens.presented))
            )
        except CallFailed as failure:
            return self._handle_call_failure(failure)
        finally:
            self._connection = None
            channel.close()

    def recheck_address(self) -> None:
        """Resolves the peer's hostname again after the peer has connected to this node, and reconnects if its address
        has changed.

        The peer may have restarted at a new address while its old host stopped responding without closing the
        connection. This avoids waiting for the keepalive timeout."""
        if self._connection is not None and self._peer_ip and not is_ip(self.peer.address):
            self._address_check = asyncio.ensure_future(self._disconnect_if_ip_changed(self._connection, self._peer_ip))

    async def _disconnect_if_ip_changed(self, connection: GrpcClientProtocol, peer_ip: str) -> None:
        try:
            addresses = await RESOLVER.resolve(self.peer.address)
        except OSError:
            return
        if peer_ip not in addresses and self._connection is connection:
            logger.info("peer %s changed its address from %s to %s", self.peer.name, peer_ip, " and ".join(addresses))
            connection.close()
            connection.abort()  # an unresponsive host would never accept the buffered data

    async def _run_stream(self, call: OutgoingCall) -> str:
        await call.write(pb.PeerBatch(hello=self.hello).SerializeToString())
        self._call = call
        self._on_stream_opened()
        goodbye = pb.PeerGoodbye.FromString(await call.read() or b"")
        return f"closed by the peer: {goodbye.reason}" if goodbye.reason else "closed by the peer"

    def _handle_call_failure(self, failure: CallFailed) -> str:
        self._rejected = failure.status in _REJECTION_STATUSES
        if self._rejected:
            code = str(dict(failure.metadata).get(METADATA_REJECTION, PeerRejection.OTHER))
            self.connect_error = CodedText(code, f"it rejects this node: {failure.text}")
            self._peer_ip = ""  # the hostname may resolve to another node, whose exit says nothing about this peer
        for key, value in failure.metadata:
            if key == METADATA_NOT_MEMBER and self._on_not_member is not None and value.isdigit():
                self._on_not_member(int(value))
        return str(failure)

    async def _probe_peer_exit(self) -> None:
        """Probes whether the peer's process has exited while its host is still up, and calls `on_peer_exit` if so.

        Such a host refuses connections, so the failure is detected without waiting for a timeout. The probe uses the
        peer's last address. A peer with a hostname may soon move, so its old address is probed only after the first
        failure. A new process that is still starting is not probed, because that would only delay the next connection
        attempt."""
        peer_ip, self._peer_ip = self._peer_ip, ""
        if is_ip(self.peer.address):
            peer_ip = self.peer.address
        if self._on_peer_exit is None or not self.connect_count or not peer_ip or self._exit_reported:
            return
        for delay_s in (0.0, *constants.PEER_EXIT_PROBE_DELAYS_S):
            await asyncio.sleep(delay_s)
            try:
                async with asyncio.timeout(constants.PEER_EXIT_PROBE_TIMEOUT_S):
                    _, writer = await asyncio.open_connection(peer_ip, self.peer.port)
            except ConnectionRefusedError:
                self._exit_reported = True
                self._on_peer_exit(self.peer.id)
                return
            except TimeoutError:
                return
            except OSError:
                continue  # connection reset: the process exited while accepting it
            writer.close()

    def _on_stream_opened(self) -> None:
        self.outbox.open()
        self.connect_count += 1
        # Delay the log message. Otherwise a peer that is not ready or rejects this node would flood the log with
        # connects and disconnects.
        self._stable_timer = asyncio.get_running_loop().call_later(
            constants.PEER_STABLE_CONNECTION_S, self._on_stream_stable
        )
        self._on_change()

    def _on_stream_stable(self) -> None:
        self._last_error = ""
        self._exit_reported = False
        self._logged_errors.clear()
        logger.info("%s channel to %s (%s): connected", self.kind, self.peer.name, self.peer.endpoint)

    def send(self, message: EncodedMessage) -> bool:
        """Sends a message, or queues it while flow control blocks the stream. Returns False if it was dropped.

        The message leaves at once, so that the peer works on it while this node completes its loop iteration."""
        call, outbox = self._call, self.outbox
        if call is None or outbox.items or not outbox.is_open:
            return outbox.put(message)
        if call.is_writable:
            self._write_batch(call, (message,))
            return True
        call.wait_writable().add_done_callback(self._flush_outbox)
        return outbox.put(message)

    def _flush_outbox(self, _capacity_future: object) -> None:
        """Sends the queued messages, as far as flow control allows."""
        while self._call is not None and self.outbox.items:
            if not self._call.is_writable:
                self._call.wait_writable().add_done_callback(self._flush_outbox)
                return
            self._write_batch(self._call, self.outbox.take(constants.PEER_BATCH_BYTES_MAX))

    def _write_batch(self, call: OutgoingCall, messages: Iterable[EncodedMessage]) -> None:
        chunks = encode_batch(messages)
        call.write_nowait(*chunks)
        self.sent_batches += 1
        self.sent_bytes += sum(map(len, chunks))


class PeerOutbox:
    """A bounded queue of outgoing messages for one peer channel. Sizes are in encoded bytes.

    Only the event loop uses it, so it needs no lock. Messages are dropped while the channel is disconnected, because
    Raft retransmits and has no use for late messages."""

    def __init__(self, *, messages_max: int, bytes_max: int) -> None:
        self._messages_max = messages_max
        self._bytes_max = bytes_max
        self.items: deque[EncodedMessage] = deque()
        """The queued messages, oldest first."""
        self._bytes = 0
        self.is_open = False
        self.dropped = 0

    def open(self) -> None:
        self.close()
        self.is_open = True

    def close(self) -> None:
        """Drops all queued messages and rejects new ones until the outbox is reopened."""
        self.is_open = False
        self.items.clear()
        self._bytes = 0

    def put(self, message: EncodedMessage) -> bool:
        """Queues a message. Returns False if it was dropped because the channel is disconnected or the queue is
        full."""
        full = len(self.items) >= self._messages_max or self._bytes + message.size > self._bytes_max
        if not self.is_open or (full and self.items):
            self.dropped += 1
            return False
        self.items.append(message)
        self._bytes += message.size
        return True

    def take(self, bytes_max: int) -> list[EncodedMessage]:
        """Removes and returns the oldest messages, up to `bytes_max` in total. The first message is returned even if it
        exceeds the limit."""
        messages: list[EncodedMessage] = []
        size = 0
        while self.items and (not messages or size + self.items[0].size <= bytes_max):
            message = self.items.popleft()
            messages.append(message)
            size += message.size
        self._bytes -= size
        return messages
