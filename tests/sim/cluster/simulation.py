"""The cluster simulation of one seed: one or several datacenters run with clients and faults, and are then healed and
checked.

On failure, `run(seed)` raises `SimulationFailure` with the seed, the parameters and the end of the trace."""

from __future__ import annotations

import logging
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from tests.sim import runner
from tests.sim.cluster.cluster import Cluster
from tests.sim.cluster.datacenters import LinkedLife
from tests.sim.cluster.network import all_named
from tests.sim.cluster.params import draw, draw_linked
from tests.sim.scheduler import SimulationFailure, World
from tests.support.bounds import module_of

STICK_CLIENTS: Final = 2
LEASE_CLIENTS: Final = 3
LEASES_STORM_S: Final = 20.0
"""Minimum fault phase for runs with leases, which need time to expire."""
LINKED_EVERY: Final = 10
"""Every tenth seed simulates several datacenters."""
FORGETFUL_EVERY: Final = 3 * LINKED_EVERY
"""In every third run with several datacenters, the nodes keep no tombstones, which forces full syncs."""
STICKS_FROM: Final = 1_000
STICKS_REMAINDERS: Final = (0, 7)
"""Seeds above `EXTENDED_SEEDS_AFTER` with these last digits also have stick table clients. Lower seeds are
unaffected."""
LEASES_REMAINDERS: Final = (3,)
"""Seeds above `EXTENDED_SEEDS_AFTER` with these last digits also have lease clients."""
NAMES_REMAINDERS: Final = (6,)
"""For seeds above `EXTENDED_SEEDS_AFTER` with these last digits, nodes have host names and get a new address at each
start."""
HUNG_DISKS_REMAINDERS: Final = (8,)
"""Seeds above `EXTENDED_SEEDS_AFTER` with these last digits also have disks that hang."""
IN_STEPS: Final = {"KV_SYNC_DELETE_KEYS_MAX": 0, "KV_DELETE_STEP_KEYS": 1, "LINK_BULK_KEYS": 0, "LINK_DELETE_BATCH_KEYS": 1}
"""Bounds that make every range deletion take the path for large deletions. Used in every second run with links."""
_LINKS: Final = logging.getLogger("rocinante.server.links")
_NOBODY: Final = logging.NullHandler()
"""Without a handler, Python would print the log records to stderr."""


def is_linked(seed: int) -> bool:
    """Returns whether this seed simulates several datacenters."""
    return seed % LINKED_EVERY == 0


def has_sticks(seed: int) -> bool:
    """Returns whether this seed has stick table clients."""
    return seed > STICKS_FROM and seed % LINKED_EVERY in STICKS_REMAINDERS


def has_leases(seed: int) -> bool:
    """Returns whether this seed has lease clients."""
    return seed > STICKS_FROM and seed % LINKED_EVERY in LEASES_REMAINDERS


def has_names(seed: int) -> bool:
    """Returns whether the nodes of this seed have host names with changing addresses."""
    return seed > STICKS_FROM and seed % LINKED_EVERY in NAMES_REMAINDERS


class Life(runner.Life):
    """The simulation of one seed, with either a single cluster or several linked datacenters."""

    def __init__(self, seed: int, *, verbose: bool = False) -> None:
        super().__init__(seed, verbose=verbose)
        self.linked: LinkedLife | None = None
        if is_linked(seed):
            common, drawn = draw_linked(self.world.random)
            self.drawn = drawn[common.names[0]]
            if seed % FORGETFUL_EVERY == 0:
                self.drawn.tiny |= {"TOMBSTONES_MIN": 0, "FLOWS_PER_TOMBSTONE": 1 << 30}
            if seed // LINKED_EVERY % 2:
                self.drawn.tiny |= IN_STEPS
            for each in drawn.values():
                each.stick_clients = int(has_sticks(seed))
            self.linked = LinkedLife(self.world, common, drawn)
        else:
            self.drawn = draw(self.world.random)
            self.drawn.stick_clients = STICK_CLIENTS if has_sticks(seed) else 0
            if has_leases(seed):
                self.drawn.lease_clients = LEASE_CLIENTS
                self.drawn.storm_s = max(self.drawn.storm_s, LEASES_STORM_S)
            if has_names(seed):
                self.drawn.names, self.drawn.config = True, all_named(self.drawn.config)
            self.drawn.hung_disks = seed > STICKS_FROM and seed % LINKED_EVERY in HUNG_DISKS_REMAINDERS
            self.alone = Cluster(self.world, self.drawn)

    @property
    def clusters(self) -> list[Cluster]:
        linked = self.linked
        return [self.alone] if linked is None else [*linked.lost, *linked.clusters.values()]

    def live(self) -> None:
        self.world.raft = self.drawn.raft
        with _bounded(self.drawn.tiny), _logs(self.world):
            if self.linked is not None:
                self.linked.live()
            else:
                self._live_alone()
        for cluster in self.clusters:
            cluster.count()

    def _live_alone(self) -> None:
        world, cluster = self.world, self.alone
        world.after_event = cluster.oracle.check
        cluster.begin()
        world.run_until(self.drawn.calm_s)
        cluster.begin_storm()
        world.run_until(world.now + self.drawn.storm_s)
        cluster.calm_down()
        cluster.end()

    def describe(self) -> list[str]:
        return [text for cluster in self.clusters for text in (cluster.describe(), cluster.state())]


@contextmanager
def _bounded(tiny: Mapping[str, int]) -> Iterator[None]:
    """Overrides the product's bounds within the context."""
    before = [(module_of(name), name) for name in tiny]
    values = [getattr(module, name) for module, name in before]
    try:
        for module, name in before:
            setattr(module, name, tiny[name])
        yield
    finally:
        for (module, name), value in zip(before, values, strict=True):
            setattr(module, name, value)


class _Loud(logging.Handler):
    """A log handler that fails the run when an error is logged. The product survives such errors, but they should not
    occur."""

    def __init__(self, world: World) -> None:
        super().__init__(logging.ERROR)
        self._world = world

    def emit(self, record: logging.LogRecord) -> None:
        error = record.exc_info[1] if record.exc_info else None
        self._world.fail(error or SimulationFailure(record.getMessage()))


@contextmanager
def _logs(world: World) -> Iterator[None]:
    """Within the context, fails the run on errors logged by links, and prints other errors only in verbose runs."""
    ours, loud = logging.getLogger("rocinante"), _Loud(world)
    propagated, ours.propagate = ours.propagate, world.verbose
    _LINKS.addHandler(loud)
    ours.addHandler(_NOBODY)
    try:
        with warnings.catch_warnings():  # a crashed process leaves coroutines that never started
            warnings.filterwarnings("ignore", "coroutine .* was never awaited", RuntimeWarning)
            yield
    finally:
        _LINKS.removeHandler(loud)
        ours.removeHandler(_NOBODY)
        ours.propagate = propagated


def run(seed: int, *, verbose: bool = False) -> runner.Lived:
    """Runs the cluster simulation of one seed. Raises `SimulationFailure` if an invariant is violated."""
    return Life(seed, verbose=verbose).run()
