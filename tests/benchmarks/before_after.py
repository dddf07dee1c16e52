"""Runs a `rocinante bench` command alternately in a baseline and in this checkout, and compares its results.

python -m tests.benchmarks.before_after --rounds 5 stick --entries 100000"""

import argparse
import json
import subprocess
import sys
from collections import defaultdict
from collections.abc import Iterator
from typing import Any

from tests.benchmarks.command_line import add_baseline_option, create_parser, format_range, write_json
from tests.support.tools import ROOT


def find_numbers(value: Any, path: str = "") -> Iterator[tuple[str, float]]:
    """Yields the positive numbers of a JSON document with their paths. Of its lists, only the stages count."""
    if isinstance(value, dict):
        for name, item in value.items():
            yield from find_numbers(dict(enumerate(item)) if name == "stages" else item, f"{path}.{name}".lstrip("."))
    elif type(value) in (int, float) and value > 0:
        yield path, value


def main() -> None:
    parser = create_parser(__doc__, 3)
    add_baseline_option(parser, is_default=True)
    parser.add_argument("command", nargs=argparse.REMAINDER, help="a subcommand of `rocinante bench`, with its options")
    options = parser.parse_args()
    command = [sys.executable, "-m", "rocinante", "bench", *options.command, "-o", "json"]
    results: dict[str, tuple[list[float], list[float]]] = defaultdict(lambda: ([], []))
    for number in range(options.rounds):
        for side in (number % 2, 1 - number % 2):
            output = subprocess.check_output(command, cwd=ROOT if side else options.baseline)
            for name, value in find_numbers(json.loads(output)):
                results[name][side].append(value)
    if not write_json(options, results):
        print("| Result | Baseline | This checkout | Ratio |\n| --- | --- | --- | --- |")
        for name, (before, after) in results.items():
            if len(before) == len(after) and before != after:
                ratios = [new / old for old, new in zip(before, after, strict=True)]
                cells = (name, format_range(before, ",.7g"), format_range(after, ",.7g"), format_range(ratios, ".2f"))
                print(f"| {' | '.join(cells)} |")


if __name__ == "__main__":
    main()
