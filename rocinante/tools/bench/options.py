"""The options of the benchmarks.

A benchmark is a function: its parameters are the options of its command, its docstring is the help, with the examples
at the end, and it returns a report. `rocinante/cli/bench.py` makes the commands.
"""

from __future__ import annotations

from typing import Annotated, Final, NamedTuple

from rocinante.tools.bench import bounds
from rocinante.tools.bench.payloads import Encoding, FlowKind

SECONDS: Final = 10.0


class Option(NamedTuple):
    """An option, for `Annotated`. It has the name of its parameter, unless `names` has others."""

    about: str
    least: float | None = None
    most: float | None = None
    names: str = ""
    is_time: bool = False
    """It takes a duration: 500ms, 2m."""


def lasting(about: str, least: float = 0.1, most: float = bounds.BENCH_SECONDS_MAX) -> Option:
    """An option that takes a duration, in seconds."""
    return Option(about, least, most, is_time=True)


Ints = tuple[int, ...]
"""Whole numbers with commas between them."""
Floats = tuple[float, ...]

Own = Annotated[bool, Option("Start three nodes on this machine, and measure them (the default without --cluster).")]
Keep = Annotated[bool, Option("Do not delete the flows afterwards. They expire after an hour.")]
Seconds = Annotated[float, lasting("How long the measurement lasts.")]
WarmUp = Annotated[float, lasting("How long the load runs before the measurement.", 0)]
Kind = Annotated[FlowKind, Option("Kind of the flows: ipv4, ipv6, or variable (with the name of a backend).")]
Format = Annotated[
    Encoding, Option("Format of the batches: packed, as the Python client's writer sends them, or plain.")
]
Flows = Annotated[int, Option("How many flows the table has.", 1, bounds.BENCH_TABLE_MAX)]
Batch = Annotated[int, Option("Records in each batch.")]
Rate = Annotated[float, Option("Updates per second.", 1, 1e9)]
