"""An outgoing stream to a peer, run as the task `append-<peer>` or `heartbeat-<peer>` on the driver's event loop.

The channel connects, sends a `Hello`, and keeps the stream open until it fails. It then reconnects after a short,
jittered delay. Each channel has its own connection, so a large append blocked by flow control never delays a heartbeat.
All queued messages are sent in one batch."""

from __future__ import annotations

import asyncio
import logging
import random
from collections import deque
from collections.abc import Callable
from functools import partial
from typing import Final

from rocinante.identity import is_ip
from rocinante.net.client import CallFailed, ClientCarrier, OutgoingCall
from rocinante.net.codes import Status
from rocinante.net.dial import SILENT, Dial, address_of, dial, of_it, why
from rocinante.net.keepalive import Keepalive
from rocinante.net.resolver import RESOLVER
from rocinante.net.scheduler import turn_of
from rocinante.net.tokens import Keyring, bearer_metadata
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.server.interfaces import Member
from rocinante.server.peers import bounds
from rocinante.server.peers.codec import Encoded, batch_of

logger = logging.getLogger(__name__)

EXCHANGE: Final = "/rocinante.v1.Peer/Exchange"
METADATA_STRANGER: Final = "rocinante-not-a-member-at"
"""The gRPC metadata key on the rejection of a non-member. Its value is the log index at which the rejecting node knows
that the sender is not a member."""

KEEPALIVE: Final = Keepalive(bounds.PEER_KEEPALIVE_S, bounds.PEER_KEEPALIVE_TIMEOUT_S)
_REFUSALS: Final = (Status.FAILED_PRECONDITION, Status.UNAUTHENTICATED, Status.PERMISSION_DENIED)


class Channel:
    """A gRPC stream to one peer that reconnects automatically. `kind` is `append` or `heartbeat`."""

    def __init__(
        self,
        kind: str,
        peer: Member,
        hello: pb.Hello,
        outbox: Outbox,
        on_change: Callable[[], None],
        on_gone: Callable[[int], None] | None = None,
        on_stranger: Callable[[int], None] | None = None,
        keyring: Keyring | None = None,
        dial: Dial = dial,
    ) -> None:
        """Creates a channel without connecting it.

        `on_not_member` is called when the peer rejects this node as a non-member, with the log index on which the peer
        bases the rejection."""
        self.kind = kind
        self.peer = peer
        self.outbox = outbox
        self._batches = self._bytes = 0
        self._others_batches = self._others_bytes = 0
        """Counters for the messages that another thread sends through `prepare_send`. They are separate because two
        threads must not increment the same counter."""
        self.connects = 0
        self.hello = hello
        self._keyring = keyring or Keyring()
        self._dial = dial
        self.dial_timeout_s: Callable[[], float] = lambda: bounds.PEER_DIAL_TIMEOUT_S
        self._on_change = on_change
        self._on_gone = on_gone
        self._on_stranger = on_stranger
        self._refused = False
        self._call: OutgoingCall | None = None
        """The open stream, or None. Small messages are written to it directly and bypass the outbox."""
        self._soon: Callable[[Callable[[], None]], None]
        """Schedules a callback within the current iteration of the event loop."""
        self._is_due = False
        """Whether a call to `_flush_outbox` is scheduled."""
        self._settling: asyncio.TimerHandle | None = None
        self._last_problem = ""
        self.problem = ""
        """The reason that the last connection attempt failed, or "" if it succeeded or the peer simply did not
        respond."""
        self._reached = ""
        """The remote IP address of the last connection."""
        self._was_gone = False
        """Whether the exit of the peer's process has been reported since the last stable connection."""
        self._connection: ClientCarrier | None = None
        self._looking: asyncio.Future[None] | None = None
        self._said: set[str] = set()
        self._task: asyncio.Task[None] | None = None

    @property
    def batches(self) -> int:
        """The number of batches sent."""
        return self._batches + self._others_batches

    @property
    def sent_bytes(self) -> int:
        """The total size of all batches sent."""
        return self._bytes + self._others_bytes

    def start(self) -> None:
        """Starts the connection task. Must be called on the event loop's thread."""
        loop = asyncio.get_running_loop()
        self._soon = turn_of(loop).soon
        self._task = loop.create_task(self._run(), name=f"{self.kind}-{self.peer.name}")

    def stop(self) -> asyncio.Task[None] | None:
        """Closes the outbox, cancels the connection task and returns it. Must be called on the event loop's thread."""
        self.outbox.close()
        if self._task is not None:
            self._task.cancel()
        return self._task

    async def _run(self) -> None:
        while True:
            try:
                problem = await self._connect_once()
            except Exception as error:  # top of the task: an uncaught error would disconnect the peer permanently
                logger.exception("%s channel to %s failed", self.kind, self.peer.name)
                problem = f"unexpected error: {error!r}"
            if self._settling is not None:
                self._settling.cancel()
            self._call = None
            self.outbox.close()
            self._on_change()
            if problem != self._last_problem:
                self._say_once(problem)
                self._last_problem = problem
                await self._look_whether_gone()
            longest_s = bounds.PEER_REFUSED_REDIAL_S if self._refused else bounds.PEER_REDIAL_MS_MAX / 1000
            await asyncio.sleep(random.uniform(0.5, 1.0) * longest_s)

    def _say_once(self, problem: str) -> None:
        """Logs each distinct connection error only once until the peer reconnects.

        The channel retries several times per second, and the errors often alternate."""
        if problem not in self._said and len(self._said) < bounds.PEER_PROBLEMS_SAID_MAX:
            self._said.add(problem)
            logger.info("%s channel to %s (%s): %s", self.kind, self.peer.name, self.peer.endpoint, problem)

    async def _connect_once(self) -> str:
        """Connects to the peer and runs one stream until it closes. Returns a human-readable reason for the closure."""
        self._refused = False
        try:
            async with asyncio.timeout(self.dial_timeout_s()):
                channel = await self._dial(self.peer.endpoint, keepalive=KEEPALIVE)
        except OSError as error:  # includes TimeoutError
            said = why(error, self.peer.endpoint)
            self.problem = "" if said == SILENT else of_it(error, said)
            return said
        self.problem = ""
        self._reached, self._connection = address_of(channel), channel
        try:
            return await self._exchange(channel.call(EXCHANGE, bearer_metadata(self._keyring.tokens.presented)))
        except CallFailed as failure:
            return self._failed(failure)
        finally:
            self._connection = None
            channel.close()

    def look_again(self) -> None:
        """Resolves the peer's hostname again after the peer has connected to this node, and reconnects if its address
        has changed.

        The peer may have restarted at a new address while its old host stopped responding without closing the
        connection. This avoids waiting for the keepalive timeout."""
        if self._connection is not None and self._reached and not is_ip(self.peer.address):
            self._looking = asyncio.ensure_future(self._leave_if_moved(self._connection, self._reached))

    async def _leave_if_moved(self, connection: ClientCarrier, reached: str) -> None:
        try:
            found = await RESOLVER.resolve(self.peer.address)
        except OSError:
            return
        if reached not in found and self._connection is connection:
            logger.info("peer %s changed its address from %s to %s", self.peer.name, reached, " and ".join(found))
            connection.close()
            connection.abort()  # an unresponsive host would never accept the buffered data

    async def _exchange(self, call: OutgoingCall) -> str:
        await call.write(pb.PeerBatch(hello=self.hello).SerializeToString())
        self._call, self._is_due = call, False
        self._opened()
        goodbye = pb.PeerGoodbye.FromString(await call.read() or b"")
        return f"closed by the peer: {goodbye.reason}" if goodbye.reason else "closed by the peer"

    def _failed(self, failure: CallFailed) -> str:
        self._refused = failure.status in _REFUSALS
        if self._refused:
            self._reached = ""  # the hostname may resolve to another node, whose exit says nothing about this peer
        for key, value in failure.metadata:
            if key == METADATA_STRANGER and self._on_stranger is not None and value.isdigit():
                self._on_stranger(int(value))
        return str(failure)

    async def _look_whether_gone(self) -> None:
        """Probes whether the peer's process has exited while its host is still up, and calls `on_peer_exit` if so.

        Such a host refuses connections, so the failure is detected without waiting for a timeout. The probe uses the
        peer's last address. A peer with a hostname may soon move, so its old address is probed only after the first
        failure. A new process that is still starting is not probed, because that would only delay the next connection
        attempt."""
        reached, self._reached = self._reached, ""
        if is_ip(self.peer.address):
            reached = self.peer.address
        if self._on_gone is None or not self.connects or not reached or self._was_gone:
            return
        for pause_s in (0.0, *bounds.PEER_GONE_LOOKS_S):
            await asyncio.sleep(pause_s)
            try:
                async with asyncio.timeout(bounds.PEER_GONE_TIMEOUT_S):
                    _, writer = await asyncio.open_connection(reached, self.peer.port)
            except ConnectionRefusedError:
                self._was_gone = True
                self._on_gone(self.peer.id)
                return
            except TimeoutError:
                return
            except OSError:
                continue  # connection reset: the process exited while accepting it
            writer.close()

    def _opened(self) -> None:
        self.outbox.open()
        self.connects += 1
        # Delay the log message. Otherwise a peer that is not ready or rejects this node would flood the log with
        # connects and disconnects.
        self._settling = asyncio.get_running_loop().call_later(bounds.PEER_SETTLED_S, self._settled)
        self._on_change()

    def _settled(self) -> None:
        self._last_problem = ""
        self._was_gone = False
        self._said.clear()
        logger.info("%s channel to %s (%s): connected", self.kind, self.peer.name, self.peer.endpoint)

    def send(self, message: Encoded) -> bool:
        """Sends or queues a message, and returns False if it was dropped.

        A small message is sent immediately if the outbox is empty. Other messages are queued, and `_flush_outbox` sends
        all those from the current loop iteration together."""
        call = self._call
        if call is not None and len(message.parts) == 1 and not self.outbox.items and call.push_small(message.parts[0]):
            self._batches += 1
            self._bytes += message.size
            return True
        is_kept = self.outbox.put(message)
        if is_kept and not self._is_due:
            self._is_due = True
            self._soon(self._pass_on)
        return is_kept

    def prepare(self, message: Encoded) -> Callable[[], bool] | None:
        """Returns a callback that sends `message` from another thread, or None if the message must go through `send`.

        All such callbacks must be called from the same thread. Each returns whether it sent its message."""
        if self._call is None or len(message.parts) > 1:
            return None
        send = self._call.prepare_small(message.parts[0])
        return None if send is None else partial(self._send_prepared, send, message.size)

    def _send_prepared(self, send: Callable[[], bool], size: int) -> bool:
        if not send():
            return False
        self._others_batches += 1
        self._others_bytes += size
        return True

    def _pass_on(self, _has_room: object = None) -> None:
        """Sends all queued messages as soon as flow control allows."""
        self._is_due = False
        while self._call is not None and self.outbox.items:
            if not self._call.has_room:
                self._is_due = True
                self._call.room().add_done_callback(self._pass_on)
                return
            pieces = batch_of(self.outbox.take(bounds.PEER_BATCH_BYTES_MAX))
            self._call.push(*pieces)
            self._batches += 1
            self._bytes += sum(map(len, pieces))


class Outbox:
    """A bounded queue of outgoing messages for one peer channel. Sizes are in encoded bytes.

    Only the event loop uses it, so it needs no lock. Messages are dropped while the channel is disconnected, because
    Raft retransmits and has no use for late messages."""

    def __init__(self, *, messages_max: int, bytes_max: int) -> None:
        self._messages_max = messages_max
        self._bytes_max = bytes_max
        self.items: deque[Encoded] = deque()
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

    def put(self, message: Encoded) -> bool:
        """Queues a message. Returns False if it was dropped because the channel is disconnected or the queue is
        full."""
        full = len(self.items) >= self._messages_max or self._bytes + message.size > self._bytes_max
        if not self.is_open or (full and self.items):
            self.dropped += 1
            return False
        self.items.append(message)
        self._bytes += message.size
        return True

    def take(self, bytes_max: int) -> list[Encoded]:
        """Removes and returns the oldest messages, up to `bytes_max` in total. The first message is returned even if it
        exceeds the limit."""
        taken: list[Encoded] = []
        size = 0
        while self.items and (not taken or size + self.items[0].size <= bytes_max):
            message = self.items.popleft()
            taken.append(message)
            size += message.size
        self._bytes -= size
        return taken
