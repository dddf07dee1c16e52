"""Declarations of the benchmarks' command-line options.

A benchmark is a function that returns a report. Its parameters are the options of its subcommand, and its docstring is
the help text, with the examples at the end. `rocinante/cli/bench.py` builds the subcommands."""

from typing import Annotated, Final, NamedTuple

from rocinante.tools.bench import constants
from rocinante.tools.bench.payloads import BatchEncoding, FlowKind

DEFAULT_DURATION_S: Final = 10.0


class BenchOption(NamedTuple):
    """Metadata for `Annotated` that declares a command-line option. The flag is derived from the parameter name unless
    `names` is set."""

    help_text: str
    minimum: float | None = None
    maximum: float | None = None
    names: str = ""
    is_duration: bool = False
    """Whether the option takes a duration such as 500ms or 2m."""


def duration_option(help_text: str, minimum: float = 0.1, maximum: float = constants.BENCH_SECONDS_MAX) -> BenchOption:
    """Declares an option that takes a duration and passes it on in seconds."""
    return BenchOption(help_text, minimum, maximum, is_duration=True)


IntList = tuple[int, ...]
"""The value of an option that takes a comma-separated list of integers."""
FloatList = tuple[float, ...]

OwnClusterOption = Annotated[
    bool, BenchOption("Start and measure a local three-node cluster (the default without --cluster).")
]
KeepOption = Annotated[bool, BenchOption("Do not delete the flows after the benchmark. They expire after one hour.")]
SecondsOption = Annotated[float, duration_option("Duration of the measurement.")]
WarmUpOption = Annotated[float, duration_option("Warm-up time before the measurement.", 0)]
KindOption = Annotated[FlowKind, BenchOption("Flow type: ipv4, ipv6, or variable (includes a backend name).")]
EncodingOption = Annotated[
    BatchEncoding, BenchOption("Batch encoding: packed (as sent by the Python client's writer) or plain.")
]
FlowsOption = Annotated[int, BenchOption("Number of flows in the table.", 1, constants.BENCH_TABLE_MAX)]
BatchOption = Annotated[int, BenchOption("Number of records per batch.")]
RateOption = Annotated[float, BenchOption("Updates per second.", 1, 1e9)]
