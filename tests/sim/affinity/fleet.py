"""Load balancers with real affinities, their sites, and the faults that can happen to them."""

from collections.abc import Callable, Collection, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from copy import copy
from ipaddress import IPv4Address
from random import Random
from types import SimpleNamespace
from typing import Any, Final
from unittest import mock

from rocinante.client import AffinityConflict, FlowAffinity, FlowSelection, constants
from rocinante.client.affinity import affinity, workers
from rocinante.client.affinity.agent_affinity import AgentAffinity
from rocinante.client.connection import Connection
from rocinante.client.flows import FlowTableClient
from rocinante.client.mirror import base
from rocinante.client.placement import StreamPlacement
from rocinante.flows import FlowTuple
from rocinante.runtime_env import RuntimeEnv
from rocinante.server.api.handlers import cluster
from tests.sim.affinity.process import Process, simulated_threads
from tests.sim.affinity.site import ServingSite
from tests.sim.affinity.state_store import MemoryStateStore
from tests.sim.affinity.transport import ENDPOINTS, SimTransport
from tests.sim.cluster.wan import Wan
from tests.sim.failover.plan import Disk, Plan
from tests.sim.scheduler import Scheduler, SimulationFailure

READY_TIMEOUT_S: Final = 3.0
BATCH_RECORDS: Final = 8
"""Replaces the affinity's batch size, so that a few flows make a backlog."""
START_S_MAX: Final = 60.0
SERVICE_ADDRESS: Final = IPv4Address("198.51.100.7")


def client_flow(number: int) -> FlowTuple:
    return FlowTuple(0, 6, (0x6440_0000 + number).to_bytes(4), 0, SERVICE_ADDRESS.packed, 443)


class _RandomPlacement(StreamPlacement):
    """Puts each call on a random follower, and leaves it there."""

    def pick_node(self, excluded: Collection[str], now_s: float) -> str | None:
        return self._router.pick_follower(excluded)

    def find_move(self, current: str, now_s: float, is_current: Callable[[str], bool]) -> None:
        return None


class SimConnection(Connection):
    follows_cluster = False
    """Whether streams rebalance and idle clients refresh their members. Both draw random numbers, so the recorded seeds
    run without them, and test_rebalancing.py runs with them."""

    def __init__(self, network: SimTransport) -> None:
        self._network = network
        super().__init__(ENDPOINTS)

    def _create_transport(self) -> Any:
        self._network.router = self.router
        return self._network

    def following_members(self) -> AbstractContextManager[None]:
        return super().following_members() if self.follows_cluster else nullcontext()

    def create_placement(self) -> StreamPlacement:
        return super().create_placement() if self.follows_cluster else _RandomPlacement(self.router, self.caller.rng)


class Balancer:
    """A host that runs one load balancer process at a time."""

    def __init__(
        self, scheduler: Scheduler, name: str, site: ServingSite, *, is_agent: bool = False, **options: Any
    ) -> None:
        self.name = name
        self.site = site
        self.network = SimTransport(scheduler, site)
        self.process = Process(scheduler)
        self.process.is_threaded = not is_agent
        self.conflicts: list[AffinityConflict] = []
        self.clock_error_ms = 0
        self.state_store = MemoryStateStore() if is_agent else None
        self.affinity: FlowAffinity
        self._options = {
            "ttl": 600,
            "timeout_s": constants.AFFINITY_TIMEOUT_S,
            "flows_max": constants.AFFINITY_FLOWS_MAX,
            "bytes_max": constants.MIRROR_BYTES_MAX,
            "on_conflict": self.conflicts.append,
            **options,
        }

    def start(self) -> bool:
        """Starts the process as the guide says, and returns whether it became ready."""
        scheduler = self.process.scheduler
        env = RuntimeEnv(lambda: scheduler.now, lambda: scheduler.wall_ms() + self.clock_error_ms, scheduler.random)

        def start_affinity() -> bool:
            self.affinity = self._create_affinity(env)
            return self.affinity.wait(READY_TIMEOUT_S)

        return self.process.call(start_affinity)

    def _create_affinity(self, env: RuntimeEnv) -> FlowAffinity:
        connection = SimConnection(self.network)
        flows = FlowTableClient(connection)
        if self.state_store is None:
            return FlowAffinity(flows, connection, FlowSelection(port=443), env=env, **self._options)
        client: Any = SimpleNamespace(flows=flows)
        return AgentAffinity(
            client,
            name="web",
            ttl=self._options["ttl"],
            timeout_s=self._options["timeout_s"],
            address=str(SERVICE_ADDRESS),
            program="agent",
            get_problem=str,
            mirror=self._options.get("mirror", True),
            state_store=self.state_store,
            env=env,
        )

    def stop(self, *, is_graceful: bool = False) -> None:
        if is_graceful:
            self.process.call(self.affinity.close)
        self.process.kill()
        self.network.close()

    def set_cut(self, is_cut: bool) -> None:
        self.network.is_cut = is_cut
        if is_cut:
            self.network.close()

    def assign(self, client: int, choice: str) -> str:
        return str(self._call(lambda: self.affinity.get_or_assign(client_flow(client), lambda: choice)))

    def reassign(self, client: int, failed: str, choice: str) -> str:
        return str(self._call(lambda: self.affinity.reassign(client_flow(client), failed, lambda: choice)))

    def release(self, client: int) -> None:
        self._call(lambda: self.affinity.release(client_flow(client)))

    def _call(self, function: Callable[[], object]) -> object:
        result = self.process.call(function)
        self.check_table()
        return result

    def check_table(self) -> None:
        if not (self.process.threads and hasattr(self, "affinity")):
            return  # killed in the middle of a change, or a plain client
        try:
            self.affinity._table.check_invariants()
        except AssertionError as error:
            raise SimulationFailure(f"[table] {self.name}: {error}") from error


class Fleet:
    """One site, or several that are linked in a mesh, with their load balancers."""

    def __init__(self, scheduler: Scheduler, site_count: int, first_site_nodes: int = 1) -> None:
        self.scheduler = scheduler
        names = tuple(f"dc{number + 1}" for number in range(site_count))
        topology = Plan(
            sites=names,
            hub="",
            clock_offsets_s=dict.fromkeys(names, 0),
            lost="",
            disk=Disk.UNCHANGED,
            fill_percent=0,
            cut_before_loss=(),
            outage_s=0,
            takeover="",
            isolated_writes=False,
            reconnects=(),
        )
        self.wan = Wan(scheduler)
        self.wan.loss = 0.0  # the oracle assumes a bound on the lag of a healthy link
        self._healthy_delay_s = self.wan.delay_s
        self.sites = [
            ServingSite(scheduler, self.wan, name, topology, first_site_nodes if name == names[0] else 1)
            for name in names
        ]
        self.balancers: list[Balancer] = []

    @contextmanager
    def running(self) -> Iterator[None]:
        scheduler = self.scheduler

        def fail(*_: object) -> None:
            raise  # noqa: PLE0704  # called while a thread handles an unexpected exception

        with simulated_threads(scheduler) as patch:
            patch.setattr(constants, "AFFINITY_BATCH_RECORDS", BATCH_RECORDS)
            patch.setattr(affinity, "AffinityReporter", lambda *_, **_options: mock.Mock())
            # Session IDs decide which releases a balancer receives. The copy leaves the scheduler's sequence alone.
            session_ids = Random(copy(scheduler.random).random())
            patch.setattr(cluster, "secrets", SimpleNamespace(randbits=session_ids.getrandbits))
            for module in (workers, base):
                patch.setattr(module.logger, "exception", fail)
            for site in self.sites:
                site.start()
            scheduler.run_until(START_S_MAX, self.is_replicating)
            assert self.is_replicating(), "the sites did not start"
            try:
                yield
            finally:
                for balancer in self.balancers:
                    balancer.process.kill()

    def add_balancer(self, site: int = 0, **options: Any) -> Balancer:
        self.balancers.append(Balancer(self.scheduler, f"lb{len(self.balancers) + 1}", self.sites[site], **options))
        return self.balancers[-1]

    def run(self, seconds: float) -> None:
        self.scheduler.run_until(self.scheduler.now + seconds)
        for balancer in self.balancers:
            balancer.check_table()

    def is_replicating(self) -> bool:
        """Returns whether all sites run, and all their links are live."""
        is_slow = self.wan.delay_s > self._healthy_delay_s or any(site.slow_origin for site in self.sites)
        if is_slow or self.wan.partitioned or not all(site.accepts_claims for site in self.sites):
            return False
        return len(self.sites) == 1 or all(site.is_ready and not site.link_alerts() for site in self.sites)

    def set_partitioned(self, is_partitioned: bool) -> None:
        names = [site.name for site in self.sites]
        self.wan.partitioned = {(one, other) for one in names for other in names if is_partitioned and one != other}

    def set_link_delay(self, delay_s: float | None) -> None:
        """Sets the one-way delay between the sites, or restores it for None."""
        self.wan.delay_s = delay_s or self._healthy_delay_s

    def crash_site(self, site: ServingSite) -> None:
        self.crash_nodes(site, range(site.node_count))

    def crash_nodes(self, site: ServingSite, nodes: Collection[int]) -> None:
        for node in nodes:
            site.crash_node(node)
        for balancer in self.balancers:
            for call in list(balancer.network.calls):
                if balancer.site is site and call.node in nodes:
                    call.cancel()

    def restart_site(self, site: ServingSite, disk: Disk, log_index: int = 0) -> None:
        """Starts a site, which the load balancers reach once its log has passed `log_index`."""
        site.replace_disk(disk)
        site.is_reachable = site.node_count > 1
        site.start()
        self.scheduler.run_until(self.scheduler.now + START_S_MAX, lambda: site.is_serving)
        while site.log_index <= log_index:
            site.put_key(b"other", 0)
        site.is_reachable = True
