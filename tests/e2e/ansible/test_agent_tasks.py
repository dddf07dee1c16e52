"""Runs task files of the agent role that need no real host."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.e2e.ansible.commands import BIN, INTERPRETER_OPTION, run_ansible

pytestmark = [pytest.mark.extended, pytest.mark.timeout(600)]
ANNOUNCE_PLAYBOOK = """\
- hosts: localhost
  gather_facts: false
  tasks:
    - ansible.builtin.include_role: {name: agent, tasks_from: announce}
      loop: [[0.6.0, 0.7.0], [0.7.0, 0.6.0], [0.7.0, 0.8.0~dev0], [0.10.0, 0.9.0]]
      loop_control: {loop_var: agent_versions}
"""


def test_only_upgrade_or_rollback_of_0_6_is_announced_as_logout(tmp_path: Path) -> None:
    (playbook := tmp_path / "announce.yml").write_text(ANNOUNCE_PLAYBOOK)
    variables = json.dumps({"agent_directory": str(tmp_path), "agent_affinity_invocation": str(playbook)})
    options = ("-i", "localhost,", "-c", "local", "-e", INTERPRETER_OPTION, "-e", variables, "--check")
    result = run_ansible(tmp_path, str(BIN / "ansible-playbook"), *options, str(playbook))
    output = " ".join(result.stdout.split())
    assert result.returncode == 0, result.stdout + result.stderr
    assert "Replacing 0.6.0 with 0.7.0 CAN LOG USERS OUT" in output
    assert "Replacing 0.7.0 with 0.6.0 CAN LOG USERS OUT" in output
    assert output.count("CAN LOG USERS OUT") == 2
