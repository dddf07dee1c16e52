"""Tests that the agents do not apply a file that a program is still writing."""

import asyncio
from collections.abc import Iterator

import pytest

from rocinante.agents import config_watcher
from rocinante.agents.affinity import agent as affinity_agent
from rocinante.agents.ratelimit import agent as ratelimit_agent
from rocinante.agents.ratelimit.config import load_rules
from rocinante.agents.services import constants as service_constants
from rocinante.client import Client
from tests.integration.agents.affinity.harness import Site
from tests.integration.agents.ratelimit.harness import run_agent
from tests.integration.client.servers import InProcessCluster, in_process_cluster
from tests.support.cluster import Cluster
from tests.support.polling import wait_until

pytestmark = pytest.mark.slow

LIMITS_TEMPLATE = "domain: shop\ndescriptors:\n  - {key: user, rate_limit: {unit: day, requests_per_unit: %d}}\n"
SECOND_LIMIT = "  - {key: path, rate_limit: {unit: day, requests_per_unit: 1}}\n"


@pytest.fixture
def cluster() -> Iterator[InProcessCluster]:
    with in_process_cluster() as started:
        yield started


def test_paused_writer_moves_no_session_and_fails_no_request(tmp_path, tmp_path_factory):
    with Cluster(tmp_path, 1) as cluster, Site(tmp_path_factory.mktemp("site")) as site:
        cluster.start()
        first, *others = addresses = [app.address for app in site.start_apps(4)]
        services = {"web": {"backends": addresses}, "shop": {"backends": [first]}}
        agent = site.start_agent(cluster.endpoints(), services)
        sessions = agent.backends(map(str, range(40)))
        assert set(sessions.values()) == set(addresses)

        def check_requests():
            assert agent.backends(sessions) == sessions
            assert agent.call("assign", "ann", service="shop").status == 200
            return agent.status()

        with (agent.directory / "services.yaml").open("w", buffering=1) as file:
            file.write(f"services:\n  web:\n    backends:\n      - {first}\n")
            wait_until(lambda: "services.yaml is still open for writing" in check_requests()["why"], poll_s=0.25)
            assert not agent.status()["ready"]
            file.writelines(f"      - {address}\n" for address in others)
            file.write(f"  shop: {{backends: ['{first}']}}\n")
        wait_until(lambda: check_requests()["reloads"] == 1, poll_s=0.25)
        agent.wait_status(ready=True, services=["web", "shop"])
        check_requests()


@pytest.mark.parametrize(
    "prefix", ["services: {web: {backends: ['127.0.0.1:1']}}", "services:"], ids=["valid", "invalid"]
)
def test_affinity_agent_discards_file_rewritten_during_load(cluster, tmp_path, monkeypatch, prefix):
    def load_during_rewrite(path):
        path.write_text(prefix)
        return load_services(path)

    async def reload():
        agent.request_reload()
        await agent.run_iteration()
        metrics = agent.collect_metrics()
        await agent.stop(lambda: False)
        return metrics

    path = tmp_path / "services.yaml"
    path.write_text("services: {web: {backends: ['127.0.0.1:1']}, shop: {backends: ['127.0.0.1:1']}}")
    options = affinity_agent.AffinityAgentOptions(path, startup_wait_s=0.01)
    agent = affinity_agent.AffinityAgent(Client(cluster.endpoints), options, print)
    load_services = affinity_agent.load_services
    monkeypatch.setattr(agent._file, "_load", load_during_rewrite)
    monkeypatch.setattr(service_constants, "TICK_S", 0)
    metrics = asyncio.run(reload())
    assert list(agent.configs) == ["web", "shop"]
    assert metrics.why == ""


def test_rate_limit_agent_keeps_limits_while_file_is_open(cluster, tmp_path, monkeypatch):
    monkeypatch.setattr(config_watcher, "SETTLE_S", 0)
    monkeypatch.setattr(config_watcher, "PROBLEM_DELAY_S", 0)
    path = tmp_path / "limits.yaml"
    path.write_text(LIMITS_TEMPLATE % 5 + SECOND_LIMIT)
    with run_agent(cluster, path, "lb1") as agent:
        with path.open("w", buffering=1) as file:
            file.write(LIMITS_TEMPLATE % 6)
            wait_until(lambda: "open for writing" in agent.collect_metrics().why or agent.collect_metrics().reloads)
            assert agent.collect_metrics().reloads == 0
            file.write(SECOND_LIMIT)
        wait_until(lambda: agent.collect_metrics().reloads == 1)
        assert agent.collect_metrics().limits == 2
        wait_until(lambda: agent.collect_metrics().ready)


def test_rate_limit_agent_discards_file_rewritten_during_load(cluster, tmp_path, monkeypatch):
    loads = []

    async def load_during_rewrite(paths):
        loads.append(agent.collect_metrics().limits)
        if len(loads) == 1:
            path.write_text(LIMITS_TEMPLATE % 6)
        rules = load_rules(paths)
        if len(loads) == 1:
            path.write_text(LIMITS_TEMPLATE % 6 + SECOND_LIMIT)
        return rules

    monkeypatch.setattr(config_watcher, "SETTLE_S", 0)
    monkeypatch.setattr(ratelimit_agent, "load_rules_in_background", load_during_rewrite)
    path = tmp_path / "limits.yaml"
    path.write_text(LIMITS_TEMPLATE % 5 + SECOND_LIMIT)
    with run_agent(cluster, path, "lb1") as agent:
        path.write_text(LIMITS_TEMPLATE % 4 + SECOND_LIMIT)
        wait_until(lambda: len(loads) == 2)
        assert loads == [2, 2]
