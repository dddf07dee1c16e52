"""Runs fault injection rounds (load, fault, healing, checks) and reports the result of each.

A failed round keeps its directory with the configuration, logs and history. The remaining rounds of its group run on a
new cluster, because results after a violation would be meaningless."""

from __future__ import annotations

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
from tests.faults.disk import DiskFailure
from tests.faults.history import Asked, is_write, longest_gap, read_history
from tests.faults.load_process import LoadProcess
from tests.faults.namespaces import Lab
from tests.faults.plan import Round, Stint
from tests.faults.probes import GRACE_S, Prober, check_probes, polls_while_failing, timeline
from tests.faults.registry import GAP_S_MAX, Fault, Scene
from tests.faults.verify import check_cluster, check_history, check_logs, check_scene, wait_whole
from tests.support import forkserver
from tests.support.cluster import ClusterFailure

OPTIONS: Final = {"storage": {"compactEntries": 1000, "keepEntries": 200}, "log": {"level": "info"}}
"""Base cluster options, chosen so that snapshots and compactions occur in every round."""


LONG_S: Final = 2 * GRACE_S
"""Duration of the fault in a long round: the probes' grace period, plus time for requests to time out after it."""
FAILURES: Final = (AssertionError, RocinanteError, DiskFailure, OSError, RuntimeError, ValueError, SubprocessError)
"""Exceptions that indicate a problem in the cluster or on its host. They fail the round, but the run continues."""


@dataclass(frozen=True, slots=True)
class Pace:
    """Timing and other settings for the rounds of a run. Nodes use the default timers unless `timers` is set."""

    around_s: float = 1.0
    """Duration of the load before the fault is injected and after it is healed."""
    lasts: float = 1.0
    """Scale factor for the duration of each fault."""
    timers: dict[str, int] | None = None
    keep: bool = False
    """Whether to keep the directories of rounds that pass."""
    bug: str = ""
    """Name of the mutant (tests/mutation) to inject into all nodes, or "" for none."""
    judge_gaps: bool = True
    """Whether an excessive gap between writes is a violation. The gap is always measured, but the health probes are
    polled and checked only if this is set."""


QUICK: Final = Pace(around_s=0.3, lasts=0.4, timers={"electionMs": 1000, "heartbeatMs": 100}, judge_gaps=False)
"""Settings for the quick run: shorter faults, on a host that may be busy. The timers are long enough that a node
briefly starved of CPU is not considered dead."""


@dataclass(slots=True)
class Result:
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


def run_stint(lab: Lab, stint: Stint, directory: Path, pace: Pace, done: Callable[[Result], None]) -> None:
    """Runs all rounds of a group, and calls `on_result` after each."""
    left = list(stint.rounds)
    while left:
        place = directory / f"round-{left[0].number:04}"
        left = left[_run_cluster(lab, stint, left, place, pace, done) :]


def _run_cluster(
    lab: Lab, stint: Stint, rounds: list[Round], place: Path, pace: Pace, done: Callable[[Result], None]
) -> int:
    """Runs rounds on one cluster until one fails, and returns the number of rounds that were run."""
    options: dict[str, object] = {**OPTIONS, **stint.fault.options}
    if pace.timers is not None:
        options["timers"] = pace.timers
    cluster = NetworkCluster(lab, place, stint.nodes, **options)
    if pace.bug:
        for node in cluster.nodes.values():
            node.environment[forkserver.BUG] = pace.bug
    rig = stint.fault.rig(cluster) if stint.fault.rig is not None else contextlib.nullcontext()
    count = 0
    failed = False
    with rig, cluster, LoadProcess(cluster, place / "load.log") as load:
        try:
            cluster.start()
            wait_whole(cluster)
        except ClusterFailure as failure:
            lost = Result(rounds[0].number, rounds[0].fault.name, rounds[0].nodes, rounds[0].draw, kept=str(place))
            lost.violations.append(f"the cluster failed to start before any fault was injected: {failure}")
            done(lost)
            return 1
        for round_ in rounds:
            count += 1
            result = _run_round(cluster, load, round_, place, pace)
            failed = bool(result.violations)
            result.kept = str(place) if failed else ""
            done(result)
            if failed:
                break
    if not failed and not pace.keep:
        shutil.rmtree(place)
    return count


def _run_round(cluster: NetworkCluster, load: LoadProcess, round_: Round, place: Path, pace: Pace) -> Result:
    """Runs one round and returns its result, including any violations."""
    fault = round_.fault
    scene = Scene(cluster, random.Random(f"{round_.draw}/{fault.name}"))
    result = Result(round_.number, fault.name, round_.nodes, round_.draw, round_.is_long, notes=scene.notes)
    lasts_s = pace.lasts * scene.random.uniform(*fault.lasts_s)
    lasts_s = max(lasts_s, LONG_S) if round_.is_long else lasts_s
    cluster.mark_logs()
    load.begin(round_.number, round_.draw)
    begin = time.monotonic()
    prober = Prober(cluster) if pace.judge_gaps and not pace.bug else None
    late: list[str] = []
    observing = contextlib.ExitStack()
    try:
        if prober is not None:
            observing.enter_context(prober)
        scene.wait(pace.around_s)
        begin = time.monotonic()
        steps = fault.inject(scene)
        next(steps)
        scene.wait(lasts_s)
        next(steps, None)
        healed = time.monotonic()
        result.faulty_s = healed - begin
        for number in cluster.nodes:
            cluster.wait_ready(number)
        result.ready_s = time.monotonic() - healed
        wait_whole(cluster)
        result.whole_s = time.monotonic() - healed
        late = prober.wait_recovered() if prober is not None else []
        scene.wait(pace.around_s)
    except FAILURES as error:
        result.violations.append(str(error).strip().splitlines()[0] if str(error).strip() else repr(error))
        result.notes.append(str(error))
    finally:
        observing.close()
    came_back = not result.violations
    end = time.monotonic()
    file = place / f"history-{round_.number:04}.jsonl"
    load.end(file)
    history = read_history(file)
    _count(result, history, begin, end)
    result.hits = scene.hits
    result.violations += [] if fault.loses_writes else check_history(history)
    if came_back:
        result.violations += check_cluster(cluster) + check_logs(fault, scene) + check_scene(scene)
        result.violations += _too_long(result, fault) if pace.judge_gaps else []
        result.violations += late + _probe_violations(prober, fault, scene) if prober is not None else []
    if not result.violations:
        result.rss_mib = max(cluster.rss_mib(number) for number in cluster.running())
        if not pace.keep:
            file.unlink()
    elif prober is not None:
        file.with_name(f"probes-{round_.number:04}.txt").write_text(timeline(prober.seen, begin))
    return result


def _probe_violations(prober: Prober, fault: Fault, scene: Scene) -> list[str]:
    if polls := polls_while_failing(prober.seen):
        scene.note(f"{polls} polls of failing nodes")
    return check_probes(prober.seen, [f"node{number}" for number in scene.faulted] if fault.stalls else ())


def _too_long(result: Result, fault: Fault) -> list[str]:
    bound_s = fault.gap_s_max
    if bound_s is None:
        bound_s = GAP_S_MAX + result.faulty_s + result.ready_s
    if result.gap_s <= bound_s:
        return []
    return [f"no write was acknowledged for {result.gap_s:.1f} s; the limit is {bound_s:.1f} s"]


def _count(result: Result, history: list[Asked], begin: float, end: float) -> None:
    for one in history:
        if one.how == "ok":
            result.writes += is_write(one)
            result.reads += not is_write(one)
        elif one.how == "refused":
            result.refused += 1
        else:
            result.unknown += 1
    result.gap_s, at = longest_gap(history, begin, end)
    result.gap_at_s = at - begin
