"""The options and output formats that the benchmark scripts share."""

import argparse
import json
import signal
import sys
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import Any

from tests.benchmarks.earlier_commit import build_commit
from tests.compatibility.released import COMMITS, PREVIOUS_RELEASE


def create_parser(description: str, rounds: int | None) -> argparse.ArgumentParser:
    """Returns an argument parser with the options shared by all comparison benchmarks. Without a default for
    `rounds`, the caller defines that option."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # Stop the clusters and remove their data on SIGTERM.
    parser = argparse.ArgumentParser(description=description, formatter_class=argparse.RawDescriptionHelpFormatter)
    if rounds is not None:
        parser.add_argument("--rounds", type=int, default=rounds, help=f"number of runs per system (default: {rounds})")
    parser.add_argument("--json", type=Path, help="also write the results to this file; '-' prints only JSON to stdout")
    return parser


def add_baseline_option(parser: argparse.ArgumentParser, *, is_default: bool = False) -> None:
    """Adds `--baseline`, whose value is the directory of a built source tree."""

    def find_tree(name: str) -> Path:
        return Path(name).resolve() if Path(name, "rocinante").is_dir() else build_commit(COMMITS.get(name, name))

    help_text = "the release, commit or built source tree to compare with (default: %(default)s)"
    parser.add_argument("--baseline", type=find_tree, default=PREVIOUS_RELEASE if is_default else None, help=help_text)


def add_tls_option(parser: argparse.ArgumentParser) -> None:
    parser.add_argument("--tls", action="store_true", help="use TLS in all systems, and tokens in Rocinante")


def comma_separated(kind: type = str) -> Any:
    """Returns an `add_argument` type that parses a comma-separated list."""
    return lambda text: [kind(part) for part in text.split(",")]


def is_json_only(options: argparse.Namespace) -> bool:
    return str(options.json) == "-"


def write_json(options: argparse.Namespace, document: object) -> bool:
    """Writes `document` where `--json` says, if anywhere. Returns whether that is the standard output."""
    text = json.dumps(document, indent=2)
    if is_json_only(options):
        print(text)
    elif options.json:
        options.json.write_text(text + "\n")
    return is_json_only(options)


def format_range(values: Sequence[float], spec: str, unit: str = "") -> str:
    """Formats the median, the minimum and the maximum."""
    return f"{median(values):{spec}}{unit} ({min(values):{spec}} to {max(values):{spec}})"
