"""The `rocinante bench` command, which benchmarks a cluster.

Each subcommand is a function in `rocinante/tools/bench` (see `tools/bench/options.py`). This module builds the commands
and prints their reports. Exit status: 0 success, 1 a stage received no response or data was lost, 2 usage error, 3
cluster unreachable."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Callable
from dataclasses import is_dataclass
from inspect import Parameter, Signature, cleandoc, signature
from pathlib import Path
from typing import Annotated, Any, get_args, get_type_hints

import typer

from rocinante.cli.common import CLUSTER_VARIABLE, settings, verb
from rocinante.cli.help import Group
from rocinante.cli.output import Table, complain, progress, say_json, show
from rocinante.cli.param_types import DURATION, duration
from rocinante.errors import EXIT_FAILED
from rocinante.tools.bench.failover import failover
from rocinante.tools.bench.gateways import conntrack
from rocinante.tools.bench.harness import Run
from rocinante.tools.bench.kv import kv
from rocinante.tools.bench.link import link
from rocinante.tools.bench.lookup import lookup
from rocinante.tools.bench.mirror import mirror
from rocinante.tools.bench.options import Floats, Ints, Option
from rocinante.tools.bench.ratelimit import limit
from rocinante.tools.bench.restart import restart, snapshot
from rocinante.tools.bench.stats import Report, machine
from rocinante.tools.bench.sticks import stick
from rocinante.tools.bench.throughput import flows
from rocinante.tools.bench.watch import watch
from rocinante.tools.netns.network import DemoError
from rocinante.version import __version__

Benchmark = Callable[..., Report]

app = typer.Typer(cls=Group, help="Benchmark a cluster.", no_args_is_help=True)


def _command(benchmark: Benchmark) -> Callable[..., None]:
    """Builds the Typer command for a benchmark function. A dataclass parameter (a plan) is expanded into one option for
    each field that declares one."""
    hints = get_type_hints(benchmark, include_extras=True)
    _run, *declared = signature(benchmark).parameters.values()
    plans = {each.name: hints[each.name] for each in declared if is_dataclass(hints[each.name])}
    parameters = [Parameter("ctx", Parameter.POSITIONAL_OR_KEYWORD, annotation=typer.Context)]
    for each in declared:
        parameters += _options(plans[each.name]) if each.name in plans else _options(benchmark, each.name)

    def run(ctx: typer.Context, **options: Any) -> None:
        given = {name: value for name, value in options.items() if value is not None}
        made = {
            name: plan(**{each.name: given.pop(each.name) for each in _options(plan) if each.name in given})
            for name, plan in plans.items()
        }
        _show(ctx, benchmark.__name__, *_measured(ctx, benchmark, given | made))

    vars(run)["__signature__"] = Signature(parameters)
    run.__annotations__ = {each.name: each.annotation for each in parameters}
    return run


def _options(of: Callable[..., Any], *names: str) -> list[Parameter]:
    """Returns the CLI options declared by the named parameters of a benchmark, or by all fields of a plan if `names` is
    empty."""
    hints, declared = get_type_hints(of, include_extras=True), signature(of).parameters
    found = ((declared[name], get_args(hints[name])) for name in names or declared)
    return [_parameter(each, *parts) for each, parts in found if parts and isinstance(parts[-1], Option)]


def _parameter(declared: Parameter, kind: Any, option: Option) -> Parameter:
    """Converts a benchmark option to a function parameter with a Typer annotation."""
    default, more = declared.default, dict[str, Any]()
    if option.is_time:
        more = {"metavar": DURATION, "parser": duration(least_s=option.least or 0, most_s=option.most or 0)}
    elif kind in (Ints, Floats):
        default = ",".join(map(str, default)) or None
        kind, more = str | None, {"metavar": "N[,…]", "parser": _numbers(kind is Ints)}
    elif kind in (int, float, int | None):
        more = {"min": option.least, "max": option.most}
    names = option.names.split() or ["--" + declared.name.replace("_", "-")]
    made = typer.Option(*names, help=option.about, **more)
    return Parameter(declared.name, Parameter.KEYWORD_ONLY, annotation=Annotated[kind, made], default=default)


def _numbers(is_whole: bool) -> Callable[[object], tuple[float, ...]]:
    """Returns a parser for comma-separated numbers. It accepts forms such as 1_000 and 1e6."""

    def parse(value: object) -> tuple[float, ...]:
        try:
            found = tuple(float(part) for part in str(value).split(","))
        except ValueError:
            found = (-1.0,)
        if not all(0 <= each < 1e12 and (each.is_integer() or not is_whole) for each in found):
            whole = "integers" if is_whole else "numbers"
            raise typer.BadParameter(f"expected {whole} such as 1000,4096, got {value!r}")
        return tuple(map(int, found)) if is_whole else found

    return parse


def _measured(ctx: typer.Context, benchmark: Benchmark, options: dict[str, Any]) -> tuple[Report, Run]:
    chosen = settings(ctx)
    named_by = "--cluster" if chosen.cluster is not None else "--config" if chosen.config is not None else ""
    with tempfile.TemporaryDirectory(prefix="rocinante-bench-") as directory, progress("starting") as advance:
        run = Run(
            chosen.endpoints, named_by, bool(named_by or os.environ.get(CLUSTER_VARIABLE)), chosen.timeout_s,
            Path(directory), lambda what, done=0, total=0, rate="": advance(done, total, what, rate), _tell,
        )  # fmt: skip
        try:
            return benchmark(run, **options), run
        except DemoError as error:
            complain(f"bench {benchmark.__name__}: {error}")
            raise typer.Exit(error.status) from None


def _tell(text: str) -> None:
    complain(f"bench: {text}")


def _show(ctx: typer.Context, name: str, report: Report, run: Run) -> None:
    """Prints a benchmark report as JSON or as a table. Exits with status 1 if the benchmark failed."""
    if settings(ctx).json:
        say_json({"benchmark": name, "version": __version__, **run.measured, **machine(), **report.figures})
    else:
        columns = tuple(report.columns)
        show(Table(columns, report.rows, set(columns) - set(report.words), report.spare, notes=report.notes))
    if report.failed:
        _tell(report.failed)
        raise typer.Exit(EXIT_FAILED)


for _benchmark in (
    flows, watch, lookup, mirror, failover, restart, snapshot, conntrack, stick, limit, link, kv,
):  # fmt: skip
    _about, _, _examples = cleandoc(_benchmark.__doc__ or "").partition("\n\nExamples:\n")
    _lines = map(str.strip, _examples.splitlines())
    verb(app, _benchmark.__name__, *_lines, help=_about)(_command(_benchmark))
