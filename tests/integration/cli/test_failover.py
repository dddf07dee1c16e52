"""Tests `rocinante failover status` and its APIs against a real node. The tests write the balancers' reports."""

import json
from dataclasses import replace
from itertools import count

import httpx
import pytest

from rocinante.backends.readiness import Readiness
from rocinante.backends.records import CONNTRACK_AGENT, BalancerReport, encode_report
from rocinante.backends.votes import BackendEntry, Vote
from rocinante.cli import backend_wait
from rocinante.client import BalancerState, Client, FailoverOutcome, RestClient
from rocinante.errors import EXIT_CONDITION, EXIT_FAILED, EXIT_USAGE
from rocinante.flows.session import StatusKind
from rocinante.formats import failover
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION
from tests.integration.cli.runner import split_columns
from tests.integration.node.helpers import run_cli
from tests.support.cluster import Cluster
from tests.support.polling import wait_until

pytestmark = pytest.mark.slow
READY = Readiness(BalancerState.ACTIVE, is_replicated=True, has_passed_forward_probe=True)
FAILED = READY._replace(state=BalancerState.FAILED, reason="forwarding is disabled")
SERVICE_NUMBERS = count()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("failover"), nodes=1) as cluster:
        cluster.start()
        cluster.wait_cluster_version(LATEST_CLUSTER_VERSION.number)
        yield cluster


class Gateways:
    """Two gateways of a service. They report whenever the command pauses between two polls."""

    def __init__(self, client, cli):
        self.name = f"mqtt{next(SERVICE_NUMBERS)}"
        self.client = client
        self.second = READY
        self.next_states = []
        """Those of the second gateway in the next pauses."""
        self._cli = cli
        self.report()

    def report(self):
        for number, readiness in enumerate((READY, self.second), 1):
            entries = {"192.0.2.1:80": BackendEntry(Vote.UP, flows=487, carried_flows=487 if number == 1 else 0)}
            report = BalancerReport(number, 1000, entries, self.name, CONNTRACK_AGENT, f"gateway{number}", 7)
            self.client.flows.put(encode_report(self.name, StatusKind.REPORT, report._replace(readiness=readiness), 0))

    def pause(self):
        self.second = self.next_states.pop(0) if self.next_states else self.second
        self.report()

    def run(self, *arguments):
        return self._cli("failover", "status", "--service", self.name, *arguments)


@pytest.fixture
def gateways(cluster, cli, monkeypatch):
    monkeypatch.setenv("ROCINANTE_CLUSTER", cluster.endpoint(1))
    monkeypatch.setattr(failover, "FAULT_DETECTION_MS", 1)
    pause = backend_wait.Wait.pause
    with Client(cluster.endpoints()) as client:
        gateways = Gateways(client, cli)
        monkeypatch.setattr(backend_wait, "POLL_INTERVAL_S", 0.01)
        monkeypatch.setattr(backend_wait.Wait, "pause", lambda *arguments: (pause(*arguments), gateways.pause()))
        yield gateways


def test_status_lists_the_balancers_and_each_loss(gateways):
    gateways.second = FAILED
    gateways.report()
    result = gateways.run()
    assert result.status == 0
    assert [split_columns(line) for line in result.text.splitlines() if "gateway" in line] == [
        [gateways.name, "dc1", "gateway1", "gateway", "active", "487 connections", "-"],
        [gateways.name, "dc1", "gateway2", "gateway", "failed", "0 connections", "forwarding is disabled"],
        [
            "gateway1",
            gateways.name,
            "nobody",
            "unsafe: gateway2 in dc1 cannot serve: forwarding is disabled (487 at risk)",
        ],
        ["gateway2", gateways.name, "gateway1", "it has no connections"],
    ]
    assert (
        gateways.run("-o", "csv").text.splitlines()[2].startswith(f"{gateways.name},gateway2,dc1,safe,gateway1,0,0,0,")
    )


def test_stop_is_allowed_after_new_reports(gateways):
    result = gateways.run("--without", "gateway1")
    assert result.status == 0
    assert "all 487 connections are replicated" in result.text
    assert "waiting for the balancers to confirm" in result.err


def test_fault_that_the_last_report_did_not_show_refuses_the_stop(gateways):
    gateways.next_states = [FAILED]
    result = gateways.run("--without", "gateway1")
    assert result.status == EXIT_CONDITION
    assert "gateway1 cannot be stopped now" in result.err


def test_wait_ends_with_the_fault_or_its_time(gateways):
    gateways.second = FAILED
    gateways.report()
    assert gateways.run("--without", "gateway1", "--wait", "100ms").status == EXIT_CONDITION
    gateways.next_states = [FAILED, FAILED, READY]
    result = gateways.run("--without", "gateway1", "--wait", "5m")
    assert result.status == 0
    assert result.err.count("forwarding is disabled") == 1


@pytest.mark.parametrize(
    ("arguments", "status"),
    [
        (["--without", "gateway1, gateway2"], EXIT_CONDITION),
        (["--without", "gateway1", "--without", "gateway2"], EXIT_CONDITION),
        (["--without", "DC1"], EXIT_CONDITION),
        (["--without", "gateway1,gatway2"], EXIT_FAILED),
        (["--service", "mqt"], EXIT_FAILED),
        (["--without", ""], EXIT_USAGE),
        (["--wait", "1s"], EXIT_USAGE),
    ],
)
def test_mistake_never_allows_a_stop(gateways, arguments, status):
    assert gateways.run(*arguments).status == status


def test_gateway_near_a_limit_is_named_and_can_still_take_over(cluster, gateways):
    gateways.second = READY._replace(reason="the conntrack table is nearly full")
    gateways.report()
    assert "the conntrack table is nearly full" in gateways.run().text
    assert gateways.run("--without", "gateway1").status == 0
    sample = f'rocinante_gateways_near_limit{{service="{gateways.name}"}} 1'
    wait_until(lambda: sample in httpx.get(f"{cluster.url(1)}/metrics").text, poll_s=0.2)


def test_all_interfaces_have_the_same_result(cluster, gateways, cli):
    gateways.second = FAILED
    gateways.report()
    expected = gateways.client.backends.check_failover(gateways.name, without="gateway1")
    assert expected.outcome is FailoverOutcome.UNSAFE
    with RestClient(cluster.url(1)) as rest:
        assert (
            replace(rest.backends.check_failover(gateways.name, without=["gateway1"]), now_ms=expected.now_ms)
            == expected
        )
    document = httpx.get(f"{cluster.url(1)}/v1/failover/status", params={"service": gateways.name}).json()
    assert json.loads(gateways.run("-o", "json").out)["services"] == document["services"]
    sample = f'rocinante_failover_at_risk{{service="{gateways.name}"}} 1'
    wait_until(lambda: sample in httpx.get(f"{cluster.url(1)}/metrics").text, poll_s=0.2)
    wait_until(lambda: " is unsafe if " in cli("status").text, poll_s=0.2)
    status = cli("status")
    assert status.status == 0
    assert sum(line.startswith("Failover: ") and " is unsafe if " in line for line in status.text.splitlines()) == 1


def test_summary_of_the_cluster_names_an_unsafe_failover(tmp_path):
    def get_headline():
        gateways.report()
        return cluster.status(1)["headline"]

    with Cluster(tmp_path, nodes=1) as cluster:
        cluster.start()
        with Client(cluster.endpoints()) as client:
            gateways = Gateways(client, None)
            gateways.second = FAILED
            cluster.wait_until(lambda: get_headline()["level"] == "warn", "the summary has a warning")
            result = run_cli("status", "--check", "-c", cluster.endpoint(1))
            assert (result.returncode, result.stdout.splitlines()[0]) == (0, get_headline()["text"])
            text = f"a failover of {gateways.name} is unsafe"
            cluster.wait_until(
                lambda: get_headline() and text in str(client.cluster.incidents()), "the history has the incident"
            )
            gateways.second = READY
            cluster.wait_until(lambda: get_headline()["level"] == "good", "the cluster is healthy")
