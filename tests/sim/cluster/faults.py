"""Fault injection: faults start at random times, last for a random duration, and are then healed.

The seed selects the kinds of faults in a run. Faults that Raft cannot survive by design, such as data loss on a
majority, are never injected."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final

from rocinante.errors import DataDirectoryError, ResourceExhausted
from rocinante.formats.links import LinkAction
from rocinante.server.node.consensus.driver import Driver
from tests.sim.cluster.restore import save
from tests.sim.scheduler import World

if TYPE_CHECKING:
    from tests.sim.cluster.cluster import Cluster
    from tests.sim.cluster.datacenters import LinkedLife
    from tests.sim.cluster.host import Host


LONG_STORM_S: Final = 12.0
_MEMBERS: Final = ("joint change", "membership")
THEMES: Final[tuple[tuple[str, ...], ...]] = (
    (),
    (),
    (),
    (*_MEMBERS, "crash", "transfer"),
    (*_MEMBERS, "isolate", "replaced machine"),
    ("snapshot", "isolate", "clog", "crash"),
    ("split", "pause", "bridge"),
)
"""Groups of faults that some runs combine more often than independent sampling would."""
Acts = dict[str, Callable[[], None]]


class Chance:
    """Injects faults at random intervals, choosing each one by weight."""

    def __init__(self, world: World) -> None:
        self.world = world
        self._pause_s = 0.0
        """Mean interval between two faults."""
        self._acts: list[tuple[str, Callable[[], None]]] = []
        self._weights: list[int] = []
        self._stopped = False

    def stop(self) -> None:
        """Stops injecting new faults."""
        self._stopped = True

    def _schedule(self) -> None:
        self.world.at(self.world.random.expovariate(1 / self._pause_s), None, "fault", self._next)

    def _next(self) -> None:
        if self._stopped:
            return
        kind, act = self.world.random.choices(self._acts, self._weights)[0]
        self.world.note(f"fault: {kind}")
        self.world.count(f"fault: {kind}")
        act()
        self._schedule()


class Storm(Chance):
    """The random faults of one cluster. After `stop`, faults that are still active end on their own or through
    `heal_hosts`."""

    def __init__(self, cluster: Cluster, storm_s: float) -> None:
        super().__init__(cluster.world)
        self.cluster = cluster
        random = self.world.random
        short = storm_s < LONG_STORM_S
        self._pause_s = random.choice((0.1, 0.3, 1.0) if short else (1.0, 2.0, 4.0))
        self._lasts = random.choice((0.1, 0.3, 1.0) if short else (0.3, 1.0))
        """Factor applied to the duration of each fault."""
        self._leaders = random.choice((0.2, 0.4, 0.8))
        """Fraction of faults that target the leader."""
        self.under_way = 0
        """Number of faults that have not ended yet."""
        self.kinds: list[str] = []

    def begin(self, acts: Acts) -> None:
        random = self.world.random
        for kind in acts:
            self.world.count(f"fault: {kind}", 0)
        chosen = set(random.sample(sorted(acts), random.randint(1, len(acts))))
        theme = tuple(kind for kind in random.choice(THEMES) if kind in acts)
        if theme:  # use the theme's faults and a few others
            chosen = {*theme, *random.sample(sorted(chosen), min(len(chosen), 3))}
        self.kinds = sorted(chosen)
        self._acts = [(kind, acts[kind]) for kind in self.kinds]
        self._weights = [4 if kind in theme else random.choice((1, 1, 1, 5)) for kind in self.kinds]
        self._schedule()

    def add(self, kind: str, act: Callable[[], None]) -> None:
        """Adds a frequently injected kind of fault to those that `start_injecting` has selected."""
        self.kinds.append(kind)
        self._acts.append((kind, act))
        self._weights.append(max(1, sum(self._weights) // 2))

    def undo(self, hosts: list[Host]) -> None:
        """Heals these hosts: restores normal disk behavior, resumes paused processes and restarts crashed ones."""
        for host in hosts:
            host.slow, host.crash_in_write, host.hung_until = 1.0, False, 0.0
            host.storage.heal()
            if host.paused:
                self.world.resume(host)
            self.world.at(self.world.random.uniform(0.0, 0.5), None, "start", host.restart)

    # --- helpers for the faults

    def host(self) -> Host | None:
        """Returns a random running host, with a bias toward the leader, or None if all are down."""
        hosts = [host for host in self.cluster.hosts if host.up and not host.gone]
        if not hosts:
            return None
        leaders = [host for host in hosts if host.leads]
        if leaders and self.world.random.random() < self._leaders:
            return self.world.random.choice(leaders)
        return self.world.random.choice(hosts)

    def on_one(self, act: Callable[[Host], None]) -> Callable[[], None]:
        """Returns a fault that applies `action` to a random running host, and does nothing if all are down."""

        def strike() -> None:
            if host := self.host():
                act(host)

        return strike

    def ids(self) -> list[int]:
        return [host.id for host in self.cluster.hosts if not host.gone]

    def lasting(self, low: float, high: float) -> float:
        """Returns a random fault duration in seconds."""
        return self.world.random.uniform(low, high) * self._lasts

    def after(self, low: float, high: float, act: Callable[[], None]) -> None:
        """Schedules `action`, which ends a fault, after a random duration."""
        self.under_way += 1

        def end() -> None:
            self.under_way -= 1
            act()

        self.world.at(self.lasting(low, high), None, "fault ends", end)


class Faults:
    def __init__(self, storm: Storm) -> None:
        self._storm, self._cluster, self._network = storm, storm.cluster, storm.cluster.network
        self._world, self._random = storm.world, storm.world.random


class NetworkFaults(Faults):
    """Network faults: partitions (including one-way and single-node partitions), clogged links, and temporary
    degradation."""

    def fault_actions(self) -> Acts:
        return {
            "isolate": self._storm.on_one(self._isolate),
            "split": self._split,
            "one way": self._one_way,
            "bridge": self._bridge,
            "clog": self._clog,
            "bad network": self._bad_network,
        }

    def _cut(self, links: set[tuple[int, int]]) -> None:
        network = self._network
        network.cut |= links
        self._storm.after(0.1, 6.0, lambda: network.cut.difference_update(links))

    def _isolate(self, host: Host) -> None:
        others = self._storm.ids()
        self._cut({(host.id, other) for other in others} | {(other, host.id) for other in others})

    def _split(self) -> None:
        ids = self._storm.ids()
        group = set(self._random.sample(ids, self._random.randint(0, len(ids))))
        self._cut({(a, b) for a in ids for b in ids if (a in group) != (b in group)})

    def _one_way(self) -> None:
        """Partitions a few random links in one direction, or all links to or from one node."""
        ids = self._storm.ids()
        kind = self._random.randrange(3)
        if kind == 0:
            self._cut({(self._random.choice(ids), self._random.choice(ids)) for _ in range(2)})
        elif host := self._storm.host():
            self._cut({(host.id, other) if kind == 1 else (other, host.id) for other in ids})

    def _bridge(self) -> None:
        """Splits the cluster into two halves that only one node can both reach (openraft #2080)."""
        ids = self._storm.ids()
        self._random.shuffle(ids)
        bridge, rest = ids[0], ids[1:]
        left = set(rest[: len(rest) // 2])
        self._cut({(a, b) for a in rest for b in rest if (a in left) != (b in left) and bridge not in (a, b)})

    def _clog(self) -> None:
        ids, network = self._storm.ids(), self._network
        until = self._storm.world.now + self._storm.lasting(0.1, 4.0)
        for _ in range(self._random.randint(1, 3)):
            network.clogged[self._random.choice(ids), self._random.choice(ids)] = until

    def _bad_network(self) -> None:
        """Temporarily raises loss, duplication, reordering and delay above the baseline of this run."""
        network, before = self._network, self._network.rates
        network.rates = before._replace(
            loss=self._random.choice((before.loss, 0.3)),
            double=self._random.choice((before.double, 0.3)),
            delay_max=self._random.choice((before.delay_max, 0.15)),
            in_order=self._random.random() < 0.5,
        )

        def better() -> None:
            if network.rates.loss:  # otherwise the network has been healed since
                network.rates = before

        self._storm.after(0.2, 4.0, better)


class DiskFaults(Faults):
    """Disk faults: slow and full disks, failed writes, syncs and reads, flipped bits, and data loss.

    A failed write terminates the process immediately. Startup must always detect corruption, after which the operator
    wipes the disk."""

    def acts(self) -> Acts:
        acts: dict[str, Callable[[Host], None]] = {
            "slow disk": self._slow_disk,
            "full disk": self._full_disk,
            "failed sync": partial(self._failed_write, "sync"),
            "failed write": partial(self._failed_write, "write"),
            # The disk fills up without a prior alarm. Startup also fails until space is freed.
            "no space in a write": partial(self._until_repaired, "no_space"),
            "unreadable disk": partial(self._until_repaired, "unreadable"),
            "bit rot": partial(self._bit_rot, of_snapshot=False),
            "bit rot in a snapshot": partial(self._bit_rot, of_snapshot=True),
            "wipe": self._wipe,
        }
        return {kind: self._storm.on_one(act) for kind, act in acts.items()}

    def _slow_disk(self, host: Host) -> None:
        host.slow = self._random.choice((10.0, 100.0, 1000.0))
        self._storm.after(0.1, 5.0, lambda: setattr(host, "slow", 1.0))

    def hang(self, host: Host) -> None:
        """Stalls a disk for longer than a leader may wait for it. Prefers the leader's disk, and usually leaves the
        other disks working so that their nodes can commit."""
        now, hosts = self._world.now, self._cluster.hosts
        if self._random.random() < 0.1 or all(each.hung_until <= now for each in hosts):
            next((each for each in hosts if each.leads), host).hung_until = now + self._random.uniform(1.0, 4.0)

    def _full_disk(self, host: Host) -> None:
        """Triggers the low-space alarm, during which writes are rejected and reads still succeed."""
        storage = host.storage
        storage.full = True
        self._storm.after(0.5, 5.0, lambda: setattr(storage, "full", False))

    def _failed_write(self, kind: str, host: Host) -> None:
        files = host.storage.files
        files.fail_next = kind

        def repaired() -> None:
            files.fail_next = ""
            host.restart()

        self._storm.after(1.0, 4.0, repaired)

    def _until_repaired(self, what: str, host: Host) -> None:
        files = host.storage.files
        setattr(files, what, True)
        if what == "unreadable":
            host.crash()
        self._storm.after(0.2, 1.0, host.restart)

        def repaired() -> None:
            setattr(files, what, False)
            host.restart()

        self._storm.after(1.0, 4.0, repaired)

    def _wipe(self, host: Host) -> None:
        if self._cluster.may_lose(host):
            host.crash()
            self._empty(host)

    def _empty(self, host: Host) -> None:
        host.wipe()
        host.storage.catching_up = True  # for `may_lose_data`, until the node starts and sets the marker itself
        self._storm.after(0.05, 3.0, host.restart)

    def _bit_rot(self, host: Host, *, of_snapshot: bool) -> None:
        if not self._cluster.may_lose(host):
            return
        host.crash()
        host.storage.heal()
        where, snapshot_index = host.storage.flip_a_bit(of_snapshot=of_snapshot)
        try:
            host.start()
        except DataDirectoryError as error:
            self._world.note(f"{where} was found: {error}")
            self._world.count("corruptions detected at startup")
            self._empty(host)
        else:
            if host.core.log.snapshot.index >= snapshot_index:
                self._cluster.oracle.fail(f"{host.name} started without detecting that {where} is flipped")


JUMPS_S: Final = (-288.0, 288.0, -5.0, 5.0)
"""Wall clock jumps: those that Jepsen uses, and small ones."""


SLEWS: Final = (-0.5, -0.05, 0.05, 0.5, 2.0)
"""Wall clock drift rates, as a fraction of the elapsed time."""
SLEW_STEP_S: Final = 0.1


class ProcessFaults(Faults):
    """Process and clock faults: kills, pauses, restarts, not-ready periods, power failures, and clock jumps and
    drift."""

    def fault_actions(self) -> Acts:
        actions: dict[str, Callable[[Host], None]] = {
            "crash": partial(self._crash, refuses=False),
            "kill": partial(self._crash, refuses=True),
            # The node has made, or is about to make, a promise that is not durable yet.
            "crash in a write": lambda host: setattr(host, "crash_in_write", True),
            "pause": self._pause,
            "not ready": self._not_ready,
            "graceful restart": self._graceful_restart,
            "clock jump": self._clock_jump,
            "clock slew": self._clock_slew,
        }
        return {"crash all": self._crash_all, **{kind: self._storm.on_one(action) for kind, action in actions.items()}}

    def _crash(self, host: Host, *, refuses: bool) -> None:
        self._world.run_now(None, "crash", lambda: host.crash(refuses=refuses))
        self._storm.after(0.05, 4.0, host.restart)

    def _crash_all(self) -> None:
        for host in self._cluster.hosts:
            if host.up and not host.gone:
                host.crash()
                self._storm.after(0.05, 2.0, host.restart)

    def _pause(self, host: Host) -> None:
        if host.paused:
            return
        host.paused = True
        life = host.life

        def resume() -> None:
            if host.life == life and host.paused:
                self._world.resume(host)

        self._storm.after(0.05, 5.0, resume)

    def _clock_jump(self, host: Host) -> None:
        jump_ns = int(self._random.choice(JUMPS_S) * 1e9)
        host.wall_ns += jump_ns

        def back() -> None:
            host.wall_ns -= jump_ns

        if self._random.random() < 0.5:
            self._storm.after(0.5, 5.0, back)

    def _clock_slew(self, host: Host) -> None:
        """Makes the wall clock run fast or slow for a while, as NTP does. The accumulated offset remains."""
        step_ns = int(self._random.choice(SLEWS) * SLEW_STEP_S * 1e9)

        def step(left: int) -> None:
            host.wall_ns += step_ns
            if left:
                self._world.at(SLEW_STEP_S, None, "clock slew", lambda: step(left - 1))

        step(int(self._storm.lasting(1.0, 20.0) / SLEW_STEP_S))

    def _graceful_restart(self, host: Host) -> None:
        """Restarts a node as the daemon does on SIGTERM: transfers leadership, stops sending, and finishes the queued
        writes."""
        if host.paused or host.node.replica.admission.stopping.is_set():
            return
        life = host.life
        host.node.replica.admission.stopping.set()

        def leave() -> None:
            driver: Driver = host.node.replica.driver
            driver.core.set_not_ready()
            driver.stop()
            host.node.replica.transport.stop()
            host.node.replica.hub.end()

        def end() -> None:
            if host.life == life and host.up:
                host.crash(refuses=True)
                self._storm.after(0.05, 1.0, host.restart)

        host.ask("a transfer", lambda: host.node.transfer_leader() if host.leads else None)
        self._world.at(0.7, host, "leave", leave)
        self._world.at(self._world.random.uniform(1.0, 1.5), None, "end", end)

    def _not_ready(self, host: Host) -> None:
        """Marks a node as not ready and later as ready again, as the gRPC switch does."""
        if not host.node.replica.admission.enabled:
            return
        node = host.node

        def off() -> None:
            node.replica.admission.enabled = False
            node.replica.ingress.put_act(node.replica.driver.core.set_not_ready)
            node.replica.ingress.put_act(node.replica.transport.pause)

        def on() -> None:
            node.replica.admission.enabled = True
            if node.replica.switch.gone:
                return
            node.replica.ingress.put_act(node.replica.transport.resume)
            if node.replica.admission.replayed.is_set():
                node.replica.ingress.put_act(node.replica.driver.core.set_ready)

        self._world.at(0.0, host, "switch off", off)
        self._world.at(self._storm.lasting(0.1, 4.0), host, "switch on", on)


class LinkFaults(Chance):
    """Faults between datacenters, and operator commands for links.

    WAN links are partitioned and healed. A datacenter is lost and restarts empty, from a backup or under a new name.
    Links are paused, resumed, resynchronized, taken over and dropped."""

    def __init__(self, life: LinkedLife) -> None:
        super().__init__(life.world)
        self._life, random = life, life.world.random
        acts: Acts = {
            "link cut": self._cut,
            "link cut one way": lambda: self._cut(both=False),
            "link command": self._command,
            "backup": self._save,
            "datacenter lost": self._lose,
            "datacenter restored": self._restore,
            "datacenter renamed": lambda: self._life.rename(self._names()[0]),
        }
        rare = random.choices((0, 1), k=3)
        self._weights = [6, 2, random.choice((0, 3, 6)), 2, *rare]
        self._acts = list(acts.items())
        self._pause_s = random.choice((0.5, 1.5, 4.0))

    def start_injecting(self) -> None:
        self._schedule()

    def _names(self) -> tuple[str, str]:
        one, other = self.world.random.sample(self._life.common.names, 2)
        return one, other

    def _cut(self, *, both: bool = True) -> None:
        one, other = self._names()
        lines = {(one, other), (other, one)} if both else {(one, other)}
        cut = self._life.wan.cut
        cut |= lines
        lasts_s = self.world.random.choice((0.3, 3.0, 20.0))
        self.world.at(self.world.random.uniform(0.0, lasts_s), None, "mended", lambda: cut.difference_update(lines))

    def _command(self) -> None:
        name, origin = self._names()
        actions = [action for action in LinkAction if action is not LinkAction.TAKEOVER or self._life.common.moves]
        action = self.world.random.choice(actions)
        host = self.world.random.choice(self._life.clusters[name].hosts)
        if host.up:
            self.world.note(f"{name}: {action} {origin}")
            self.world.count(f"link {action}")
            self._life.command(host, origin, action)

    def _save(self) -> None:
        name, _ = self._names()
        host = self.world.random.choice(self._life.clusters[name].hosts)
        if host.up:
            try:
                self._life.backups[name] = save(host.node.state)
            except ResourceExhausted:
                return

    def _lose(self) -> None:
        self._life.replace(self._names()[0])

    def _restore(self) -> None:
        name, _ = self._names()
        if name in self._life.backups:
            self._life.replace(name, backup=self._life.backups[name])
