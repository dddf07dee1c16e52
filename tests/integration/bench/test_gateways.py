"""Tests that the gateway benchmarks run, and that they notice a missed rate and lost flows."""

import json
import os
import shutil
import subprocess
import sys

import pytest

from tests.benchmarks.gateway_long_flows import LongFlows
from tests.benchmarks.gateway_pair import deploy_agents
from tests.benchmarks.gateway_scans import find_passes_s
from tests.e2e.layer4.echo import TCP
from tests.support.tools import ROOT, requires

SHORT_RUN = ("--rounds=1", "--rate=50", "--time-wait=1", "--seconds=1", "--windows=2", "--flows=500", "--json=-")
pytestmark = [
    pytest.mark.extended,
    pytest.mark.skipif(os.geteuid() != 0, reason="network namespaces require root"),
    requires("nft", "conntrack", "bird", "curl"),
    pytest.mark.skipif(not shutil.which("conntrackd"), reason="conntrackd is not installed"),
]


def run_benchmark(module, *options):
    command = [sys.executable, "-m", f"tests.benchmarks.{module}", *options]
    return subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)


def read_results(module, *options):
    process = run_benchmark(module, *options)
    assert process.returncode == 0, process.stderr
    return json.loads(process.stdout)


@pytest.mark.parametrize(
    "case",
    [
        "pair short agent",
        "pair short agent-delayed",
        "pair short conntrackd",
        "routed short agent",
    ],
)
def test_steady_run_reports_copies_and_survivors(case):
    topology, workload, system = case.split()
    options = (f"--topology={topology}", f"--workload={workload}", f"--system={system}", "--tolerance=inf")
    (run,) = read_results("gateway", *SHORT_RUN, *options)[case]
    assert len(run["cpu_us"]) == 2
    assert run["survivors"] >= 100
    assert run["copy_ages_s"]
    assert bool(run["wan_bytes_per_s"]) == (topology == "routed")


@pytest.mark.parametrize("system", ["agent", "agent-static", "conntrackd"])
def test_fair_run_counts_the_events_of_synthetic_flows(system):
    options = ("--fair", "--workload=short", f"--system={system}", "--tolerance=inf")
    (run,) = read_results("gateway", *SHORT_RUN, *options)[f"pair short {system}"]
    assert min(run["per_second"]) > 0
    assert run["events_us"] != 0
    assert run["active_flows_per_cpu_s"]
    assert run["survivors"] >= 100


def test_steady_run_fails_if_the_rate_is_not_held():
    options = ("--topology=pair", "--workload=short", "--system=conntrackd", "--tolerance=0")
    process = run_benchmark("gateway", *SHORT_RUN, *options)
    assert process.returncode == 1
    assert "the rate was not held" in process.stderr


def test_flow_without_a_copy_does_not_count_as_a_survivor():
    with deploy_agents() as pair, LongFlows(deployment := pair.deployment) as flows:
        pair.lab.wait_until("a connection has been copied", lambda: flows.measure_copy_age_s() < float("inf"))
        copied = len(flows)
        deployment.processes["active"].kill()
        flows.open(TCP)
        deployment.fail_over()
        assert flows.count_missing_copies() == 1
        assert flows.count_survivors() == copied


def test_starved_agent_catches_up_and_its_connections_survive():
    options = ("--load=starved", "--ending=catch-up", "--rate=200", "--seconds=2", "--time-wait=1", "--json=-")
    (result,) = read_results("gateway_backlog", *options).values()
    assert result["active_agent_cores"] < 0.5
    assert result["catch_up_s"] is not None
    assert result["survivors"] == result["connections"] > 0


def test_disable_is_measured_for_both_systems():
    results = read_results("gateway", *SHORT_RUN, "--workload=disable")
    assert set(results) == {"pair disable agent", "pair disable conntrackd"}


def test_scans_are_measured_for_each_process():
    results = read_results("gateway_scans", "--table=closed", "--entries=500", "--seconds=1", "--json=-")
    assert set(results["closed agent"]) == {"node", "active", "standby"}


def test_passes_exclude_incomplete_and_small_bursts():
    assert find_passes_s([0.25, 0.25, 0, 0.25, 0.125, 0.01, 0.03, 0, 0.25, 0, 0.25]) == [0.375, 0.25]
