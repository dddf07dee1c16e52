"""Runs `make mutate` on a small repository."""

import os
import subprocess
import sys

import pytest

from tests.support.tools import ROOT

pytestmark = pytest.mark.extended

OLD = """\
def double(value):
    return value + value
"""
NEW = """
def admit(queue, item):
    if item and len(queue) < 2:
        queue.append(item)
"""
TEST = """\
from rocinante.queues import admit

def test_admit():
    queue = []
    for item in "abc":
        admit(queue, item)
    assert queue == {expected}
"""


def mutate(directory, expected):
    (directory / "rocinante").mkdir()
    (directory / "rocinante/__init__.py").touch()
    source = directory / "rocinante/queues.py"
    source.write_text(OLD)
    commit = ["-c", "user.name=test", "-c", "user.email=test@example.com", "commit", "-m", "old"]
    for arguments in (["init"], ["add", "."], commit):
        subprocess.run(["git", *arguments], cwd=directory, check=True, capture_output=True)
    source.write_text(OLD + NEW)
    (directory / "tests/unit").mkdir(parents=True)
    (directory / "tests/unit/test_queues.py").write_text(TEST.format(expected=expected))
    command = [sys.executable, "-P", "-m", "tests.mutation.changed_lines", "HEAD"]
    environment = os.environ | {"PYTHONPATH": str(ROOT)}
    result = subprocess.run(command, cwd=directory, env=environment, capture_output=True, text=True, check=False)
    assert source.read_text() == OLD + NEW
    return result


def test_untested_rule_in_changed_lines_is_the_only_survivor(tmp_path):
    result = mutate(tmp_path, ["a", "b"])
    assert result.stdout.splitlines() == [
        "rocinante/queues.py: 6 mutants against tests/unit",
        "rocinante/queues.py:5: survived",
        "  -    if item and len(queue) < 2:",
        "  +    if True and len(queue) < 2:",
        "1 of 6 mutants survived",
    ]
    assert result.returncode == 1


def test_failing_tests_do_not_count_as_detections(tmp_path):
    result = mutate(tmp_path, [])
    assert result.stdout.endswith("The tests fail without a mutant.\n")
    assert result.returncode == 2
