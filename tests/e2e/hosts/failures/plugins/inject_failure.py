"""An Ansible callback plugin that records the task results of a run and makes one task fail.

The plugin writes one line per result to `events.jsonl` in `ROCINANTE_RUN_DIRECTORY`. If that directory contains
`target.json` (a task identity, a host and `after`), the task fails the first time it runs on that host, and the file
`injected` is created. The failure replaces the action's result, so `failed_when`, `ignore_errors` and `rescue` treat it
as a real one. With `after`, the action takes effect before it reports the failure."""

import json
import os
from pathlib import Path
from typing import Any, Final

from ansible.executor.task_executor import TaskExecutor
from ansible.plugins.callback import CallbackBase

MESSAGE: Final = "injected failure"


def task_identity(task: Any) -> dict[str, str]:
    """Returns the identity of a task: its play, its name as written, and its file with the chain of including files."""
    files: list[str] = []
    parent = task
    while parent is not None:
        path = Path(parent.get_path().rpartition(":")[0])
        name = f"{path.parents[1].name}/{path.name}" if path.parent.name == "tasks" else path.name
        if name and name not in files:
            files.append(name)
        parent = parent._parent
    return {"play": str(task.get_play().name), "file": " < ".join(files), "task": str(task.get_ds().get("name"))}


def install_failure_hook(target: dict[str, Any], marker: Path) -> None:
    """Wraps the action of the target task so that it fails. Workers are forked later and inherit the wrapper."""
    original = TaskExecutor._get_action_handler_with_module_context

    def get_handler(executor: Any, *args: Any, **kwargs: Any) -> Any:
        handler, context = original(executor, *args, **kwargs)
        task = executor._task
        if executor._host.name != target["host"] or marker.exists() or task_identity(task) != target["identity"]:
            return handler, context
        marker.touch()
        task.retries = 0  # act as if all retries had failed, without the delays
        run = handler.run

        def fail(*args: Any, **kwargs: Any) -> dict[str, Any]:
            changed = target["after"] and run(*args, **kwargs).get("changed", False)
            return {"failed": True, "changed": changed, "rc": 1, "msg": MESSAGE, "stdout": "", "stderr": MESSAGE}

        handler.run = fail
        return handler, context

    TaskExecutor._get_action_handler_with_module_context = get_handler


class CallbackModule(CallbackBase):  # type: ignore[misc]
    """Records task results and injects the failure described in `target.json`."""

    CALLBACK_VERSION = 2.0
    CALLBACK_TYPE = "aggregate"
    CALLBACK_NAME = "inject_failure"
    CALLBACK_NEEDS_ENABLED = False

    def __init__(self) -> None:
        super().__init__()
        self._directory = Path(os.environ["ROCINANTE_RUN_DIRECTORY"])
        self._identities: dict[str, dict[str, str]] = {}
        if (target := self._directory / "target.json").exists():
            install_failure_hook(json.loads(target.read_text()), self._directory / "injected")

    def v2_runner_on_start(self, host: Any, task: Any) -> None:
        self._identities[task._uuid] = task_identity(task)

    def v2_runner_on_ok(self, result: Any) -> None:
        self._record(result, "changed" if result.is_changed() else "ok")

    def v2_runner_on_failed(self, result: Any, ignore_errors: bool = False) -> None:
        self._record(result, "ignored" if ignore_errors else "failed")

    def v2_runner_on_unreachable(self, result: Any) -> None:
        self._record(result, "failed")

    def _record(self, result: Any, status: str) -> None:
        event = {
            "identity": self._identities[result.task._uuid],
            "action": result.task.action.rpartition(".")[2],
            "host": result.host.name,
            "status": status,
            "message": str(result.result.get("msg", "")),
        }
        with (self._directory / "events.jsonl").open("a") as events:
            events.write(json.dumps(event) + "\n")
