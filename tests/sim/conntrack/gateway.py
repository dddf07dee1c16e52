"""A simulated gateway host: its kernel, its addresses, and an agent process that runs the real agent code."""

import random
from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass, field
from errno import errorcode
from typing import Final, Protocol

from rocinante.agents.clock import HostClock
from rocinante.agents.conntrack.entry import UNKNOWN_TIMEOUTS, ConntrackStatus, default_timeout_index
from rocinante.agents.conntrack.gateway import Gateway
from rocinante.agents.conntrack.replication_scope import ReplicationScope
from rocinante.agents.conntrack.roles import InstallMode
from rocinante.agents.conntrack.saved_state import SavedStateStore
from rocinante.agents.conntrack.write_queue import WrittenFlow
from rocinante.agents.writer import ClusterWriter
from tests.sim.scheduler import EPOCH_NS, Scheduler
from tests.sim.state_file import MemoryStateFile

from .client import FakeClusterClient
from .fake_cluster import FakeFlowCluster
from .kernel import messages
from .kernel.format import format_details
from .kernel.messages import NetlinkHeader
from .kernel.packet import TCP, UDP, ConntrackTuple, Packet
from .kernel.sockets import NetlinkSubsystem
from .kernel.table import KernelModel, KernelSettings
from .kernel.tcp_state import ESTABLISHED, TIMEOUTS_S

INSIDE_VIP: Final = bytes((10, 1, 0, 1))
"""The virtual address that users have as their default gateway."""
GC_INTERVAL_MAX_S: Final = 20.0
_STATIC_ADDRESS_AGE_S: Final = 60.0
"""Age of a host's static addresses at boot, which makes them older than its agent and the virtual addresses."""
_ITERATION_MIN_S: Final = 0.000_2


def get_default_timeouts(settings: KernelSettings) -> Sequence[int]:
    """Returns the simulated kernel's default timeouts, in the format that `sysctl.read_default_timeouts` uses for a
    real one."""
    timeouts = list(UNKNOWN_TIMEOUTS)
    timeouts[default_timeout_index(TCP, 0)] = timeouts[default_timeout_index(TCP, ConntrackStatus.ASSURED)] = (
        TIMEOUTS_S[ESTABLISHED]
    )
    timeouts[default_timeout_index(UDP, 0)], timeouts[default_timeout_index(UDP, ConntrackStatus.ASSURED)] = (
        settings.udp_timeout_s,
        settings.udp_stream_timeout_s,
    )
    return timeouts


class PollableSource(Protocol):
    """An input source of the agent's event loop that the simulation can poll."""

    @property
    def ready(self) -> bool:
        """Whether input is available."""


class FakeHostAddresses:
    """A fake `HostAddresses` that reports the addresses of a simulated gateway to its agent."""

    def __init__(self, host: GatewayHost) -> None:
        self._host = host
        self._pending_removals: set[bytes] = set()
        self.current: frozenset[bytes] = frozenset()
        self.removed: frozenset[bytes] = frozenset()

    def fileno(self) -> int:
        return -1

    @property
    def ready(self) -> bool:
        return bool(self._pending_removals) or self.current != self._host.all_addresses

    def record_removal(self, addresses: Iterable[bytes]) -> None:
        """Records that addresses were removed from the host."""
        self._pending_removals.update(addresses)

    def get_age_s(self, addresses: frozenset[bytes]) -> float:
        host = self._host
        return host.scheduler.now - max(
            (host.address_added_at[each] for each in addresses & host.all_addresses), default=0.0
        )

    def read(self) -> None:
        self.current, self.removed = self._host.all_addresses, frozenset(self._pending_removals)
        self._pending_removals.clear()

    def close(self) -> None:
        pass


class SimulatedWriter(ClusterWriter[WrittenFlow]):
    """A `ClusterWriter` that advances the simulation while the agent waits for the cluster."""

    def __init__(self, client: FakeClusterClient, clock: Callable[[], float], sleep: Callable[[float], None]) -> None:
        super().__init__(client, clock)
        self._sleep = sleep

    def wait(self, timeout_s: float) -> None:
        self._sleep(timeout_s)


def choose_closed_entries(seed: int) -> int:
    return random.Random(f"closed {seed}").choice((0, 0, 20_000, 150_000))


@dataclass(slots=True)
class AgentOptions:
    """Options that are common to all agents of a run."""

    install: InstallMode
    loop_delay_max_s: float
    """Maximum delay of an iteration of the agent's loop."""
    latency_max_s: float
    """Maximum latency of a message to the cluster."""
    clock_skews_s: tuple[int, ...]
    """Possible errors of the gateways' wall clocks."""
    forward_uncommitted: bool = False
    """Whether agents receive flows before they are committed."""
    extra_virtual_addresses: frozenset[bytes] = frozenset()
    """Additional virtual addresses, which may be on a different gateway."""
    sync_delay_s: float = 0.0
    closed_entries: int = 0
    """Number of other closed connections that each dump skips. With many, most scans consist of lookups."""


class AgentProcess:
    """The agent process of a gateway. Implements `ScheduledHost`; `generation` increases with each start."""

    clock_rate = 1.0

    def __init__(self, scheduler: Scheduler, host: GatewayHost, site: FakeFlowCluster, options: AgentOptions) -> None:
        self._scheduler, self.host, self.site, self._options = scheduler, host, site, options
        self.name, self.generation, self.paused = host.name, 0, False
        self.clock_offset = scheduler.random.uniform(0, 1000)
        self.wall_offset_ns = 0
        self.deferred_events: list[tuple[str, Callable[[], object]]] = []
        self.gateway: Gateway | None = None
        self._sources: list[tuple[PollableSource, Callable[[], None]]] = []
        self.client: FakeClusterClient
        self.addresses = FakeHostAddresses(host)
        self.running_since = 0.0
        """Time at which the agent started or last resumed."""
        self._next_iteration_at = 0.0

    @property
    def is_running(self) -> bool:
        return self.gateway is not None and not self.paused

    def start(self) -> None:
        self.generation += 1
        self.running_since = self._scheduler.now
        self._scheduler.run_now(self, "start", self._start_gateway)

    def _start_gateway(self) -> None:
        virtual = frozenset((INSIDE_VIP, self.host.netlink.kernel.snat_address)) | self._options.extra_virtual_addresses
        self._create_gateway(ReplicationScope(virtual))
        self._start_loop()

    def _create_gateway(self, scope: ReplicationScope) -> None:
        scheduler, host = self._scheduler, self.host
        self.client = FakeClusterClient(
            scheduler,
            self.site,
            self,
            self._options.latency_max_s,
            self.wake,
            forward_uncommitted=self._options.forward_uncommitted,
        )
        self.addresses = FakeHostAddresses(host)
        self.gateway = Gateway(
            scope,
            self._options.install,
            writer=SimulatedWriter(self.client, self._monotonic, self._sleep),
            watcher=self.client,
            addresses=self.addresses,
            log_line=scheduler.record_trace,
            clock=HostClock(lambda: int(self._monotonic() * 1000), self._wall_ms),
            monotonic=self._monotonic,
            cpu_time=lambda: 0.0,
            open_socket=host.netlink.open,
            read_default_timeouts=lambda: get_default_timeouts(host.settings),
            state_store=host.state_store,
            read_free_entries=lambda: host.netlink.kernel.settings.max - len(host.netlink.kernel.entries),
            sync_delay_s=self._options.sync_delay_s,
            checks_windows=lambda: not host.settings.liberal,
        )
        dump = self.gateway._scanner.dump
        start_dump = dump.start

        def start_dump_of_busy_table(**options) -> None:
            start_dump(**options)
            dump.skipped_count += self._options.closed_entries

        if self._options.closed_entries:
            dump.start = start_dump_of_busy_table

    def _start_loop(self) -> None:
        assert self.gateway is not None
        sockets = self.host.netlink.sockets
        sources_by_fd: dict[int, PollableSource] = {
            self.addresses.fileno(): self.addresses,
            self.client.fileno(): self.client,
        }
        self._sources = [
            (sources_by_fd.get(source.fileno()) or sockets[source.fileno()], read)
            for source, read in self.gateway.get_poll_sources()
        ]
        self.gateway.start()
        self._next_iteration_at = self._scheduler.now
        self._run_iteration()

    def stop(self) -> None:
        """Stops the agent gracefully, as SIGTERM does."""
        gateway = self.gateway
        if gateway is not None:
            self.gateway = None
            self._scheduler.run_now(self, "stop", gateway.drain)
            gateway.close()
            self.end()

    def end(self) -> None:
        """Terminates the process, as SIGKILL does. Also the last step of a graceful stop."""
        if self.generation:
            self.client.close()
        self.gateway, self.paused, self.deferred_events = None, False, []
        self.generation += 1
        self.host.netlink.sockets.clear()

    def suspend_sync_delay(self) -> None:
        """Begins the `share` command."""
        assert self.gateway is not None
        self._scheduler.call_on_host(self, self.gateway.suspend_sync_delay)
        self.wake()

    def heal(self) -> None:
        """Cancels a fault that is waiting for the agent's next write."""
        if self.generation:
            self.client.on_forwarded = None

    def pause(self) -> None:
        self.paused = True

    def resume(self) -> None:
        self.running_since = self.client.resumed_at = self._scheduler.now
        self._scheduler.resume(self)

    def wake(self) -> None:
        """Schedules a loop iteration because input is available."""
        if self.gateway is not None:
            self._schedule_iteration(_ITERATION_MIN_S + self._options.loop_delay_max_s * self._scheduler.random_float())

    def _schedule_iteration(self, delay_s: float) -> None:
        due_at = self._scheduler.now + delay_s
        if due_at < self._next_iteration_at or self._next_iteration_at <= self._scheduler.now:
            self._next_iteration_at = due_at
            self._scheduler.schedule(delay_s, self, "turn", self._run_iteration)

    def _run_iteration(self) -> None:
        """Runs one iteration of the event loop, as `ConntrackAgent` does."""
        gateway, now = self.gateway, self._scheduler.now
        if gateway is None or now < self._next_iteration_at:
            return
        for source, read in self._sources:
            if source.ready:
                read()
        self._run_due_work(gateway)
        self._next_iteration_at = now
        self._schedule_iteration(max(gateway.get_poll_timeout_s(), _ITERATION_MIN_S))
        for source, _ in self._sources:
            if source.ready:
                self.wake()
                break

    def _run_due_work(self, gateway: Gateway) -> None:
        gateway.run_due_work()

    def _sleep(self, seconds: float) -> None:
        self._scheduler.run_until(self._scheduler.now + seconds)

    def _monotonic(self) -> float:
        return self._scheduler.now + self.clock_offset

    def _wall_ms(self) -> int:
        return (EPOCH_NS + int(self._scheduler.now * 1e9) + self.wall_offset_ns) // 1_000_000


@dataclass(eq=False)
class GatewayHost:
    """A simulated gateway with its kernel and agent. `snat_address` is the source NAT address that all gateways
    share."""

    scheduler: Scheduler
    name: str
    site: FakeFlowCluster
    snat_address: bytes
    settings: KernelSettings
    options: AgentOptions
    get_connection_name: Callable[[ConntrackTuple], str] = str
    """Returns the display name of the connection with a given tuple."""
    virtual_addresses: set[bytes] = field(default_factory=set)
    """The virtual addresses that the host currently holds."""
    static_addresses: frozenset[bytes] = frozenset()
    """The host's own addresses, which never move."""
    snat_overrides: dict[bytes, bytes] = field(default_factory=dict)
    """Inside host → its source NAT address, if that is not `snat_address`."""
    address_added_at: dict[bytes, float] = field(default_factory=dict)
    """Address → time at which it was added."""
    active_since: float | None = None
    """Time since which the host has held the virtual addresses, or None if it does not hold them."""
    address_move_times: list[float] = field(default_factory=list)
    """Times at which virtual addresses were added or removed."""
    up: bool = False

    def __post_init__(self) -> None:
        self._create_kernel()
        self.agent = AgentProcess(self.scheduler, self, self.site, self.options)
        self.agent.wall_offset_ns = int(self.scheduler.random.choice(self.options.clock_skews_s) * 1e9)

    def _create_kernel(self) -> None:
        self.state_store = SavedStateStore(MemoryStateFile(), "")
        self.netlink = NetlinkSubsystem(self._now, self.snat_address, self.settings, lambda: self.agent.wake())
        self.netlink.on_modify = self._trace_request
        self.reference_kernel = KernelModel(self._now, self.snat_address, self.settings)
        """An identical kernel without an agent. The agent must not cause drops of packets that this kernel forwards."""
        for kernel in (self.netlink.kernel, self.reference_kernel):
            kernel.local_addresses, kernel.snat_overrides = self.static_addresses, self.snat_overrides

    def _trace_request(self, _port: int, header: NetlinkHeader, body: bytes, error: int) -> None:
        """Adds a request that modifies the conntrack table, from the agent or another program, to the trace."""
        attributes = messages.parse_attributes(body[4:])
        if header.kind == messages.DELETE:
            operation = "is deleted"
        else:
            operation = "is created" if header.flags & messages.EXCLUSIVE else "is changed"
        tuples = [
            messages.parse_tuple(attributes[kind]) for kind in (messages.ORIGINAL, messages.REPLY) if kind in attributes
        ]
        connection = self.get_connection_name(tuples[0]) if tuples else "everything"
        description = ", ".join(
            [operation, *format_details(attributes), *([f"refused: {errorcode[error]}"] if error else [])]
        )
        self.scheduler.record_trace(f"in {self.name} {connection} {description}")

    def _now(self) -> float:
        return self.scheduler.now

    @property
    def all_addresses(self) -> frozenset[bytes]:
        """The host's static and virtual addresses."""
        return self.static_addresses | self.virtual_addresses

    def boot(self) -> None:
        self.up = True
        self.address_added_at = dict.fromkeys(
            self.static_addresses, self.scheduler.now - _STATIC_ADDRESS_AGE_S
        ) | dict.fromkeys(self.virtual_addresses, self.scheduler.now)
        self._create_kernel()
        self._collect_garbage(self.netlink.kernel)

    def power_off(self) -> None:
        """Simulates a power loss."""
        self.up, self.active_since = False, None
        self.virtual_addresses.clear()
        self.agent.end()

    def set_active(self, present: bool) -> None:
        """Adds or removes the primary virtual addresses."""
        self.set_addresses(present, (INSIDE_VIP, self.snat_address))
        self.active_since = self.scheduler.now if present else None

    def set_addresses(self, present: bool, addresses: Iterable[bytes]) -> None:
        """Adds or removes the given virtual addresses."""
        if present:
            self.virtual_addresses.update(addresses)
            self.address_added_at |= dict.fromkeys(addresses, self.scheduler.now)
        else:
            self.agent.addresses.record_removal(addresses)
            self.virtual_addresses.difference_update(addresses)
        self.address_move_times.append(self.scheduler.now)
        self.agent.wake()

    def forward(self, packet: Packet) -> tuple[Packet | None, Packet | None]:
        """Forwards a packet through the kernel and the reference kernel, and returns both results. None means
        dropped."""
        actual, expected = self.netlink.kernel.forward(packet), self.reference_kernel.forward(packet)
        if (
            actual is None
            and packet.ct_tuple in self.netlink.kernel.evicted
            and (lookup := self.reference_kernel.find(packet.ct_tuple))
        ):
            self.reference_kernel.remove(lookup[0])  # so that both kernels start tracking at the same packet
        return actual, expected

    def _collect_garbage(self, kernel: KernelModel) -> None:
        """Removes expired entries from both kernels, and schedules the next garbage collection."""
        if self.up and kernel is self.netlink.kernel:
            kernel.collect_garbage()
            self.reference_kernel.collect_garbage()
            self.scheduler.schedule(
                GC_INTERVAL_MAX_S * self.scheduler.random_float(),
                None,
                "collect",
                lambda: self._collect_garbage(kernel),
            )
