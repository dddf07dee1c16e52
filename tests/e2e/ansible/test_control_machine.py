"""Tests that a run stops at once if the control machine's Python or Ansible is too old."""

from pathlib import Path
from typing import Final

import pytest

from tests.e2e.ansible.commands import BIN, run_ansible

pytestmark = pytest.mark.slow
REQUIREMENT: Final = "needs Python 3.15 and ansible-core 2.22 or later on the control machine, but this is Python"


def test_old_ansible_is_rejected_first(tmp_path: Path) -> None:
    program = "import ansible.release as r; r.__version__ = '2.21.3'; from ansible.cli.playbook import main; main()"
    result = run_ansible(tmp_path, str(BIN / "python"), "-P", "-c", program, "playbooks/gateways.yml")
    assert result.returncode == 2
    assert REQUIREMENT in result.stdout
    assert "with ansible-core 2.21.3" in result.stdout


@pytest.mark.parametrize("role", ["", "facts", "affinity"])
def test_old_python_is_rejected_first(tmp_path: Path, role: str) -> None:
    (python := tmp_path / "python").write_text("#!/bin/sh\necho Python 3.14.2\n")
    python.chmod(0o755)
    (playbook := tmp_path / "own.yml").write_text(f"- {{hosts: rocinante, gather_facts: false, roles: [{role}]}}")
    program = f"import sys; from ansible.cli.playbook import main; sys.executable = '{python}'; main()"
    result = run_ansible(tmp_path, str(BIN / "python"), "-P", "-c", program, str(playbook) if role else "site.yml")
    assert result.returncode == 2
    assert f"{REQUIREMENT} 3.14.2 with" in result.stdout
