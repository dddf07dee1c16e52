"""Mutates the lines of rocinante/ that differ from a commit, and lists the mutants that no test detects.

It works in a copy of the repository, so the working tree never contains a mutant. Exits with status 1 if a mutant
survives, and with status 2 if the tests fail without a mutant."""

import argparse
import difflib
import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator, Sequence
from importlib.util import cache_from_source
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from cosmic_ray.ast import ast_nodes, get_ast
from cosmic_ray.mutating import mutate_code
from cosmic_ray.testing import run_tests
from cosmic_ray.work_item import TestOutcome

from tests.mutation.operators import OPERATORS
from tests.support.outdated_modules import find_outdated_modules

_SOURCES: Final = ("rocinante/*.py", ":!rocinante/pb")
_HUNK_PATTERN: Final = re.compile(r"^@@ \S+ \+(\d+)(?:,(\d+))? @@", re.MULTILINE)
_TIMEOUT_MARGIN_S: Final = 10
"""A mutant counts as a hang, and thus as detected, after this time plus three times that of the unmodified tests."""
_MEMORY_MIB_MAX: Final = 16_384


def _git(*arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], text=True)


def copy_repository(destination: Path) -> None:
    """Copies the working tree, with its new files and compiled modules, and stages them for `git diff`."""
    _git("clone", "--quiet", "--shared", "--no-checkout", ".", str(destination))
    names = _git("ls-files", "-z", "--cached", "--others", "--exclude-standard").split("\0")
    for path in filter(Path.is_file, [*map(Path, names), *Path("rocinante").rglob("*.so")]):
        (destination / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(path, destination / path)
    _git("-C", str(destination), "add", "--all")


def find_changed_lines(base: str, path: Path) -> set[int]:
    hunks = _HUNK_PATTERN.findall(_git("diff", "--unified=0", base, "--", str(path)))
    return {line for start, count in hunks for line in range(int(start), int(start) + int(count or 1))}


def find_unit_tests(path: Path) -> Path:
    """Returns the directory of tests/unit that corresponds to the innermost package of a source file."""
    return next(filter(Path.is_dir, ("tests/unit" / package for package in Path(*path.parts[1:]).parents)))


def generate_mutants(source: str, lines: set[int]) -> Iterator[tuple[int, str]]:
    """Yields the line number and the mutated source of each mutation that touches one of the lines."""
    nodes = list(ast_nodes(get_ast(source)))
    for operator in OPERATORS:
        positions = (position for node in nodes for position in operator.mutation_positions(node))
        for occurrence, ((first, _), (last, _)) in enumerate(positions):
            if not lines.isdisjoint(range(first, last + 1)):
                yield first, mutate_code(source, operator, occurrence)


def _write_source(path: Path, source: str) -> None:
    path.write_text(source)
    Path(cache_from_source(str(path))).unlink(missing_ok=True)  # it may have the same size and time
    for outdated in find_outdated_modules(Path.cwd()):  # the mutant then runs interpreted
        outdated.unlink()


def report_survivors(path: Path, mutants: Sequence[tuple[int, str]], tests: Sequence[str]) -> int:
    """Prints the mutants of a file that pass the tests, and returns their number."""
    command = shlex.join([sys.executable, "-m", "pytest", "-qx", "--assert=plain", "--failed-first", *tests])
    print(f"{path}: {len(mutants)} mutants against {shlex.join(tests)}", flush=True)
    started_s = time.monotonic()
    outcome, output = run_tests(command, None, _MEMORY_MIB_MAX)
    if outcome is not TestOutcome.SURVIVED:
        print(f"{output}\nThe tests fail without a mutant.")
        sys.exit(2)
    timeout_s = _TIMEOUT_MARGIN_S + 3 * (time.monotonic() - started_s)
    source, survivors = path.read_text(), 0
    for line, mutated in mutants:
        _write_source(path, mutated)
        if run_tests(command, timeout_s, _MEMORY_MIB_MAX)[0] is not TestOutcome.KILLED:
            survivors += 1
            _, _, _, *changes = difflib.unified_diff(source.splitlines(), mutated.splitlines(), n=0)
            print(f"{path}:{line}: survived", *changes, sep="\n  ", flush=True)
    _write_source(path, source)
    return survivors


def main() -> int:
    parser = argparse.ArgumentParser(prog="make mutate", description=__doc__)
    parser.add_argument("base", help="the commit to compare the working tree with")
    parser.add_argument(
        "tests", nargs=argparse.REMAINDER, help="arguments of pytest (default: the package's unit tests)"
    )
    options = parser.parse_args()
    base = _git("rev-parse", "--verify", f"{options.base}^{{commit}}").strip()
    total = survivors = 0
    with TemporaryDirectory() as directory:
        copy_repository(Path(directory))
        os.chdir(directory)
        os.environ["PYTHONPATH"] = directory  # so that the processes that tests start import the mutant too
        for path in map(Path, _git("diff", "--name-only", "--diff-filter=d", base, "--", *_SOURCES).splitlines()):
            if mutants := sorted(generate_mutants(path.read_text(), find_changed_lines(base, path))):
                total += len(mutants)
                survivors += report_survivors(path, mutants, options.tests or [str(find_unit_tests(path))])
    print(f"{survivors} of {total} mutants survived")
    return 1 if survivors else 0


if __name__ == "__main__":
    sys.exit(main())
