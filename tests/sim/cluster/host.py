"""A simulated host with a disk, a clock, and a real `Node` built from the components in `components.py`."""

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from rocinante.config import ClusterConfig, NodeConfig
from rocinante.errors import DataDirectoryError, RocinanteError, StorageError
from rocinante.raft.core import Raft
from rocinante.raft.types import MembershipConfig, RaftRole
from rocinante.server.node.bootstrap import load_node_storage
from rocinante.server.node.node import Node
from rocinante.server.peers import constants as peers_constants
from rocinante.storage import load_payloads
from tests.sim.cluster.components import build_node_dependencies
from tests.sim.cluster.disk import SimStorage
from tests.sim.cluster.invariants import ShutdownState
from tests.sim.cluster.loop import VirtualLoop
from tests.sim.cluster.network import Network, SimTransport
from tests.sim.cluster.oracle import Oracle
from tests.sim.cluster.params import HostLatencies
from tests.sim.cluster.wan import LinkServer, Wan
from tests.sim.scheduler import EPOCH_NS, Scheduler
from tests.support.memory_store import MemoryKeyStoreManager

EXIT_DETECTION_S_MAX: Final = 0.05


@dataclass(slots=True)
class ObservedState:
    """The values that the oracle last observed since the node started. None of them may decrease."""

    term: int = 0
    commit: int = 0
    applied: int = 0
    position: int = 0
    """Applied index of the state machine."""
    config: MembershipConfig = field(default_factory=MembershipConfig)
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
        scheduler: Scheduler,
        network: Network,
        oracle: Oracle,
        config: ClusterConfig,
        node_config: NodeConfig,
        latencies: HostLatencies,
        *,
        join: bool = False,
    ) -> None:
        self.scheduler, self.network, self.oracle, self.latencies = scheduler, network, oracle, latencies
        self.config, self.node_config = config, node_config
        self.id = node_config.id
        self.name = node_config.name
        self.join = join
        self.generation = 0
        self.paused = False
        self.clock_rate = scheduler.random.choice((1.0, 1.0, 1.0, 0.97, 1.03))
        self.clock_offset = scheduler.random.uniform(0, 1000)
        self.wall_offset_ns = int(scheduler.random.uniform(-0.1, 0.1) * 1e9)
        self.deferred_events: list[tuple[str, Callable[[], object]]] = []
        self.storage = SimStorage(scheduler)
        self.deps = build_node_dependencies(scheduler)
        self.up = False
        self.disk_slowdown = 1.0
        """Factor by which the disk is slower than normal."""
        self.hung_until = 0.0
        """The disk completes no writes before this time."""
        self.crash_in_write = False
        """If set, the power fails during the next write."""
        self.node: Node
        self.observed = ObservedState()
        self.shutdown_state: ShutdownState | None = None
        self.is_retired = False
        """Whether the host was permanently removed from the cluster."""
        self.lineage: str | None = None
        """The cluster's lineage, if it was restored from a backup."""
        self.wan: Wan
        """The network to the other datacenters, if there are any."""
        self.loop: VirtualLoop
        network.hosts[self.id] = oracle.hosts[self.id] = self

    def disk_delay(self) -> float:
        latencies = self.latencies
        return (
            latencies.disk_min + (latencies.disk_max - latencies.disk_min) * self.scheduler.random_float()
        ) * self.disk_slowdown

    def apply_delay(self) -> float:
        return self.latencies.apply_max * self.scheduler.random_float()

    @property
    def core(self) -> Raft:
        return self.node.replica.driver.core

    @property
    def is_leader(self) -> bool:
        return self.up and self.core.role is RaftRole.LEADER

    def wall_ms(self) -> int:
        """Returns the host's wall clock time in Unix milliseconds."""
        return (EPOCH_NS + int(self.scheduler.now * self.clock_rate * 1e9) + self.wall_offset_ns) // 1_000_000

    def accepts_peer(self, sender: int, generation: int) -> bool:
        """Returns whether this node accepts a peer's stream. Validates the hello message when the stream is new."""
        peer = self.network.hosts[sender]
        if self.accepted_peers.get(sender) == generation:
            return self._check_membership(peer)
        if self.redial_at.get(sender, 0.0) > self.scheduler.now:
            return False  # the peer redials after a delay
        transport = peer.node.replica.transport if peer.up else None
        if transport is None or peer.generation != generation:
            return False
        if self.node.replica.receiver.validate_hello(transport._build_hello_message(self.id, "append")):
            return False
        self.accepted_peers[sender] = generation
        return self._check_membership(peer)

    def _check_membership(self, peer: Host) -> bool:
        """Checks that the sender of a batch is a member, as the server does. A non-member is notified and its stream is
        closed."""
        non_member_index = self.node.replica.receiver.find_non_member_index(peer.id)
        if not non_member_index:
            return True
        del self.accepted_peers[peer.id]
        self.redial_at[peer.id] = (
            self.scheduler.now + peers_constants.PEER_REJECTED_REDIAL_S * self.scheduler.random.uniform(0.5, 1.0)
        )
        transport = peer.node.replica.transport
        assert isinstance(transport, SimTransport)
        self.scheduler.schedule(
            self.network.delay((self.id, peer.id)),
            peer,
            "stranger",
            lambda: transport.on_not_member(self.id, non_member_index),
        )
        return False

    def submit_request(self, label: str, request: Callable[[], object]) -> None:
        """Schedules a request from an operator or another process to the node. A rejection is only recorded in the
        trace."""

        def callback() -> None:
            try:
                request()
            except RocinanteError as error:
                self.scheduler.record_trace(f"{label} is refused: {error}")

        self.scheduler.schedule(0.0, self, label, callback)

    # --- start and crash

    def start(self) -> None:
        self.scheduler.run_now(self, "start", self._start_node)

    def _start_node(self) -> None:
        assert not self.up
        self.observed = ObservedState()
        self.accepted_peers: dict[int, int] = {}
        self.redial_at: dict[int, float] = {}
        """Peer ID → time at which it redials."""
        try:
            opened = load_node_storage(
                self.config,
                self.node_config,
                Path("/simulated"),
                join=self.join,
                progress=lambda *_: None,
                lineage=self.lineage,
                deps=self.deps,
            )
        except (DataDirectoryError, StorageError) as error:
            if not (self.storage.files.unreadable or self.storage.files.no_space):
                raise
            self.scheduler.record_trace(f"does not start: {error}")
            self.scheduler.count("starts that failed on a disk error")
            return
        # The simulated operator decides when a node must join, instead of editing each host's list of nodes.
        self.node = node = Node(self.config, self.node_config, opened, deps=self.deps, is_supervised=True)
        self.observed.position = node.replica.apply_worker.applied
        self.observed.applied = node.replica.apply_worker.applied
        self.observed.config = node.replica.driver.core.config
        self.up = True
        if self.network.name_service is not None:
            self.network.name_service.assign_address(self)
        self.oracle.durability.check_recovered_state(self)
        core = node.replica.driver.core
        if core.log.last_index >= core.log.first_index:
            self.oracle.log_matching.check_appended_entries(
                self, list(load_payloads(opened.engine.log, opened.loaded.entries))
            )
        self.scheduler.record_trace(
            f"starts: term {core.term}, log {core.log.first_index}..{core.log.last_index}, applied "
            f"{node.replica.apply_worker.applied}{', recovering' if node.replica.recovery.active else ''}"
        )
        self.loop = VirtualLoop(self.scheduler, self)
        if self.config.datacenters:
            self.serve_link = LinkServer(self).serve
        node.start(self.loop)  # type: ignore[arg-type]  # implements the part of a loop that the node uses
        for host in self.network.hosts.values():
            if host.up:  # connections are established, and both ends report their progress
                self.scheduler.schedule(
                    self.scheduler.random.uniform(0.0, 0.2), host, "connected", self._make_connect_callback(host)
                )

    @staticmethod
    def _make_connect_callback(host: Host) -> Callable[[], None]:
        def callback() -> None:
            transport = host.node.replica.transport
            assert isinstance(transport, SimTransport)
            transport.on_change()

        return callback

    def crash(self, *, refuse_connections: bool = False) -> None:
        """Simulates a power failure or, with `refuse_connections`, a killed process. In the latter case the host
        refuses connections, so peers notice the exit."""
        assert self.up
        self.scheduler.record_trace("crashes")
        self.oracle.durability.record_shutdown(self)
        self.node.replica.wal_writer.crash()  # type: ignore[attr-defined]  # always a SimWalWriter
        self._terminate()
        if refuse_connections:
            for peer in self.network.hosts.values():
                if peer is not self and peer.up and (self.id, peer.id) not in self.network.partitioned:
                    self.scheduler.schedule(
                        self.scheduler.random.uniform(0, EXIT_DETECTION_S_MAX),
                        peer,
                        "gone",
                        self._make_exit_callback(peer),
                    )

    def lose_power_during_write(self) -> None:
        """Simulates a power failure during a write, and schedules a restart."""
        self.crash()
        self.scheduler.schedule(self.scheduler.random.uniform(0.05, 3.0), None, "start", self.restart)

    def restart(self) -> None:
        """Starts the node unless it is already running or was permanently removed."""
        if not self.up and not self.is_retired:
            self.start()

    def _make_exit_callback(self, peer: Host) -> Callable[[], None]:
        def callback() -> None:
            transport = peer.node.replica.transport
            assert isinstance(transport, SimTransport)
            if not self.up and self.id in transport.list_peer_ids():
                transport.on_disconnect(self.id)

        return callback

    def _terminate(self) -> None:
        self.storage.files.crash()
        if isinstance(self.storage.keys, MemoryKeyStoreManager):
            self.storage.keys.power_cut(self.scheduler.random)
        self.up = self.crash_in_write = False
        self.generation += 1
        self.paused = False
        self.deferred_events.clear()

    def on_disk_failure(self, error: Exception) -> None:
        """Terminates the node after a failed write, immediately and without sending any further messages."""
        self.scheduler.record_trace(f"ends: {error}")
        self.oracle.durability.record_shutdown(self, failed=True)
        self._terminate()

    def wipe(self) -> None:
        """Erases everything on the host's disk."""
        assert not self.up
        self.scheduler.record_trace("is wiped")
        self.scheduler.count("disks wiped")
        self.storage = SimStorage(self.scheduler)
        self.shutdown_state = None
        self.oracle.wiped = True
        if len(self.config.controllers) == 1:
            # Its configuration dates from when it was the only node, so it would bootstrap a separate cluster.
            # The operator starts it in join mode instead.
            self.join = True
