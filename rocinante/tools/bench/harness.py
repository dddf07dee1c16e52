"""The harness that all benchmarks share.

`BenchContext` represents one invocation of a benchmark command and provides the cluster under test. `MeasuredCluster`
wraps that cluster: it preloads the flow table, cleans it up afterward, and runs stages. A stage applies load for a
fixed time and reads the nodes' metrics before and after.

A benchmark consists of a load (the jobs of a `WorkerPool`) and a report. `MeasuredCluster.measure` lets the load warm
up and returns the measured interval. Only work done in that interval counts."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from rocinante import limits
from rocinante.client import Client, FlowSelection
from rocinante.errors import FailedPrecondition, InvalidArgument, RocinanteError, Unavailable
from rocinante.tools.bench import bounds
from rocinante.tools.bench.clusters import OwnCluster
from rocinante.tools.bench.flows import FlowCalls, FlowPlan, Stage
from rocinante.tools.bench.payloads import FlowKind
from rocinante.tools.bench.stats import Nodes, Stretch, differences
from rocinante.tools.bench.worker_pool import Crew, until


class Progress(Protocol):
    def __call__(self, what: str, done: float = 0, total: float = 0, rate: str = "") -> None:
        """Displays the current activity, the amount done, the total (0 if unknown) and the rate."""


@dataclass(slots=True)
class Run:
    """The global options and output callbacks of one invocation of a benchmark command."""

    endpoints: Callable[[], tuple[str, ...]]
    """Returns the endpoints to use if no local cluster is started. May raise `InvalidArgument` or `ConfigError`."""
    named_by: str
    """The command-line option that selected a cluster, or "" if there is none."""
    is_named: bool
    """Whether an option or an environment variable selects a cluster."""
    timeout_s: float | None
    """Request timeout, if the user set one."""
    directory: Path
    """Temporary data directory, removed after the benchmark."""
    progress: Progress
    say: Callable[[str], None]
    measured: dict[str, Any] = field(default_factory=dict)
    """Fields of the JSON output that identify the measured cluster."""

    @contextmanager
    def cluster(self, *, own: bool, keep: bool) -> Iterator[Bench]:
        """Yields the cluster that the user selected, or a new three-node local cluster if there is none. The
        benchmark's flows are deleted from a selected cluster on exit unless `keep` is true."""
        if own and self.named_by:
            raise InvalidArgument("--own-cluster", "cannot be combined with an option that selects an existing cluster")
        if own or not self.is_named:
            with OwnCluster(self.directory) as started, self.bench(started.endpoints, started) as bench:
                yield bench
            return
        left = f"cleanup failed, flows in zone {bounds.BENCH_ZONE} may remain for up to an hour"
        with self.bench(self.endpoints()) as bench, self.clearing(bench.clear, left, keep=keep):
            yield bench

    @contextmanager
    def own_nodes(self, why: str = "stops nodes, so it starts its own three-node cluster") -> Iterator[tuple[Bench, OwnCluster]]:
        """Yields a new three-node local cluster, for benchmarks that must never run on a cluster that is in use."""
        self.refuse_cluster(why)
        with OwnCluster(self.directory) as own, self.bench(own.endpoints, own) as bench:
            yield bench, own

    def refuse_cluster(self, why: str) -> None:
        """Raises `InvalidArgument` if an option selects an existing cluster. For benchmarks that start their own."""
        if self.named_by:
            raise InvalidArgument(self.named_by, f"is not supported: this benchmark {why}")

    @contextmanager
    def bench(self, endpoints: tuple[str, ...], own: OwnCluster | None = None) -> Iterator[Bench]:
        """Connects to `endpoints` and yields a `MeasuredCluster`. `local_cluster` is set if the benchmark started the
        cluster itself."""
        self.measured = {"own_cluster": own is not None, "endpoints": list(endpoints)}
        with Client(endpoints, timeout_s=self.timeout_s or limits.REQUEST_TIMEOUT_S_MAX) as client:
            yield Bench(client, endpoints, self.progress)

    @contextmanager
    def clearing(self, clear: Callable[[], object], left: str, *, keep: bool) -> Iterator[None]:
        """Calls `clear` on exit to delete the benchmark's data, unless `keep` is true.

        A cleanup failure only prints `warning`, so that the results are still printed."""
        try:
            yield
        except Unavailable:
            keep = True  # the cluster is unreachable, so cleanup would fail too
            raise
        finally:
            if not keep:
                try:
                    clear()
                except RocinanteError as error:
                    self.say(f"{left}: {error.message}")


class Bench:
    """The cluster under test. Preloads its flow table, runs load stages and collects node metrics."""

    def __init__(self, client: Client, endpoints: tuple[str, ...], progress: Progress = lambda *_: None) -> None:
        self.client, self.endpoints, self.progress = client, endpoints, progress
        self.nodes = Nodes(client)
        self.filled: dict[FlowKind, int] = {}
        """Number of flows of each kind in the table. Flows are numbered from 0."""

    def clear(self) -> None:
        self.progress("deleting the benchmark flows")
        self.client.flows.delete_where(FlowSelection(zone=bounds.BENCH_ZONE))
        self.filled.clear()

    @property
    def leader(self) -> str:
        """The leader's IP:PORT. Raises `Unavailable` if the cluster has no leader."""
        leader = self.client.cluster.leader()
        if leader is None:
            raise Unavailable("the cluster has no leader")
        return leader.endpoint

    def members(self) -> tuple[str, ...]:
        """Returns the IP:PORT of every cluster member."""
        return tuple(member.endpoint for member in self.client.cluster.members().members)

    def fill(self, kind: FlowKind, flows: int) -> None:
        """Writes flows at full speed until the table has `flows` of this kind, then waits until all nodes have applied
        them and are idle."""
        there = self.filled.get(kind, 0)
        if there >= flows:
            return
        batch = min(bounds.BENCH_FILL_RECORDS, flows - there)
        plan = FlowPlan(
            kind=kind, batch=batch, in_flight=bounds.BENCH_FILL_IN_FLIGHT, first=there, records=flows - there
        )
        what = f"{flows:,} flows"
        written = self.write(plan, what)
        self.filled[kind] = there + written.begun * batch
        for member in self.client.cluster.members().members:
            until(partial(self._has_applied, member.endpoint, written.last_index), f"{member.name} has caught up")
        self.settle(what)

    def _has_applied(self, endpoint: str, index: int) -> bool:
        """Returns whether the member at `endpoint` has applied the log up to `index`. An unreachable member counts as
        caught up."""
        try:
            return self.client.cluster.status(endpoint).applied >= index
        except RocinanteError:
            return True

    def write(self, plan: FlowPlan, what: str) -> FlowCalls:
        """Sends all records of a plan to the leader at full speed."""
        with replace(plan, endpoints=(self.leader,), timeout=limits.REQUEST_TIMEOUT_S_MAX).load() as crew:
            crew.go()
            found: FlowCalls = crew.total(pace(self.progress, what, count=plan.records), bounds.BENCH_FILL_TIMEOUT_S)
        return found

    def settle(self, what: str) -> None:
        """Waits until all nodes are idle, so that background work after preloading (mostly snapshots) is not
        measured."""
        began_s, before = time.monotonic(), self.nodes.figures()
        while (passed_s := time.monotonic() - began_s) < bounds.BENCH_SETTLE_MAX_S:
            self.progress(f"{what}: waiting for the nodes to become idle", passed_s, bounds.BENCH_SETTLE_MAX_S)
            time.sleep(bounds.BENCH_SETTLE_POLL_S)
            after = self.nodes.figures()
            if all(node.cpu_share <= bounds.BENCH_SETTLE_SHARE for node in differences(before, after)):
                return
            before = after

    def stage(self, plan: FlowPlan, seconds: float, warm_up: float) -> Stage:
        """Runs the plan's load for `seconds` after the warm-up and returns the results. May raise `Unavailable`."""
        plan = replace(plan, first=max(plan.first, self.filled.get(plan.kind, 0)))
        stretch, written = self.run(plan.load(warm_up + seconds), str(plan), seconds, warm_up, plan.timeout)
        if not plan.updates:
            self.filled[plan.kind] = plan.first + written.begun * plan.batch
        leader = self.client.cluster.leader()
        return Stage(plan, written, stretch, leader.name if leader is not None else "")

    def run(self, crew: Crew, what: str, seconds: float, warm_up: float, timeout_s: float) -> tuple[Stretch, Any]:
        """Runs the pool's load and returns the measured interval and the merged results of its workers. `timeout_s` is
        the timeout of the load's calls."""
        with crew:
            crew.go()
            return self.measure(crew, what, seconds, warm_up), crew.finish(timeout_s)

    def beside(
        self, crew: Crew, plan: FlowPlan, what: str, seconds: float, warm_up: float
    ) -> tuple[Stretch, FlowCalls, list[Any]]:
        """Runs the plan's write load while the workers of `pool` read the changes, until they have seen the last write.

        Returns the measured interval, the statistics of the write load and the results of the readers."""
        load = replace(plan, endpoints=(self.leader,)).load(warm_up + seconds)
        with crew:
            crew.go()
            stretch, written = self.run(load, what, seconds, warm_up, plan.timeout)
            crew.stop(written.last_index)
            return stretch, written, crew.results(timeout_s=2 * bounds.BENCH_WATCH_END_S)

    def measure(self, crew: Crew, what: str, seconds: float, warm_up: float) -> Stretch:
        """Lets a running worker pool warm up, then collects node metrics over `seconds` and returns that interval."""
        told = pace(self.progress, what, warm_up + seconds)
        crew.watch_for(warm_up, told)
        before, began_s = self.nodes.figures(), time.monotonic()
        crew.watch_for(seconds, told)
        ended_s, after = time.monotonic(), self.nodes.figures()
        return Stretch(began_s, ended_s, differences(before, after))


def pace(progress: Progress, what: str, seconds: float = 0, count: int | None = None) -> Callable[[int], None]:
    """Returns a callback that displays a load's progress toward `seconds` or `count`, and its average rate from now
    on."""
    began_s = time.monotonic()

    def told(done: int) -> None:
        passed_s = time.monotonic() - began_s
        rate = f"{done / passed_s:,.0f}/s" if done else "warm-up"
        if count is None:
            progress(what, passed_s, seconds, rate)
        else:
            progress(what, done, count, rate)

    return told


def needs(program: str | None, problem: str) -> None:
    """Raises `FailedPrecondition` with `message` if a required program was not found (`program` is None)."""
    if program is None:
        raise FailedPrecondition(problem)
