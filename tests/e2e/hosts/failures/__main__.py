"""Makes each state-changing task of a playbook fail once and checks the cluster: `python -m tests.e2e.hosts.failures`.

A run without failures identifies the tasks that make changes. Each of them becomes a test case. After the failed run,
either every node accepts a write and has all acknowledged data, or the last message reports what is down and gives a
command that repairs it. From that state, a second run must complete the operation, and all nodes must recover from a
reboot of all hosts."""

import argparse
import json
import random
import re
import shutil
import signal
import sys
import time
from collections import Counter
from itertools import cycle, islice
from pathlib import Path
from typing import Any, Final

from tests.e2e.hosts import lab, packages
from tests.e2e.hosts.failures.cluster import DATACENTER, NODES, SPARE_HOST, InvariantViolation, LabCluster
from tests.e2e.hosts.failures.operations import OPERATIONS
from tests.e2e.hosts.failures.runs import FailureCase, TaskId
from tests.e2e.hosts.failures.trial import BLANK_CHECKPOINT, CaseRunner
from tests.e2e.hosts.names import LabError
from tests.e2e.hosts.scenarios import LOG_DIR

LAB_NAME: Final = "failures"
FAILURE_LOG_DIR: Final = LOG_DIR / "failures"


class PlaybookResults:
    """The test cases of one playbook and their results, saved after each change so that a run can be resumed."""

    def __init__(self, playbook: str, resume: bool) -> None:
        self.logs = FAILURE_LOG_DIR / playbook
        if not resume:
            shutil.rmtree(self.logs, ignore_errors=True)
        self.logs.mkdir(parents=True, exist_ok=True)
        self._file = self.logs / "results.json"
        self.rows: list[dict[str, Any]] = json.loads(self._file.read_text()) if self._file.exists() else []

    def save(self) -> None:
        temp_path = self._file.with_suffix(".part")
        temp_path.write_text(json.dumps(self.rows, indent=1))
        temp_path.replace(self._file)


def distribute_sample(playbooks: list[str], size: int, seed: int) -> dict[str, int]:
    """Returns how many of `size` cases each playbook gets. One without a case is omitted, and costs no run."""
    shuffled = random.Random(seed).sample(playbooks, len(playbooks))
    return Counter(islice(cycle(shuffled), size))


def run_playbook_cases(
    cluster: LabCluster, playbook: str, arguments: argparse.Namespace, cases_max: int | None
) -> list[tuple[bool, str]]:
    """Runs the selected cases that have not passed yet, and returns (passed, table row) for each selected case."""
    results = PlaybookResults(playbook, arguments.resume)
    trial = CaseRunner(cluster, OPERATIONS[playbook], results.logs)
    if not results.rows:
        try:
            results.rows = [{"task": case.task, "host": case.host} for case in trial.discover_cases()]
        except InvariantViolation as error:
            print(line := f"FAILED  {playbook}: {error}", flush=True)
            return [(False, line)]
        results.save()
        print(f"{playbook}: {len(results.rows)} state-changing tasks", flush=True)
    timing = "after" if arguments.after else "before"
    table = []
    numbers = [n for n, row in enumerate(results.rows, 1) if arguments.task.search(str(TaskId(*row["task"])))]
    random.Random(f"{arguments.seed} {playbook}").shuffle(numbers)
    for number in sorted(numbers[:cases_max]):
        row = results.rows[number - 1]
        case = FailureCase(TaskId(*row["task"]), row["host"], arguments.after)
        is_pending = not row.get(timing, {}).get("passed")
        if is_pending:
            start = time.monotonic()
            try:
                passed, outcome = True, trial.run(case, f"{number}-{timing}")
            except (InvariantViolation, LabError) as error:
                passed, outcome = False, str(error)
            row[timing] = {"passed": passed, "outcome": outcome, "seconds": round(time.monotonic() - start)}
            results.save()
        result = row[timing]
        verdict = "passed" if result["passed"] else "FAILED"
        line = (
            f"{verdict}  {playbook:8} {number:2} {case.host} {result['seconds']:4} s  "
            f"{case.task!s:80}  {result['outcome']}"
        )
        table.append((result["passed"], line))
        if is_pending:
            print(line, flush=True)
    return table


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.e2e.hosts.failures", description=__doc__)
    parser.add_argument("playbook", nargs="*", help=f"one or more of {', '.join(OPERATIONS)}; default: all")
    parser.add_argument("--package", type=Path, required=True, help="the .deb to install")
    parser.add_argument("--task", type=re.compile, default="", help="only tasks that match this regular expression")
    parser.add_argument("--after", action="store_true", help="let each task take effect before it fails")
    parser.add_argument("--resume", action="store_true", help="reuse the last run's cases and skip those that passed")
    parser.add_argument("--sample", type=int, metavar="N", help="run only N random cases, spread over the playbooks")
    parser.add_argument("--seed", type=int, default=int(time.time()), help="selects the sample; default: the time")
    arguments = parser.parse_args()
    if arguments.sample is not None and arguments.sample < 1:
        parser.error("--sample must be at least 1")
    if unknown := set(arguments.playbook) - set(OPERATIONS):
        parser.error(f"no such playbook: {', '.join(sorted(unknown))}")
    playbooks: dict[str, int | None] = dict.fromkeys(arguments.playbook or OPERATIONS)
    if arguments.sample:
        print(f"sample: --sample {arguments.sample} --seed {arguments.seed}", flush=True)
        playbooks = {**distribute_sample(list(playbooks), arguments.sample, arguments.seed)}
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # exit through the cleanup that removes the lab
    try:
        packages.use_package(arguments.package)
        if "upgrade" in playbooks:
            packages.build_previous()
        with lab.Lab(LAB_NAME, {DATACENTER: [*NODES, SPARE_HOST]}, data_disks=True) as hosts:
            cluster = LabCluster(hosts)
            cluster.save(BLANK_CHECKPOINT)
            table = [
                row
                for playbook, cases_max in playbooks.items()
                for row in run_playbook_cases(cluster, playbook, arguments, cases_max)
            ]
    except LabError as error:
        print(f"error: {error}", file=sys.stderr)
        return 1
    failed = sum(not passed for passed, _ in table)
    print("", *(line for _, line in table), sep="\n")
    print(f"{len(table) - failed} passed, {failed} failed; logs are in {FAILURE_LOG_DIR}")
    return 1 if failed or not table else 0


if __name__ == "__main__":
    sys.exit(main())
