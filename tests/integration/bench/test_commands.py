"""Runs each documented benchmark at its smallest size, so that a change of the product cannot break one unnoticed."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.tools import ROOT

SHORT_RUNS = (
    "before_after --rounds=1 --baseline=. restart --flows=2000 --rounds=1",
    "claims --rounds=1 --seconds=0.2",
    "compare --rounds=1 --seconds=0.2 --warm-up=0.1 --scenarios=writer --tls --baseline=.",
    "flow_table --flows=2000",
    "ipvs --entries=2000",
    "keys --rounds=1 --seconds=0.2 --in-flight=10 --operations=put,get,txn,lease --watch",
    "keys --rounds=1 --seconds=0.2 --in-flight=10 --operations=txn --watch --tls --baseline=.",
    "large_flows expiry --flows=20000 --rate=2000",
    "large_flows search --flows=20000 --searches=2",
    "large_keys --rounds=1 --keys=2000 --seconds=0.2 --deleted=200 --revisions=200",
    "link_verification --flows=2000 --verify-seconds=2",
    "session_stores --rounds=1 --seconds=1 --sessions=100 --restart-sessions=100",
    "silent_fleet --rounds=1 --hosts=5 --services=2",
    "sniffer 2000 100",
)
SHORT_RUNS_AS_ROOT = (
    "gateway_outages --rounds=1 --flows=200",
    "gateway_overload --load=table --entries=500 --seconds=1",
)
COVERED_BY_OTHER_TESTS = {
    "features": "test_features.py",
    "fleet": "test_fleet.py",
    "gateway": "test_gateways.py",
    "gateway_scans": "test_gateways.py",
    "goals": "test_smoke.py",
    "sessions": "test_sessions.py",
}


@pytest.mark.extended
@pytest.mark.parametrize(
    "command", [*SHORT_RUNS, *(pytest.param(command, marks=pytest.mark.root) for command in SHORT_RUNS_AS_ROOT)]
)
def test_benchmark_prints_results(command):
    module, *options = command.split()
    output = subprocess.check_output(
        [sys.executable, "-m", f"tests.benchmarks.{module}", *options], cwd=ROOT, text=True
    )
    assert re.search(r"[1-9]", output)
    assert not re.search(r"\b(nan|inf)\b", output), "a measurement had no samples"


def test_every_documented_benchmark_has_a_short_run():
    pages = [*(ROOT / "docs").rglob("*.md"), ROOT / "tests/benchmarks/README.md"]
    documented = {name for page in pages for name in re.findall(r"-m tests\.benchmarks\.(\w+)", page.read_text())}
    listed = {command.split()[0] for command in SHORT_RUNS + SHORT_RUNS_AS_ROOT}
    assert documented == listed | set(COVERED_BY_OTHER_TESTS)
    for name, file in COVERED_BY_OTHER_TESTS.items():
        assert re.search(rf'(benchmarks\.|benchmarks import |\("){name}\b', Path(__file__).with_name(file).read_text())
