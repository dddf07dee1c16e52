"""A simulated network for the real `PeerTransport`, with two channels per peer and chunked snapshot transfers.

A link can be partitioned in one direction (messages are lost), clogged (messages are delayed until it clears), slow or
lossy, and it can duplicate or reorder messages. Frames other than Raft messages are never duplicated, because their
protocol relies on that guarantee of TCP."""

from collections.abc import Callable, Iterable
from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from rocinante import limits
from rocinante.config import ClusterConfig, NodeConfig
from rocinante.errors import StorageError
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.types import Message
from rocinante.server.interfaces import ClusterMember
from rocinante.server.peers import PeerTransport
from rocinante.server.peers import constants as peers_constants
from rocinante.server.peers.codec import EncodedMessage, MalformedPeerMessage
from rocinante.storage.types import SnapshotFile, SnapshotReader
from tests.sim.scheduler import Scheduler, current_host

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host


class NetworkRates(NamedTuple):
    """Fault probabilities and delays in seconds, shared by all links."""

    delay_min: float
    delay_max: float
    loss: float
    duplication: float
    in_order: bool
    """Whether the messages of one channel stay in order, as with TCP."""


class Network:
    """The simulated links between all nodes of a cluster."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        self.hosts: dict[int, Host] = {}
        """Node ID → host."""
        self.name_service: NameService | None = None
        """The name service, in runs in which addresses change."""
        random = scheduler.random
        delay_min = random.choice((0.0001, 0.001, 0.005))
        self.rates = NetworkRates(
            delay_min,
            delay_min * random.choice((1.5, 3, 20)),
            random.choice((0.0, 0.0, 0.01, 0.05, 0.2)),
            random.choice((0.0, 0.0, 0.02, 0.2)),
            random.random() < 0.5,
        )
        self.healed_nodes: set[int] | None = None
        """IDs of the nodes between which messages are no longer lost or duplicated."""
        self.partitioned: set[tuple[int, int]] = set()
        self.clogged: dict[tuple[int, int], float] = {}
        """(source, target) → time until which the link delivers nothing."""
        self._last_delivery_at: dict[tuple[int, int, str], float] = {}

    def heal(self) -> None:
        """Heals all links."""
        self.partitioned.clear()
        self.clogged.clear()
        self.rates = self.rates._replace(loss=0.0, duplication=0.0)

    def heal_among(self, ids: set[int], *, isolate_others: bool) -> None:
        """Heals the links between these nodes. The other links are left unchanged or, with `isolate_others`, stay
        partitioned."""
        inside = {(a, b) for a in ids for b in ids}
        self.partitioned -= inside
        if isolate_others:
            self.partitioned |= {(a, b) for a in self.hosts for b in self.hosts} - inside
        for link in inside & self.clogged.keys():
            del self.clogged[link]
        self.healed_nodes = ids

    def delay(self, link: tuple[int, int]) -> float:
        rates = self.rates
        delay_s = rates.delay_min + (rates.delay_max - rates.delay_min) * self.scheduler.random_float()
        if link in self.clogged:
            delay_s += max(0.0, self.clogged[link] - self.scheduler.now)
        return delay_s

    def send(self, source: Host, to: int, kind: str, raw: bytes) -> bool:
        """Sends a `PeerBatch` with one message. Returns False if the sender knows that it cannot be delivered."""
        (frame,) = pb.PeerBatch.FromString(raw).messages
        scheduler, random_float, rates = self.scheduler, self.scheduler.random_float, self.rates
        target = self.hosts.get(to)
        if target is None or not target.up:
            return random_float() < 0.2  # the sender may not have noticed yet that the connection is closed
        link = (source.id, to)
        is_healed = self.healed_nodes is not None and source.id in self.healed_nodes and to in self.healed_nodes
        if link in self.partitioned or (rates.loss and not is_healed and random_float() < rates.loss):
            scheduler.count("messages lost")
            return True
        copies = 1
        if (
            rates.duplication
            and not is_healed
            and frame.WhichOneof("message") == "raft"
            and random_float() < rates.duplication
        ):
            copies = 2
            scheduler.count("messages duplicated")
        for _ in range(copies):
            arrival = scheduler.now + self.delay(link)
            if rates.in_order:
                last = self._last_delivery_at.get((*link, kind), 0.0)
                arrival = max(arrival, last)
                self._last_delivery_at[(*link, kind)] = arrival
            self._deliver(source, target, arrival - scheduler.now, raw)
        return True

    def _deliver(self, source: Host, target: Host, delay: float, raw: bytes) -> None:
        link, sender, generation = (source.id, target.id), source.id, source.generation

        def on_arrival() -> None:
            if link in self.partitioned:
                return
            if not target.accepts_peer(sender, generation):
                self.scheduler.count("messages from rejected peers")
                return
            receiver = target.node.replica.receiver
            try:
                receiver.receive_messages(sender, pb.PeerBatch.FromString(raw).messages)
            except MalformedPeerMessage as error:
                raise AssertionError(f"a node sent a malformed message: {error}") from error

        self.scheduler.schedule(delay, target, "message", on_arrival)


class SimOutbox:
    def __init__(self, channel: SimChannel) -> None:
        self._channel = channel

    @property
    def is_open(self) -> bool:
        channel = self._channel
        peer = channel.network.hosts.get(channel.to)
        return channel.started and peer is not None and peer.up and channel.ensure_connected()

    def put(self, message: EncodedMessage) -> bool:
        channel = self._channel
        raw = b"".join(message.parts)
        return (
            channel.started
            and channel.ensure_connected()
            and channel.network.send(channel.source, channel.to, channel.kind, raw)
        )


class SimChannel:
    """A fake of `peers.channel.Channel` that sends over the simulated network."""

    def __init__(self, source: Host, member: ClusterMember, kind: str, hello: pb.Hello) -> None:
        self.source, self.to, self.kind = source, member.id, kind
        self.network = source.network
        self.outbox = SimOutbox(self)
        self.started = False
        self.connect_error = ""
        self.hello = hello
        self._name = member.address
        self._connection: tuple[Host, int] | None = None
        """The host to which the name resolved at the last dial, and its generation."""
        self._next_dial_s = 0.0

    def ensure_connected(self) -> bool:
        """Returns whether the channel is connected. If nodes have host names, redials periodically as the real channel
        does."""
        name_service, scheduler = self.network.name_service, self.network.scheduler
        if name_service is None or (
            self._connection is not None
            and self._connection[0].up
            and self._connection[0].generation == self._connection[1]
        ):
            return True
        if scheduler.now < self._next_dial_s:
            return False
        self._connection = None
        self._next_dial_s = scheduler.now + peers_constants.PEER_REDIAL_MS_MAX / 1000 * scheduler.random.uniform(
            0.5, 1.0
        )
        resolved = name_service.resolve(self._name)
        if resolved is None:
            return False
        if resolved.id != self.to:
            assert resolved.node.replica.receiver.validate_hello(self.hello).startswith("to: "), (
                "a node accepted a stream addressed to another node"
            )
            scheduler.count("names resolved to the wrong node")
            return False
        self._connection = (resolved, resolved.generation)
        return True

    def start(self) -> None:
        self.started = True

    def stop(self) -> None:
        self.started = False

    def recheck_address(self) -> None:
        """Does nothing, because `ensure_connected` checks the address before each message."""

    def send(self, message: EncodedMessage) -> bool:
        return self.outbox.put(message)


class SimTransport(PeerTransport):
    """The real peer transport with simulated channels."""

    def __init__(self, **kwargs: Any) -> None:
        super().__init__(**kwargs)
        self.host: Host = current_host()
        self._transfers: set[int] = set()

    def _create_peer_connection(self, member: ClusterMember) -> Any:
        link = super()._create_peer_connection(member)
        append: Any = SimChannel(self.host, member, "append", link.append.hello)
        heartbeat: Any = SimChannel(self.host, member, "heartbeat", link.heartbeat.hello)
        link.append, link.heartbeat, link.channels = append, heartbeat, (append, heartbeat)
        return link

    def send(self, message: Message) -> bool:
        self.host.oracle.on_message_sent(self.host, message)
        return super().send(message)

    def send_snapshot(
        self, to: int, term: int, snapshot: SnapshotFile, store: SnapshotReader, on_done: Callable[[bool], None]
    ) -> bool:
        if to not in self._connections or to in self._transfers or self._paused:
            return False
        self._transfers.add(to)

        def finish(ok: bool) -> None:
            self._transfers.discard(to)
            on_done(ok)

        snapshot = store.ensure_digest(snapshot)
        content = store.read(snapshot, limits.SNAPSHOT_CHUNK_BYTES)
        SnapshotTransfer(self.host, to, term, snapshot, content, finish).start()
        return True


class SnapshotTransfer:
    """A chunked snapshot transfer. Simulates the streams of `server/peers/transport.py` and
    `server/node/consensus/peer_service.py`."""

    def __init__(
        self,
        source: Host,
        to: int,
        term: int,
        snapshot: SnapshotFile,
        content: Iterable[bytes],
        on_done: Callable[[bool], None],
    ) -> None:
        self._source, self._to, self._term, self._snapshot = source, to, term, snapshot
        self._content = iter(content)
        self._on_done = on_done
        self._generation = source.generation
        self._target_generation = 0
        self._receiver: Any = None
        self._network = source.network
        self._scheduler = source.scheduler

    def start(self) -> None:
        self._scheduler.count("snapshots sent")
        self._scheduler.schedule(
            self._network.delay((self._source.id, self._to)), None, "snapshot", self._send_next_chunk
        )

    def _is_broken(self) -> bool:
        target = self._network.hosts.get(self._to)
        links = {(self._source.id, self._to), (self._to, self._source.id)}
        return (
            target is None
            or not target.up
            or (self._target_generation not in (0, target.generation))
            or not self._source.up
            or self._source.generation != self._generation
            or bool(links & self._network.partitioned)
            or self._scheduler.random.random() < self._network.rates.loss / 4
        )

    def _send_next_chunk(self) -> None:
        """Sends the next chunk, or finishes the transfer."""
        if self._is_broken():
            self._finish(ok=False)
            return
        target = self._network.hosts[self._to]
        if target.paused or self._source.paused:
            self._scheduler.schedule(0.1, None, "snapshot", self._send_next_chunk)
            return
        is_complete = False
        if self._receiver is None:
            self._target_generation = target.generation
            self._scheduler.run_now(target, "snapshot", lambda: self._open_receiver(target))
            if self._receiver is None:
                self._finish(ok=False)
                return
        else:
            try:
                chunk = next(self._content, None)
            except StorageError:  # a newer snapshot has replaced this one
                self._finish(ok=False)
                return
            is_complete = chunk is None
            receiver = self._receiver
            if chunk is None:
                self._receiver = None
                self._scheduler.run_now(target, "snapshot", receiver.finish)
            else:
                data = chunk
                self._scheduler.run_now(target, "snapshot", lambda: receiver.write(data))
        if is_complete:
            self._finish(ok=True)
        else:
            self._scheduler.schedule(
                self._network.delay((self._source.id, self._to)), None, "snapshot", self._send_next_chunk
            )

    def _open_receiver(self, target: Host) -> None:
        if target.accepts_peer(self._source.id, self._generation):
            snapshot = self._snapshot
            self._receiver = target.node.replica.receiver.receive_snapshot(
                self._source.id, self._term, snapshot.meta, snapshot.size_bytes, snapshot.digest
            )

    def _finish(self, *, ok: bool) -> None:
        target = self._network.hosts.get(self._to)
        if self._receiver is not None and target is not None and target.generation == self._target_generation:
            receiver, self._receiver = self._receiver, None
            self._scheduler.schedule(0.0, target, "snapshot", receiver.abort)
        if self._source.generation == self._generation:
            self._scheduler.schedule(
                self._network.delay((self._to, self._source.id)), self._source, "snapshot", lambda: self._on_done(ok)
            )


SPARE_ADDRESSES: Final = 2
"""Number of addresses in addition to one per host."""
DNS_DELAY_S_MAX: Final = 1.5
"""Maximum delay until a DNS record is updated."""


def with_host_name(node_config: NodeConfig) -> NodeConfig:
    return replace(node_config, address=f"{node_config.name}.simulated")


def with_host_names(config: ClusterConfig) -> ClusterConfig:
    return replace(config, controllers=tuple(map(with_host_name, config.controllers)))


class NameService:
    """A simulated DNS service for a cluster whose nodes get a new address at each start.

    The address pool is small, so a node often gets an address that another node had. Records are updated with a delay,
    during which a name resolves to its old address or does not resolve."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._records: dict[str, int] = {}
        """Name → address."""
        self._hosts: dict[int, Host] = {}
        """Address → the host that most recently had it."""

    def assign_address(self, host: Host) -> None:
        """Assigns a starting host an address that no other running host has."""
        free = [address for address in range(len(self._hosts) + SPARE_ADDRESSES) if self._is_free(address, host)]
        address = self._scheduler.random.choice(free)
        self._hosts[address] = host
        name, generation, random = host.node_config.address, host.generation, self._scheduler.random
        if random.random() < 0.3:
            self._records.pop(name, None)

        def update_record() -> None:
            if host.generation == generation:
                self._records[name] = address

        self._scheduler.schedule(
            random.choice((0.0, random.uniform(0.0, DNS_DELAY_S_MAX))), None, "name", update_record
        )

    def _is_free(self, address: int, host: Host) -> bool:
        owner = self._hosts.get(address)
        return owner is None or (owner is not host and not owner.up)

    def resolve(self, name: str) -> Host | None:
        """Returns the running host to which the name currently resolves, or None."""
        address = self._records.get(name)
        host = self._hosts.get(address) if address is not None else None
        if host is None:
            self._scheduler.count("names that did not resolve")
        return host if host is not None and host.up else None
