"""`rocinante bench flows`: measures a cluster's flow write throughput and the resources that the writes use on each
node."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from itertools import product
from pathlib import Path
from typing import Annotated, Any

from rocinante import limits
from rocinante.errors import FailedPrecondition, InvalidArgument
from rocinante.tools.bench import bounds, options
from rocinante.tools.bench.flows import FlowPlan
from rocinante.tools.bench.harness import Run
from rocinante.tools.bench.options import SECONDS, Floats, Ints, Option, lasting
from rocinante.tools.bench.payloads import Encoding, FlowKind
from rocinante.tools.bench.stats import Report, errors_text


def flows(
    run: Run,
    batch: Annotated[Ints, Option("Number of records per batch. A list such as 100,4096 runs one stage per value.")] = (
        4_096,
    ),
    writers: Annotated[Ints, Option("Number of writers, each with its own connection.")] = (1,),
    in_flight: Annotated[Ints, Option("Number of in-flight batches per writer.")] = (8,),
    rate: Annotated[
        Floats,
        Option(
            "Total records per second over all writers. The rate is maintained even if responses are slow, and latency is measured from the scheduled send time of each batch."
        ),
    ] = (),
    kind: options.Kind = FlowKind.IPV4,
    encoding: options.Format = Encoding.PACKED,
    table: Annotated[Ints, Option("Number of flows to preload before the measurement.")] = (0,),
    updates: Annotated[bool, Option("Update the flows preloaded by --table instead of writing new ones.")] = False,
    seconds: Annotated[float, lasting("Duration of each stage.")] = SECONDS,
    warm_up: options.WarmUp = 2.0,
    processes: Annotated[int, Option("Number of processes over which the writers are distributed.")] = 1,
    spread: Annotated[
        bool, Option("Distribute the writers over all nodes instead of sending everything to the leader.")
    ] = False,
    plot: Annotated[Path | None, Option("Plot latency against throughput in this .svg or .png file.")] = None,
    keep: options.Keep = False,
    own_cluster: options.Own = False,
) -> Report:
    """Measure flow writes: records per second and batch latency.

    Also reports each node's cost per million records: CPU time, bytes written to disk and bytes sent to other nodes.

    Examples:
        rocinante bench flows
        rocinante bench flows --batch 1000,4096,16384 --in-flight 4,8 --plot flows.svg
        rocinante bench flows --cluster 10.0.0.1:35001 --batch 1000 --rate 50000,100000,200000 -o json
        rocinante bench flows --table 1000000 --updates --kind ipv6
    """
    if plot is not None:
        check_plot(plot)
    timeout = run.timeout_s or limits.REQUEST_TIMEOUT_S_MAX
    plans = [
        FlowPlan(
            (), kind, size, count, depth, speed, updates, there, processes=min(processes, count), encoding=encoding,
            timeout=timeout,
        )
        for there, size, count, depth, speed in product(sorted(table), batch, writers, in_flight, rate or [None])
    ]  # fmt: skip
    bounds.within("stages", len(plans), 1, bounds.BENCH_STAGES_MAX)
    stages = []
    with run.cluster(own=own_cluster, keep=keep) as bench:
        for plan in plans:
            bench.fill(kind, plan.table)
            endpoints = bench.endpoints if spread else (bench.leader,)
            stages.append(bench.stage(replace(plan, endpoints=endpoints), seconds, warm_up).document())
    if plot is not None:
        draw(plot, stages)
    return _report(stages)


def _report(stages: Sequence[dict[str, Any]]) -> Report:
    return Report(
        {"stages": stages},
        {
            "kind": "{kind}",
            "table": lambda stage: f"{stage['table']:,}" + (" updated" if stage["updates"] else ""),
            "batch": "{batch:,}",
            "load": _load,
            "flows/s": "{per_second:,.0f}",
            "p50 ms": "{latency[p50_ms]:.1f}",
            "p99 ms": "{latency[p99_ms]:.1f}",
            "max ms": "{latency[max_ms]:.1f}",
            "errors": lambda stage: errors_text(stage["errors"]),
            "B/record": lambda stage: f"{stage['client']['sent_bytes_per_million'] / 1e6:.1f}",
            "CPU s/M": _costs("cpu_s", 1.0, 2),
            "disk MB/M": _costs("disk_bytes"),
            "wire MB/M": _costs("sent_bytes"),
            "MB": lambda stage: " ".join(f"{node.get('memory_bytes', 0) / 1e6:.0f}" for node in _nodes(stage)),
            "elections": lambda stage: str(sum(node["elections"] for node in stage["nodes"])),
        },
        stages,
        words=("kind",),
        spare=("kind", "MB", "elections", "wire MB/M", "B/record"),
        failed="" if all(stage["batches"] for stage in stages) else "at least one stage had no successful request",
    )


def _load(stage: dict[str, Any]) -> str:
    return f"{stage['rate']:,.0f}/s" if stage["rate"] else f"{stage['writers']}×{stage['in_flight']}"


def _nodes(stage: dict[str, Any]) -> list[dict[str, Any]]:
    """Returns the per-node results of a stage, with the leader first."""
    return sorted(stage["nodes"], key=lambda node: bool(node["name"] != stage["leader"]))


def _costs(name: str, unit: float = 1e6, digits: int = 0) -> Callable[[dict[str, Any]], str]:
    """Returns a column formatter that lists each node's cost per million records for the metric `name`."""

    def shown(stage: dict[str, Any]) -> str:
        values = [node["per_million"].get(name) for node in _nodes(stage)]
        return " ".join("-" if value is None else f"{value / unit:.{digits}f}" for value in values)

    return shown


def check_plot(path: Path) -> None:
    """Checks, before the measurement starts, that a plot can be written to `path`. Raises `InvalidArgument` or
    `FailedPrecondition`."""
    if path.suffix.lower() not in (".svg", ".png"):
        raise InvalidArgument("--plot", f"{path.name}: the file name must end in .svg or .png")
    if not path.absolute().parent.is_dir():
        raise InvalidArgument("--plot", f"the directory {path.absolute().parent} does not exist")
    try:
        import matplotlib.figure  # noqa: F401 - availability check only
    except ModuleNotFoundError:
        raise FailedPrecondition(
            "--plot requires matplotlib, which is not installed: pip install 'rocinante[bench]' (or matplotlib itself)"
        ) from None


def draw(path: Path, stages: Sequence[dict[str, Any]]) -> None:
    """Plots latency against throughput, with one point per stage, and saves the plot to `path`. May raise `OSError`."""
    from matplotlib.figure import Figure

    shown = sorted((stage for stage in stages if stage["batches"]), key=lambda stage: stage["per_second"])
    rates = [stage["per_second"] for stage in shown]
    figure = Figure(figsize=(9, 5.5), layout="constrained")
    axes = figure.add_subplot()
    for name, words in (("p50_ms", "median"), ("p99_ms", "99th percentile"), ("max_ms", "maximum")):
        axes.plot(rates, [stage["latency"][name] for stage in shown], marker="o", label=words)
    for stage in shown:
        place = (stage["per_second"], stage["latency"]["p50_ms"])
        label = f"{_load(stage)}, {stage['batch']:,}"
        axes.annotate(label, place, xytext=(4, -12), textcoords="offset points", fontsize=7)
    axes.set_yscale("log")
    axes.set_xlim(left=0)
    axes.xaxis.set_major_formatter(lambda value, _: f"{value:,.0f}")
    axes.set_xlabel("acknowledged flows per second")
    axes.set_ylabel("batch latency (ms)")
    axes.set_title("rocinante bench flows: throughput and latency")
    axes.grid(visible=True, alpha=0.3)
    axes.legend()
    figure.savefig(path, format=path.suffix[1:].lower(), dpi=144)
