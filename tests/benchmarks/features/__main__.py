"""Times every feature through each interface, here and in a baseline: `python -m tests.benchmarks.features`.

Each side uses its own client, command and nodes, with TLS and tokens. The sides take turns, and results are checked.
The table has the medians of this checkout, each with the median of its ratios to the baseline, and the worst row first.
A pattern selects the rows whose name it matches, for example `^keys`, or `list.*rest.*large`."""

import multiprocessing
import os
import re
import sys
from collections.abc import Sequence
from contextlib import ExitStack
from itertools import groupby
from pathlib import Path
from statistics import median
from typing import Final
from unittest.mock import patch

from tests.benchmarks.command_line import add_baseline_option, create_parser, write_json
from tests.benchmarks.features.nodes import Nodes
from tests.benchmarks.features.rows import ROWS, Cost, serve_rows
from tests.support.tools import ROOT

_TITLES: Final = ("wall ms", "client CPU ms", "nodes CPU ms")
_HANG_S: Final = 300
_SIGNIFICANT_SHARE: Final = 0.1
"""A CPU time ranks a row only if it is at least this share of the wall time."""


class Side:
    """The nodes of one source tree, and a process that imports its client."""

    def __init__(self, stack: ExitStack, tree: Path, group: str) -> None:
        self._nodes = Nodes(stack, tree, group)
        path = self._nodes.testbed_arguments[0]
        (path / "rocinante").symlink_to(tree / "rocinante")  # the tree's own `tests` must not be imported
        self._client, parent = multiprocessing.Pipe()
        process = multiprocessing.get_context("spawn").Process(target=serve_rows, args=(parent,))
        with (
            parent,
            patch.dict(os.environ, PYTHONPATH=str(path), PYTHONSAFEPATH="1"),
            patch.object(sys, "path", [str(path), *sys.path]),
        ):
            process.start()
        stack.callback(process.kill)
        self._client.send(self._nodes.testbed_arguments)

    def measure(self, name: str) -> Cost:
        """Raises RuntimeError if the row fails."""
        self._client.send(name)
        while self._client.poll(_HANG_S):
            if isinstance(message := self._client.recv(), Cost):
                return message
            if isinstance(message, str):
                raise RuntimeError(message)  # noqa: TRY004
            self._client.send(getattr(self._nodes, message[0])(**message[1]))
        raise SystemExit(f"{name} has no result after {_HANG_S} s")


def summarize(name: str, before: Sequence[Cost], after: Sequence[Cost]) -> tuple[float, str]:
    """Returns the worst ratio of a row, and its line of the table."""
    times_s = [median(column) for column in zip(*after, strict=True)]
    ratios = [median(new[i] / max(old[i], 1e-6) for old, new in zip(before, after, strict=True)) for i in range(3)]
    columns = list(zip(times_s, ratios, strict=True))
    worst = max(ratio for time_s, ratio in columns if time_s >= _SIGNIFICANT_SHARE * times_s[0])
    return worst, f"{name:<62}" + "".join(f"{1000 * time_s:>12,.1f}{ratio:>6.2f} ×" for time_s, ratio in columns)


def main() -> int:
    parser = create_parser(__doc__, 2)
    parser.add_argument("patterns", nargs="*", metavar="PATTERN", type=re.compile, default=[re.compile("")])
    add_baseline_option(parser, is_default=True)
    options = parser.parse_args()
    names = [name for name in ROWS if any(pattern.search(name) for pattern in options.patterns)]
    if not names or options.rounds < 1:
        parser.error(
            "nothing to measure: --rounds must be positive, and a pattern must match one of\n" + "\n".join(ROWS)
        )
    results = {}
    for group, rows in groupby(names, lambda name: name.partition(":")[0]):
        with ExitStack() as stack:
            sides = [Side(stack, tree, group) for tree in (options.baseline, ROOT)]
            for name in rows:
                costs: tuple[list[Cost], list[Cost]] = [], []
                try:
                    for number in range(options.rounds):
                        for side in (number % 2, 1 - number % 2):
                            costs[side].append(sides[side].measure(name))
                except RuntimeError as error:
                    print(f"{name} failed in {'this checkout' if side else 'the baseline'}: {error}", file=sys.stderr)
                else:
                    results[name] = costs
                    print(summarize(name, *costs)[1], file=sys.stderr, flush=True)
    if not write_json(options, results):
        lines = sorted((summarize(name, *costs) for name, costs in results.items()), reverse=True)
        print(" " * 62 + "".join(f"{title:>20}" for title in _TITLES), *(line for _, line in lines), sep="\n")
    return int(len(results) < len(names))


if __name__ == "__main__":
    sys.exit(main())
