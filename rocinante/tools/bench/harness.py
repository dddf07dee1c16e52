"""The harness of all benchmarks.

`Run` is one call of a benchmark's command: it gives the cluster that is measured. `Bench` is that cluster: a table that
is filled before and deleted afterwards, and stages. A stage runs load for some time, and reads the nodes' metrics
before and after it.

A benchmark is a load (jobs of a `Crew`) and a report. `measure` lets a load warm up and returns the measured interval;
what the load did in it counts.
"""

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
        """Shows the activity, its progress, its end (0: not known), and its rate."""


@dataclass(slots=True)
class Run:
    """One call of a benchmark's command."""

    endpoints: Callable[[], tuple[str, ...]]
    """The nodes that are asked if no others are started. May raise InvalidArgument, ConfigError."""
    named_by: str
    """The option that names a cluster; "": there is none."""
    is_named: bool
    """Whether an option or the environment names a cluster."""
    timeout_s: float | None
    """That of requests, if it was given."""
    directory: Path
    """For data; it is removed afterwards."""
    progress: Progress
    say: Callable[[str], None]
    measured: dict[str, Any] = field(default_factory=dict)
    """Members of the JSON document that name the cluster."""

    @contextmanager
    def cluster(self, *, own: bool, keep: bool) -> Iterator[Bench]:
        """The named cluster, or three new nodes if there is none. Without `keep` the flows are removed from it at the
        end."""
        if own and self.named_by:
            raise InvalidArgument("--own-cluster", "is given together with a cluster: one of them is measured")
        if own or not self.is_named:
            with OwnCluster(self.directory) as started, self.bench(started.endpoints, started) as bench:
                yield bench
            return
        left = f"flows of zone {bounds.BENCH_ZONE} may be left for an hour"
        with self.bench(self.endpoints()) as bench, self.clearing(bench.clear, left, keep=keep):
            yield bench

    @contextmanager
    def own_nodes(self, why: str = "stops nodes, so it starts three of its own") -> Iterator[tuple[Bench, OwnCluster]]:
        """Three new nodes, for benchmarks that never run on a cluster that is in use."""
        self.refuse_cluster(why)
        with OwnCluster(self.directory) as own, self.bench(own.endpoints, own) as bench:
            yield bench, own

    def refuse_cluster(self, why: str) -> None:
        """Raises InvalidArgument where the options name a cluster, although the benchmark starts its own."""
        if self.named_by:
            raise InvalidArgument(self.named_by, f"is not taken: this benchmark {why}")

    @contextmanager
    def bench(self, endpoints: tuple[str, ...], own: OwnCluster | None = None) -> Iterator[Bench]:
        """The cluster with these nodes. `own`: it was started for this."""
        self.measured = {"own_cluster": own is not None, "endpoints": list(endpoints)}
        with Client(endpoints, timeout_s=self.timeout_s or limits.REQUEST_TIMEOUT_S_MAX) as client:
            yield Bench(client, endpoints, self.progress)

    @contextmanager
    def clearing(self, clear: Callable[[], object], left: str, *, keep: bool) -> Iterator[None]:
        """Removes what was written at the end. A failure is only reported, as `left`, so that the measured figures are
        still printed."""
        try:
            yield
        except Unavailable:
            keep = True  # no node can be asked to delete anything
            raise
        finally:
            if not keep:
                try:
                    clear()
                except RocinanteError as error:
                    self.say(f"{left}: {error.message}")


class Bench:
    """A cluster that is measured."""

    def __init__(self, client: Client, endpoints: tuple[str, ...], progress: Progress = lambda *_: None) -> None:
        self.client, self.endpoints, self.progress = client, endpoints, progress
        self.nodes = Nodes(client)
        self.filled: dict[FlowKind, int] = {}
        """The number of flows of each kind in the table, numbered from 0."""

    def clear(self) -> None:
        self.progress("removing the flows")
        self.client.flows.delete_where(FlowSelection(zone=bounds.BENCH_ZONE))
        self.filled.clear()

    @property
    def leader(self) -> str:
        """The leader's IP:PORT. Raises Unavailable when there is none."""
        leader = self.client.cluster.leader()
        if leader is None:
            raise Unavailable("the cluster has no leader")
        return leader.endpoint

    def members(self) -> tuple[str, ...]:
        """IP:PORT of all members."""
        return tuple(member.endpoint for member in self.client.cluster.members().members)

    def fill(self, kind: FlowKind, flows: int) -> None:
        """Adds flows until there are `flows`, as fast as possible. Waits until all nodes have them and are idle."""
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
        """Also true for a member that does not answer."""
        try:
            return self.client.cluster.status(endpoint).applied >= index
        except RocinanteError:
            return True

    def write(self, plan: FlowPlan, what: str) -> FlowCalls:
        """Sends all records of a plan to the leader, as fast as possible."""
        with replace(plan, endpoints=(self.leader,), timeout=limits.REQUEST_TIMEOUT_S_MAX).load() as crew:
            crew.go()
            found: FlowCalls = crew.total(pace(self.progress, what, count=plan.records), bounds.BENCH_FILL_TIMEOUT_S)
        return found

    def settle(self, what: str) -> None:
        """Waits until all nodes are idle, so that the work after filling a table, mostly snapshots, is not measured."""
        began_s, before = time.monotonic(), self.nodes.figures()
        while (passed_s := time.monotonic() - began_s) < bounds.BENCH_SETTLE_MAX_S:
            self.progress(f"{what}, until the nodes rest", passed_s, bounds.BENCH_SETTLE_MAX_S)
            time.sleep(bounds.BENCH_SETTLE_POLL_S)
            after = self.nodes.figures()
            if all(node.cpu_share <= bounds.BENCH_SETTLE_SHARE for node in differences(before, after)):
                return
            before = after

    def stage(self, plan: FlowPlan, seconds: float, warm_up: float) -> Stage:
        """Runs load for so long. Raises Unavailable."""
        plan = replace(plan, first=max(plan.first, self.filled.get(plan.kind, 0)))
        stretch, written = self.run(plan.load(warm_up + seconds), str(plan), seconds, warm_up, plan.timeout)
        if not plan.updates:
            self.filled[plan.kind] = plan.first + written.begun * plan.batch
        leader = self.client.cluster.leader()
        return Stage(plan, written, stretch, leader.name if leader is not None else "")

    def run(self, crew: Crew, what: str, seconds: float, warm_up: float, timeout_s: float) -> tuple[Stretch, Any]:
        """Runs a load whose calls have this timeout. Returns the measured interval, and what all of it has done."""
        with crew:
            crew.go()
            return self.measure(crew, what, seconds, warm_up), crew.finish(timeout_s)

    def beside(
        self, crew: Crew, plan: FlowPlan, what: str, seconds: float, warm_up: float
    ) -> tuple[Stretch, FlowCalls, list[Any]]:
        """Runs load while other processes read what it writes, until they have the last write. Returns the measured
        interval, the result of the load and those of the other processes."""
        load = replace(plan, endpoints=(self.leader,)).load(warm_up + seconds)
        with crew:
            crew.go()
            stretch, written = self.run(load, what, seconds, warm_up, plan.timeout)
            crew.stop(written.last_index)
            return stretch, written, crew.results(timeout_s=2 * bounds.BENCH_WATCH_END_S)

    def measure(self, crew: Crew, what: str, seconds: float, warm_up: float) -> Stretch:
        """Lets a started crew warm up, then measures the nodes for the given seconds."""
        told = pace(self.progress, what, warm_up + seconds)
        crew.watch_for(warm_up, told)
        before, began_s = self.nodes.figures(), time.monotonic()
        crew.watch_for(seconds, told)
        ended_s, after = time.monotonic(), self.nodes.figures()
        return Stretch(began_s, ended_s, differences(before, after))


def pace(progress: Progress, what: str, seconds: float = 0, count: int | None = None) -> Callable[[int], None]:
    """Shows the progress of a load that lasts so long, or does so much, with its rate since now."""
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
    """Raises FailedPrecondition where a program that is measured is not installed."""
    if program is None:
        raise FailedPrecondition(problem)
