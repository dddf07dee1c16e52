"""Tests that the lock file check detects each kind of problem."""

import pytest
from packaging.requirements import Requirement

from tests.tools.check_lock import check_lock_files, find_problems, parse_lock_file

VALID_LOCK = """\
alpha==1.2 \\
    --hash=sha256:aa \\
    --hash=sha256:bb
    # via rocinante (pyproject.toml)
beta==0.1 ; python_full_version < '3.12' \\
    --hash=sha256:cc
    # via alpha
"""


@pytest.mark.parametrize(
    ("lock", "specifiers", "problem"),
    [
        (VALID_LOCK, ["alpha"], ""),
        (VALID_LOCK, ["alpha>=1", "beta"], ""),
        (VALID_LOCK, ["alpha", "gamma"], "gamma is not locked"),
        (VALID_LOCK, ["alpha>=2"], "alpha==1.2 is locked, but pyproject.toml requires alpha>=2"),
        (VALID_LOCK, ["beta"], "alpha is locked as a direct dependency, but pyproject.toml does not list it"),
        (VALID_LOCK + "delta==1\n    # via alpha\n", ["alpha"], "delta==1 has no hash"),
        ("--index-url https://example.invalid/\n" + VALID_LOCK, ["alpha"], "unexpected line 1"),
        (VALID_LOCK + "epsilon @ file:///somewhere\n", ["alpha"], "unexpected line 8"),
    ],
)
def test_find_problems_detects_lock_errors(lock: str, specifiers: list[str], problem: str) -> None:
    requirements = {requirement.name: requirement for requirement in map(Requirement, specifiers)}
    report = "\n".join(find_problems(parse_lock_file(lock), requirements))
    assert (problem in report) if problem else not report


def test_lock_files_match_pyproject() -> None:
    assert not check_lock_files()
