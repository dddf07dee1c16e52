"""Runs the molecule scenarios and checks their results: `python -m tests.e2e.hosts.scenarios [NAME ...]`.

The scenarios are in ansible/extensions/molecule. Each has its own hosts and a timeout, so several can run concurrently
(`--jobs`). Molecule only warns about a missing playbook, so its recap is also parsed, and a missing playbook fails the
scenario. The hosts are removed at the end, also after Ctrl-C, and leftover resources count as a failure."""

import argparse
import json
import os
import re
import signal
import subprocess
import sys
import textwrap
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final, NamedTuple

from tests.e2e.hosts import lab, load, packages
from tests.e2e.hosts.names import LabError
from tests.e2e.hosts.tree import SYSTEM_ENV_VAR, SYSTEMS, ensure_tree

ROOT: Final = Path(__file__).resolve().parents[3]
COLLECTION: Final = ROOT / "ansible"
SCENARIO_DIR: Final = COLLECTION / "extensions" / "molecule"
LOG_DIR: Final = ROOT / ".molecule"
TIMEOUT_S: Final = 5400.0
"""`security` and `routed` can take more than 40 minutes on two slow cores."""
POLL_INTERVAL_S: Final = 0.2
FAILURE_LINES_MAX: Final = 60
FAILURE_COLUMNS_MAX: Final = 400
_MISSING_PATTERN: Final = re.compile(r"missing[=: ]+(\d+)", re.IGNORECASE)
_COLOR_PATTERN: Final = re.compile(r"\x1b\[[0-9;]*m")


class ScenarioResult(NamedTuple):
    name: str
    seconds: float
    error: str
    """The reason for the failure, or "" if the scenario passed."""
    load_report: str
    """The one-line report of the scenario's writers, if it has any."""
    failed_task: str
    """The failed task and its output, or "" if the scenario passed or the log shows no failed task."""


def list_scenarios() -> list[str]:
    """Returns the names of all scenarios, with `default` first."""
    scenarios = sorted(path.parent.name for path in SCENARIO_DIR.glob("*/molecule.yml"))
    return sorted(scenarios, key=lambda name: name != "default")


def lab_name(scenario: str) -> str:
    """Returns the name of a scenario's lab, which must match inventory/group_vars/all.yml."""
    return "m" + scenario


def find_run_error(status: int, output: str) -> str:
    """Returns the reason why a finished molecule run counts as failed, or "" if it passed."""
    if status:
        return f"molecule: exit status {status}"
    missing = [int(number) for number in _MISSING_PATTERN.findall(_COLOR_PATTERN.sub("", output))]
    if any(missing):
        return "a playbook in the test sequence is missing"
    if "PLAY RECAP" not in output:
        return "no play was run"
    return ""


def last_failed_task(output: str) -> str:
    """Returns the output of the last failed task."""
    tasks = re.split(r"^(?=TASK \[|PLAY \[|PLAY RECAP)", _COLOR_PATTERN.sub("", output), flags=re.MULTILINE)
    failed = [
        task for task in tasks if re.search(r"^(fatal|failed): ", task, re.MULTILINE) and "...ignoring" not in task
    ]
    lines = failed[-1].strip().splitlines()[:FAILURE_LINES_MAX] if failed else []
    return "\n".join(line[:FAILURE_COLUMNS_MAX] for line in lines)


def wait_for_molecule(process: subprocess.Popen[bytes], timeout_s: float, interrupted: threading.Event) -> str:
    """Waits until molecule exits, or kills it. Returns the reason for killing it, or ""."""
    deadline_s = time.monotonic() + timeout_s
    while process.poll() is None:
        if interrupted.wait(POLL_INTERVAL_S) or time.monotonic() > deadline_s:
            os.killpg(process.pid, signal.SIGKILL)
            process.wait()
            return "interrupted" if interrupted.is_set() else f"timed out after {timeout_s:.0f} s"
    return ""


def run_scenario(
    name: str, molecule: Path, timeout_s: float, interrupted: threading.Event, *, keep: bool
) -> ScenarioResult:
    """Runs one scenario from the creation of its hosts to their removal."""
    if interrupted.is_set():
        return ScenarioResult(name, 0.0, "not started", "", "")
    start = time.monotonic()
    log, report = LOG_DIR / f"{name}.log", LOG_DIR / f"{name}.json"
    report.unlink(missing_ok=True)
    (LOG_DIR / f"{name}-playbooks.log").unlink(missing_ok=True)
    environment = {
        **os.environ,
        "PATH": f"{molecule.parent}:{os.environ.get('PATH', '')}:/usr/sbin:/sbin",
        "PYTHONPATH": str(ROOT),
        "ANSIBLE_FORCE_COLOR": "0",
        "NO_COLOR": "1",
    }
    if keep:  # --destroy=never also skips the first destroy step, which resets the state of an earlier run
        # This run has its own log, because its recap reports the optional playbooks that no scenario has as missing.
        with (LOG_DIR / f"{name}-destroy.log").open("w") as file:
            command = [str(molecule), "destroy", "--scenario-name", name]
            subprocess.run(command, cwd=COLLECTION, env=environment, stdout=file, stderr=file, check=False)
    with log.open("w") as file:
        process = subprocess.Popen(
            [molecule, "test", "--scenario-name", name, "--destroy", "never" if keep else "always"],
            cwd=COLLECTION, env=environment, stdin=subprocess.DEVNULL, stdout=file, stderr=file, start_new_session=True,
        )  # fmt: skip
        error = wait_for_molecule(process, timeout_s, interrupted)
    output = log.read_text()
    error = error or find_run_error(process.returncode, output)
    leftovers = lab.list_resources(lab_name(name))
    if leftovers and not error and not keep:
        error = f"the destroy step left resources behind: {', '.join(leftovers)}"
    if interrupted.is_set() or (leftovers and not (keep and error)):
        lab.remove(lab_name(name))
    load_report = load.format_report(json.loads(report.read_text())) if report.exists() else ""
    if not error:
        return ScenarioResult(name, time.monotonic() - start, "", load_report, "")
    return ScenarioResult(
        name, time.monotonic() - start, f"{error}; see {log.relative_to(ROOT)}", load_report, last_failed_task(output)
    )


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.hosts.scenarios", description=__doc__.partition("\n")[0])
    parser.add_argument("scenario", nargs="*", help=f"one or more of {', '.join(list_scenarios())}; default: all")
    parser.add_argument("--package", type=Path, required=True, help="the .deb to install")
    parser.add_argument("--molecule", type=Path, default=ROOT / ".venv/bin/molecule", help="path of molecule")
    parser.add_argument("--on", choices=list(SYSTEMS), default=next(iter(SYSTEMS)), help="system image of the hosts")
    parser.add_argument("--jobs", type=int, default=1, help="number of concurrent scenarios (default: 1)")
    parser.add_argument("--timeout", type=float, default=TIMEOUT_S, help="timeout per scenario in seconds")
    parser.add_argument("--keep", action="store_true", help="keep the hosts of a failed scenario for debugging")
    arguments = parser.parse_args()
    selected = arguments.scenario or list_scenarios()
    if unknown := set(selected) - set(list_scenarios()):
        parser.error(f"no such scenario: {', '.join(sorted(unknown))}")
    LOG_DIR.mkdir(exist_ok=True)
    os.environ[SYSTEM_ENV_VAR] = arguments.on  # read by all code that creates hosts, including molecule's playbooks
    try:
        ensure_tree()
        packages.use_package(arguments.package)
    except LabError as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    interrupted = threading.Event()  # only the main thread receives signals
    for signum in (signal.SIGINT, signal.SIGTERM):
        signal.signal(signum, lambda *_: interrupted.set())
    with ThreadPoolExecutor(arguments.jobs) as pool:
        outcomes = list(
            pool.map(
                lambda name: _print_result(
                    run_scenario(name, arguments.molecule, arguments.timeout, interrupted, keep=arguments.keep)
                ),
                selected,
            )
        )
    failed = sum(bool(outcome.error) for outcome in outcomes)
    print(f"{len(outcomes) - failed} passed, {failed} failed")
    return 1 if failed else 0


def _print_result(outcome: ScenarioResult) -> ScenarioResult:
    print(f"{outcome.name:15} {outcome.seconds:6.0f} s  {outcome.error or 'passed'}", flush=True)
    if outcome.load_report:
        print(f"{'':15} {outcome.load_report}", flush=True)
    if outcome.failed_task:
        print(textwrap.indent(outcome.failed_task, " " * 16), flush=True)
    return outcome


if __name__ == "__main__":
    sys.exit(main())
