"""A simulated host with a disk, a clock, and a real `Node` built from the components in `components.py`."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from rocinante.config import ClusterConfig, Controller
from rocinante.errors import DataDirectoryError, RocinanteError, StorageError
from rocinante.raft.core import Raft
from rocinante.raft.types import Config, Role
from rocinante.server.node.bootstrap import open_node
from rocinante.server.node.node import Node
from rocinante.server.peers import bounds as peers_bounds
from rocinante.storage import whole
from tests.sim.cluster.components import parts_of
from tests.sim.cluster.disk import Storage
from tests.sim.cluster.invariants import LastLife
from tests.sim.cluster.loop import VirtualLoop
from tests.sim.cluster.network import Network, SimTransport
from tests.sim.cluster.oracle import Oracle
from tests.sim.cluster.params import Weather
from tests.sim.cluster.wan import LinkServer, Wan
from tests.sim.scheduler import EPOCH_NS, World
from tests.support.memory_store import MemoryStores

GONE_DELAY_S: Final = 0.05


@dataclass(slots=True)
class Seen:
    """The values that the oracle last observed since the node started. None of them may decrease."""

    term: int = 0
    commit: int = 0
    applied: int = 0
    position: int = 0
    """Applied index of the state machine."""
    config: Config = field(default_factory=Config)
    at_s: float = 0.0
    disk_work: int = 0
    """Number of writes and tasks that the WAL writer has completed."""
    disk_wait_s: float = 0.0
    """How long this node has been the leader while committed entries waited for a disk that made no progress."""
    disk_stalled: bool = False


class Host:
    """A simulated host that can start, crash and restart its node. Implements `ScheduledHost`."""

    def __init__(
        self,
        world: World,
        network: Network,
        oracle: Oracle,
        config: ClusterConfig,
        controller: Controller,
        weather: Weather,
        *,
        join: bool = False,
    ) -> None:
        self.world, self.network, self.oracle, self.weather = world, network, oracle, weather
        self.config, self.controller = config, controller
        self.id = controller.id
        self.name = controller.name
        self.join = join
        self.life = 0
        self.paused = False
        self.rate = world.random.choice((1.0, 1.0, 1.0, 0.97, 1.03))
        self.offset = world.random.uniform(0, 1000)
        self.wall_ns = int(world.random.uniform(-0.1, 0.1) * 1e9)
        self.stash: list[tuple[str, Callable[[], object]]] = []
        self.storage = Storage(world)
        self.parts = parts_of(world)
        self.up = False
        self.slow = 1.0
        """Factor by which the disk is slower than normal."""
        self.hung_until = 0.0
        """The disk completes no writes before this time."""
        self.crash_in_write = False
        """If set, the power fails during the next write."""
        self.node: Node
        self.seen = Seen()
        self.last_life: LastLife | None = None
        self.gone = False
        """Whether the host was permanently removed from the cluster."""
        self.lineage: str | None = None
        """The cluster's lineage, if it was restored from a backup."""
        self.wan: Wan
        """The network to the other datacenters, if there are any."""
        self.loop: VirtualLoop
        network.hosts[self.id] = oracle.hosts[self.id] = self

    def disk_delay(self) -> float:
        weather = self.weather
        return (weather.disk_min + (weather.disk_max - weather.disk_min) * self.world.chance()) * self.slow

    def apply_delay(self) -> float:
        return self.weather.apply_max * self.world.chance()

    @property
    def core(self) -> Raft:
        return self.node.replica.driver.core

    @property
    def leads(self) -> bool:
        return self.up and self.core.role is Role.LEADER

    def wall_ms(self) -> int:
        """Returns the host's wall clock time in Unix milliseconds."""
        return (EPOCH_NS + int(self.world.now * self.rate * 1e9) + self.wall_ns) // 1_000_000

    def accepts(self, sender: int, life: int) -> bool:
        """Returns whether this node accepts a peer's stream. Validates the hello message when the stream is new."""
        peer = self.network.hosts[sender]
        if self.greeted.get(sender) == life:
            return self._is_welcome(peer)
        if self.refused.get(sender, 0.0) > self.world.now:
            return False  # the peer redials after a delay
        transport = peer.node.replica.transport if peer.up else None
        if transport is None or peer.life != life:
            return False
        if self.node.replica.receiver.greet(transport._hello(self.id, "append")):
            return False
        self.greeted[sender] = life
        return self._is_welcome(peer)

    def _is_welcome(self, peer: Host) -> bool:
        """Checks that the sender of a batch is a member, as the server does. A non-member is notified and its stream is
        closed."""
        known = self.node.replica.receiver.stranger_at(peer.id)
        if not known:
            return True
        del self.greeted[peer.id]
        self.refused[peer.id] = self.world.now + peers_bounds.PEER_REFUSED_REDIAL_S * self.world.random.uniform(
            0.5, 1.0
        )
        transport = peer.node.replica.transport
        assert isinstance(transport, SimTransport)
        self.world.at(
            self.network.delay((self.id, peer.id)), peer, "stranger", lambda: transport.on_stranger(self.id, known)
        )
        return False

    def ask(self, what: str, request: Callable[[], object]) -> None:
        """Schedules a request from an operator or another process to the node. A rejection is only recorded in the
        trace."""

        def act() -> None:
            try:
                request()
            except RocinanteError as error:
                self.world.note(f"{what} is refused: {error}")

        self.world.at(0.0, self, what, act)

    # --- start and crash

    def start(self) -> None:
        self.world.run_now(self, "start", self._start)

    def _start(self) -> None:
        assert not self.up
        self.seen = Seen()
        self.greeted: dict[int, int] = {}
        self.refused: dict[int, float] = {}
        """Peer ID → time at which it redials."""
        try:
            opened = open_node(
                self.config,
                self.controller,
                Path("/simulated"),
                join=self.join,
                progress=lambda *_: None,
                lineage=self.lineage,
                parts=self.parts,
            )
        except (DataDirectoryError, StorageError) as error:
            if not (self.storage.files.unreadable or self.storage.files.no_space):
                raise
            self.world.note(f"does not start: {error}")
            self.world.count("starts that failed on a disk error")
            return
        self.node = node = Node(self.config, self.controller, opened, parts=self.parts)
        self.seen.position = node.replica.apply.applied
        self.seen.applied = node.replica.apply.applied
        self.seen.config = node.replica.driver.core.config
        self.up = True
        if self.network.names is not None:
            self.network.names.move(self)
        self.oracle.promises.opened(self)
        core = node.replica.driver.core
        if core.log.last_index >= core.log.first_index:
            self.oracle.matching.stored(self, list(whole(opened.engine.log, opened.loaded.entries)))
        self.world.note(
            f"starts: term {core.term}, log {core.log.first_index}..{core.log.last_index}, applied "
            f"{node.replica.apply.applied}{', recovering' if node.replica.recovery.active else ''}"
        )
        self.loop = VirtualLoop(self.world, self)
        if self.config.datacenters:
            self.serve = LinkServer(self).serve
        node.start(self.loop)  # type: ignore[arg-type]  # implements the part of a loop that the node uses
        for host in self.network.hosts.values():
            if host.up:  # connections are established, and both ends report their progress
                self.world.at(self.world.random.uniform(0.0, 0.2), host, "connected", self._connected(host))

    @staticmethod
    def _connected(host: Host) -> Callable[[], None]:
        def act() -> None:
            transport = host.node.replica.transport
            assert isinstance(transport, SimTransport)
            transport.on_change()

        return act

    def crash(self, *, refuses: bool = False) -> None:
        """Simulates a power failure or, with `refuse_connections`, a killed process. In the latter case the host
        refuses connections, so peers notice the exit."""
        assert self.up
        self.world.note("crashes")
        self.oracle.promises.ended(self)
        self.node.replica.disk.crash()  # type: ignore[attr-defined]  # always a SimWalWriter
        self._end()
        if refuses:
            for peer in self.network.hosts.values():
                if peer is not self and peer.up and (self.id, peer.id) not in self.network.cut:
                    self.world.at(self.world.random.uniform(0, GONE_DELAY_S), peer, "gone", self._tell_gone(peer))

    def power_fails(self) -> None:
        """Simulates a power failure during a write, and schedules a restart."""
        self.crash()
        self.world.at(self.world.random.uniform(0.05, 3.0), None, "start", self.restart)

    def restart(self) -> None:
        """Starts the node unless it is already running or was permanently removed."""
        if not self.up and not self.gone:
            self.start()

    def _tell_gone(self, peer: Host) -> Callable[[], None]:
        def act() -> None:
            transport = peer.node.replica.transport
            assert isinstance(transport, SimTransport)
            if not self.up and self.id in transport.peers():
                transport.on_gone(self.id)

        return act

    def _end(self) -> None:
        self.storage.files.crash()
        if isinstance(self.storage.keys, MemoryStores):
            self.storage.keys.power_cut(self.world.random)
        self.up = self.crash_in_write = False
        self.life += 1
        self.paused = False
        self.stash.clear()

    def disk_failed(self, error: Exception) -> None:
        """Terminates the node after a failed write, immediately and without sending any further messages."""
        self.world.note(f"ends: {error}")
        self.oracle.promises.ended(self, failed=True)
        self._end()

    def wipe(self) -> None:
        """Erases everything on the host's disk."""
        assert not self.up
        self.world.note("is wiped")
        self.world.count("disks wiped")
        self.storage = Storage(self.world)
        self.last_life = None
        self.oracle.wiped = True
        if len(self.config.controllers) == 1:
            # Its configuration dates from when it was the only node, so it would bootstrap a separate cluster
            # (ARCHITECTURE, caveats). The operator starts it in join mode instead.
            self.join = True
