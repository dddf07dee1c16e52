"""Tests that the lock file check detects each kind of problem."""

import re
from pathlib import Path

import pytest

from tests.tools.check_lock import (
    COLLECTION,
    LOCK_FILES,
    PROJECTS,
    ROOT,
    check_lock_files,
    find_problems,
    parse_lock_file,
)

VALID_LOCK = """\
alpha==1.2 \\
    --hash=sha256:aa \\
    --hash=sha256:bb
    # via rocinante (pyproject.toml)
beta==0.1 ; platform_machine == 'x86_64' \\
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
        (VALID_LOCK + "beta==0.2\n", ["alpha"], "unexpected line 8"),
    ],
)
def test_find_problems_detects_lock_errors(lock: str, specifiers: list[str], problem: str) -> None:
    report = "\n".join(find_problems(parse_lock_file(lock), specifiers))
    assert (problem in report) if problem else not report


@pytest.mark.parametrize(
    ("name", "pattern", "replacement", "problem"),
    [
        (PROJECTS[0], r"protobuf>=[\d.]+", "protobuf>=4.25", "the lower bound of protobuf>=4.25 must be"),
        (PROJECTS[0], r"bottle>=[\d.]+", "bottle", "the lower bound of bottle must be"),
        (PROJECTS[0], r"redis>=[\d.]+", "redis>=5", "the lower bound of redis>=5 must be"),
        (PROJECTS[1], r"numpy>=[\d.]+", "numpy>=2", "the lower bound of numpy>=2 must be"),
        (PROJECTS[1], r"numpy>=", "numpy<1,>=", "the lower bound of numpy<1,"),
        (PROJECTS[1], r"httpx>=[\d.]+", "httpx>=99", "the lower bound of httpx>=99 must be"),
        (PROJECTS[1], r"cython>=[\d.]+", "cython>=3", "the lower bound of cython>=3 must be"),
        (PROJECTS[1], r"greenlet", "other", "other is not locked"),
        (COLLECTION, r">=[\d.]+", ">=2.15", "requires_ansible must be"),
        ("requirements-docs.lock", r"numpy==[\d.]+", "numpy==99", "numpy must be locked at"),
    ],
)
def test_check_reports_version_that_is_not_tested(
    tmp_path: Path, name: str, pattern: str, replacement: str, problem: str
) -> None:
    for copied in (*LOCK_FILES, *PROJECTS, COLLECTION):
        (tmp_path / copied).parent.mkdir(parents=True, exist_ok=True)
        (ROOT / copied).copy(tmp_path / copied)
    (tmp_path / name).write_text(re.sub(pattern, replacement, (ROOT / name).read_text()))
    (reported,) = check_lock_files(tmp_path)
    assert reported.startswith(f"{name}: {problem}")


def test_lock_files_match_pyproject() -> None:
    assert not check_lock_files()
