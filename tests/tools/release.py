"""Runs the suites that a release requires in addition to CI, and prints one result line for each.

Results and logs are kept in .release/. A suite that has passed at the current commit is not repeated, so an interrupted
run continues where it stopped. The exit status is 1 if a suite failed."""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

ROOT: Final = Path(__file__).parents[2]
NEW_SEEDS: Final = 100
"""Number of seeds for each simulator. They are derived from the commit, so that every release tests new ones."""
SUITES: Final = {
    "harness-types": "make harness-types",
    "conformance": "make conformance",
    "sanitize": "make sanitize",
    "simulate": "make simulate SEEDS={seed}-{last_seed}",
    "fuzz": "make fuzz SECONDS=5 SEED={seed}",
    "chaos": "make chaos",
    "faults": "make faults ARGS='--seed {seed}'",
    "syscall-faults": "make syscall-faults SEED={seed}",
    "partitions": "make partitions",
    "soak": "make soak",
    "gateways": "make gateways",
    "ipvs": "make ipvs",
    "operations": "make operations ARGS='--minutes 5 --seeds {seed}-{last_seed}'",
    "etcd-alike": "make etcd-alike SEEDS={seed}-{last_seed}",
    "etcd-clients": "make etcd-clients",
    "patroni": "make patroni",
    "go-client": "make go-client",
    "bench-test": "make bench-test",
    "wheel-test": "make wheel-test",
    "lower-bounds": "make lower-bounds",
    "systemd-test": "make systemd-test",
    "distributions": "make distributions",
    "previous-tests": "make previous-tests",
    "collection-test": "make collection-test",
    "molecule": "make molecule",
    "failure-test": "make failure-test ARGS='--sample 2 --seed {seed}'",
    "image": "make image ARGS='--base debootstrap'",
    "installed": "make installed",
    "containers": "make containers",
    "kubernetes": "make kubernetes",
}
"""The shell command of each suite, in order. The last three need the result of `image`."""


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
        line = f"{name:<16} {result.commit} {result.seconds:>5} s  {result.command}"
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


def main(arguments: Sequence[str]) -> int:
    parser = argparse.ArgumentParser(prog=".ci/release", description=__doc__)
    parser.add_argument("suites", nargs="*", metavar="SUITE", help=f"default: all of {', '.join(SUITES)}")
    parser.add_argument("--resume", action="store_true", help="after a fix, also keep the passes of earlier commits")
    options = parser.parse_args(arguments)
    if unknown := [name for name in options.suites if name not in SUITES]:
        parser.error(f"unknown suite {unknown[0]!r}; choose from {', '.join(SUITES)}")
    describe = ["git", "describe", "--always", "--dirty", "--abbrev=8", "--exclude=*"]
    commit = subprocess.check_output(describe, cwd=ROOT, text=True).strip()
    suites = {name: SUITES[name] for name in options.suites or SUITES}
    return 0 if run_suites(suites, ROOT / ".release", commit, resume=options.resume) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
