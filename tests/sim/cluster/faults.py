"""Fault injection: faults start at random times, last for a random duration, and are then healed.

The seed selects the kinds of faults in a run. Faults that Raft cannot survive by design, such as data loss on a
majority, are never injected."""

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from rocinante.errors import DataDirectoryError, ResourceExhausted
from rocinante.formats.datacenter_links import LinkAction
from rocinante.server.node.consensus.driver import RaftDriver
from tests.sim.cluster.restore import create_backup
from tests.sim.scheduler import Scheduler

if TYPE_CHECKING:
    from tests.sim.cluster.cluster import Cluster
    from tests.sim.cluster.datacenters import MultiDatacenterScenario
    from tests.sim.cluster.host import Host


LONG_FAULT_PHASE_S: Final = 12.0
_MEMBERSHIP_FAULTS: Final = ("joint change", "membership")
FAULT_THEMES: Final[tuple[tuple[str, ...], ...]] = (
    (),
    (),
    (),
    (*_MEMBERSHIP_FAULTS, "crash", "transfer"),
    (*_MEMBERSHIP_FAULTS, "isolate", "replaced machine"),
    ("snapshot", "isolate", "clog", "crash"),
    ("split", "pause", "bridge"),
)
"""Groups of faults that some runs combine more often than independent sampling would."""
FaultActions = dict[str, Callable[[], None]]


class FaultInjector:
    """Injects faults at random intervals, choosing each one by weight."""

    def __init__(self, scheduler: Scheduler) -> None:
        self.scheduler = scheduler
        self._mean_interval_s = 0.0
        """Mean interval between two faults."""
        self._actions: list[tuple[str, Callable[[], None]]] = []
        self._weights: list[int] = []
        self._stopped = False

    def stop(self) -> None:
        """Stops injecting new faults."""
        self._stopped = True

    def _schedule_next_fault(self) -> None:
        self.scheduler.schedule(
            self.scheduler.random.expovariate(1 / self._mean_interval_s), None, "fault", self._inject_next_fault
        )

    def _inject_next_fault(self) -> None:
        if self._stopped:
            return
        kind, action = self.scheduler.random.choices(self._actions, self._weights)[0]
        self.scheduler.record_trace(f"fault: {kind}")
        self.scheduler.count(f"fault: {kind}")
        action()
        self._schedule_next_fault()


class FaultSchedule(FaultInjector):
    """The random faults of one cluster. After `stop`, faults that are still active end on their own or through
    `heal_hosts`."""

    def __init__(self, cluster: Cluster, fault_phase_s: float) -> None:
        super().__init__(cluster.scheduler)
        self.cluster = cluster
        random = self.scheduler.random
        is_short = fault_phase_s < LONG_FAULT_PHASE_S
        self._mean_interval_s = random.choice((0.1, 0.3, 1.0) if is_short else (1.0, 2.0, 4.0))
        self._duration_factor = random.choice((0.1, 0.3, 1.0) if is_short else (0.3, 1.0))
        """Factor applied to the duration of each fault."""
        self._leader_bias = random.choice((0.2, 0.4, 0.8))
        """Fraction of faults that target the leader."""
        self.active_count = 0
        """Number of faults that have not ended yet."""
        self.kinds: list[str] = []

    def start_injecting(self, actions: FaultActions) -> None:
        random = self.scheduler.random
        for kind in actions:
            self.scheduler.count(f"fault: {kind}", 0)
        chosen = set(random.sample(sorted(actions), random.randint(1, len(actions))))
        theme = tuple(kind for kind in random.choice(FAULT_THEMES) if kind in actions)
        if theme:  # use the theme's faults and a few others
            chosen = {*theme, *random.sample(sorted(chosen), min(len(chosen), 3))}
        self.kinds = sorted(chosen)
        self._actions = [(kind, actions[kind]) for kind in self.kinds]
        self._weights = [4 if kind in theme else random.choice((1, 1, 1, 5)) for kind in self.kinds]
        self._schedule_next_fault()

    def add_fault_kind(self, kind: str, action: Callable[[], None]) -> None:
        """Adds a frequently injected kind of fault to those that `start_injecting` has selected."""
        self.kinds.append(kind)
        self._actions.append((kind, action))
        self._weights.append(max(1, sum(self._weights) // 2))

    def heal_hosts(self, hosts: list[Host]) -> None:
        """Heals these hosts: restores normal disk behavior, resumes paused processes and restarts crashed ones."""
        for host in hosts:
            host.disk_slowdown, host.crash_in_write, host.hung_until = 1.0, False, 0.0
            host.storage.heal()
            if host.paused:
                self.scheduler.resume(host)
            self.scheduler.schedule(self.scheduler.random.uniform(0.0, 0.5), None, "start", host.restart)

    # --- helpers for the faults

    def pick_host(self) -> Host | None:
        """Returns a random running host, with a bias toward the leader, or None if all are down."""
        hosts = [host for host in self.cluster.hosts if host.up and not host.is_retired]
        if not hosts:
            return None
        leaders = [host for host in hosts if host.is_leader]
        if leaders and self.scheduler.random.random() < self._leader_bias:
            return self.scheduler.random.choice(leaders)
        return self.scheduler.random.choice(hosts)

    def on_random_host(self, action: Callable[[Host], None]) -> Callable[[], None]:
        """Returns a fault that applies `action` to a random running host, and does nothing if all are down."""

        def inject() -> None:
            if host := self.pick_host():
                action(host)

        return inject

    def node_ids(self) -> list[int]:
        return [host.id for host in self.cluster.hosts if not host.is_retired]

    def random_duration_s(self, low: float, high: float) -> float:
        """Returns a random fault duration in seconds."""
        return self.scheduler.random.uniform(low, high) * self._duration_factor

    def schedule_fault_end(self, low: float, high: float, action: Callable[[], None]) -> None:
        """Schedules `action`, which ends a fault, after a random duration."""
        self.active_count += 1

        def end_fault() -> None:
            self.active_count -= 1
            action()

        self.scheduler.schedule(self.random_duration_s(low, high), None, "fault ends", end_fault)


class FaultGroup:
    def __init__(self, fault_schedule: FaultSchedule) -> None:
        self._fault_schedule, self._cluster, self._network = (
            fault_schedule,
            fault_schedule.cluster,
            fault_schedule.cluster.network,
        )
        self._scheduler, self._random = fault_schedule.scheduler, fault_schedule.scheduler.random


class NetworkFaults(FaultGroup):
    """Network faults: partitions (including one-way and single-node partitions), clogged links, and temporary
    degradation."""

    def fault_actions(self) -> FaultActions:
        return {
            "isolate": self._fault_schedule.on_random_host(self._isolate),
            "split": self._split,
            "one way": self._partition_one_way,
            "bridge": self._partition_with_bridge,
            "clog": self._clog,
            "bad network": self._degrade_network,
        }

    def _partition_links(self, links: set[tuple[int, int]]) -> None:
        network = self._network
        network.partitioned |= links
        self._fault_schedule.schedule_fault_end(0.1, 6.0, lambda: network.partitioned.difference_update(links))

    def _isolate(self, host: Host) -> None:
        others = self._fault_schedule.node_ids()
        self._partition_links({(host.id, other) for other in others} | {(other, host.id) for other in others})

    def _split(self) -> None:
        ids = self._fault_schedule.node_ids()
        group = set(self._random.sample(ids, self._random.randint(0, len(ids))))
        self._partition_links({(a, b) for a in ids for b in ids if (a in group) != (b in group)})

    def _partition_one_way(self) -> None:
        """Partitions a few random links in one direction, or all links to or from one node."""
        ids = self._fault_schedule.node_ids()
        kind = self._random.randrange(3)
        if kind == 0:
            self._partition_links({(self._random.choice(ids), self._random.choice(ids)) for _ in range(2)})
        elif host := self._fault_schedule.pick_host():
            self._partition_links({(host.id, other) if kind == 1 else (other, host.id) for other in ids})

    def _partition_with_bridge(self) -> None:
        """Splits the cluster into two halves that only one node can both reach (openraft #2080)."""
        ids = self._fault_schedule.node_ids()
        self._random.shuffle(ids)
        bridge, rest = ids[0], ids[1:]
        left = set(rest[: len(rest) // 2])
        self._partition_links(
            {(a, b) for a in rest for b in rest if (a in left) != (b in left) and bridge not in (a, b)}
        )

    def _clog(self) -> None:
        ids, network = self._fault_schedule.node_ids(), self._network
        until = self._fault_schedule.scheduler.now + self._fault_schedule.random_duration_s(0.1, 4.0)
        for _ in range(self._random.randint(1, 3)):
            network.clogged[self._random.choice(ids), self._random.choice(ids)] = until

    def _degrade_network(self) -> None:
        """Temporarily raises loss, duplication, reordering and delay above the baseline of this run."""
        network, baseline = self._network, self._network.rates
        network.rates = baseline._replace(
            loss=self._random.choice((baseline.loss, 0.3)),
            duplication=self._random.choice((baseline.duplication, 0.3)),
            delay_max=self._random.choice((baseline.delay_max, 0.15)),
            in_order=self._random.random() < 0.5,
        )

        def restore_rates() -> None:
            if network.rates.loss:  # otherwise the network has been healed since
                network.rates = baseline

        self._fault_schedule.schedule_fault_end(0.2, 4.0, restore_rates)


class DiskFaults(FaultGroup):
    """Disk faults: slow and full disks, failed writes, syncs and reads, flipped bits, and data loss.

    A failed write terminates the process immediately. Startup must always detect corruption, after which the operator
    wipes the disk."""

    def fault_actions(self) -> FaultActions:
        actions: dict[str, Callable[[Host], None]] = {
            "slow disk": self._slow_down_disk,
            "full disk": self._fill_disk,
            "failed sync": partial(self._fail_next_operation, "sync"),
            "failed write": partial(self._fail_next_operation, "write"),
            # The disk fills up without a prior alarm. Startup also fails until space is freed.
            "no space in a write": partial(self._fail_until_repaired, "no_space"),
            "unreadable disk": partial(self._fail_until_repaired, "unreadable"),
            "bit rot": partial(self._inject_bit_rot, in_snapshot=False),
            "bit rot in a snapshot": partial(self._inject_bit_rot, in_snapshot=True),
            "wipe": self._crash_and_wipe,
        }
        return {kind: self._fault_schedule.on_random_host(action) for kind, action in actions.items()}

    def _slow_down_disk(self, host: Host) -> None:
        host.disk_slowdown = self._random.choice((10.0, 100.0, 1000.0))
        self._fault_schedule.schedule_fault_end(0.1, 5.0, lambda: setattr(host, "disk_slowdown", 1.0))

    def hang_disk(self, host: Host) -> None:
        """Stalls a disk for longer than a leader may wait for it. Prefers the leader's disk, and usually leaves the
        other disks working so that their nodes can commit."""
        now, hosts = self._scheduler.now, self._cluster.hosts
        if self._random.random() < 0.1 or all(other.hung_until <= now for other in hosts):
            next((other for other in hosts if other.is_leader), host).hung_until = now + self._random.uniform(1.0, 4.0)

    def _fill_disk(self, host: Host) -> None:
        """Triggers the low-space alarm, during which writes are rejected and reads still succeed."""
        storage = host.storage
        storage.full = True
        self._fault_schedule.schedule_fault_end(0.5, 5.0, lambda: setattr(storage, "full", False))

    def _fail_next_operation(self, kind: str, host: Host) -> None:
        files = host.storage.files
        files.fail_next = kind

        def repair() -> None:
            files.fail_next = ""
            host.restart()

        self._fault_schedule.schedule_fault_end(1.0, 4.0, repair)

    def _fail_until_repaired(self, flag_name: str, host: Host) -> None:
        files = host.storage.files
        setattr(files, flag_name, True)
        if flag_name == "unreadable":
            host.crash()
        self._fault_schedule.schedule_fault_end(0.2, 1.0, host.restart)

        def repair() -> None:
            setattr(files, flag_name, False)
            host.restart()

        self._fault_schedule.schedule_fault_end(1.0, 4.0, repair)

    def _crash_and_wipe(self, host: Host) -> None:
        if self._cluster.may_lose_data(host):
            host.crash()
            self._wipe_and_restart(host)

    def _wipe_and_restart(self, host: Host) -> None:
        host.wipe()
        self._fault_schedule.schedule_fault_end(0.05, 3.0, host.restart)

    def _inject_bit_rot(self, host: Host, *, in_snapshot: bool) -> None:
        if not self._cluster.may_lose_data(host):
            return
        host.crash()
        host.storage.heal()
        location, snapshot_index = host.storage.flip_bit(in_snapshot=in_snapshot)
        try:
            host.start()
        except DataDirectoryError as error:
            self._scheduler.record_trace(f"{location} was found: {error}")
            self._scheduler.count("corruptions detected at startup")
            self._wipe_and_restart(host)
        else:
            if host.core.log.snapshot.index >= snapshot_index:
                self._cluster.oracle.fail(f"{host.name} started without detecting that {location} is flipped")


CLOCK_JUMPS_S: Final = (-288.0, 288.0, -5.0, 5.0)
"""Wall clock jumps: those that Jepsen uses, and small ones."""


CLOCK_SLEW_RATES: Final = (-0.5, -0.05, 0.05, 0.5, 2.0)
"""Wall clock drift rates, as a fraction of the elapsed time."""
SLEW_STEP_S: Final = 0.1


class ProcessFaults(FaultGroup):
    """Process and clock faults: kills, pauses, restarts, not-ready periods, power failures, and clock jumps and
    drift."""

    def fault_actions(self) -> FaultActions:
        actions: dict[str, Callable[[Host], None]] = {
            "crash": partial(self._crash, refuse_connections=False),
            "kill": partial(self._crash, refuse_connections=True),
            # The node has made, or is about to make, a promise that is not durable yet.
            "crash in a write": lambda host: setattr(host, "crash_in_write", True),
            "pause": self._pause,
            "not ready": self._toggle_readiness,
            "graceful restart": self._restart_gracefully,
            "clock jump": self._jump_clock,
            "clock slew": self._slew_clock,
        }
        return {
            "crash all": self._crash_all,
            **{kind: self._fault_schedule.on_random_host(action) for kind, action in actions.items()},
        }

    def _crash(self, host: Host, *, refuse_connections: bool) -> None:
        self._scheduler.run_now(None, "crash", lambda: host.crash(refuse_connections=refuse_connections))
        self._fault_schedule.schedule_fault_end(0.05, 4.0, host.restart)

    def _crash_all(self) -> None:
        for host in self._cluster.hosts:
            if host.up and not host.is_retired:
                host.crash()
                self._fault_schedule.schedule_fault_end(0.05, 2.0, host.restart)

    def _pause(self, host: Host) -> None:
        if host.paused:
            return
        host.paused = True
        generation = host.generation

        def resume() -> None:
            if host.generation == generation and host.paused:
                self._scheduler.resume(host)

        self._fault_schedule.schedule_fault_end(0.05, 5.0, resume)

    def _jump_clock(self, host: Host) -> None:
        jump_ns = int(self._random.choice(CLOCK_JUMPS_S) * 1e9)
        host.wall_offset_ns += jump_ns

        def undo_jump() -> None:
            host.wall_offset_ns -= jump_ns

        if self._random.random() < 0.5:
            self._fault_schedule.schedule_fault_end(0.5, 5.0, undo_jump)

    def _slew_clock(self, host: Host) -> None:
        """Makes the wall clock run fast or slow for a while, as NTP does. The accumulated offset remains."""
        step_ns = int(self._random.choice(CLOCK_SLEW_RATES) * SLEW_STEP_S * 1e9)

        def step(remaining: int) -> None:
            host.wall_offset_ns += step_ns
            if remaining:
                self._scheduler.schedule(SLEW_STEP_S, None, "clock slew", lambda: step(remaining - 1))

        step(int(self._fault_schedule.random_duration_s(1.0, 20.0) / SLEW_STEP_S))

    def _restart_gracefully(self, host: Host) -> None:
        """Restarts a node as the daemon does on SIGTERM: transfers leadership, stops sending, and finishes the queued
        writes."""
        if host.paused or host.node.replica.admission.stopping.is_set():
            return
        generation = host.generation
        host.node.replica.admission.stopping.set()

        def stop_serving() -> None:
            driver: RaftDriver = host.node.replica.driver
            driver.core.set_not_ready()
            driver.stop()
            host.node.replica.transport.stop()
            host.node.replica.watch_hub.terminate_watches()

        def exit_process() -> None:
            if host.generation == generation and host.up:
                host.crash(refuse_connections=True)
                self._fault_schedule.schedule_fault_end(0.05, 1.0, host.restart)

        host.submit_request("a transfer", lambda: host.node.transfer_leader() if host.is_leader else None)
        self._scheduler.schedule(0.7, host, "leave", stop_serving)
        self._scheduler.schedule(self._scheduler.random.uniform(1.0, 1.5), None, "end", exit_process)

    def _toggle_readiness(self, host: Host) -> None:
        """Marks a node as not ready and later as ready again, as the gRPC switch does."""
        if not host.node.replica.admission.enabled:
            return
        node = host.node

        def disable() -> None:
            node.replica.admission.enabled = False
            node.replica.ingress.put_callback(node.replica.driver.core.set_not_ready)
            node.replica.ingress.put_callback(node.replica.transport.pause)

        def enable() -> None:
            node.replica.admission.enabled = True
            if node.replica.switch.removal_complete:
                return
            node.replica.ingress.put_callback(node.replica.transport.resume)
            if node.replica.admission.replayed.is_set():
                node.replica.ingress.put_callback(node.replica.driver.core.set_ready)

        self._scheduler.schedule(0.0, host, "switch off", disable)
        self._scheduler.schedule(self._fault_schedule.random_duration_s(0.1, 4.0), host, "switch on", enable)


class LinkFaults(FaultInjector):
    """Faults between datacenters, and operator commands for links.

    WAN links are partitioned and healed. A datacenter is lost and restarts empty, from a backup or under a new name.
    Links are paused, resumed, resynchronized, taken over and dropped."""

    def __init__(self, scenario: MultiDatacenterScenario) -> None:
        super().__init__(scenario.scheduler)
        self._scenario, random = scenario, scenario.scheduler.random
        actions: FaultActions = {
            "link cut": self._partition_datacenters,
            "link cut one way": lambda: self._partition_datacenters(both_directions=False),
            "link command": self._send_link_command,
            "backup": self._take_backup,
            "datacenter lost": self._lose_datacenter,
            "datacenter restored": self._restore_datacenter,
            "datacenter renamed": lambda: self._scenario.rename_datacenter(self._pick_two_datacenters()[0]),
        }
        rare = random.choices((0, 1), k=3)
        self._weights = [6, 2, random.choice((0, 3, 6)), 2, *rare]
        self._actions = list(actions.items())
        self._mean_interval_s = random.choice((0.5, 1.5, 4.0))

    def start_injecting(self) -> None:
        self._schedule_next_fault()

    def _pick_two_datacenters(self) -> tuple[str, str]:
        first, second = self.scheduler.random.sample(self._scenario.shared_params.names, 2)
        return first, second

    def _partition_datacenters(self, *, both_directions: bool = True) -> None:
        first, second = self._pick_two_datacenters()
        links = {(first, second), (second, first)} if both_directions else {(first, second)}
        partitioned = self._scenario.wan.partitioned
        partitioned |= links
        duration_s = self.scheduler.random.choice((0.3, 3.0, 20.0))
        self.scheduler.schedule(
            self.scheduler.random.uniform(0.0, duration_s), None, "mended", lambda: partitioned.difference_update(links)
        )

    def _send_link_command(self) -> None:
        name, origin = self._pick_two_datacenters()
        actions = [
            action
            for action in LinkAction
            if action is not LinkAction.TAKEOVER or self._scenario.shared_params.flows_move
        ]
        action = self.scheduler.random.choice(actions)
        host = self.scheduler.random.choice(self._scenario.clusters[name].hosts)
        if host.up:
            self.scheduler.record_trace(f"{name}: {action} {origin}")
            self.scheduler.count(f"link {action}")
            self._scenario.send_link_command(host, origin, action)

    def _take_backup(self) -> None:
        name, _ = self._pick_two_datacenters()
        host = self.scheduler.random.choice(self._scenario.clusters[name].hosts)
        if host.up:
            try:
                self._scenario.backups[name] = create_backup(host.node.state)
            except ResourceExhausted:
                return

    def _lose_datacenter(self) -> None:
        self._scenario.replace_datacenter(self._pick_two_datacenters()[0])

    def _restore_datacenter(self) -> None:
        name, _ = self._pick_two_datacenters()
        if name in self._scenario.backups:
            self._scenario.replace_datacenter(name, backup=self._scenario.backups[name])
