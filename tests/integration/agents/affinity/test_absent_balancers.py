"""Tests how a drain treats balancers, nodes and datacenters that are absent, with real processes."""

import socket
import time
from contextlib import ExitStack, closing

import pytest

from rocinante.agents.services import constants
from rocinante.cli.main import run
from rocinante.client import Client, RestClient
from rocinante.client.affinity.reporter import AffinityReporter
from rocinante.client.backends.publisher import StatusPublisher
from rocinante.errors import NotFound
from rocinante.flows.session import StatusKind, status_flow
from tests.integration.agents.affinity.harness import run_agent, send, web_service
from tests.integration.links.sites import TIMERS, linked_sites
from tests.support.cluster import Cluster
from tests.support.polling import TIMEOUT_S, wait_until

pytestmark = pytest.mark.slow
BACKENDS = ["10.0.0.5:80", "10.0.0.6:80"]


@pytest.fixture
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("cluster"), 1, timers=TIMERS) as cluster:
        cluster.start()
        cluster.wait_leader()
        yield cluster


def describe(client, service, *exclude):
    (status,) = client.backends.list(service, exclude=exclude)
    return status


def test_lost_datacenter_blocks_only_its_services_until_it_is_excluded(tmp_path):
    with (
        linked_sites(tmp_path) as sites,
        Client(sites["dc1"].endpoints()) as client,
        Client(sites["dc2"].endpoints()) as remote,
        client.backends.track("local", BACKENDS),
        client.backends.track("shared", BACKENDS),
        remote.backends.track("shared", BACKENDS),
    ):
        record = status_flow("shared", StatusKind.DATACENTER, "dc2")
        wait_until(lambda: client.flows.get(record) and len(client.backends.list()) == 2)
        sites.partition("dc1", "dc2")
        client.backends.set_state(BACKENDS[0], "draining")
        wait_until(lambda: "datacenter dc2: its link is down" in describe(client, "shared").unconfirmed, poll_s=0.1)
        wait_until(lambda: describe(client, "local").backends[0].safe_to_stop, poll_s=0.1)
        wait_until(lambda: describe(client, "shared", "dc2").backends[0].safe_to_stop, poll_s=0.1)
        assert describe(client, "shared", "dc2").excluded == ("dc2",)
        assert not describe(client, "shared").backends[0].safe_to_stop
        sites.heal("dc1", "dc2")


def test_stopped_agent_with_a_connection_blocks_a_drain_until_it_is_forgotten(
    site, cluster, tmp_path, monkeypatch, capsys
):
    monkeypatch.setattr(constants, "WITHDRAW_WAIT_S", TIMEOUT_S)
    old, _ = apps = site.start_apps(2)
    agent = site.enter_context(ExitStack())
    agent.enter_context(run_agent(site.enter_context(Client(cluster.endpoints())), tmp_path, web_service(apps)))
    rest = site.enter_context(RestClient(cluster.url(1)))
    port = int(cluster.url(1).rpartition(":")[2])

    def query_hook(query=""):
        return send(port, f"/v1/backends/safe-to-stop?service=web&address={old.address}{query}")

    wait_until(lambda: rest.backends.list("web") and describe(rest, "web").balancers)
    wait_until(lambda: "may still give it new sessions" in query_hook().text, lambda: query_hook().text, poll_s=0.1)
    with pytest.raises(NotFound, match="no silent or stopped balancer"):
        rest.backends.forget(socket.gethostname())

    with closing(socket.create_connection(("127.0.0.1", int(old.address.rpartition(":")[2])))):
        rest.backends.set_state(old.address, "draining")
        wait_until(lambda: "open connections: 1" in query_hook().text, lambda: query_hook().text, poll_s=0.1)
        agent.close()
    response = query_hook()
    assert response.status == 503
    assert response.headers["Rocinante-Reason"] == "BACKEND_IN_USE"
    assert "its proxy may still have users" in response.text
    assert query_hook(f"&exclude={socket.gethostname()}").status == 200

    assert run(["-c", cluster.endpoint(1), "backend", "forget", socket.gethostname()]) == 0
    assert capsys.readouterr().out.startswith("forgot web: affinity agent on ")
    assert query_hook().status == 200
    assert send(port, f"/v1/backends/safe-to-stop?service=api&address={old.address}").status == 404


def test_agent_without_users_waits_for_its_slow_last_reports(cluster, tmp_path, monkeypatch):
    """Such an agent may never return, as in a pod, and either lost report would block all drains."""
    completed = []

    def delay(owner, name):
        method = getattr(owner, name)

        def call_late(*arguments, **options):
            time.sleep(0.3)
            result = method(*arguments, **options)
            completed.append(name)
            return result

        monkeypatch.setattr(owner, name, call_late)

    monkeypatch.setattr(constants, "IDLE_WITHDRAW_WAIT_S", TIMEOUT_S)
    with Client(cluster.endpoints()) as client:
        with run_agent(client, tmp_path, web_service([], backends=["127.0.0.1:1"], check=False)):
            wait_until(lambda: client.cluster.agents() and client.backends.list(), poll_s=0.1)
            wait_until(lambda: describe(client, "web").balancers, poll_s=0.1)
            delay(StatusPublisher, "_withdraw")
            delay(AffinityReporter, "_send_report")
        assert {"_withdraw", "_send_report"} == set(completed)
        assert not client.cluster.agents()


def test_restarted_node_waits_for_a_balancer_that_does_not_follow_drains(cluster):
    with Client(cluster.endpoints()) as client, client.flows.affinity(name="web"):

        def has_heard():
            status = describe(client, "web")
            assert not status.backends[0].safe_to_stop
            return any("does not follow drains" in cause for cause in status.unconfirmed)

        wait_until(lambda: any(agent.name == "web" for agent in client.cluster.agents()), poll_s=0.1)
        client.backends.set_state(BACKENDS[0], "draining", service="web", force=True)
        cluster.restart(1)
        wait_until(has_heard, poll_s=0.1)
