"""A fleet of simulated and real balancers on one system, and its measurement at one rate."""

import math
import time
from collections import Counter
from contextlib import AbstractContextManager, ExitStack, closing, nullcontext
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, Final

from rocinante.tools.dev.process import process_cpu_s
from tests.benchmarks.fleet.flows import FIRST_PORT, Layout, make_flow, make_session
from tests.benchmarks.fleet.generator import FLOW_DURATION_S, LoadGenerator, percentile_ms
from tests.benchmarks.fleet.results import Metrics
from tests.benchmarks.fleet.targets import RocinanteTarget, Target
from tests.benchmarks.fleet.verifier import REAL_AFFINITIES, Verifier

CLAIM_P99_MS_MAX: Final = 100
LAG_P99_MS_MAX: Final = 250
_PING_ROUND_S: Final = 0.0001
_WARM_UP_S: Final = 0.1
_HOPELESS_SHARE: Final = 0.0125
"""Once this share of a probe's planned flows is late, its p99 cannot meet the limit."""
_SAMPLE_EVERY: Final = 11
"""Every 11th watch times each flow. The number is prime, so that the samples spread over nodes and filters."""


class Watches(Enum):
    ALL_FLOWS = auto()
    REASSIGNMENTS = auto()
    """`affinity(mirror=False)`. Redis has no equivalent, and runs without watches."""
    NONE = auto()


@dataclass(frozen=True, slots=True)
class FleetShape:
    balancers: int
    watches: Watches = Watches.ALL_FLOWS
    filters: int = 0
    """The number of different port filters. Each balancer claims flows to the port that it watches."""
    has_releases: bool = False
    has_sessions: bool = False


class CpuMeter:
    """Measures CPU use from its creation, in percent of a core. The generator runs on the calling thread."""

    def __init__(self, target: Target) -> None:
        self._pids = target.list_pids()
        self._leader_pid = target.leader_pid
        self._started_s = time.monotonic()
        self._before_s = self._read_clocks()

    def _read_clocks(self) -> Metrics:
        nodes_s = {pid: process_cpu_s(pid) for pid in self._pids}
        return {
            "nodes_cpu_%": sum(nodes_s.values()),
            "leader_cpu_%": nodes_s.pop(self._leader_pid),
            "followers_cpu_%": sum(nodes_s.values()),
            "generator_cpu_%": time.thread_time(),
            "affinities_cpu_%": time.process_time() - time.thread_time(),
        }

    @property
    def elapsed_s(self) -> float:
        return time.monotonic() - self._started_s

    def read(self) -> Metrics:
        return {
            name: 100 * max(0, now_s - self._before_s[name]) / self.elapsed_s
            for name, now_s in self._read_clocks().items()
        }

    def read_per_flow(self, flows: int) -> Metrics:
        """Returns the CPU time per flow of the leader and of all nodes."""
        now_s = self._read_clocks()
        return {
            f"{name}_us/flow": 1e6 * (now_s[f"{name}_cpu_%"] - self._before_s[f"{name}_cpu_%"]) / max(1, flows)
            for name in ("leader", "nodes")
        }


class Fleet:
    """Connects balancers to a system. `stack` closes them."""

    def __init__(self, stack: ExitStack, target: Target, shape: FleetShape, *, measures_lag: bool = True) -> None:
        self.target = target
        self._stack = stack
        self._shape = shape
        self._is_mirror = shape.watches is Watches.ALL_FLOWS
        self._verifier: Verifier | None = None
        is_rocinante = isinstance(target, RocinanteTarget)
        self._has_affinities = is_rocinante and shape.watches is not Watches.NONE
        templates = target.get_templates(has_mirrors=self._is_mirror, has_sessions=shape.has_sessions)
        layout = Layout.CONNECTION_TUPLE if "flows" in target.options else Layout.CONNECTION_KEY
        if shape.has_sessions:
            layout = Layout.SESSION_HASH
        self.generator = stack.enter_context(
            closing(LoadGenerator(templates, target.protocol, layout, has_releases=shape.has_releases))
        )
        self.counters = self.generator.counters
        simulated = shape.balancers - (REAL_AFFINITIES if self._has_affinities else 0)
        self._ports = [FIRST_PORT + number % (shape.filters or 1) for number in range(simulated)]
        self._watch_count = simulated if self._is_mirror or self._has_affinities else 0
        self._sampled = range(0, simulated if self._is_mirror and measures_lag else 0, _SAMPLE_EVERY)
        sampled_by_port = Counter(self._ports[number] for number in self._sampled)
        self._balancers = target.connect_balancers(simulated)
        for balancer, port in zip(self._balancers, self._ports, strict=True):
            self.generator.add_balancer(balancer, port, sampled_by_port[port])

    def start_watches(self) -> None:
        """Starts all watches and the real affinities, without waiting for them."""
        target = self.target
        filters = self._shape.filters
        for number, port in enumerate(self._ports[: self._watch_count]):
            # Every follower gets every filter, as when balancers choose at random.
            endpoint = target.followers[number // (filters or 1) % len(target.followers)]
            connection, request = target.connect_watch(
                endpoint, port if filters else None, self._balancers[number].session, is_mirror=self._is_mirror
            )
            self.generator.start_watch(
                connection,
                request,
                awaits_snapshot=self._has_affinities and self._is_mirror,
                is_sampled=number in self._sampled,
            )
            self._answer_pings()
        if self._has_affinities:
            assert isinstance(target, RocinanteTarget)
            for _ in self._balancers:
                target.start_periodic_calls(self.generator, target.connect_reporter())
                self._answer_pings()
            options: dict[str, Any] = {"port": FIRST_PORT} if filters else {}
            if not self._is_mirror:
                options["mirror"] = False
            make_claimed = make_session if self._shape.has_sessions else make_flow
            self._verifier = Verifier(self._stack, target, self.counters, make_claimed, **options)

    def _answer_pings(self) -> None:
        """Serves the open connections. A thousand TLS handshakes can take longer than a node waits for a response."""
        self.generator.run(_PING_ROUND_S)

    def has_loaded(self) -> bool:
        return bool(self.counters.loaded == self._watch_count)

    def start(self) -> None:
        self.start_watches()
        self.generator.run_until(self.has_loaded, "all watches have started")
        self.catch_up()

    def _await_claims(self) -> None:
        self.generator.run_until(lambda: self.counters.confirmed == self.counters.arrived, "all claims are confirmed")

    def drain(self) -> None:
        counters = self.counters
        self._await_claims()
        self.generator.run_until(lambda: not counters.unreleased, "all releases are confirmed")
        self.generator.run_until(
            lambda: counters.reloads or counters.delivered >= counters.expected, "the sampled watches have all flows"
        )

    def catch_up(self) -> float:
        """Claims one more flow per filter, and returns the milliseconds until every mirror has it."""
        self._await_claims()
        started_s = time.monotonic()
        self.generator.send_sentinels(len(set(self._ports)))
        self._await_claims()
        if self._is_mirror:
            self.generator.run_until(lambda: self.counters.caught_up == self._watch_count, "all watches have caught up")
            if verifier := self._verifier:
                self.generator.run_until(
                    lambda: verifier.has_mirrored(self.counters.last_confirmed), "the real affinities have caught up"
                )
        return 1000 * (time.monotonic() - started_s)

    def start_measurement(self) -> None:
        self.generator.start_measurement(CLAIM_P99_MS_MAX / 1000, LAG_P99_MS_MAX / 1000)

    def checking(self) -> AbstractContextManager[None]:
        """Lets the real affinities, if any, check in the background that balancers agree."""
        return self._verifier.checking() if self._verifier else nullcontext()

    @property
    def stored_flows(self) -> int:
        """The number of flows that the system must have once the fleet is drained."""
        return int(self.counters.confirmed - self.counters.released)

    def probe(self, rate: float, seconds: float, *, stops_early: bool = False) -> Metrics:
        """Offers `rate` new flows per second. `stops_early` ends the load once the p99 cannot meet its limit."""
        counters = self.counters
        with self.checking():
            self.generator.run(_WARM_UP_S + FLOW_DURATION_S * self._shape.has_releases, rate)
            self.start_measurement()
            meter = CpuMeter(self.target)
            requests = counters.requests
            received_bytes = counters.received_bytes
            confirmed = counters.confirmed
            late_max = _HOPELESS_SHARE * rate * seconds if stops_early else math.inf
            events_per_flow = max(1, counters.expected / max(1, counters.arrived))
            self.generator.run(seconds, rate, late_max=late_max, late_deliveries_max=late_max * events_per_flow)
            usage = {"seconds": meter.elapsed_s, **meter.read_per_flow(counters.confirmed - confirmed), **meter.read()}
            usage["requests/s"] = (counters.requests - requests) / meter.elapsed_s
            usage["watch_MB/s"] = (counters.received_bytes - received_bytes) / meter.elapsed_s / 1e6
            catch_up_ms = self.catch_up()
        self.drain()
        return {
            "flows/s": rate,
            "claim_p50_ms": percentile_ms(counters.claim_latency, 0.5),
            "claim_p99_ms": percentile_ms(counters.claim_latency, 0.99),
            "lag_p99_ms": percentile_ms(counters.lag, 0.99),
            "catch_up_ms": catch_up_ms,
            **usage,
        }

    def saturate(self, seconds: float) -> Metrics:
        """Keeps one claim of each balancer in flight. With releases, it follows the release of the previous flow."""
        confirmed = self.counters.confirmed
        with self.checking():
            meter = CpuMeter(self.target)
            self.generator.run(seconds, is_closed_loop=True)
            usage = {"flows/s": (self.counters.confirmed - confirmed) / meter.elapsed_s, **meter.read()}
            self.drain()
            return {**meter.read_per_flow(self.counters.confirmed - confirmed), **usage}

    def verify(self) -> None:
        """Raises SystemExit unless every confirmed write has taken effect, and reached each sampled watch once.
        Events are not counted after a reload, which skips some."""
        self.drain()
        counters = self.counters
        if (stored := self.target.count_flows()) != self.stored_flows:
            raise SystemExit(f"{self.stored_flows} unreleased flows were confirmed, but {stored} are stored")
        if counters.delivered != counters.expected and not counters.reloads:
            raise SystemExit(f"the sampled watches received {counters.delivered} flows instead of {counters.expected}")
        if self._verifier:
            self.generator.run_until(self._verifier.release_shared_flow(), "the real affinities have seen a release")


def meets_limits(probe: Metrics) -> bool:
    """Returns whether a rate was sustained. `catch_up_ms` exposes a backlog in a mirror that is not sampled."""
    return (
        probe["claim_p99_ms"] <= CLAIM_P99_MS_MAX and max(probe["lag_p99_ms"], probe["catch_up_ms"]) <= LAG_P99_MS_MAX
    )
