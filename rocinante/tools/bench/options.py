"""Declarations of the benchmarks' command-line options.

A benchmark is a function that returns a report. Its parameters are the options of its subcommand, and its docstring is
the help text, with the examples at the end. `rocinante/cli/bench.py` builds the subcommands."""

from __future__ import annotations

from typing import Annotated, Final, NamedTuple

from rocinante.tools.bench import bounds
from rocinante.tools.bench.payloads import Encoding, FlowKind

SECONDS: Final = 10.0


class Option(NamedTuple):
    """Metadata for `Annotated` that declares a command-line option. The flag is derived from the parameter name unless
    `names` is set."""

    about: str
    least: float | None = None
    most: float | None = None
    names: str = ""
    is_time: bool = False
    """Whether the option takes a duration such as 500ms or 2m."""


def lasting(about: str, least: float = 0.1, most: float = bounds.BENCH_SECONDS_MAX) -> Option:
    """Declares an option that takes a duration and passes it on in seconds."""
    return Option(about, least, most, is_time=True)


Ints = tuple[int, ...]
"""The value of an option that takes a comma-separated list of integers."""
Floats = tuple[float, ...]

Own = Annotated[bool, Option("Start and measure a local three-node cluster (the default without --cluster).")]
Keep = Annotated[bool, Option("Do not delete the flows after the benchmark. They expire after one hour.")]
Seconds = Annotated[float, lasting("Duration of the measurement.")]
WarmUp = Annotated[float, lasting("Warm-up time before the measurement.", 0)]
Kind = Annotated[FlowKind, Option("Flow type: ipv4, ipv6, or variable (includes a backend name).")]
Format = Annotated[
    Encoding, Option("Batch encoding: packed (as sent by the Python client's writer) or plain.")
]
Flows = Annotated[int, Option("Number of flows in the table.", 1, bounds.BENCH_TABLE_MAX)]
Batch = Annotated[int, Option("Number of records per batch.")]
Rate = Annotated[float, Option("Updates per second.", 1, 1e9)]
