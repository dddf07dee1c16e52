"""Runs `ansible-playbook` with the failure injection plugin and derives test cases from the recorded events."""

import json
import os
import shutil
import signal
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from tests.e2e.hosts.names import LabError

PLUGIN_DIR: Final = Path(__file__).with_name("plugins")
RUN_TIMEOUT_S: Final = 900.0
_IN_MEMORY_ACTIONS: Final = frozenset({"add_host", "group_by", "set_fact"})
"""Actions that may report a change but modify only Ansible's in-memory variables."""


class TaskId(NamedTuple):
    """The identity of an Ansible task, independent of line numbers."""

    play: str
    file: str
    task: str

    def __str__(self) -> str:
        return f"{self.file.partition(' < ')[0]}: {self.task}"


class FailureCase(NamedTuple):
    """A test case in which one task fails on one host."""

    task: TaskId
    host: str
    after: bool = False
    """Whether the task takes effect before it fails."""


class TaskEvent(NamedTuple):
    """The result of a task on a host."""

    task: TaskId
    action: str
    host: str
    status: str
    """One of ok, changed, ignored or failed."""
    message: str


class PlaybookRun(NamedTuple):
    """The exit status and task results of a finished playbook run."""

    status: int
    events: list[TaskEvent]
    injected: bool

    @property
    def last_message(self) -> str:
        """The message of the last failed task, on one line."""
        failures = [event.message for event in self.events if event.status == "failed"]
        return " ".join(failures[-1].split()) if failures else ""

    def cases(self) -> list[FailureCase]:
        """Returns a test case for each task that made a change, in execution order.

        A task that changed several hosts fails on the second one, so that the hosts end up in different states."""
        changed: dict[TaskId, list[str]] = {}
        for event in self.events:
            if event.status == "changed" and event.action not in _IN_MEMORY_ACTIONS:
                changed.setdefault(event.task, []).append(event.host)
        return [FailureCase(task, sorted(set(hosts))[:2][-1]) for task, hosts in changed.items()]


def run_with_injection(
    command: Sequence[str], cwd: Path, environment: Mapping[str, str], directory: Path, case: FailureCase | None = None
) -> PlaybookRun:
    """Runs a command that invokes Ansible, and saves its output and events in `directory`. Raises LabError on
    timeout."""
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir(parents=True)
    if case is not None:
        target = {"identity": case.task._asdict(), "host": case.host, "after": case.after}
        (directory / "target.json").write_text(json.dumps(target))
    plugins = os.pathsep.join(filter(None, [str(PLUGIN_DIR), environment.get("ANSIBLE_CALLBACK_PLUGINS")]))
    variables = {**environment, "ANSIBLE_CALLBACK_PLUGINS": plugins, "ROCINANTE_RUN_DIRECTORY": str(directory)}
    with (directory / "output.log").open("w") as log:
        process = subprocess.Popen(
            command, cwd=cwd, env=variables, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True
        )
        try:
            status = process.wait(RUN_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            raise LabError(f"the run did not finish within {RUN_TIMEOUT_S:.0f} s; see {log.name}") from None
        finally:
            if process.poll() is None:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()
    file = directory / "events.jsonl"
    records = [json.loads(line) for line in file.read_text().splitlines()] if file.exists() else []
    events = [TaskEvent(TaskId(**record.pop("identity")), **record) for record in records]
    return PlaybookRun(status, events, (directory / "injected").exists())
