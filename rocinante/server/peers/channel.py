"""One of the two streams to a peer: the task `append-<peer>` or `heartbeat-<peer>` on the driver's event loop.

It dials, says Hello, and keeps the stream until it breaks; then it dials again after a short, jittered wait. Each
channel is a connection of its own, so that a large append under flow control never holds up a heartbeat. A batch
carries all waiting messages.
"""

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
"""Metadata for a sender that is refused as no member: the log index up to which the refusing node knows that."""

KEEPALIVE: Final = Keepalive(bounds.PEER_KEEPALIVE_S, bounds.PEER_KEEPALIVE_TIMEOUT_S)
_REFUSALS: Final = (Status.FAILED_PRECONDITION, Status.UNAUTHENTICATED, Status.PERMISSION_DENIED)


class Channel:
    """See the module. `kind` is `append` or `heartbeat`."""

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
        """`on_stranger` is called when the peer refuses this node as no member, with the log index up to which the peer
        knows that."""
        self.kind = kind
        self.peer = peer
        self.outbox = outbox
        self._batches = self._bytes = 0
        self._others_batches = self._others_bytes = 0
        """Messages that another thread has sent (`prepare`). Two threads may not add to one number."""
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
        """The open stream, on which small messages may bypass the outbox."""
        self._soon: Callable[[Callable[[], None]], None]
        """Calls a function still in this turn of the loop."""
        self._is_due = False
        """Whether `_pass_on` will be called."""
        self._settling: asyncio.TimerHandle | None = None
        self._last_problem = ""
        self.problem = ""
        """Why the peer cannot be connected to, if more is known than that it does not answer."""
        self._reached = ""
        """The IP address to which the last connection led."""
        self._was_gone = False
        """The peer's process has ended since the channel was last connected for a while."""
        self._connection: ClientCarrier | None = None
        self._looking: asyncio.Future[None] | None = None
        self._said: set[str] = set()
        self._task: asyncio.Task[None] | None = None

    @property
    def batches(self) -> int:
        """The batches that were sent."""
        return self._batches + self._others_batches

    @property
    def sent_bytes(self) -> int:
        """Their bytes."""
        return self._bytes + self._others_bytes

    def start(self) -> None:
        """Must be called on the loop's thread."""
        loop = asyncio.get_running_loop()
        self._soon = turn_of(loop).soon
        self._task = loop.create_task(self._run(), name=f"{self.kind}-{self.peer.name}")

    def stop(self) -> asyncio.Task[None] | None:
        """Must be called on the loop's thread. Returns the task, which ends soon."""
        self.outbox.close()
        if self._task is not None:
            self._task.cancel()
        return self._task

    async def _run(self) -> None:
        while True:
            try:
                problem = await self._connect_once()
            except Exception as error:  # top of the task: without it the peer would be cut off for ever
                logger.exception("%s channel to %s failed", self.kind, self.peer.name)
                problem = f"failed: {error!r}"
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
        """Log each reason once until the peer is back. Redials go on several times a second, and their reasons take
        turns."""
        if problem not in self._said and len(self._said) < bounds.PEER_PROBLEMS_SAID_MAX:
            self._said.add(problem)
            logger.info("%s channel to %s (%s): %s", self.kind, self.peer.name, self.peer.endpoint, problem)

    async def _connect_once(self) -> str:
        """Keep one stream open until it ends. Returns why it ended, for people."""
        self._refused = False
        try:
            async with asyncio.timeout(self.dial_timeout_s()):
                channel = await self._dial(self.peer.endpoint, keepalive=KEEPALIVE)
        except OSError as error:  # TimeoutError too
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
        """The peer has just connected to this node. Perhaps it restarted at another address, and its old host fell
        silent without closing this connection: then a new one is made at once, and not after the keepalive."""
        if self._connection is not None and self._reached and not is_ip(self.peer.address):
            self._looking = asyncio.ensure_future(self._leave_if_moved(self._connection, self._reached))

    async def _leave_if_moved(self, connection: ClientCarrier, reached: str) -> None:
        try:
            found = await RESOLVER.resolve(self.peer.address)
        except OSError:
            return
        if reached not in found and self._connection is connection:
            logger.info("%s has moved from %s to %s", self.peer.name, reached, " and ".join(found))
            connection.close()
            connection.abort()  # a silent host never takes what is still on its way

    async def _exchange(self, call: OutgoingCall) -> str:
        await call.write(pb.PeerBatch(hello=self.hello).SerializeToString())
        self._call, self._is_due = call, False
        self._opened()
        goodbye = pb.PeerGoodbye.FromString(await call.read() or b"")
        return f"closed by the peer: {goodbye.reason}" if goodbye.reason else "closed by the peer"

    def _failed(self, failure: CallFailed) -> str:
        self._refused = failure.status in _REFUSALS
        if self._refused:
            self._reached = ""  # the name may lead to another node's address: its end is not this peer's
        for key, value in failure.metadata:
            if key == METADATA_STRANGER and self._on_stranger is not None and value.isdigit():
                self._on_stranger(int(value))
        return str(failure)

    async def _look_whether_gone(self) -> None:
        """Find out whether the node has ended while its host lives. Such a host refuses connections, so nobody has to
        wait for a timeout. The address is the one that the node had. If it has a host name, it may be elsewhere soon,
        so the old address is looked at only once. A new process that still starts needs no look, which would only delay
        the next dial."""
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
                continue  # reset: the node ended while it accepted the connection
            writer.close()

    def _opened(self) -> None:
        self.outbox.open()
        self.connects += 1
        # Otherwise a peer that is not ready, or refuses this node, would fill the log with connects and disconnects.
        self._settling = asyncio.get_running_loop().call_later(bounds.PEER_SETTLED_S, self._settled)
        self._on_change()

    def _settled(self) -> None:
        self._last_problem = ""
        self._was_gone = False
        self._said.clear()
        logger.info("%s channel to %s (%s): connected", self.kind, self.peer.name, self.peer.endpoint)

    def send(self, message: Encoded) -> bool:
        """Send a message at once if it is small and none waits before it. Otherwise put it into the outbox, from which
        `_pass_on` takes all that come in this turn. Returns False if it was dropped."""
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
        """A function that sends the message from another thread, always the same one, and returns whether it did. None:
        only `send` can send it."""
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
        """Send all waiting messages, as soon as the peer has room for them."""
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
    """A bounded queue of messages for one channel. Sizes are in bytes on the wire.

    Only the event loop uses it, so there is no lock. While the channel is not connected, no message is kept: a late one
    is worth nothing to Raft, which sends again.
    """

    def __init__(self, *, messages_max: int, bytes_max: int) -> None:
        self._messages_max = messages_max
        self._bytes_max = bytes_max
        self.items: deque[Encoded] = deque()
        """The waiting messages."""
        self._bytes = 0
        self.is_open = False
        self.dropped = 0

    def open(self) -> None:
        self.close()
        self.is_open = True

    def close(self) -> None:
        """Drop the waiting messages, and take no more."""
        self.is_open = False
        self.items.clear()
        self._bytes = 0

    def put(self, message: Encoded) -> bool:
        """Queue a message. Returns False if it was dropped: the channel is not connected, or the queue is full."""
        full = len(self.items) >= self._messages_max or self._bytes + message.size > self._bytes_max
        if not self.is_open or (full and self.items):
            self.dropped += 1
            return False
        self.items.append(message)
        self._bytes += message.size
        return True

    def take(self, bytes_max: int) -> list[Encoded]:
        """Take up to `bytes_max` of the messages, and at least one."""
        taken: list[Encoded] = []
        size = 0
        while self.items and (not taken or size + self.items[0].size <= bytes_max):
            message = self.items.popleft()
            taken.append(message)
            size += message.size
        self._bytes -= size
        return taken
