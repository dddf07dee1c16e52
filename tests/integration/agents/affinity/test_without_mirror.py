"""Tests services with `mirror: false`."""

import shutil
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager

import pytest

from rocinante.agents.services.saved_state import ServiceState, StateDatabase
from rocinante.backends.records import parse_backend_address
from rocinante.flows import FlowRecord, session_flow
from rocinante.flows.session import listing_flow
from tests.integration.agents.affinity.harness import learn, route, send, web_service
from tests.support.polling import wait_until

pytestmark = pytest.mark.slow


@contextmanager
def outage(cluster):
    cluster.kill(1)
    try:
        yield
    finally:
        cluster.start()


def wait_served(agent, sessions):
    wait_until(lambda: agent.backends(sessions, "lookup") == sessions, "the agent to serve the sessions", poll_s=0.1)


@contextmanager
def keep_busy(agent, key):
    stopped = threading.Event()

    def send_requests():
        while not stopped.wait(0.2):
            agent.call("assign", key)

    with ThreadPoolExecutor(1) as pool:
        requests = pool.submit(send_requests)
        try:
            yield
        finally:
            stopped.set()
    requests.result()


def test_served_sessions_follow_changes_and_need_no_cluster(site, cluster, client):
    own, guest = apps = site.start_apps(2)
    other = site.start_agent(client.endpoints, web_service(apps))
    agent = site.start_agent(client.endpoints, web_service([own], learned=True, mirror=False))
    looked_up, routed = learn(other, "looked-up", apps), learn(other, "routed", apps)
    assert agent.backends(looked_up, "lookup") == looked_up
    assert route(agent, routed) == routed
    other.call("release", released := routed.popitem()[0])
    sessions = routed | learn(other, "looked-up", [guest])
    wait_served(agent, sessions | {released: None})
    agent.wait_status(sessions=len(sessions), claims=1)  # only its listing
    with outage(cluster):
        assert route(agent, sessions) == agent.backends(sessions, "lookup") == sessions


@pytest.mark.parametrize("is_learned", [False, True])
def test_saved_sessions_survive_restarts_before_and_during_outage(site, cluster, client, is_learned):
    apps = site.start_apps(3)
    other = site.start_agent(client.endpoints, web_service(apps))
    services = web_service(apps[:2], learned=is_learned, mirror=False)
    agent = site.start_agent(client.endpoints, services, "--timeout=1", "--wait=1", is_managed=True)
    unseen = learn(other, "unseen", apps)
    sessions = learn(other, "other", apps)
    wait_served(agent, sessions)
    learn(agent, "moved", apps[:1])
    sessions |= learn(agent, "moved", apps[1:])
    agent.kill()
    agent.start()
    agent.wait_status(ready=True, waiting=0)
    unused, used = sessions.popitem()[0], sessions.popitem()[0]
    assert agent.call("lookup", used).status == 200
    other.backends([unused, used], "release")
    wait_served(agent, {used: None})  # so the agent has received both releases
    with outage(cluster):
        assert route(agent, sessions) == sessions
        assert [agent.call("lookup", key).status for key in ("unseen0", unused, used)] == [503] * 3
        route(agent, unseen)
        sessions |= learn(agent, "unconfirmed", apps)
        agent.kill()
        agent.start()
        assert route(agent, sessions) == sessions
    agent.wait_status(ready=True, waiting=0)
    for host in (agent, other):
        wait_served(host, sessions | unseen)


def test_cookie_from_another_host_works_during_outage(site, cluster, client):
    services = web_service(site.start_apps(3), issued=True, mirror=False)
    issuer, agent = (site.start_agent(client.endpoints, services, "--timeout=1") for _ in range(2))
    responses = [send(issuer.port, "/route/web").headers for _ in range(20)]
    sessions = {
        headers["X-Affinity-Cookie"].split(";")[0].removeprefix("sid="): headers["X-Affinity-Backend"]
        for headers in responses
    }
    assert route(issuer, sessions) == sessions
    with outage(cluster):
        assert route(agent, sessions) == sessions


def test_reload_turns_mirror_off_and_on(site, cluster, client):
    apps = site.start_apps(2)
    agent = site.start_agent(client.endpoints, web_service(apps), "--timeout=1", is_managed=True)
    sessions = learn(agent, "user", apps)
    for mirror, status in ((False, 503), (True, 200)):
        agent.reload(web_service(apps, mirror=mirror))
        agent.wait_status(ready=True, sessions=0)  # the new affinity has taken over
        client.flows.put(FlowRecord(session_flow("web", "unseen"), backend=apps[0].address), ttl="1h")
        with outage(cluster):
            assert route(agent, sessions) == sessions
            assert agent.call("lookup", "unseen").status == status


def test_idle_sessions_expire_but_a_listing_in_use_lasts_until_it_is_deleted(site, client, tmp_path):
    own, guest = site.start_apps(2)
    services = web_service([own], ttl="2s", mirror=False)
    agent = site.start_agent(client.endpoints, services, "--timeout=1", is_managed=True)
    listing = listing_flow("web", parse_backend_address(guest.address))
    flows = [listing, session_flow("web", "busy"), session_flow("web", "idle")]
    client.flows.put([FlowRecord(flow, backend=guest.address) for flow in flows], ttl="1h")
    wait_served(agent, {"busy": guest.address, "idle": guest.address})
    site.enter_context(keep_busy(agent, "busy"))  # opening a database syncs it, which can take more than the TTL

    def list_saved():
        shutil.rmtree(tmp_path / "copy", ignore_errors=True)
        with closing(StateDatabase()) as database:
            database.open(shutil.copytree(agent.directory / "state", tmp_path / "copy"), client.endpoints)
            return [ServiceState(database, "web").find_record(flow.key()) is not None for flow in flows]

    assert list_saved() == [True] * 3
    client.flows.renew(flows, "2s")
    wait_until(lambda: list_saved() == [True, True, False], "the idle session to be removed", poll_s=0.2)
    assert agent.backends(["busy"]) == {"busy": guest.address}
    assert [entry is not None for entry in client.flows.get(flows)] == [True, True, False]
    client.flows.delete([listing])
    wait_until(lambda: agent.backends(["busy"]) == {"busy": own.address}, "the session to move", poll_s=0.2)
    wait_until(lambda: list_saved() == [False, True, False], "the listing to be removed", poll_s=0.2)
