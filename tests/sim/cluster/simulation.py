"""The cluster simulation of one seed: one or several datacenters run with clients and faults, and are then healed and
checked.

On failure, `run(seed)` raises `SimulationFailure` with the seed, the parameters and the end of the trace."""

import logging
import warnings
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Final

from tests.sim import runner
from tests.sim.cluster.cluster import Cluster
from tests.sim.cluster.datacenters import MultiDatacenterScenario
from tests.sim.cluster.network import with_host_names
from tests.sim.cluster.params import generate_linked_params, generate_params
from tests.sim.scheduler import Scheduler, SimulationFailure
from tests.support.limits import find_limit_module

STICK_CLIENTS: Final = 2
LEASE_CLIENTS: Final = 3
LEASE_FAULT_PHASE_S_MIN: Final = 20.0
"""Minimum fault phase for runs with leases, which need time to expire."""
LINKED_EVERY: Final = 10
"""Every tenth seed simulates several datacenters."""
NO_TOMBSTONES_EVERY: Final = 3 * LINKED_EVERY
"""In every third run with several datacenters, the nodes keep no tombstones, which forces full syncs."""
EXTENDED_SEEDS_AFTER: Final = 1_000
STICKS_REMAINDERS: Final = (0, 7)
"""Seeds above `EXTENDED_SEEDS_AFTER` with these last digits also have stick table clients. Lower seeds are
unaffected."""
LEASES_REMAINDERS: Final = (3,)
"""Seeds above `EXTENDED_SEEDS_AFTER` with these last digits also have lease clients."""
HOST_NAMES_REMAINDERS: Final = (6,)
"""For seeds above `EXTENDED_SEEDS_AFTER` with these last digits, nodes have host names and get a new address at each
start."""
HUNG_DISKS_REMAINDERS: Final = (8,)
"""Seeds above `EXTENDED_SEEDS_AFTER` with these last digits also have disks that hang."""
EMPTY_DISKS_REMAINDERS: Final = (1, 3)
"""Seeds above `EXTENDED_SEEDS_AFTER` with these last digits also have late starts, and majorities with empty disks."""
BACKUPS_REMAINDERS: Final = (4,)
"""In seeds above `EXTENDED_SEEDS_AFTER` with these last digits, an operator also takes backups."""
WRONG_CLOCK_REMAINDERS: Final = (2, 80)
"""For seeds above `EXTENDED_SEEDS_AFTER` with these last one or two digits, a host restarts with a wrong clock."""
INCREMENTAL_DELETE_BOUNDS: Final = {
    "KV_SYNC_DELETE_KEYS_MAX": 0,
    "KV_DELETE_STEP_KEYS": 1,
    "LINK_BULK_KEYS": 0,
    "LINK_DELETE_BATCH_KEYS": 1,
}
"""Bounds that make every range deletion take the path for large deletions. Used in every second run with links."""
_LINKS_LOGGER: Final = logging.getLogger("rocinante.server.datacenter_links")
_NULL_HANDLER: Final = logging.NullHandler()
"""Without a handler, Python would print the log records to stderr."""


def is_linked(seed: int) -> bool:
    """Returns whether this seed simulates several datacenters."""
    return seed % LINKED_EVERY == 0


def has_sticks(seed: int) -> bool:
    """Returns whether this seed has stick table clients."""
    return seed > EXTENDED_SEEDS_AFTER and seed % LINKED_EVERY in STICKS_REMAINDERS


def has_leases(seed: int) -> bool:
    """Returns whether this seed has lease clients."""
    return seed > EXTENDED_SEEDS_AFTER and seed % LINKED_EVERY in LEASES_REMAINDERS


def has_host_names(seed: int) -> bool:
    """Returns whether the nodes of this seed have host names with changing addresses."""
    return seed > EXTENDED_SEEDS_AFTER and seed % LINKED_EVERY in HOST_NAMES_REMAINDERS


def has_wrong_clock(seed: int) -> bool:
    """Returns whether a host of each cluster of this seed restarts with a wrong clock."""
    return seed > EXTENDED_SEEDS_AFTER and (seed % LINKED_EVERY or seed % 100) in WRONG_CLOCK_REMAINDERS


class ClusterSimulation(runner.Simulation):
    """The simulation of one seed, with either a single cluster or several linked datacenters."""

    def __init__(self, seed: int, *, verbose: bool = False) -> None:
        super().__init__(seed, verbose=verbose)
        self.linked: MultiDatacenterScenario | None = None
        if is_linked(seed):
            shared_params, params = generate_linked_params(self.scheduler.random)
            self.params = params[shared_params.names[0]]
            if seed % NO_TOMBSTONES_EVERY == 0:
                self.params.bound_overrides |= {"TOMBSTONES_MIN": 0, "FLOWS_PER_TOMBSTONE": 1 << 30}
            if seed // LINKED_EVERY % 2:
                self.params.bound_overrides |= INCREMENTAL_DELETE_BOUNDS
            for cluster_params in params.values():
                cluster_params.stick_clients = int(has_sticks(seed))
                cluster_params.wrong_clock = has_wrong_clock(seed)
            self.linked = MultiDatacenterScenario(self.scheduler, shared_params, params)
        else:
            self.params = generate_params(self.scheduler.random)
            self.params.stick_clients = STICK_CLIENTS if has_sticks(seed) else 0
            if has_leases(seed):
                self.params.lease_clients = LEASE_CLIENTS
                self.params.fault_phase_s = max(self.params.fault_phase_s, LEASE_FAULT_PHASE_S_MIN)
            if has_host_names(seed):
                self.params.uses_host_names, self.params.config = True, with_host_names(self.params.config)
            self.params.hung_disks = seed > EXTENDED_SEEDS_AFTER and seed % LINKED_EVERY in HUNG_DISKS_REMAINDERS
            self.params.empty_disks = seed > EXTENDED_SEEDS_AFTER and seed % LINKED_EVERY in EMPTY_DISKS_REMAINDERS
            self.params.takes_backups = seed > EXTENDED_SEEDS_AFTER and seed % LINKED_EVERY in BACKUPS_REMAINDERS
            self.params.wrong_clock = has_wrong_clock(seed)
            self.single_cluster = Cluster(self.scheduler, self.params)

    @property
    def clusters(self) -> list[Cluster]:
        linked = self.linked
        return [self.single_cluster] if linked is None else [*linked.lost_clusters, *linked.clusters.values()]

    def simulate(self) -> None:
        self.scheduler.raft_options = self.params.raft_options
        with _override_bounds(self.params.bound_overrides), _configure_logging(self.scheduler):
            if self.linked is not None:
                self.linked.simulate()
            else:
                self._simulate_single_cluster()
        for cluster in self.clusters:
            cluster.record_stats()

    def _simulate_single_cluster(self) -> None:
        scheduler, cluster = self.scheduler, self.single_cluster
        scheduler.after_event = cluster.oracle.check
        cluster.start()
        scheduler.run_until(self.params.warmup_s)
        cluster.start_faults()
        scheduler.run_until(scheduler.now + self.params.fault_phase_s)
        cluster.stop_faults_and_clients()
        cluster.end()

    def describe(self) -> list[str]:
        return [text for cluster in self.clusters for text in (cluster.describe(), cluster.format_state())]


@contextmanager
def _override_bounds(overrides: Mapping[str, int]) -> Iterator[None]:
    """Overrides the product's bounds within the context."""
    targets = [(find_limit_module(name), name) for name in overrides]
    original_values = [getattr(module, name) for module, name in targets]
    try:
        for module, name in targets:
            setattr(module, name, overrides[name])
        yield
    finally:
        for (module, name), value in zip(targets, original_values, strict=True):
            setattr(module, name, value)


class _FailOnErrorHandler(logging.Handler):
    """A log handler that fails the run when an error is logged. The product survives such errors, but they should not
    occur."""

    def __init__(self, scheduler: Scheduler) -> None:
        super().__init__(logging.ERROR)
        self._scheduler = scheduler

    def emit(self, record: logging.LogRecord) -> None:
        error = record.exc_info[1] if record.exc_info else None
        self._scheduler.fail(error or SimulationFailure(record.getMessage()))


@contextmanager
def _configure_logging(scheduler: Scheduler) -> Iterator[None]:
    """Within the context, fails the run on errors logged by links, and prints other errors only in verbose runs."""
    product_logger, handler = logging.getLogger("rocinante"), _FailOnErrorHandler(scheduler)
    propagated, product_logger.propagate = product_logger.propagate, scheduler.verbose
    _LINKS_LOGGER.addHandler(handler)
    product_logger.addHandler(_NULL_HANDLER)
    try:
        with warnings.catch_warnings():  # a crashed process leaves coroutines that never started
            warnings.filterwarnings("ignore", "coroutine .* was never awaited", RuntimeWarning)
            yield
    finally:
        _LINKS_LOGGER.removeHandler(handler)
        product_logger.removeHandler(_NULL_HANDLER)
        product_logger.propagate = propagated


def run(seed: int, *, verbose: bool = False) -> runner.RunResult:
    """Runs the cluster simulation of one seed. Raises `SimulationFailure` if an invariant is violated."""
    return ClusterSimulation(seed, verbose=verbose).run()
