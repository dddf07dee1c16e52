"""`rocinante bench flows`: measures a cluster's flow write throughput and the resources that the writes use on each
node."""

from collections.abc import Callable, Sequence
from dataclasses import replace
from importlib.util import find_spec
from itertools import product
from pathlib import Path
from typing import Annotated, Any

lazy from matplotlib.figure import Figure

from rocinante import limits
from rocinante.errors import FailedPrecondition, InvalidArgument
from rocinante.tools.bench import constants, options
from rocinante.tools.bench.flows import FlowLoadPlan
from rocinante.tools.bench.harness import BenchContext
from rocinante.tools.bench.options import DEFAULT_DURATION_S, BenchOption, FloatList, IntList, duration_option
from rocinante.tools.bench.payloads import BatchEncoding, FlowKind
from rocinante.tools.bench.stats import BenchReport, format_errors


def flows(
    run: BenchContext,
    batch: Annotated[
        IntList, BenchOption("Number of records per batch. A list such as 100,4096 runs one stage per value.")
    ] = (4_096,),
    writers: Annotated[IntList, BenchOption("Number of writers, each with its own connection.")] = (1,),
    in_flight: Annotated[IntList, BenchOption("Number of in-flight batches per writer.")] = (8,),
    rate: Annotated[
        FloatList,
        BenchOption(
            "Total records per second over all writers. The rate is maintained even if responses are slow, "
            "and latency is measured from the scheduled send time of each batch."
        ),
    ] = (),
    kind: options.KindOption = FlowKind.IPV4,
    encoding: options.EncodingOption = BatchEncoding.PACKED,
    table: Annotated[IntList, BenchOption("Number of flows to preload before the measurement.")] = (0,),
    updates: Annotated[bool, BenchOption("Update the flows preloaded by --table instead of writing new ones.")] = False,
    seconds: Annotated[float, duration_option("Duration of each stage.")] = DEFAULT_DURATION_S,
    warm_up: options.WarmUpOption = 2.0,
    processes: Annotated[int, BenchOption("Number of processes over which the writers are distributed.")] = 1,
    spread: Annotated[
        bool, BenchOption("Distribute the writers over all nodes instead of sending everything to the leader.")
    ] = False,
    plot: Annotated[Path | None, BenchOption("Plot latency against throughput in this .svg or .png file.")] = None,
    keep: options.KeepOption = False,
    own_cluster: options.OwnClusterOption = False,
) -> BenchReport:
    """Measure flow writes: records per second and batch latency.

    Also reports each node's cost per million records: CPU time, bytes written to disk and bytes sent to other nodes.

    Examples:
        rocinante bench flows
        rocinante bench flows --batch 1000,4096,16384 --in-flight 4,8 --plot flows.svg
        rocinante bench flows --cluster 10.0.0.1:7400 --batch 1000 --rate 50000,100000,200000 -o json
        rocinante bench flows --table 1000000 --updates --kind ipv6
    """
    if plot is not None:
        check_plot_path(plot)
    timeout = run.timeout_s or limits.REQUEST_TIMEOUT_S_MAX
    plans = [
        FlowLoadPlan(
            (),
            kind,
            batch_size,
            count,
            depth,
            target_rate,
            updates,
            table_size,
            processes=min(processes, count),
            encoding=encoding,
            timeout=timeout,
        )
        for table_size, batch_size, count, depth, target_rate in product(
            sorted(table), batch, writers, in_flight, rate or [None]
        )
    ]
    constants.check_range("stages", len(plans), 1, constants.BENCH_STAGES_MAX)
    stages = []
    with run.open_cluster(force_local=own_cluster, keep=keep) as bench:
        for plan in plans:
            bench.preload_flows(kind, plan.table)
            endpoints = bench.endpoints if spread else (bench.leader_endpoint,)
            stages.append(bench.run_stage(replace(plan, endpoints=endpoints), seconds, warm_up).to_json())
    if plot is not None:
        plot_stages(plot, stages)
    return _build_report(stages)


def _build_report(stages: Sequence[dict[str, Any]]) -> BenchReport:
    return BenchReport(
        {"stages": stages},
        {
            "kind": "{kind}",
            "table": lambda stage: f"{stage['table']:,}" + (" updated" if stage["updates"] else ""),
            "batch": "{batch:,}",
            "load": _format_offered_load,
            "flows/s": "{per_second:,.0f}",
            "p50 ms": "{latency[p50_ms]:.1f}",
            "p99 ms": "{latency[p99_ms]:.1f}",
            "max ms": "{latency[max_ms]:.1f}",
            "errors": lambda stage: format_errors(stage["errors"]),
            "B/record": lambda stage: f"{stage['client']['sent_bytes_per_million'] / 1e6:.1f}",
            "CPU s/M": _make_resource_cost_formatter("cpu_s", 1.0, 2),
            "disk MB/M": _make_resource_cost_formatter("disk_bytes"),
            "wire MB/M": _make_resource_cost_formatter("sent_bytes"),
            "MB": lambda stage: " ".join(
                f"{node.get('memory_bytes', 0) / 1e6:.0f}" for node in _nodes_leader_first(stage)
            ),
            "elections": lambda stage: str(sum(node["elections"] for node in stage["nodes"])),
        },
        stages,
        text_columns=("kind",),
        optional_columns=("kind", "MB", "elections", "wire MB/M", "B/record"),
        failure="" if all(stage["batches"] for stage in stages) else "at least one stage had no successful request",
    )


def _format_offered_load(stage: dict[str, Any]) -> str:
    return f"{stage['rate']:,.0f}/s" if stage["rate"] else f"{stage['writers']}×{stage['in_flight']}"


def _nodes_leader_first(stage: dict[str, Any]) -> list[dict[str, Any]]:
    """Returns the per-node results of a stage, with the leader first."""
    return sorted(stage["nodes"], key=lambda node: bool(node["name"] != stage["leader"]))


def _make_resource_cost_formatter(name: str, unit: float = 1e6, digits: int = 0) -> Callable[[dict[str, Any]], str]:
    """Returns a column formatter that lists each node's cost per million records for the metric `name`."""

    def format_node_resource_costs(stage: dict[str, Any]) -> str:
        values = [node["per_million"].get(name) for node in _nodes_leader_first(stage)]
        return " ".join("-" if value is None else f"{value / unit:.{digits}f}" for value in values)

    return format_node_resource_costs


def check_plot_path(path: Path) -> None:
    """Checks, before the measurement starts, that a plot can be written to `path`. Raises `InvalidArgument` or
    `FailedPrecondition`."""
    if path.suffix.lower() not in (".svg", ".png"):
        raise InvalidArgument("--plot", f"{path.name}: the file name must end in .svg or .png")
    if not path.absolute().parent.is_dir():
        raise InvalidArgument("--plot", f"the directory {path.absolute().parent} does not exist")
    if find_spec("matplotlib") is None:
        raise FailedPrecondition(
            "--plot requires matplotlib, which is not installed: pip install 'rocinante[bench]' (or matplotlib itself)"
        )


def plot_stages(path: Path, stages: Sequence[dict[str, Any]]) -> None:
    """Plots latency against throughput, with one point per stage, and saves the plot to `path`. May raise `OSError`."""
    plotted = sorted((stage for stage in stages if stage["batches"]), key=lambda stage: stage["per_second"])
    rates = [stage["per_second"] for stage in plotted]
    figure = Figure(figsize=(9, 5.5), layout="constrained")
    axes = figure.add_subplot()
    for name, legend in (("p50_ms", "median"), ("p99_ms", "99th percentile"), ("max_ms", "maximum")):
        axes.plot(rates, [stage["latency"][name] for stage in plotted], marker="o", label=legend)
    for stage in plotted:
        point = (stage["per_second"], stage["latency"]["p50_ms"])
        label = f"{_format_offered_load(stage)}, {stage['batch']:,}"
        axes.annotate(label, point, xytext=(4, -12), textcoords="offset points", fontsize=7)
    axes.set_yscale("log")
    axes.set_xlim(left=0)
    axes.xaxis.set_major_formatter(lambda value, _: f"{value:,.0f}")
    axes.set_xlabel("acknowledged flows per second")
    axes.set_ylabel("batch latency (ms)")
    axes.set_title("rocinante bench flows: throughput and latency")
    axes.grid(visible=True, alpha=0.3)
    axes.legend()
    figure.savefig(path, format=path.suffix[1:].lower(), dpi=144)
