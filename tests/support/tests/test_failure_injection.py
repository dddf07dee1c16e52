"""Tests that the failure injection harness discovers mutating Ansible tasks, fails the selected one, and parses
recovery commands."""

import os
import sys
from pathlib import Path

import pytest

from tests.e2e.hosts.failures import runs
from tests.e2e.hosts.failures.cluster import InvariantViolation
from tests.e2e.hosts.failures.trial import parse_outages

PLAYBOOK = """\
- name: Example
  hosts: all
  connection: local
  gather_facts: false
  tasks:
    - block:
        - {name: Read, raw: "true", changed_when: false}
        - {name: Write, raw: "touch $PLACE/{{ inventory_hostname }}"}
      rescue:
        - {name: Report, fail: {msg: "rescued: {{ ansible_failed_result.msg }}"}}
"""


@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.parametrize(("after", "written"), [(False, ["a"]), (True, ["a", "b"])])
def test_failure_is_injected_into_selected_ansible_task_on_one_host(
    tmp_path: Path, after: bool, written: list[str]
) -> None:
    (tmp_path / "play.yml").write_text(PLAYBOOK)
    (output_dir := tmp_path / "written").mkdir()
    command = [str(Path(sys.executable).with_name("ansible-playbook")), "-i", "a,b", "play.yml"]
    environment = {**os.environ, "ANSIBLE_HOME": str(tmp_path), "LC_ALL": "C.UTF-8", "PLACE": str(output_dir)}
    task = runs.TaskId("Example", "play.yml", "Write")

    result = runs.run_with_injection(
        command, tmp_path, environment, tmp_path / "run", runs.FailureCase(task, "b", after)
    )

    assert (result.status, result.injected, result.last_message) == (2, True, "rescued: injected failure")
    assert sorted(path.name for path in output_dir.iterdir()) == written
    assert result.cases() == [runs.FailureCase(task, "a")]


def test_outage_parser_extracts_recovery_command_per_node_or_cluster() -> None:
    message = (
        "It failed. dc1a is down. Bring it back with: dpkg --install /c/r_0.4.deb && systemctl start r@dc1a "
        "dc1 is down. Remove the cause, then run: ansible-playbook playbooks/restore.yml -e backup_file=/b/x.snap."
    )
    assert parse_outages(message) == {
        "dc1a": "dpkg --install /c/r_0.4.deb && systemctl start r@dc1a",
        "dc1": "ansible-playbook playbooks/restore.yml -e backup_file=/b/x.snap",
    }
    assert parse_outages("dc1a is serving.") == {}


def test_outage_parser_rejects_message_without_recovery_command() -> None:
    with pytest.raises(InvariantViolation, match="no command for dc1b"):
        parse_outages("dc1b is down. Good luck.")
