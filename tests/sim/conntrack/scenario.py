"""Generates and runs one gateway scenario from a seed. On failure, `run` raises `SimulationFailure` with the end of the
trace."""

import random
import re
from typing import Final

from rocinante.agents.conntrack.roles import InstallMode
from tests.sim import runner
from tests.sim.scheduler import SimulationFailure

from .actions import FaultInjector
from .fake_cluster import FakeFlowCluster
from .gateway import AgentOptions, GatewayHost, choose_closed_entries
from .invariants import InvariantChecker
from .kernel.table import KernelSettings
from .local_traffic import CONTAINER, SECOND_USER, SECOND_VIPS, BackgroundTraffic
from .traffic import UserTraffic

SNAT_ADDRESS: Final = bytes((198, 51, 100, 1))
WARMUP_S: Final = 4.0
FAULT_PHASE_DURATIONS_S: Final = (10.0, 30.0, 60.0, 150.0)
ACTION_INTERVALS_S: Final = (0.05, 0.5, 2.0, 5.0, 15.0)
RECOVERY_S: Final = 25.0
"""Time to wait after all faults have ended, long enough for two table scans by each agent."""
RESPONSE_TIMEOUT_S: Final = 12.0
"""Time within which each connection must then get a response. It allows for two attempts."""
SESSION_COUNTS: Final = (2, 4, 8)
CLOCK_SKEWS_S: Final = ((0,), (0,), (0,), (0, 30, -30, 3600))
"""Choices of clock errors for the gateways and the clusters."""
LINK_LATENCIES_S: Final = (0.05, 0.5)
"""Choices of replication latency between datacenters."""
POLICY_PROBABILITY: Final = 0.15
"""Fraction of runs with a `ct timeout` policy that gives UDP a longer timeout."""
SHORT_UDP_TIMEOUT_S, POLICY_TIMEOUT_S = 10, 200
"""The kernel's default UDP timeout and the policy's timeout in runs with a policy."""
UNCOMMITTED_PROBABILITY: Final = 0.7
"""Fraction of runs in which agents receive flows before they are committed."""
SLOW_DUMP_PROBABILITY: Final = 0.2
"""Fraction of runs in which dumps of the conntrack table are slow."""
MARK_PROBABILITY, FLOWTABLE_PROBABILITY, OLD_KERNEL_PROBABILITY, SECOND_VIP_PROBABILITY, LOCAL_TRAFFIC_PROBABILITY = (
    0.4,
    0.3,
    0.2,
    0.3,
    0.6,
)
"""Fractions of runs with connection marks, a flowtable, a kernel older than Linux 5.11, a second virtual address, and
connections of the gateways themselves and of containers behind them."""
TABLE_SIZES: Final = (*(262_144,) * 7, 8)
"""Choices of `nf_conntrack_max`."""


class GatewaySimulation(runner.Simulation):
    subject_pattern = re.compile(r"\b(?:tcp|udp) connection \d+")

    def __init__(self, seed: int, *, verbose: bool = False) -> None:
        super().__init__(seed, verbose=verbose)
        scheduler, choice = self.scheduler, self.scheduler.random.choice
        rare_rng = random.Random(-seed)  # a separate generator, so that runs without rare events are unaffected
        self.invariants = InvariantChecker(scheduler)
        clock_skews_s = choice(CLOCK_SKEWS_S)
        clock_skew_ms = 1000 * choice(clock_skews_s)  # all datacenters have the same clock
        self.sites = [
            FakeFlowCluster(scheduler, name, clock_skew_ms) for name in choice((("dc1",), ("dc1",), ("dc1", "dc2")))
        ]
        for site in self.sites:
            site.links = [(other, choice(LINK_LATENCIES_S)) for other in self.sites if other is not site]
        options = AgentOptions(
            choice(tuple(InstallMode)), choice((0.0, 0.005, 0.2)), choice((0.002, 0.02, 0.3)), clock_skews_s
        )
        settings = KernelSettings(
            liberal=choice((False, True)),
            acct=choice((True, True, False)),
            events=choice((1, 2, 2)),
            max=choice(TABLE_SIZES),
        )
        settings.zones = rare_rng.random() < 0.8
        if rare_rng.random() < POLICY_PROBABILITY:
            settings.udp_timeout_s, settings.udp_stream_timeout_s, settings.policy_timeout_s = (
                SHORT_UDP_TIMEOUT_S,
                SHORT_UDP_TIMEOUT_S,
                POLICY_TIMEOUT_S,
            )
        self.hosts = [
            GatewayHost(scheduler, f"gateway{number}", choice(self.sites), SNAT_ADDRESS, settings, options)
            for number in range(1, choice((2, 2, 3, 5)) + 1)
        ]
        self.traffic = UserTraffic(scheduler, self.invariants)
        for host in self.hosts:
            host.get_connection_name = self.traffic.get_connection_name
        settings.slow_dumps = rare_rng.random() < SLOW_DUMP_PROBABILITY
        extra_rng = random.Random(f"more {seed}")
        settings.marks, settings.flowtable, settings.old_kernel = (
            extra_rng.random() < probability
            for probability in (MARK_PROBABILITY, FLOWTABLE_PROBABILITY, OLD_KERNEL_PROBABILITY)
        )
        settings.flowtable = settings.flowtable and not settings.policy_timeout_s  # flowtables ignore timeout policies
        self._has_second_vip = extra_rng.random() < SECOND_VIP_PROBABILITY
        options.extra_virtual_addresses = frozenset(SECOND_VIPS) if self._has_second_vip else frozenset()
        for number, host in enumerate(self.hosts, 11):
            host.static_addresses = frozenset((bytes((10, 1, 0, number)),))
            host.snat_overrides = {CONTAINER: bytes((10, 1, 0, number)), SECOND_USER: SECOND_VIPS[1]}
        self._background = BackgroundTraffic(
            scheduler, self.invariants, self.hosts, extra_rng, lambda: self.injector.active_host
        )
        self._has_local_traffic = extra_rng.random() < LOCAL_TRAFFIC_PROBABILITY
        options.forward_uncommitted = random.Random(f"early {seed}").random() < UNCOMMITTED_PROBABILITY
        options.closed_entries = choose_closed_entries(seed)
        self.injector = FaultInjector(scheduler, self.hosts, self.sites, self.traffic, self.invariants, rare_rng)
        self.invariants.hosts, self.invariants.get_sessions = self.hosts, lambda: self.traffic.sessions
        self.invariants.find_session = self.traffic.by_key.get
        for site in self.sites:
            site.on_write = self.invariants.check_write

    def simulate(self) -> None:
        scheduler, choice = self.scheduler, self.scheduler.random.choice
        for host in self.hosts:
            host.boot()
            host.agent.start()
        self.injector.move_addresses(self.hosts[0])
        if self._has_local_traffic or self._has_second_vip:
            self._background.start(with_second=self._has_second_vip)
        for _ in range(choice(SESSION_COUNTS)):
            self.traffic.open_connection()
        scheduler.run_until(WARMUP_S)
        faults_end_at = scheduler.now + choice(FAULT_PHASE_DURATIONS_S)
        while scheduler.now < faults_end_at:
            self.injector.inject_random_action()
            scheduler.run_until(scheduler.now + choice(ACTION_INTERVALS_S))
        scheduler.record_trace("all faults have ended")
        self.injector.heal()
        scheduler.run_until(scheduler.now + RECOVERY_S)
        self._check_final_state()

    def _check_final_state(self) -> None:
        """Checks that every connection that must have survived gets a response, then checks the final counters."""
        scheduler = self.scheduler
        scheduler.record_trace("checking that every connection gets a response")
        started_at = scheduler.now
        for session in self.traffic.sessions:
            if session.is_alive:
                session.send_request()
        scheduler.run_until(scheduler.now + RESPONSE_TIMEOUT_S)
        active_host = self.injector.active_host
        assert active_host is not None
        for session in self.traffic.sessions:
            if not session.is_alive or session.progress_at >= started_at:
                continue
            if self.invariants.must_survive(session, active_host):
                raise SimulationFailure(f"{session} got no response after all faults had ended")
            scheduler.count("connections lost unavoidably")
        self.invariants.end()


def run(seed: int, *, verbose: bool = False) -> runner.RunResult:
    """Runs the gateway scenario of one seed. Raises `SimulationFailure` if an invariant is violated."""
    return GatewaySimulation(seed, verbose=verbose).run()
