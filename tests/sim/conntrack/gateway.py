"""A simulated gateway host: its kernel, its addresses, and an agent process that runs the real agent code."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from errno import errorcode
from typing import Final, Protocol

from rocinante.agents.clock import HostClock
from rocinante.agents.conntrack.entry import UNLIMITED, Status, usual_at
from rocinante.agents.conntrack.flow import Flow
from rocinante.agents.conntrack.gateway import Gateway
from rocinante.agents.conntrack.roles import Install
from rocinante.agents.conntrack.saved_state import Memory
from rocinante.agents.conntrack.scope import Scope
from rocinante.agents.writer import ClusterWriter
from tests.sim.scheduler import EPOCH_NS, World
from tests.sim.state_file import Kept

from .client import Client
from .fake_cluster import Site
from .kernel import messages
from .kernel.format import details
from .kernel.messages import Header
from .kernel.packet import TCP, UDP, Packet, Tuple
from .kernel.sockets import Netlink
from .kernel.table import Kernel, Settings
from .kernel.tcp_state import ESTABLISHED, TIMEOUTS_S

INSIDE: Final = bytes((10, 1, 0, 1))
"""The virtual address that users have as their default gateway."""
COLLECTS_S: Final = 20.0
_OLDER_S: Final = 60.0
"""Age of a host's static addresses at boot, which makes them older than its agent and the virtual addresses."""
_TURN_S: Final = 0.000_2


def usual_s(settings: Settings) -> Sequence[int]:
    """Returns the simulated kernel's default timeouts, in the format that `sysctl.read_default_timeouts` uses for a
    real one."""
    usual = list(UNLIMITED)
    usual[usual_at(TCP, 0)] = usual[usual_at(TCP, Status.ASSURED)] = TIMEOUTS_S[ESTABLISHED]
    usual[usual_at(UDP, 0)], usual[usual_at(UDP, Status.ASSURED)] = settings.udp_s, settings.udp_stream_s
    return usual


class Readable(Protocol):
    """An input source of the agent's event loop that the simulation can poll."""

    @property
    def ready(self) -> bool:
        """Whether input is available."""


class Addresses:
    """A fake `HostAddresses` that reports the addresses of a simulated gateway to its agent."""

    def __init__(self, box: Box) -> None:
        self._box = box
        self._lost: set[bytes] = set()
        self.here: frozenset[bytes] = frozenset()
        self.went: frozenset[bytes] = frozenset()

    def fileno(self) -> int:
        return -1

    @property
    def ready(self) -> bool:
        return bool(self._lost) or self.here != self._box.here

    def lose(self, addresses: Iterable[bytes]) -> None:
        """Records that addresses were removed from the host."""
        self._lost.update(addresses)

    def had_for_s(self, addresses: frozenset[bytes]) -> float:
        box = self._box
        return box.world.now - max((box.came[each] for each in addresses & box.here), default=0.0)

    def read(self) -> None:
        self.here, self.went = self._box.here, frozenset(self._lost)
        self._lost.clear()

    def close(self) -> None:
        pass


class Writer(ClusterWriter[Flow]):
    """A `ClusterWriter` that advances the simulation while the agent waits for the cluster."""

    def __init__(self, world: World, client: Client, clock: Callable[[], float]) -> None:
        super().__init__(client, clock)
        self._world = world

    def wait(self, timeout_s: float) -> None:
        self._world.run_until(self._world.now + timeout_s)


@dataclass(slots=True)
class Options:
    """Options that are common to all agents of a run."""

    install: Install
    busy_s: float
    """Maximum delay of an iteration of the agent's loop."""
    slow_s: float
    """Maximum latency of a message to the cluster."""
    clocks_s: tuple[int, ...]
    """Possible errors of the gateways' wall clocks."""
    early: bool = False
    """Whether agents receive flows before they are committed."""
    virtual: frozenset[bytes] = frozenset()
    """Additional virtual addresses, which may be on a different gateway."""


class Agent:
    """The agent process of a gateway. Implements `ScheduledHost`; `generation` increases with each start."""

    rate = 1.0

    def __init__(self, world: World, box: Box, site: Site, options: Options) -> None:
        self._world, self.box, self.site, self._options = world, box, site, options
        self.name, self.life, self.paused = box.name, 0, False
        self.offset = world.random.uniform(0, 1000)
        self.wall_ns = 0
        self.stash: list[tuple[str, Callable[[], object]]] = []
        self.gateway: Gateway | None = None
        self._sources: list[tuple[Readable, Callable[[], None]]] = []
        self.client: Client
        self.addresses = Addresses(box)
        self.since = 0.0
        """Time at which the agent started or last resumed."""
        self._turn_at = 0.0

    @property
    def runs(self) -> bool:
        return self.gateway is not None and not self.paused

    def start(self) -> None:
        self.life += 1
        self.since = self._world.now
        self._world.run_now(self, "start", self._begin)

    def _begin(self) -> None:
        world, box = self._world, self.box
        virtual = frozenset((INSIDE, box.netlink.kernel.outside)) | self._options.virtual
        self.client = Client(world, self.site, self, self._options.slow_s, self.awake, early=self._options.early)
        self.addresses = Addresses(box)
        self.gateway = Gateway(
            Scope(virtual),
            self._options.install,
            writer=Writer(world, self.client, self._monotonic),
            following=self.client,
            addresses=self.addresses,
            say=world.note,
            clock=HostClock(lambda: int(self._monotonic() * 1000), self._wall_ms),
            monotonic=self._monotonic,
            worked=lambda: 0.0,
            open_socket=box.netlink.open,
            read_usual_s=lambda: usual_s(box.settings),
            memory=box.memory,
            read_free=lambda: box.netlink.kernel.settings.max - len(box.netlink.kernel.entries),
        )
        sockets = box.netlink.sockets
        places: dict[int, Readable] = {self.addresses.fileno(): self.addresses, self.client.fileno(): self.client}
        self._sources = [
            (places.get(source.fileno()) or sockets[source.fileno()], read) for source, read in self.gateway.sources()
        ]
        self.gateway.begin()
        self._turn_at = world.now
        self._turn()

    def stop(self) -> None:
        """Stops the agent gracefully, as SIGTERM does."""
        gateway = self.gateway
        if gateway is not None:
            self.gateway = None
            self._world.run_now(self, "stop", gateway.drain)
            gateway.close()
            self.end()

    def end(self) -> None:
        """Terminates the process, as SIGKILL does. Also the last step of a graceful stop."""
        if self.life:
            self.client.close()
        self.gateway, self.paused, self.stash = None, False, []
        self.life += 1
        self.box.netlink.sockets.clear()

    def heal(self) -> None:
        """Cancels a fault that is waiting for the agent's next write."""
        if self.life:
            self.client.when_passed_on = None

    def pause(self) -> None:
        self.paused = True

    def go_on(self) -> None:
        self.since = self.client.went_on_at = self._world.now
        self._world.resume(self)

    def awake(self) -> None:
        """Schedules a loop iteration because input is available."""
        if self.gateway is not None:
            self._plan(_TURN_S + self._options.busy_s * self._world.chance())

    def _plan(self, delay_s: float) -> None:
        at = self._world.now + delay_s
        if at < self._turn_at or self._turn_at <= self._world.now:
            self._turn_at = at
            self._world.at(delay_s, self, "turn", self._turn)

    def _turn(self) -> None:
        """Runs one iteration of the event loop, as `ConntrackAgent` does."""
        gateway, now = self.gateway, self._world.now
        if gateway is None or now < self._turn_at:
            return
        for source, read in self._sources:
            if source.ready:
                read()
        gateway.go_on()
        self._turn_at = now
        self._plan(max(gateway.patience_s(), _TURN_S))
        for source, _ in self._sources:
            if source.ready:
                self.awake()
                break

    def _monotonic(self) -> float:
        return self._world.now + self.offset

    def _wall_ms(self) -> int:
        return (EPOCH_NS + int(self._world.now * 1e9) + self.wall_ns) // 1_000_000


@dataclass(eq=False)
class Box:
    """A simulated gateway with its kernel and agent. `snat_address` is the source NAT address that all gateways
    share."""

    world: World
    name: str
    site: Site
    outside: bytes
    settings: Settings
    options: Options
    name_of: Callable[[Tuple], str] = str
    """Returns the display name of the connection with a given tuple."""
    has: set[bytes] = field(default_factory=set)
    """The virtual addresses that the host currently holds."""
    stays: frozenset[bytes] = frozenset()
    """The host's own addresses, which never move."""
    sources: dict[bytes, bytes] = field(default_factory=dict)
    """Inside host → its source NAT address, if that is not `snat_address`."""
    came: dict[bytes, float] = field(default_factory=dict)
    """Address → time at which it was added."""
    has_since: float | None = None
    """Time since which the host has held the virtual addresses, or None if it does not hold them."""
    moves: list[float] = field(default_factory=list)
    """Times at which virtual addresses were added or removed."""
    up: bool = False

    def __post_init__(self) -> None:
        self._make_kernel()
        self.agent = Agent(self.world, self, self.site, self.options)
        self.agent.wall_ns = int(self.world.random.choice(self.options.clocks_s) * 1e9)

    def _make_kernel(self) -> None:
        self.memory = Memory(Kept(), "")
        self.netlink = Netlink(self._now, self.outside, self.settings, lambda: self.agent.awake())
        self.netlink.ordered = self._ordered
        self.alone = Kernel(self._now, self.outside, self.settings)
        """An identical kernel without an agent. The agent must not cause drops of packets that this kernel forwards."""
        for kernel in (self.netlink.kernel, self.alone):
            kernel.local, kernel.sources = self.stays, self.sources

    def _ordered(self, _port: int, header: Header, body: bytes, error: int) -> None:
        """Adds a request that modifies the conntrack table, from the agent or another program, to the trace."""
        parts = messages.tree(body[4:])
        if header.kind == messages.DELETE:
            verb = "is deleted"
        else:
            verb = "is created" if header.flags & messages.EXCLUSIVE else "is changed"
        ways = [messages.way_of(parts[kind]) for kind in (messages.ORIGINAL, messages.REPLY) if kind in parts]
        which = self.name_of(ways[0]) if ways else "everything"
        about = ", ".join([verb, *details(parts), *([f"refused: {errorcode[error]}"] if error else [])])
        self.world.note(f"in {self.name} {which} {about}")

    def _now(self) -> float:
        return self.world.now

    @property
    def here(self) -> frozenset[bytes]:
        """The host's static and virtual addresses."""
        return self.stays | self.has

    def boot(self) -> None:
        self.up = True
        self.came = dict.fromkeys(self.stays, self.world.now - _OLDER_S) | dict.fromkeys(self.has, self.world.now)
        self._make_kernel()
        self._collect(self.netlink.kernel)

    def die(self) -> None:
        """Simulates a power loss."""
        self.up, self.has_since = False, None
        self.has.clear()
        self.agent.end()

    def take_address(self, takes: bool) -> None:
        """Adds or removes the primary virtual addresses."""
        self.take_addresses(takes, (INSIDE, self.outside))
        self.has_since = self.world.now if takes else None

    def take_addresses(self, takes: bool, addresses: Iterable[bytes]) -> None:
        """Adds or removes the given virtual addresses."""
        if takes:
            self.has.update(addresses)
            self.came |= dict.fromkeys(addresses, self.world.now)
        else:
            self.agent.addresses.lose(addresses)
            self.has.difference_update(addresses)
        self.moves.append(self.world.now)
        self.agent.awake()

    def forward(self, packet: Packet) -> tuple[Packet | None, Packet | None]:
        """Forwards a packet through the kernel and the reference kernel, and returns both results. None means
        dropped."""
        here, alone = self.netlink.kernel.forward(packet), self.alone.forward(packet)
        if here is None and packet.way in self.netlink.kernel.given_up and (found := self.alone.find(packet.way)):
            self.alone.remove(found[0])  # so that both kernels start tracking at the same packet
        return here, alone

    def _collect(self, kernel: Kernel) -> None:
        """Removes expired entries from both kernels, and schedules the next garbage collection."""
        if self.up and kernel is self.netlink.kernel:
            kernel.collect()
            self.alone.collect()
            self.world.at(COLLECTS_S * self.world.chance(), None, "collect", lambda: self._collect(kernel))
