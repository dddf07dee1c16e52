"""Runs the suites that a release requires in addition to CI, and prints one result line for each.

Results and logs are kept in .release/. A suite that has passed at the current commit is not repeated, so an interrupted
run continues where it stopped. The exit status is 1 if a suite failed."""

import argparse
import json
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from tests.tools.suites import GATE, OPTIONAL, RELEASE_SUITES, Suite

ROOT: Final = Path(__file__).parents[2]
NEW_SEEDS: Final = 100
"""Number of seeds for each simulator. They are derived from the commit, so that every release tests new ones."""


class SuiteResult(NamedTuple):
    passed: bool
    commit: str
    seconds: int
    command: str


def run_suites(suites: Mapping[str, str], directory: Path, commit: str, *, resume: bool = False) -> bool:
    """Runs the suites that have not passed at `commit`, or with `resume` at any commit. Returns whether all passed."""
    directory.mkdir(exist_ok=True)
    all_passed = True
    for name, template in suites.items():
        record = directory / f"{name}.json"
        log = directory / f"{name}.log"
        result = SuiteResult(**json.loads(record.read_text())) if record.exists() else None
        is_current = result is not None and result.commit == commit and not commit.endswith("-dirty")
        if result is None or not (result.passed and (resume or is_current)):
            record.unlink(missing_ok=True)
            result = _run_suite(template, log, commit)
            record.write_text(json.dumps(result._asdict()))
        line = f"{name:<18} {result.commit} {result.seconds:>5} s  {result.command}"
        print(f"passed  {line}" if result.passed else f"FAILED  {line}  (see {log})", flush=True)
        all_passed &= result.passed
    return all_passed


def _run_suite(template: str, log: Path, commit: str) -> SuiteResult:
    seed = int(commit[:6], 16) * NEW_SEEDS + 1
    command = template.format(seed=seed, last_seed=seed + NEW_SEEDS - 1)
    start_s = time.monotonic()
    with log.open("w") as output:
        status = subprocess.call(["bash", "-c", command], cwd=ROOT, stdout=output, stderr=subprocess.STDOUT)
    return SuiteResult(status == 0, commit, round(time.monotonic() - start_s), command)


def _format_suites(title: str, suites: Mapping[str, Suite]) -> str:
    return f"{title}:\n" + "".join(f"  {name:<18} {suite.subject}\n" for name, suite in suites.items()) + "\n"


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(
        prog=".ci/release",
        description=__doc__,
        epilog=_format_suites("the gate", GATE) + _format_suites("optional suites, to run after changes to", OPTIONAL),
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    parser.add_argument("suites", nargs="*", metavar="SUITE", help="the suites to run (default: the gate)")
    parser.add_argument("--all", action="store_true", help="run the gate and all optional suites, which takes hours")
    parser.add_argument("--resume", action="store_true", help="after a fix, also keep the passes of earlier commits")
    options = parser.parse_args(arguments)
    if unknown := [name for name in options.suites if name not in RELEASE_SUITES]:
        parser.error(f"unknown suite {unknown[0]!r}; choose from {', '.join(RELEASE_SUITES)}")
    if options.all and options.suites:
        parser.error("--all cannot be combined with the names of suites")
    describe = ["git", "describe", "--always", "--dirty", "--abbrev=8", "--exclude=*"]
    commit = subprocess.check_output(describe, cwd=ROOT, text=True).strip()
    selected = options.suites or (RELEASE_SUITES if options.all else GATE)
    names = [needed for name in selected for needed in (*RELEASE_SUITES[name].needs, name)]
    suites = {name: RELEASE_SUITES[name].command for name in names}
    return 0 if run_suites(suites, ROOT / ".release", commit, resume=options.resume) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
