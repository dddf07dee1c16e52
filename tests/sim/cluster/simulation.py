"""One life: a cluster, or several datacenters, with clients and faults, from one integer; and the end, when everything
is healed. `run(seed)` raises `SimulationFailure` with the seed, the options and the last events."""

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
"""The shortest storm for lives with leases, which need some time to expire."""
LINKED_EVERY: Final = 10
"""Every tenth seed has a life with several datacenters."""
FORGETFUL_EVERY: Final = 3 * LINKED_EVERY
"""In every third one of these the nodes remember no deletions, so that whole tables have to be sent."""
STICKS_FROM: Final = 1_000
STICKS_REMAINDERS: Final = (0, 7)
"""Seeds after STICKS_FROM with these last digits also have clients of the stick tables; earlier lives stay the same.
…"""
LEASES_REMAINDERS: Final = (3,)
"""… These have clients of leases. …"""
NAMES_REMAINDERS: Final = (6,)
"""… And in these the nodes have host names, and another address after each start."""
HUNG_DISKS_REMAINDERS: Final = (8,)
"""Seeds after STICKS_FROM with these last digits also have disks that hang."""
IN_STEPS: Final = {"KV_DELETE_AT_ONCE_KEYS": 0, "KV_DELETE_STEP_KEYS": 1, "LINK_BULK_KEYS": 0, "LINK_TOLD_KEYS": 1}
"""In every second life with links, each deletion of a range of keys is a large one."""
_LINKS: Final = logging.getLogger("rocinante.server.links")
_NOBODY: Final = logging.NullHandler()
"""Without a handler, Python would print the lines."""


def is_linked(seed: int) -> bool:
    """Whether its life has several datacenters."""
    return seed % LINKED_EVERY == 0


def has_sticks(seed: int) -> bool:
    """Whether its life has clients of the stick tables."""
    return seed > STICKS_FROM and seed % LINKED_EVERY in STICKS_REMAINDERS


def has_leases(seed: int) -> bool:
    """Whether its life has clients with leases."""
    return seed > STICKS_FROM and seed % LINKED_EVERY in LEASES_REMAINDERS


def has_names(seed: int) -> bool:
    """Whether the addresses of the nodes change in its life."""
    return seed > STICKS_FROM and seed % LINKED_EVERY in NAMES_REMAINDERS


class Life(runner.Life):
    """One seed: a cluster alone, or several datacenters."""

    def __init__(self, seed: int, *, verbose: bool = False) -> None:
        super().__init__(seed, verbose=verbose)
        self.linked: LinkedLife | None = None
        if is_linked(seed):
            common, drawn = draw_linked(self.world.random)
            self.drawn = drawn[common.names[0]]
            if seed % FORGETFUL_EVERY == 0:
                self.drawn.tiny |= {"TRACES_MIN": 0, "TRACES_SHARE": 1 << 30}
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
    """Within it, the product has these bounds."""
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
    """Fails a run when something logs an error: the product survives it, but it should not happen."""

    def __init__(self, world: World) -> None:
        super().__init__(logging.ERROR)
        self._world = world

    def emit(self, record: logging.LogRecord) -> None:
        error = record.exc_info[1] if record.exc_info else None
        self._world.fail(error or SimulationFailure(record.getMessage()))


@contextmanager
def _logs(world: World) -> Iterator[None]:
    """Within it, links are loud, and the others' errors are printed only if the run is verbose."""
    ours, loud = logging.getLogger("rocinante"), _Loud(world)
    propagated, ours.propagate = ours.propagate, world.verbose
    _LINKS.addHandler(loud)
    ours.addHandler(_NOBODY)
    try:
        with warnings.catch_warnings():  # what a process that crashed had yet to begin
            warnings.filterwarnings("ignore", "coroutine .* was never awaited", RuntimeWarning)
            yield
    finally:
        _LINKS.removeHandler(loud)
        ours.removeHandler(_NOBODY)
        ours.propagate = propagated


def run(seed: int, *, verbose: bool = False) -> runner.Lived:
    """See the module."""
    return Life(seed, verbose=verbose).run()
