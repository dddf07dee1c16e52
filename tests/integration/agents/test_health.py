"""Tests that an agent reports its health to every node, and that `client.cluster` and `rocinante agent list` show the
reports."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest

from rocinante.agents.health import Health, Telling
from rocinante.client import AgentState, AgentView, Client, RestClient
from rocinante.errors import InvalidArgument
from tests.integration.cli.runner import Run, cli
from tests.integration.client.servers import PATIENCE_S, Cluster, serving
from tests.support.polling import wait_until

__all__ = ["cli"]
GOOD = Health(True, "", "3 flows", 0, 0.012, 0.5)


@pytest.fixture
def two() -> Iterator[Cluster]:
    with serving(2, rest=True) as cluster:
        yield cluster


def test_it_is_told_at_once_when_it_matters_and_ends_when_it_ends(two: Cluster) -> None:
    telling = Telling("conntrack", "", lambda: Client(two.endpoints, timeout_s=PATIENCE_S))
    agents = two.node.agents
    telling.tell(GOOD)
    wait_until(lambda: len(agents.views()) == 1, "the first report arrives")
    (heard,) = agents.views()
    assert (heard.kind, heard.about, heard.lag_ms, heard.coverage) == ("conntrack", "3 flows", 12, 0.5)
    telling.tell(GOOD._replace(about="4 flows"))
    telling.exchange()
    telling.tell(GOOD._replace(ready=False, problem="no\x1b[2J", about="5 flows"))
    wait_until(lambda: agents.views()[0].state is AgentState.NOT_READY, "the readiness change is reported immediately")
    telling.close()
    assert agents.views() == ()


def test_they_are_listed(two: Cluster, cli: Run) -> None:
    command = ("-c", two.endpoints[0], "agent", "list")
    assert cli(*command).text.startswith("no agents have reported yet")
    good = AgentView("conntrack", "gateway1", about="81 flows", coverage=0.999, lag_ms=12, instance=2)
    bad = AgentView("haproxy", "lb1", "127.0.0.1:1", ready=False, problem="no\x1b[2J", instance=1)
    with Client(two.endpoints, timeout_s=PATIENCE_S) as client, RestClient(two.urls[0]) as rest:
        for each in (bad, good):
            client.cluster.tell_agent(each)
        assert [each.host for each in client.cluster.agents()] == ["gateway1", "lb1"]
        assert [each.instance for each in rest.agents()] == [2, 1]
        two.shut(1)
        assert len(client.cluster.agents()) == 2, "the remaining node returns the reports that it has"
        with pytest.raises(InvalidArgument, match=r"agent\.about"):
            client.cluster.tell_agent(AgentView("haproxy", "lb1", about="x" * 1_001, instance=1))
    head, first, second, problem = cli(*command).text.splitlines()
    assert head.split()[:4] == ["AGENT", "HOST", "STATE", "COVERED"]
    assert first.split()[:6] == ["conntrack", "gateway1", "ready", "99.9%", "0", "12"]
    assert second.split()[:5] == ["haproxy", "lb1", "127.0.0.1:1", "not", "ready"]
    assert problem == "haproxy on lb1 (127.0.0.1:1): no\\x1b[2J"
    (listed, _) = json.loads(cli(*command, "-o", "json").out)["agents"]
    assert (listed["kind"], listed["state"], listed["coverage"]) == ("conntrack", "ready", 0.999)
