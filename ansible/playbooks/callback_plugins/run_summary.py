"""Prints a summary after the recap of each playbook of this collection, also if it fails.

Ansible loads this plugin because it is next to the playbooks. It only adds to the output. The playbooks provide its
texts as facts: `facts_summary` from inventory.yml, `facts_down` from the facts role, and `facts_next_step` and
`facts_access` from any task. It also repeats each message of a `debug` task that begins with `WARNING:`.
"""

from collections.abc import Iterable
from pathlib import Path
from typing import Any, Final

import ansible.constants
import ansible.context
from ansible.plugins.callback import CallbackBase

DOCUMENTATION = """
name: run_summary
type: aggregate
short_description: Ends a run with what it changed, what it left out, and what to run next
description: [Loaded automatically by the playbooks of the collection.]
"""
PLAYBOOKS: Final = Path(__file__).resolve().parents[1]
CONTROL_MACHINE: Final = "the control machine"
WARNING: Final = "WARNING:"


def list_warnings(values: dict[str, Any]) -> Iterable[str]:
    """Yields the warnings of a task's result, including those of its loop."""
    for item in (values, *values.get("results", ())):
        messages = item.get("msg") if isinstance(item, dict) else None
        for message in messages if isinstance(messages, list) else [messages]:
            if isinstance(message, str) and message.startswith(WARNING):
                yield " ".join(message.split())


def group_by_tasks(tasks: dict[str, list[str]]) -> Iterable[tuple[str, list[str]]]:
    """Yields each distinct list of tasks, after the names of the hosts that have it."""
    hosts: dict[tuple[str, ...], list[str]] = {}
    for host, names in sorted(tasks.items()):
        hosts.setdefault(tuple(dict.fromkeys(names)), []).append(host)
    return ((", ".join(group), list(names)) for names, group in hosts.items())


class CallbackModule(CallbackBase):  # type: ignore[misc]
    """Collects the results of the collection's plays, and ignores those of other plays in the same run."""

    CALLBACK_VERSION = 2.0
    CALLBACK_TYPE = "aggregate"
    CALLBACK_NAME = "run_summary"
    CALLBACK_NEEDS_ENABLED = False

    def __init__(self) -> None:
        super().__init__()
        # Text would corrupt output that a program parses.
        self.disabled = "json" in ansible.constants.DEFAULT_STDOUT_CALLBACK
        self._start("")

    def _start(self, playbook: str) -> None:
        self._playbook = playbook
        self._in_collection = False
        self._has_played = False
        self._changes: dict[str, list[str]] = {}
        self._unconfirmed: dict[str, list[str]] = {}
        self._last_failures: dict[str, str] = {}
        self._summaries: list[dict[str, Any]] = []
        self._down: set[str] = set()
        self._next_steps: list[str] = []
        self._warnings: list[str] = []
        self._access: dict[str, str] = {}

    def v2_playbook_on_start(self, playbook: Any) -> None:
        self._start(Path(playbook._file_name).name)

    def v2_playbook_on_play_start(self, play: Any) -> None:
        self._in_collection = Path(play.get_path().rpartition(":")[0]).resolve().parent == PLAYBOOKS
        self._has_played |= self._in_collection

    def _record_change(self, result: Any, suffix: str = "") -> None:
        host, task, values = result.host.name, result.task, result.result
        if self._in_collection and values.get("changed"):
            target = CONTROL_MACHINE if task.delegate_to == "localhost" else task.delegate_to or host
            self._changes.setdefault(target, []).append(task.name + suffix)

    def v2_runner_item_on_ok(self, result: Any) -> None:
        self._record_change(result)

    def v2_runner_on_ok(self, result: Any) -> None:
        if not self._in_collection:
            return
        task, values = result.task, result.result
        if not task.loop:  # each item may be delegated to another host
            self._record_change(result)
        self._warnings += list_warnings(values)
        facts = values.get("ansible_facts", {})
        self._down.update(facts.get("facts_down", []))
        self._access = facts.get("facts_access", {}) | self._access
        if "facts_summary" in facts:
            self._summaries.append(facts["facts_summary"])
        if facts.get("facts_next_step"):
            self._next_steps.append(facts["facts_next_step"])

    def v2_runner_item_on_failed(self, result: Any) -> None:
        self._record_change(result, " (failed)")

    def v2_runner_on_failed(self, result: Any, ignore_errors: bool = False) -> None:
        host, task = result.host.name, result.task
        if not task.loop:
            self._record_change(result, " (failed)")
        if not ignore_errors:
            self._last_failures[host] = task.name

    def v2_runner_on_unreachable(self, result: Any) -> None:
        host, task = result.host.name, result.task
        if not task.ignore_unreachable:
            self._unconfirmed[task.delegate_to or host] = [task.name]  # the connection may have ended after its start
            self._last_failures[host] = "the host is unreachable (exclude it with --limit if it stays down)"

    def v2_playbook_on_stats(self, stats: Any) -> None:
        if not self._has_played:
            return
        # A rescued failure is not in these statistics.
        failures = {
            host: [task]
            for host, task in self._last_failures.items()
            if stats.failures.get(host) or stats.dark.get(host)
        }
        self._display.banner("SUMMARY")
        lines = [*self._describe_changes(), *self._describe_left_out(), *dict.fromkeys(self._warnings)]
        lines += [f"Failed on {hosts}: {tasks[0]}" for hosts, tasks in group_by_tasks(failures)]
        lines += [f"Next: {step}" for step in self._list_next_steps(bool(failures)) or ["nothing to do"]]
        if not failures and not ansible.context.CLIARGS.get("check"):
            lines += [f"{label}: {text}" for label, text in sorted(self._access.items(), reverse=True)]
        self._display.display("\n".join(lines))

    def _describe_changes(self) -> Iterable[str]:
        label = "Would change" if ansible.context.CLIARGS.get("check") else "Changed"
        if not self._changes:
            yield f"{label}: nothing"
        for hosts, tasks in group_by_tasks(self._changes):
            yield f"{label} on {hosts}:"
            yield from (f"  - {task}" for task in tasks)
        yield from (f"Result unknown on {hosts}: {tasks[0]}" for hosts, tasks in group_by_tasks(self._unconfirmed))

    def _describe_left_out(self) -> Iterable[str]:
        hosts = [host for summary in self._summaries for host in summary["left_out"]] + sorted(self._down)
        names = (f"{host} (down)" if host in self._down else host for host in dict.fromkeys(hosts))
        yield f"Left out: {', '.join(names) or 'no host'}"

    def _list_next_steps(self, has_failed: bool) -> list[str]:
        steps = list(self._next_steps)
        if has_failed:
            first = "Then" if steps else "Follow the error message above, then"
            steps.append(f"{first} run {self._playbook} again.")
        elif ansible.context.CLIARGS.get("check"):
            steps[:0] = [f"Run {self._playbook} without --check."] if self._changes else []
        else:
            steps += [summary["next_step"] for summary in self._summaries if summary["next_step"]]
        steps += [
            f"This run left out {', '.join(summary['left_out'])}. {summary['catch_up']}"
            for summary in self._summaries
            if summary["left_out"]
        ]
        return list(dict.fromkeys(steps))
