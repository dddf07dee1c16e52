"""The harness that all benchmarks share.

`BenchContext` represents one invocation of a benchmark command and provides the cluster under test. `MeasuredCluster`
wraps that cluster: it preloads the flow table, cleans it up afterward, and runs stages. A stage applies load for a
fixed time and reads the nodes' metrics before and after.

A benchmark consists of a load (the jobs of a `WorkerPool`) and a report. `MeasuredCluster.measure` lets the load warm
up and returns the measured interval. Only work done in that interval counts."""

import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any, Protocol

from rocinante import limits
from rocinante.client import Client, FlowSelection
from rocinante.errors import FailedPrecondition, InvalidArgument, RocinanteError, Unavailable
from rocinante.tools.bench import constants
from rocinante.tools.bench.clusters import LocalCluster
from rocinante.tools.bench.flows import FlowCallStats, FlowLoadPlan, FlowStageResult
from rocinante.tools.bench.payloads import FlowKind
from rocinante.tools.bench.stats import MeasuredInterval, MetricsScraper, diff_metrics
from rocinante.tools.bench.worker_pool import WorkerPool, wait_until


class ProgressCallback(Protocol):
    def __call__(self, activity: str, done: float = 0, total: float = 0, rate: str = "") -> None:
        """Displays the current activity, the amount done, the total (0 if unknown) and the rate."""


@dataclass(slots=True)
class BenchContext:
    """The global options and output callbacks of one invocation of a benchmark command."""

    endpoints: Callable[[], tuple[str, ...]]
    """Returns the endpoints to use if no local cluster is started. May raise `InvalidArgument` or `ConfigError`."""
    cluster_option: str
    """The command-line option that selected a cluster, or "" if there is none."""
    has_cluster: bool
    """Whether an option or an environment variable selects a cluster."""
    timeout_s: float | None
    """Request timeout, if the user set one."""
    directory: Path
    """Temporary data directory, removed after the benchmark."""
    progress: ProgressCallback
    warn: Callable[[str], None]
    cluster_info: dict[str, Any] = field(default_factory=dict)
    """Fields of the JSON output that identify the measured cluster."""

    @contextmanager
    def open_cluster(self, *, force_local: bool, keep: bool) -> Iterator[MeasuredCluster]:
        """Yields the cluster that the user selected, or a new three-node local cluster if there is none. The
        benchmark's flows are deleted from a selected cluster on exit unless `keep` is true."""
        if force_local and self.cluster_option:
            raise InvalidArgument("--own-cluster", "cannot be combined with an option that selects an existing cluster")
        if force_local or not self.has_cluster:
            with (
                LocalCluster(self.directory) as local_cluster,
                self.connect(local_cluster.endpoints(), local_cluster) as bench,
            ):
                yield bench
            return
        warning = f"cleanup failed, flows in zone {constants.BENCH_ZONE} may remain for up to an hour"
        with self.connect(self.endpoints()) as bench, self.cleanup_on_exit(bench.delete_flows, warning, keep=keep):
            yield bench

    @contextmanager
    def start_local_cluster(
        self, reason: str = "stops nodes, so it starts its own three-node cluster"
    ) -> Iterator[tuple[MeasuredCluster, LocalCluster]]:
        """Yields a new three-node local cluster, for benchmarks that must never run on a cluster that is in use."""
        self.reject_cluster_option(reason)
        with LocalCluster(self.directory) as cluster, self.connect(cluster.endpoints(), cluster) as bench:
            yield bench, cluster

    def reject_cluster_option(self, reason: str) -> None:
        """Raises `InvalidArgument` if an option selects an existing cluster. For benchmarks that start their own."""
        if self.cluster_option:
            raise InvalidArgument(self.cluster_option, f"is not supported: this benchmark {reason}")

    @contextmanager
    def connect(self, endpoints: Sequence[str], local_cluster: LocalCluster | None = None) -> Iterator[MeasuredCluster]:
        """Connects to `endpoints` and yields a `MeasuredCluster`. `local_cluster` is set if the benchmark started the
        cluster itself."""
        self.cluster_info = {"own_cluster": local_cluster is not None, "endpoints": list(endpoints)}
        with Client(endpoints, timeout_s=self.timeout_s or limits.REQUEST_TIMEOUT_S_MAX) as client:
            yield MeasuredCluster(client, endpoints, self.progress)

    @contextmanager
    def cleanup_on_exit(self, clear: Callable[[], object], warning: str, *, keep: bool) -> Iterator[None]:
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
                    self.warn(f"{warning}: {error.message}")


class MeasuredCluster:
    """The cluster under test. Preloads its flow table, runs load stages and collects node metrics."""

    def __init__(self, client: Client, endpoints: Sequence[str], progress: ProgressCallback = lambda *_: None) -> None:
        self.client = client
        self.endpoints = tuple(endpoints)
        self.progress = progress
        self.nodes = MetricsScraper(client)
        self.flow_counts: dict[FlowKind, int] = {}
        """Number of flows of each kind in the table. Flows are numbered from 0."""

    def delete_flows(self) -> None:
        self.progress("deleting the benchmark flows")
        self.client.flows.delete_where(FlowSelection(zone=constants.BENCH_ZONE))
        self.flow_counts.clear()

    @property
    def leader_endpoint(self) -> str:
        """The leader's IP:PORT. Raises `Unavailable` if the cluster has no leader."""
        leader = self.client.cluster.leader()
        if leader is None:
            raise Unavailable("the cluster has no leader")
        return leader.endpoint

    def member_endpoints(self) -> tuple[str, ...]:
        """Returns the IP:PORT of every cluster member."""
        return tuple(member.endpoint for member in self.client.cluster.members().members)

    def preload_flows(self, kind: FlowKind, flows: int) -> None:
        """Writes flows at full speed until the table has `flows` of this kind, then waits until all nodes have applied
        them and are idle."""
        existing = self.flow_counts.get(kind, 0)
        if existing >= flows:
            return
        batch = min(constants.BENCH_FILL_BATCH_RECORDS, flows - existing)
        plan = FlowLoadPlan(
            kind=kind, batch=batch, in_flight=constants.BENCH_FILL_IN_FLIGHT, first=existing, records=flows - existing
        )
        activity = f"{flows:,} flows"
        written = self.write_all_records(plan, activity)
        self.flow_counts[kind] = existing + written.begun * batch
        for member in self.client.cluster.members().members:
            wait_until(partial(self._has_applied, member.endpoint, written.last_index), f"{member.name} has caught up")
        self.wait_until_idle(activity)

    def _has_applied(self, endpoint: str, index: int) -> bool:
        """Returns whether the member at `endpoint` has applied the log up to `index`. An unreachable member counts as
        caught up."""
        try:
            return self.client.cluster.status(endpoint).applied >= index
        except RocinanteError:
            return True

    def write_all_records(self, plan: FlowLoadPlan, activity: str) -> FlowCallStats:
        """Sends all flow records of a load plan to the leader at full speed."""
        with replace(
            plan, endpoints=(self.leader_endpoint,), timeout=limits.REQUEST_TIMEOUT_S_MAX
        ).create_worker_pool() as pool:
            pool.start_jobs()
            stats: FlowCallStats = pool.merged_result(
                progress_reporter(self.progress, activity, count=plan.records), constants.BENCH_FILL_TIMEOUT_S
            )
        return stats

    def wait_until_idle(self, activity: str) -> None:
        """Waits until all nodes are idle, so that background work after preloading (mostly snapshots) is not
        measured."""
        started_s, before = time.monotonic(), self.nodes.scrape_all()
        while (elapsed_s := time.monotonic() - started_s) < constants.BENCH_IDLE_WAIT_MAX_S:
            self.progress(
                f"{activity}: waiting for the nodes to become idle", elapsed_s, constants.BENCH_IDLE_WAIT_MAX_S
            )
            time.sleep(constants.BENCH_IDLE_POLL_S)
            after = self.nodes.scrape_all()
            if all(node.cpu_share <= constants.BENCH_IDLE_CPU_SHARE for node in diff_metrics(before, after)):
                return
            before = after

    def run_stage(self, plan: FlowLoadPlan, seconds: float, warm_up: float) -> FlowStageResult:
        """Runs a flow write load for `seconds` after a warm-up, and returns the measurements. May raise
        `Unavailable`."""
        plan = replace(plan, first=max(plan.first, self.flow_counts.get(plan.kind, 0)))
        interval, written = self.run_load(
            plan.create_worker_pool(warm_up + seconds), str(plan), seconds, warm_up, plan.timeout
        )
        if not plan.updates:
            self.flow_counts[plan.kind] = plan.first + written.begun * plan.batch
        leader = self.client.cluster.leader()
        return FlowStageResult(plan, written, interval, leader.name if leader is not None else "")

    def run_load(
        self, pool: WorkerPool, activity: str, seconds: float, warm_up: float, timeout_s: float
    ) -> tuple[MeasuredInterval, Any]:
        """Runs the load generators in a worker pool, and returns the measured time interval and their merged results.
        `timeout_s` is the timeout of each request."""
        with pool:
            pool.start_jobs()
            return self.measure(pool, activity, seconds, warm_up), pool.finish(timeout_s)

    def run_with_readers(
        self, pool: WorkerPool, plan: FlowLoadPlan, activity: str, seconds: float, warm_up: float
    ) -> tuple[MeasuredInterval, FlowCallStats, list[Any]]:
        """Runs the plan's write load while the workers of `pool` read the changes, until they have seen the last write.

        Returns the measured interval, the statistics of the write load and the results of the readers."""
        load = replace(plan, endpoints=(self.leader_endpoint,)).create_worker_pool(warm_up + seconds)
        with pool:
            pool.start_jobs()
            interval, written = self.run_load(load, activity, seconds, warm_up, plan.timeout)
            pool.stop(written.last_index)
            return interval, written, pool.results(timeout_s=2 * constants.BENCH_WATCH_DRAIN_TIMEOUT_S)

    def measure(self, pool: WorkerPool, activity: str, seconds: float, warm_up: float) -> MeasuredInterval:
        """Lets a running worker pool warm up, then collects node metrics over `seconds` and returns that interval."""
        on_progress = progress_reporter(self.progress, activity, warm_up + seconds)
        pool.run_for(warm_up, on_progress)
        before, started_s = self.nodes.scrape_all(), time.monotonic()
        pool.run_for(seconds, on_progress)
        ended_s, after = time.monotonic(), self.nodes.scrape_all()
        return MeasuredInterval(started_s, ended_s, diff_metrics(before, after))


def progress_reporter(
    progress: ProgressCallback, activity: str, seconds: float = 0, count: int | None = None
) -> Callable[[int], None]:
    """Returns a callback that displays a load's progress toward `seconds` or `count`, and its average rate from now
    on."""
    started_s = time.monotonic()

    def report_progress(done: int) -> None:
        elapsed_s = time.monotonic() - started_s
        rate = f"{done / elapsed_s:,.0f}/s" if done else "warm-up"
        if count is None:
            progress(activity, elapsed_s, seconds, rate)
        else:
            progress(activity, done, count, rate)

    return report_progress


def require_program(program: str | None, message: str) -> None:
    """Raises `FailedPrecondition` with `message` if a required program was not found (`program` is None)."""
    if program is None:
        raise FailedPrecondition(message)
