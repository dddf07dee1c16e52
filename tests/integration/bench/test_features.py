"""Tests that every row of the feature benchmark runs beside the previous release, and that a wrong result fails."""

import json
import shutil
import subprocess
import sys

import pytest

from tests.benchmarks.features.rows import FEATURES, ROWS
from tests.support.tools import ROOT

pytestmark = pytest.mark.extended


def run_features(*arguments: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-m", "tests.benchmarks.features", "--rounds=1", *arguments]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


@pytest.mark.parametrize("group", sorted({name.partition(":")[0] for name in FEATURES}))
def test_small_rows_are_measured_in_both_releases(group):
    process = run_features("--json=-", f"^{group}:.*, small")
    assert process.returncode == 0, process.stderr
    results = json.loads(process.stdout)
    assert list(results) == [name for name in ROWS if name.startswith(f"{group}:") and ", small" in name]
    assert all(time_s > 0 for sides in results.values() for (costs,) in sides for time_s in costs)


def test_wrong_result_fails_its_row(tmp_path):
    shutil.copytree(ROOT / "rocinante", tmp_path / "rocinante")
    with (tmp_path / "rocinante/client/__init__.py").open("a") as source:
        source.write("from rocinante.client.flows import CommonFlows as F\nF.delete = lambda *_: None\n")
    process = run_features(f"--baseline={tmp_path}", "^flows: (put|delete), python, small")
    assert process.returncode == 1
    assert "flows: delete, python, small (1) failed in the baseline" in process.stderr
    assert "got 0 items" in process.stderr
    assert [line.partition(",")[0] for line in process.stdout.splitlines()[1:]] == ["flows: put"]
