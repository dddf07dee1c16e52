"""Tests that the benchmark of the flow table runs with both implementations."""

from __future__ import annotations

import json
import subprocess
import sys

import pytest

from tests.support.native_backends import BACKENDS
from tests.support.tools import ROOT


@pytest.mark.extended
def test_cpu_time_is_measured_for_each_implementation():
    command = [
        sys.executable,
        "-m",
        "tests.benchmarks.flow_table",
        "tables",
        "--rows=2000",
        "--batch=1000",
        "--rounds=1",
    ]
    measured = json.loads(subprocess.check_output(command, cwd=ROOT))["measured"]
    assert {name.split(", ")[-2] for name in measured} == set(BACKENDS)
    assert all(time_us > 0 for time_us in measured.values())
