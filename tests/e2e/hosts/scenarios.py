"""Runs the molecule scenarios and checks their results: `python -m tests.e2e.hosts.scenarios [NAME ...]`.

The scenarios are in ansible/extensions/molecule. Each has its own hosts and a timeout, so several can run concurrently
(`--jobs`). Molecule only warns about a missing playbook, so its recap is also parsed, and a missing playbook fails the
scenario. The hosts are always removed at the end, and leftover resources count as a failure.

`together` combines default and upgrade in one lab, for when there is no time to run all scenarios. It runs only if it
is named explicitly."""

from __future__ import annotations

import argparse
import json
import os
import re
import signal
import subprocess
import sys
import textwrap
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, NamedTuple

from tests.e2e.hosts import lab, load, packages
from tests.e2e.hosts.names import LabError
from tests.e2e.hosts.tree import SYSTEMS, VARIABLE, tree

ROOT: Final = Path(__file__).resolve().parents[3]
COLLECTION: Final = ROOT / "ansible"
SCENARIOS: Final = COLLECTION / "extensions" / "molecule"
LOGS: Final = ROOT / ".molecule"
TIMEOUT_S: Final = 1500.0
TOGETHER: Final = "together"
FAILURE_LINES_MAX: Final = 60
FAILURE_COLUMNS_MAX: Final = 400
_MISSING: Final = re.compile(r"missing[=: ]+(\d+)", re.IGNORECASE)
_COLOR: Final = re.compile(r"\x1b\[[0-9;]*m")


class Outcome(NamedTuple):
    name: str
    seconds: float
    problem: str
    """The reason for the failure, or "" if the scenario passed."""
    seen: str
    """The one-line report of the scenario's writers, if it has any."""
    log: str
    """The failed task and its output, or "" if the scenario passed or the log shows no failed task."""


def names() -> list[str]:
    """Returns the names of all scenarios, with `default` first."""
    found = sorted(path.parent.name for path in SCENARIOS.glob("*/molecule.yml"))
    return sorted(found, key=lambda name: name != "default")


def lab_name(scenario: str) -> str:
    """Returns the name of a scenario's lab, which must match inventory/group_vars/all.yml."""
    return "m" + scenario


def problem_of(status: int, output: str) -> str:
    """Returns the reason why a finished molecule run counts as failed, or "" if it passed."""
    if status:
        return f"molecule: exit status {status}"
    missing = [int(number) for number in _MISSING.findall(_COLOR.sub("", output))]
    if any(missing):
        return "a playbook in the test sequence is missing"
    if "PLAY RECAP" not in output:
        return "no play was run"
    return ""


def failure_of(output: str) -> str:
    """Returns the output of the last failed task."""
    tasks = re.split(r"^(?=TASK \[|PLAY \[|PLAY RECAP)", _COLOR.sub("", output), flags=re.MULTILINE)
    failed = [
        task for task in tasks if re.search(r"^(fatal|failed): ", task, re.MULTILINE) and "...ignoring" not in task
    ]
    lines = failed[-1].strip().splitlines()[:FAILURE_LINES_MAX] if failed else []
    return "\n".join(line[:FAILURE_COLUMNS_MAX] for line in lines)


def run(name: str, molecule: Path, timeout_s: float) -> Outcome:
    """Runs one scenario from the creation of its hosts to their removal."""
    began = time.monotonic()
    log, report = LOGS / f"{name}.log", LOGS / f"{name}.json"
    report.unlink(missing_ok=True)
    environment = {
        **os.environ,
        "PATH": f"{molecule.parent}:{os.environ.get('PATH', '')}:/usr/sbin:/sbin",
        "PYTHONPATH": str(ROOT),
        "ANSIBLE_FORCE_COLOR": "0",
        "NO_COLOR": "1",
    }
    problem = ""
    with log.open("w") as file:
        process = subprocess.Popen(
            [molecule, "test", "--scenario-name", name],
            cwd=COLLECTION, env=environment, stdin=subprocess.DEVNULL, stdout=file, stderr=file, start_new_session=True,
        )  # fmt: skip
        try:
            status = process.wait(timeout_s)
        except subprocess.TimeoutExpired:
            problem = f"timed out after {timeout_s:.0f} s"
            os.killpg(process.pid, signal.SIGKILL)
            status = process.wait()
        except BaseException:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            lab.remove(lab_name(name))
            raise
    output = log.read_text()
    problem = problem or problem_of(status, output)
    left = lab.leftovers(lab_name(name))
    if left and not problem:
        problem = f"the destroy step left resources behind: {', '.join(left)}"
    if left:
        lab.remove(lab_name(name))
    seen = load.in_words(json.loads(report.read_text())) if report.exists() else ""
    if not problem:
        return Outcome(name, time.monotonic() - began, "", seen, "")
    return Outcome(name, time.monotonic() - began, f"{problem}; see {log.relative_to(ROOT)}", seen, failure_of(output))


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.hosts.scenarios", description=__doc__.partition("\n")[0])
    parser.add_argument("scenario", nargs="*", help=f"one or more of {', '.join(names())}; default: all except {TOGETHER}")
    parser.add_argument("--package", type=Path, required=True, help="the .deb to install")
    parser.add_argument("--molecule", type=Path, default=ROOT / ".venv/bin/molecule", help="path of molecule")
    parser.add_argument("--on", choices=list(SYSTEMS), default=next(iter(SYSTEMS)), help="system image of the hosts")
    parser.add_argument("--jobs", type=int, default=1, help="number of concurrent scenarios (default: 1)")
    parser.add_argument("--timeout", type=float, default=TIMEOUT_S, help="timeout per scenario in seconds")
    arguments = parser.parse_args()
    wanted = arguments.scenario or [name for name in names() if name != TOGETHER]
    if unknown := set(wanted) - set(names()):
        parser.error(f"no such scenario: {', '.join(sorted(unknown))}")
    LOGS.mkdir(exist_ok=True)
    os.environ[VARIABLE] = arguments.on  # read by all code that creates hosts, including molecule's playbooks
    try:
        tree()
        packages.make(arguments.package)
    except LabError as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    with ThreadPoolExecutor(arguments.jobs) as pool:
        outcomes = list(pool.map(lambda name: _say(run(name, arguments.molecule, arguments.timeout)), wanted))
    failed = sum(bool(outcome.problem) for outcome in outcomes)
    print(f"{len(outcomes) - failed} passed, {failed} failed")
    return 1 if failed else 0


def _say(outcome: Outcome) -> Outcome:
    print(f"{outcome.name:15} {outcome.seconds:6.0f} s  {outcome.problem or 'passed'}", flush=True)
    if outcome.seen:
        print(f"{'':15} {outcome.seen}", flush=True)
    if outcome.log:
        print(textwrap.indent(outcome.log, " " * 16), flush=True)
    return outcome


if __name__ == "__main__":
    sys.exit(main())
