"""Runs the previous release's own tests of the public interfaces against the current code.

A change of behavior usually comes with a change to its test, so only the released tests notice it. The release gate
runs their fast tests, and `make previous-tests` also the slow ones."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Final

import pytest

from tests.compatibility.released import PREVIOUS_RELEASE, export_release
from tests.support.tools import ROOT

SUITES: Final = ("unit/flows", "integration/client", "integration/rest", "integration/cli")
CURRENT_DIRECTORIES: Final = ("rocinante", "www", "proto")
CURRENT_HELPERS: Final = ("tests/support/local_node.py", "tests/support/local_links.py")
"""The in-process node, which implements internal interfaces."""
MOVED_MODULES: Final[dict[str, str]] = {}
"""The internal modules with which those tests build their input. Empty the list after a release."""
EXCLUDED: Final[dict[str, str]] = {}
"""Maps each excluded file or test, relative to `tests`, to the reason. Empty the list after a release."""


@pytest.fixture(scope="module")
def tree(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns the source tree of the previous release, with the current product in place of its own."""
    root = tmp_path_factory.mktemp("previous")
    export_release(PREVIOUS_RELEASE, root, *(f":!{name}" for name in CURRENT_DIRECTORIES))
    for name in (*CURRENT_DIRECTORIES, ".venv", ".deps"):
        (root / name).symlink_to(ROOT / name)
    for name in CURRENT_HELPERS:
        shutil.copy(ROOT / name, root / name)
    for file in (root / "tests").rglob("*.py"):
        for old, new in MOVED_MODULES.items():
            file.write_text(file.read_text().replace(old, new))
    return root


def run_suite(tree: Path, suite: str, markers: str) -> None:
    exclusions = [f"--{'deselect' if '::' in name else 'ignore'}=tests/{name}" for name in EXCLUDED]
    result = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "--tb=short", "-m", markers, *exclusions, f"tests/{suite}"],
        cwd=tree,
        env={name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    print(result.stdout)
    failures = re.findall(r"^(?:FAILED|ERROR) \S+", result.stdout, re.MULTILINE)
    assert result.returncode == 0, f"tests of {PREVIOUS_RELEASE} fail in {tree}: {failures or result.stdout[-1500:]}"


@pytest.mark.slow
def test_excluded_tests_exist(tree: Path) -> None:
    for name in EXCLUDED:
        file, _, test = name.partition("::")
        assert f"def {test.partition('[')[0]}" in (tree / "tests" / file).read_text(), name


@pytest.mark.extended
@pytest.mark.parametrize("suite", SUITES)
def test_fast_tests_of_previous_release_pass(tree: Path, suite: str) -> None:
    run_suite(tree, suite, "not slow and not extended and not root")


@pytest.mark.extended
@pytest.mark.timeout(1_800)
@pytest.mark.parametrize("suite", SUITES)
def test_slow_tests_of_previous_release_pass(tree: Path, suite: str) -> None:
    run_suite(tree, suite, "slow and not extended and not root")
