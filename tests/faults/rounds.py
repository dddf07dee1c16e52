"""Runs fault injection rounds (load, fault, healing, checks) and reports the result of each.

A failed round keeps its directory with the configuration, logs and history. The remaining rounds of its group run on a
new cluster, because results after a violation would be meaningless."""

import contextlib
import random
import shutil
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from subprocess import SubprocessError
from typing import Final

from rocinante.errors import RocinanteError
from tests.faults.cluster import NetworkCluster
from tests.faults.disk import VolumeError
from tests.faults.history import RecordedCall, is_write, longest_write_gap, read_history
from tests.faults.load_process import LoadProcess
from tests.faults.namespaces import NetworkLab
from tests.faults.plan import Round, RoundGroup
from tests.faults.probes import GRACE_S, Prober, check_probes, count_polls_while_failing, format_timeline
from tests.faults.registry import GAP_S_MAX, Fault, FaultContext
from tests.faults.verify import (
    check_cluster,
    check_fault_took_effect,
    check_history,
    check_logs,
    wait_cluster_recovered,
)
from tests.support import forkserver
from tests.support.cluster import ClusterFailure

BASE_OPTIONS: Final = {"storage": {"compactEntries": 1000, "keepEntries": 200}, "log": {"level": "info"}}
"""Base cluster options, chosen so that snapshots and compactions occur in every round."""


LONG_FAULT_S: Final = 2 * GRACE_S
"""Duration of the fault in a long round: the probes' grace period, plus time for requests to time out after it."""
ROUND_ERRORS: Final = (AssertionError, RocinanteError, VolumeError, OSError, RuntimeError, ValueError, SubprocessError)
"""Exceptions that indicate a problem in the cluster or on its host. They fail the round, but the run continues."""


@dataclass(frozen=True, slots=True)
class RoundSettings:
    """Timing and other settings for the rounds of a run. Nodes use the default timers unless `timers` is set."""

    margin_s: float = 1.0
    """Duration of the load before the fault is injected and after it is healed."""
    duration_factor: float = 1.0
    """Scale factor for the duration of each fault."""
    timers: dict[str, int] | None = None
    keep: bool = False
    """Whether to keep the directories of rounds that pass."""
    mutant: str = ""
    """Name of the mutant (tests/mutation) to inject into all nodes, or "" for none."""
    check_gaps: bool = True
    """Whether an excessive gap between writes is a violation. The gap is always measured, but the health probes are
    polled and checked only if this is set."""


QUICK_SETTINGS: Final = RoundSettings(
    margin_s=0.3, duration_factor=0.4, timers={"electionMs": 1000, "heartbeatMs": 100}, check_gaps=False
)
"""Settings for the quick run: shorter faults, on a host that may be busy. The timers are long enough that a node
briefly starved of CPU is not considered dead."""


@dataclass(slots=True)
class RoundResult:
    """The result of one fault injection round. Times are in seconds."""

    number: int
    fault: str
    nodes: int
    draw: str
    is_long: bool = False
    writes: int = 0
    """Number of acknowledged writes."""
    reads: int = 0
    refused: int = 0
    unknown: int = 0
    gap_s: float = 0.0
    """Longest period without an acknowledged write, measured from just before the fault."""
    gap_at_s: float = 0.0
    """Start of the longest gap, relative to the start of the injection."""
    faulty_s: float = 0.0
    """Time from the start of the injection until the fault was healed."""
    ready_s: float = 0.0
    """Time from healing until every process served requests, including Python's import time for restarted nodes."""
    whole_s: float = 0.0
    """Time from healing until all members had recovered."""
    rss_mib: float = 0.0
    hits: int | None = None
    notes: list[str] = field(default_factory=list)
    violations: list[str] = field(default_factory=list)
    kept: str = ""


def run_group(
    lab: NetworkLab,
    group: RoundGroup,
    directory: Path,
    settings: RoundSettings,
    on_result: Callable[[RoundResult], None],
) -> None:
    """Runs all rounds of a group, and calls `on_result` after each."""
    remaining = list(group.rounds)
    while remaining:
        cluster_dir = directory / f"round-{remaining[0].number:04}"
        remaining = remaining[_run_cluster(lab, group, remaining, cluster_dir, settings, on_result) :]


def _run_cluster(
    lab: NetworkLab,
    group: RoundGroup,
    rounds: list[Round],
    cluster_dir: Path,
    settings: RoundSettings,
    on_result: Callable[[RoundResult], None],
) -> int:
    """Runs rounds on one cluster until one fails, and returns the number of rounds that were run."""
    options: dict[str, object] = {**BASE_OPTIONS, **group.fault.options}
    if settings.timers is not None:
        options["timers"] = settings.timers
    cluster = NetworkCluster(lab, cluster_dir, group.nodes, **options)
    if settings.mutant:
        for node in cluster.nodes.values():
            node.environment[forkserver.MUTANT_VARIABLE] = settings.mutant
    rig = group.fault.rig(cluster) if group.fault.rig is not None else contextlib.nullcontext()
    count = 0
    failed = False
    with rig, cluster, LoadProcess(cluster, cluster_dir / "load.log") as load:
        try:
            cluster.start()
            wait_cluster_recovered(cluster)
        except ClusterFailure as failure:
            start_failure = RoundResult(
                rounds[0].number, rounds[0].fault.name, rounds[0].nodes, rounds[0].seed, kept=str(cluster_dir)
            )
            start_failure.violations.append(f"the cluster failed to start before any fault was injected: {failure}")
            on_result(start_failure)
            return 1
        for round_ in rounds:
            count += 1
            result = _run_round(cluster, load, round_, cluster_dir, settings)
            failed = bool(result.violations)
            result.kept = str(cluster_dir) if failed else ""
            on_result(result)
            if failed:
                break
    if not failed and not settings.keep:
        shutil.rmtree(cluster_dir)
    return count


def _run_round(
    cluster: NetworkCluster, load: LoadProcess, round_: Round, cluster_dir: Path, settings: RoundSettings
) -> RoundResult:
    """Runs one round and returns its result, including any violations."""
    fault = round_.fault
    ctx = FaultContext(cluster, random.Random(f"{round_.seed}/{fault.name}"))
    result = RoundResult(round_.number, fault.name, round_.nodes, round_.seed, round_.is_long, notes=ctx.notes)
    duration_s = settings.duration_factor * ctx.random.uniform(*fault.lasts_s)
    duration_s = max(duration_s, LONG_FAULT_S) if round_.is_long else duration_s
    cluster.mark_logs()
    load.start_round(round_.number, round_.seed)
    begin = time.monotonic()
    prober = Prober(cluster) if settings.check_gaps and not settings.mutant else None
    slow_recoveries: list[str] = []
    observing = contextlib.ExitStack()
    try:
        if prober is not None:
            observing.enter_context(prober)
        ctx.wait(settings.margin_s)
        begin = time.monotonic()
        steps = fault.inject(ctx)
        next(steps)
        ctx.wait(duration_s)
        next(steps, None)
        healed = time.monotonic()
        result.faulty_s = healed - begin
        for number in cluster.nodes:
            cluster.wait_ready(number)
        result.ready_s = time.monotonic() - healed
        wait_cluster_recovered(cluster)
        result.whole_s = time.monotonic() - healed
        slow_recoveries = prober.wait_recovered() if prober is not None else []
        ctx.wait(settings.margin_s)
    except ROUND_ERRORS as error:
        result.violations.append(str(error).strip().splitlines()[0] if str(error).strip() else repr(error))
        result.notes.append(str(error))
    finally:
        observing.close()
    has_recovered = not result.violations
    end = time.monotonic()
    file = cluster_dir / f"history-{round_.number:04}.jsonl"
    load.end(file)
    history = read_history(file)
    _summarize_history(result, history, begin, end)
    result.hits = ctx.hits
    result.violations += [] if fault.loses_writes else check_history(history)
    if has_recovered:
        result.violations += check_cluster(cluster) + check_logs(fault, ctx) + check_fault_took_effect(ctx)
        result.violations += _check_write_gap(result, fault) if settings.check_gaps else []
        result.violations += slow_recoveries + _check_probe_results(prober, fault, ctx) if prober is not None else []
    if not result.violations:
        result.rss_mib = max(cluster.rss_mib(number) for number in cluster.running())
        if not settings.keep:
            file.unlink()
    elif prober is not None:
        file.with_name(f"probes-{round_.number:04}.txt").write_text(format_timeline(prober.observations, begin))
    return result


def _check_probe_results(prober: Prober, fault: Fault, ctx: FaultContext) -> list[str]:
    if polls := count_polls_while_failing(prober.observations):
        ctx.add_note(f"{polls} polls of failing nodes")
    return check_probes(prober.observations, [f"node{number}" for number in ctx.faulted] if fault.stalls else ())


def _check_write_gap(result: RoundResult, fault: Fault) -> list[str]:
    limit_s = fault.gap_s_max
    if limit_s is None:
        limit_s = GAP_S_MAX + result.faulty_s + result.ready_s
    if result.gap_s <= limit_s:
        return []
    return [f"no write was acknowledged for {result.gap_s:.1f} s; the limit is {limit_s:.1f} s"]


def _summarize_history(result: RoundResult, history: list[RecordedCall], begin: float, end: float) -> None:
    for call in history:
        if call.outcome == "ok":
            result.writes += is_write(call)
            result.reads += not is_write(call)
        elif call.outcome == "refused":
            result.refused += 1
        else:
            result.unknown += 1
    result.gap_s, gap_start = longest_write_gap(history, begin, end)
    result.gap_at_s = gap_start - begin
