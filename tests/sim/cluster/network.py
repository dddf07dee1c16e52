"""A simulated network for the real `PeerTransport`, with two channels per peer and chunked snapshot transfers.

A link can be partitioned in one direction (messages are lost), clogged (messages are delayed until it clears), slow or
lossy, and it can duplicate or reorder messages. Frames other than Raft messages are never duplicated, because their
protocol relies on that guarantee of TCP."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from rocinante import limits
from rocinante.config import ClusterConfig, Controller
from rocinante.errors import StorageError
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.types import Message
from rocinante.server.interfaces import Member
from rocinante.server.peers import Transport
from rocinante.server.peers import bounds as peers_bounds
from rocinante.server.peers.codec import Encoded, MalformedMessage, decode_batch
from rocinante.storage.types import SnapshotFile, SnapshotReader
from tests.sim.scheduler import World, current_host

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host


class Rates(NamedTuple):
    """Fault probabilities and delays in seconds, shared by all links."""

    delay_min: float
    delay_max: float
    loss: float
    double: float
    in_order: bool
    """Whether the messages of one channel stay in order, as with TCP."""


class Network:
    """The simulated links between all nodes of a cluster."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.hosts: dict[int, Host] = {}
        """Node ID → host."""
        self.names: NameService | None = None
        """The name service, in runs in which addresses change."""
        random = world.random
        delay_min = random.choice((0.0001, 0.001, 0.005))
        self.rates = Rates(
            delay_min,
            delay_min * random.choice((1.5, 3, 20)),
            random.choice((0.0, 0.0, 0.01, 0.05, 0.2)),
            random.choice((0.0, 0.0, 0.02, 0.2)),
            random.random() < 0.5,
        )
        self.calm: set[int] | None = None
        """IDs of the nodes between which messages are no longer lost or duplicated."""
        self.cut: set[tuple[int, int]] = set()
        self.clogged: dict[tuple[int, int], float] = {}
        """(source, target) → time until which the link delivers nothing."""
        self._last: dict[tuple[int, int, str], float] = {}

    def heal(self) -> None:
        """Heals all links."""
        self.cut.clear()
        self.clogged.clear()
        self.rates = self.rates._replace(loss=0.0, double=0.0)

    def heal_among(self, ids: set[int], *, apart: bool) -> None:
        """Heals the links between these nodes. The other links are left unchanged or, with `isolate_others`, stay
        partitioned."""
        inside = {(a, b) for a in ids for b in ids}
        self.cut -= inside
        if apart:
            self.cut |= {(a, b) for a in self.hosts for b in self.hosts} - inside
        for link in inside & self.clogged.keys():
            del self.clogged[link]
        self.calm = ids

    def delay(self, link: tuple[int, int]) -> float:
        rates = self.rates
        wait = rates.delay_min + (rates.delay_max - rates.delay_min) * self.world.chance()
        if link in self.clogged:
            wait += max(0.0, self.clogged[link] - self.world.now)
        return wait

    def send(self, source: Host, to: int, kind: str, raw: bytes) -> bool:
        """Sends a `PeerBatch` with one message. Returns False if the sender knows that it cannot be delivered."""
        (frame,) = pb.PeerBatch.FromString(raw).messages
        world, chance, rates = self.world, self.world.chance, self.rates
        target = self.hosts.get(to)
        if target is None or not target.up:
            return chance() < 0.2  # the sender may not have noticed yet that the connection is closed
        link = (source.id, to)
        calm = self.calm is not None and source.id in self.calm and to in self.calm
        if link in self.cut or (rates.loss and not calm and chance() < rates.loss):
            world.count("messages lost")
            return True
        copies = 1
        if rates.double and not calm and frame.WhichOneof("message") == "raft" and chance() < rates.double:
            copies = 2
            world.count("messages duplicated")
        for _ in range(copies):
            when = world.now + self.delay(link)
            if rates.in_order:
                last = self._last.get((*link, kind), 0.0)
                when = max(when, last)
                self._last[(*link, kind)] = when
            self._deliver(source, target, when - world.now, raw)
        return True

    def _deliver(self, source: Host, target: Host, delay: float, raw: bytes) -> None:
        link, sender, life = (source.id, target.id), source.id, source.life

        def arrive() -> None:
            if link in self.cut:
                return
            if not target.accepts(sender, life):
                self.world.count("messages from rejected peers")
                return
            receiver = target.node.replica.receiver
            try:
                decoded = decode_batch(raw)
                if decoded is None or not receiver.receive_decoded(sender, decoded):
                    receiver.receive(sender, pb.PeerBatch.FromString(raw).messages)
            except MalformedMessage as error:
                raise AssertionError(f"a node sent a malformed message: {error}") from error

        self.world.at(delay, target, "message", arrive)


class SimOutbox:
    def __init__(self, channel: SimChannel) -> None:
        self._channel = channel

    @property
    def is_open(self) -> bool:
        channel = self._channel
        peer = channel.network.hosts.get(channel.to)
        return channel.started and peer is not None and peer.up and channel.reaches()

    def put(self, message: Encoded) -> bool:
        channel = self._channel
        raw = b"".join(message.parts)
        return (
            channel.started
            and channel.reaches()
            and channel.network.send(channel.source, channel.to, channel.kind, raw)
        )


class SimChannel:
    """A fake of `peers.channel.Channel` that sends over the simulated network."""

    def __init__(self, source: Host, member: Member, kind: str, hello: pb.Hello) -> None:
        self.source, self.to, self.kind = source, member.id, kind
        self.network = source.network
        self.outbox = SimOutbox(self)
        self.started = False
        self.problem = ""
        self.hello = hello
        self._name = member.address
        self._line: tuple[Host, int] | None = None
        """The host to which the name resolved at the last dial, and its generation."""
        self._dial_s = 0.0

    def reaches(self) -> bool:
        """Returns whether the channel is connected. If nodes have host names, redials periodically as the real channel
        does."""
        names, world = self.network.names, self.network.world
        if names is None or (self._line is not None and self._line[0].up and self._line[0].life == self._line[1]):
            return True
        if world.now < self._dial_s:
            return False
        self._line = None
        self._dial_s = world.now + peers_bounds.PEER_REDIAL_MS_MAX / 1000 * world.random.uniform(0.5, 1.0)
        found = names.host_at(self._name)
        if found is None:
            return False
        if found.id != self.to:
            assert found.node.replica.receiver.greet(self.hello).startswith("to: "), (
                "a node accepted a stream addressed to another node"
            )
            world.count("names resolved to the wrong node")
            return False
        self._line = (found, found.life)
        return True

    def start(self) -> None:
        self.started = True

    def stop(self) -> None:
        self.started = False

    def look_again(self) -> None:
        """Does nothing, because `ensure_connected` checks the address before each message."""

    def send(self, message: Encoded) -> bool:
        return self.outbox.put(message)


class SimTransport(Transport):
    """The real peer transport with simulated channels."""

    def __init__(self, **wiring: Any) -> None:
        super().__init__(**wiring)
        self.host: Host = current_host()
        self._transfers: set[int] = set()

    def _make_link(self, member: Member) -> Any:
        link = super()._make_link(member)
        append: Any = SimChannel(self.host, member, "append", link.append.hello)
        heartbeat: Any = SimChannel(self.host, member, "heartbeat", link.heartbeat.hello)
        link.append, link.heartbeat, link.channels = append, heartbeat, (append, heartbeat)
        return link

    def send(self, message: Message) -> bool:
        self.host.oracle.sent(self.host, message)
        return super().send(message)

    def prepare(self, message: Message) -> Callable[[], bool] | None:
        """Lets the WAL writer send the response to the leader, on nodes with an odd ID."""
        return partial(self.send, message) if self.host.id % 2 else None

    def send_snapshot(
        self, to: int, term: int, snapshot: SnapshotFile, store: SnapshotReader, on_done: Callable[[bool], None]
    ) -> bool:
        if to not in self._links or to in self._transfers or self._paused:
            return False
        self._transfers.add(to)

        def done(ok: bool) -> None:
            self._transfers.discard(to)
            on_done(ok)

        snapshot = store.digested(snapshot)
        content = store.read(snapshot, limits.SNAPSHOT_CHUNK_BYTES)
        Transfer(self.host, to, term, snapshot, content, done).begin()
        return True


class Transfer:
    """A chunked snapshot transfer. Simulates the streams of `server/peers/transport.py` and
    `server/node/consensus/peer_service.py`."""

    def __init__(
        self,
        source: Host,
        to: int,
        term: int,
        snapshot: SnapshotFile,
        content: Iterable[bytes],
        done: Callable[[bool], None],
    ) -> None:
        self._source, self._to, self._term, self._snapshot = source, to, term, snapshot
        self._content = iter(content)
        self._done = done
        self._life = source.life
        self._target_life = 0
        self._receiver: Any = None
        self._network = source.network
        self._world = source.world

    def begin(self) -> None:
        self._world.count("snapshots sent")
        self._world.at(self._network.delay((self._source.id, self._to)), None, "snapshot", self._next)

    def _broken(self) -> bool:
        target = self._network.hosts.get(self._to)
        links = {(self._source.id, self._to), (self._to, self._source.id)}
        return (
            target is None
            or not target.up
            or (self._target_life not in (0, target.life))
            or not self._source.up
            or self._source.life != self._life
            or bool(links & self._network.cut)
            or self._world.random.random() < self._network.rates.loss / 4
        )

    def _next(self) -> None:
        """Sends the next chunk, or finishes the transfer."""
        if self._broken():
            self._end(ok=False)
            return
        target = self._network.hosts[self._to]
        if target.paused or self._source.paused:
            self._world.at(0.1, None, "snapshot", self._next)
            return
        ended = False
        if self._receiver is None:
            self._target_life = target.life
            self._world.run_now(target, "snapshot", lambda: self._greet(target))
            if self._receiver is None:
                self._end(ok=False)
                return
        else:
            try:
                chunk = next(self._content, None)
            except StorageError:  # a newer snapshot has replaced this one
                self._end(ok=False)
                return
            ended = chunk is None
            receiver = self._receiver
            if chunk is None:
                self._receiver = None
                self._world.run_now(target, "snapshot", receiver.finish)
            else:
                piece = chunk
                self._world.run_now(target, "snapshot", lambda: receiver.write(piece))
        if ended:
            self._end(ok=True)
        else:
            self._world.at(self._network.delay((self._source.id, self._to)), None, "snapshot", self._next)

    def _greet(self, target: Host) -> None:
        if target.accepts(self._source.id, self._life):
            snapshot = self._snapshot
            self._receiver = target.node.replica.receiver.receive_snapshot(
                self._source.id, self._term, snapshot.meta, snapshot.size_bytes, snapshot.digest
            )

    def _end(self, *, ok: bool) -> None:
        target = self._network.hosts.get(self._to)
        if self._receiver is not None and target is not None and target.life == self._target_life:
            receiver, self._receiver = self._receiver, None
            self._world.at(0.0, target, "snapshot", receiver.abort)
        if self._source.life == self._life:
            self._world.at(
                self._network.delay((self._to, self._source.id)), self._source, "snapshot", lambda: self._done(ok)
            )


SPARE: Final = 2
"""Number of addresses in addition to one per host."""
LATE_S: Final = 1.5
"""Maximum delay until a DNS record is updated."""


def named(controller: Controller) -> Controller:
    return replace(controller, address=f"{controller.name}.simulated")


def all_named(config: ClusterConfig) -> ClusterConfig:
    return replace(config, controllers=tuple(map(named, config.controllers)))


class NameService:
    """A simulated DNS service for a cluster whose nodes get a new address at each start.

    The address pool is small, so a node often gets an address that another node had. Records are updated with a delay,
    during which a name resolves to its old address or does not resolve."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._records: dict[str, int] = {}
        """Name → address."""
        self._hosts: dict[int, Host] = {}
        """Address → the host that most recently had it."""

    def move(self, host: Host) -> None:
        """Assigns a starting host an address that no other running host has."""
        free = [address for address in range(len(self._hosts) + SPARE) if self._is_free(address, host)]
        address = self._world.random.choice(free)
        self._hosts[address] = host
        name, life, random = host.controller.address, host.life, self._world.random
        if random.random() < 0.3:
            self._records.pop(name, None)

        def follow() -> None:
            if host.life == life:
                self._records[name] = address

        self._world.at(random.choice((0.0, random.uniform(0.0, LATE_S))), None, "name", follow)

    def _is_free(self, address: int, host: Host) -> bool:
        there = self._hosts.get(address)
        return there is None or (there is not host and not there.up)

    def host_at(self, name: str) -> Host | None:
        """Returns the running host to which the name currently resolves, or None."""
        address = self._records.get(name)
        host = self._hosts.get(address) if address is not None else None
        if host is None:
            self._world.count("names that did not resolve")
        return host if host is not None and host.up else None
