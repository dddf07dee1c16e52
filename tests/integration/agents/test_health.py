"""Tests that an agent reports its health to every node, and that `client.cluster` and `rocinante agent list` show the
reports."""

import json
from collections.abc import Iterator

import pytest

from rocinante.agents.health import AgentHealth, HealthReporter
from rocinante.client import AgentState, AgentView, Client, RestClient
from rocinante.errors import InvalidArgument
from tests.integration.cli.runner import RunCli, cli
from tests.integration.client.servers import WAIT_TIMEOUT_S, InProcessCluster, in_process_cluster
from tests.support.polling import wait_until

__all__ = ["cli"]
HEALTHY = AgentHealth(True, "", "3 flows", 0, 0.012, 0.5)


@pytest.fixture
def cluster() -> Iterator[InProcessCluster]:
    with in_process_cluster(2, rest=True) as cluster:
        yield cluster


def test_reporter_sends_changes_immediately_and_deregisters(cluster: InProcessCluster) -> None:
    reporter = HealthReporter("conntrack", "", lambda: Client(cluster.endpoints, timeout_s=WAIT_TIMEOUT_S))
    agents = cluster.node.agents
    reporter.report(HEALTHY)
    wait_until(lambda: len(agents.list_reports()) == 1, "the first report arrives")
    (view,) = agents.list_reports()
    assert (view.kind, view.about, view.lag_ms, view.coverage) == ("conntrack", "3 flows", 12, 0.5)
    reporter.report(HEALTHY._replace(summary="4 flows"))
    reporter.reset_client()
    reporter.report(HEALTHY._replace(ready=False, problem="no\x1b[2J", summary="5 flows"))
    wait_until(
        lambda: agents.list_reports()[0].state is AgentState.NOT_READY, "the readiness change is reported immediately"
    )
    reporter.close()
    assert agents.list_reports() == ()


def test_agent_list_shows_reported_agents(cluster: InProcessCluster, cli: RunCli) -> None:
    command = ("-c", cluster.endpoints[0], "agent", "list")
    assert cli(*command).text.startswith("no agents have reported yet")
    ready_agent = AgentView("conntrack", "gateway1", about="81 flows", coverage=0.999, lag_ms=12, instance=2)
    failing_agent = AgentView("haproxy", "lb1", "127.0.0.1:1", ready=False, problem="no\x1b[2J", instance=1)
    with Client(cluster.endpoints, timeout_s=WAIT_TIMEOUT_S) as client, RestClient(cluster.urls[0]) as rest:
        for view in (failing_agent, ready_agent):
            client.cluster.report_agent(view)
        assert [view.host for view in client.cluster.agents()] == ["gateway1", "lb1"]
        assert [view.instance for view in rest.agents()] == [2, 1]
        cluster.stop_server(1)
        assert len(client.cluster.agents()) == 2, "the remaining node returns the reports that it has"
        with pytest.raises(InvalidArgument, match=r"agent\.about"):
            client.cluster.report_agent(AgentView("haproxy", "lb1", about="x" * 1_001, instance=1))
    header, first, second, problem = cli(*command).text.splitlines()
    assert header.split()[:4] == ["AGENT", "HOST", "STATE", "COVERED"]
    assert first.split()[:6] == ["conntrack", "gateway1", "ready", "99.9%", "0", "12"]
    assert second.split()[:5] == ["haproxy", "lb1", "127.0.0.1:1", "not", "ready"]
    assert problem == "haproxy on lb1 (127.0.0.1:1): no\\x1b[2J"
    (listed, _) = json.loads(cli(*command, "-o", "json").out)["agents"]
    assert (listed["kind"], listed["state"], listed["coverage"]) == ("conntrack", "ready", 0.999)
