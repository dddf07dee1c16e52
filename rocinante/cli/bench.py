"""The `rocinante bench` command, which benchmarks a cluster.

Each subcommand is a function in `rocinante/tools/bench` (see `tools/bench/options.py`). This module builds the commands
and prints their reports. Exit status: 0 success, 1 a stage received no response or data was lost, 2 usage error, 3
cluster unreachable."""

import os
import tempfile
from collections.abc import Callable
from dataclasses import is_dataclass
from inspect import Parameter, Signature, cleandoc, signature
from pathlib import Path
from typing import Annotated, Any, get_args, get_type_hints

import typer

from rocinante.cli.common import CLUSTER_ENV_VAR, get_settings, subcommand
from rocinante.cli.help import CliGroup
from rocinante.cli.output import OutputTable, print_error, print_json, print_table, progress_bar
from rocinante.cli.param_types import DURATION_METAVAR, duration_parser
from rocinante.errors import EXIT_FAILED
from rocinante.tools.bench.datacenter_link import link
from rocinante.tools.bench.failover import failover
from rocinante.tools.bench.gateways import conntrack
from rocinante.tools.bench.harness import BenchContext
from rocinante.tools.bench.kv import kv
from rocinante.tools.bench.lookup import lookup
from rocinante.tools.bench.mirror import mirror
from rocinante.tools.bench.options import BenchOption, FloatList, IntList
from rocinante.tools.bench.ratelimit import limit
from rocinante.tools.bench.restart import restart, snapshot
from rocinante.tools.bench.stats import BenchReport, describe_host
from rocinante.tools.bench.stick_tables import stick
from rocinante.tools.bench.throughput import flows
from rocinante.tools.bench.watch import watch
from rocinante.tools.netns.network import NetnsError
from rocinante.version import __version__

Benchmark = Callable[..., BenchReport]

app = typer.Typer(cls=CliGroup, help="Benchmark a cluster.", no_args_is_help=True)


def _build_command(benchmark: Benchmark) -> Callable[..., None]:
    """Builds the Typer command for a benchmark function. A dataclass of benchmark parameters is expanded into one
    option for each field that declares one."""
    hints = get_type_hints(benchmark, include_extras=True)
    _run, *declared = signature(benchmark).parameters.values()
    plans = {param.name: hints[param.name] for param in declared if is_dataclass(hints[param.name])}
    parameters = [Parameter("ctx", Parameter.POSITIONAL_OR_KEYWORD, annotation=typer.Context)]
    for param in declared:
        parameters += (
            _collect_options(plans[param.name]) if param.name in plans else _collect_options(benchmark, param.name)
        )

    def invoke_benchmark(ctx: typer.Context, **options: Any) -> None:
        values = {name: value for name, value in options.items() if value is not None}
        plan_objects = {
            name: plan(
                **{param.name: values.pop(param.name) for param in _collect_options(plan) if param.name in values}
            )
            for name, plan in plans.items()
        }
        _print_report(ctx, benchmark.__name__, *_run_benchmark(ctx, benchmark, values | plan_objects))

    vars(invoke_benchmark)["__signature__"] = Signature(parameters)
    invoke_benchmark.__annotations__ = {param.name: param.annotation for param in parameters}
    return invoke_benchmark


def _collect_options(target: Callable[..., Any], *names: str) -> list[Parameter]:
    """Returns the CLI options declared by the named parameters of a benchmark, or by all fields of its parameter
    dataclass if `names` is empty."""
    hints, declared = get_type_hints(target, include_extras=True), signature(target).parameters
    annotated = ((declared[name], get_args(hints[name])) for name in names or declared)
    return [
        _to_typer_parameter(param, *parts) for param, parts in annotated if parts and isinstance(parts[-1], BenchOption)
    ]


def _to_typer_parameter(declared: Parameter, kind: Any, option: BenchOption) -> Parameter:
    """Converts a benchmark option to a function parameter with a Typer annotation."""
    default, extra = declared.default, dict[str, Any]()
    if option.is_duration:
        extra = {
            "metavar": DURATION_METAVAR,
            "parser": duration_parser(min_s=option.minimum or 0, max_s=option.maximum or 0),
        }
    elif kind in (IntList, FloatList):
        default = ",".join(map(str, default)) or None
        kind, extra = str | None, {"metavar": "N[,…]", "parser": _number_list_parser(kind is IntList)}
    elif kind in (int, float, int | None):
        extra = {"min": option.minimum, "max": option.maximum}
    names = option.names.split() or ["--" + declared.name.replace("_", "-")]
    typer_option = typer.Option(*names, help=option.help_text, **extra)
    return Parameter(declared.name, Parameter.KEYWORD_ONLY, annotation=Annotated[kind, typer_option], default=default)


def _number_list_parser(integers_only: bool) -> Callable[[object], tuple[float, ...]]:
    """Returns a parser for comma-separated numbers. It accepts forms such as 1_000 and 1e6."""

    def parse_number_list(value: object) -> tuple[float, ...]:
        try:
            numbers = tuple(float(part) for part in str(value).split(","))
        except ValueError:
            numbers = (-1.0,)
        if not all(0 <= number < 1e12 and (number.is_integer() or not integers_only) for number in numbers):
            expected = "integers" if integers_only else "numbers"
            raise typer.BadParameter(f"expected {expected} such as 1000,4096, got {value!r}")
        return tuple(map(int, numbers)) if integers_only else numbers

    return parse_number_list


def _run_benchmark(
    ctx: typer.Context, benchmark: Benchmark, options: dict[str, Any]
) -> tuple[BenchReport, BenchContext]:
    cli_settings = get_settings(ctx)
    cluster_flag = (
        "--cluster" if cli_settings.cluster is not None else "--config" if cli_settings.config is not None else ""
    )
    with tempfile.TemporaryDirectory(prefix="rocinante-bench-") as directory, progress_bar("starting") as advance:
        run = BenchContext(
            cli_settings.resolve_endpoints,
            cluster_flag,
            bool(cluster_flag or os.environ.get(CLUSTER_ENV_VAR)),
            cli_settings.timeout_s,
            Path(directory),
            lambda what, done=0, total=0, rate="": advance(done, total, what, rate),
            _print_benchmark_notice,
        )
        try:
            return benchmark(run, **options), run
        except NetnsError as error:
            print_error(f"bench {benchmark.__name__}: {error}")
            raise typer.Exit(error.status) from None


def _print_benchmark_notice(text: str) -> None:
    print_error(f"bench: {text}")


def print_report_table(report: BenchReport) -> None:
    columns = tuple(report.columns)
    print_table(
        OutputTable(
            columns,
            report.rows,
            set(columns) - set(report.text_columns),
            report.optional_columns,
            notes=report.notes,
        )
    )


def _print_report(ctx: typer.Context, name: str, report: BenchReport, run: BenchContext) -> None:
    """Prints a benchmark report as JSON or as a table. Exits with status 1 if the benchmark failed."""
    if get_settings(ctx).is_json_or_yaml:
        print_json({"benchmark": name, "version": __version__, **run.cluster_info, **describe_host(), **report.results})
    else:
        print_report_table(report)
    if report.failure:
        _print_benchmark_notice(report.failure)
        raise typer.Exit(EXIT_FAILED)


for _benchmark in (
    flows, watch, lookup, mirror, failover, restart, snapshot, conntrack, stick, limit, link, kv,
):  # fmt: skip
    _help_text, _, _examples = cleandoc(_benchmark.__doc__ or "").partition("\n\nExamples:\n")
    _example_lines = map(str.strip, _examples.splitlines())
    subcommand(app, _benchmark.__name__, *_example_lines, help=_help_text)(_build_command(_benchmark))
