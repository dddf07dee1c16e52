"""Tests the affinity agent as a process: its operations, reloads, outages and reports."""

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

import pytest

from rocinante.client import Client
from rocinante.flows import FlowRecord, session_flow
from tests.integration.agents.affinity.harness import Site, send, web_service
from tests.support.cluster import Cluster
from tests.support.polling import TIMEOUT_S, wait_until
from tests.support.ports import refused_endpoint

pytestmark = pytest.mark.slow
KEYS = [f"user{number}" for number in range(40)]
NEW_KEYS = [f"new{number}" for number in range(40)]


@pytest.mark.parametrize("mirror", [True, False])
def test_backend_is_added_drained_and_removed_one_host_at_a_time(site: Site, client: Client, mirror: bool) -> None:
    service = partial(web_service, mirror=mirror)
    old, new = site.start_apps(2)
    first, second = (site.start_agent(client.endpoints, service([old])) for _ in range(2))
    sessions = first.backends(KEYS)
    first.reload(service([old, new]))
    sessions |= first.backends(NEW_KEYS)
    assert new.address in sessions.values()
    assert second.backends(sessions) == first.backends(sessions) == sessions

    second.reload(service([], backends=[{"address": old.address, "draining": True}, new.address]))
    assert set(second.backends(map(str, range(30))).values()) == {new.address}
    claims = second.status()["claims"]
    first.reload(service([new]))
    wait_until(lambda: second.status()["claims"] > claims, "the second host to restore the listing")
    assert first.backends(sessions) == second.backends(sessions) == sessions

    second.reload(service([new]))
    wait_until(lambda: set(first.backends(sessions).values()) == {new.address}, poll_s=0.2)
    wait_until(lambda: set(second.backends(sessions).values()) == {new.address}, poll_s=0.2)


def test_agent_returns_only_backends_of_the_service(site: Site, client: Client) -> None:
    web, admin = site.start_apps(2)
    client.flows.put(FlowRecord(session_flow("web", "ann"), backend=admin.address))
    services = web_service([web]) | {"admin": {"header": "X-User", "backends": [admin.address]}}
    agent = site.start_agent(client.endpoints, services)
    assert agent.call("lookup", "ann").status == 404
    agent.backends([admin.address])  # a key cannot imitate a listing
    assert agent.call("learn", "bob", admin.address).status == 400
    assert agent.backends(["ann"]) == {"ann": web.address}
    assert send(agent.port, "/route/admin", {"x-user": "ann"}).headers["X-Affinity-Backend"] == admin.address
    assert agent.call("lookup", "ann", service="admin").text == f"{admin.address}\n"
    assert send(agent.port, "/route/web/../admin").headers["X-Affinity-Backend"] == web.address


def test_bad_requests_get_the_cause_without_the_key(site: Site, client: Client) -> None:
    agent = site.start_agent(client.endpoints, web_service(site.start_apps(1)))
    cases = [
        (agent.call("assign", "secret" * 1000), 400, "6000 bytes"),
        (agent.call("assign", ""), 400, "0 bytes"),
        (agent.call("assign", "secret", service="secret"), 400, "unknown service"),
        (agent.call("move", "secret"), 400, "X-Affinity-Backend"),
        (agent.call("learn", "secret", "secret"), 400, "an IP address and a port"),
        (send(agent.port, "/lookup/web?key=secret"), 400, "missing"),
        (send(agent.port, "/lookup/web", {"X-Affinity-Key": "secret", "x-affinity-key": "b"}), 400, "repeated"),
        (send(agent.port, "/release/web", {"X-Affinity-Key": "secret"}), 405, "POST"),
        (send(agent.port, "/secret"), 404, "unknown path"),
    ]
    for response, status, cause in cases:
        assert (response.status, cause in response.text, "secret" in response.text) == (status, True, False), response
    assert agent.call("assign", "\xff" * 4096).status == 200
    assert f"rocinante_affinity_errors_total {len(cases)}" in send(agent.port, "/metrics").text
    agent.process.terminate()
    assert agent.process.wait(TIMEOUT_S)
    assert (agent.process.exit_status, (agent.directory / "http").exists()) == (0, False)
    assert "secret" not in agent.process.log.read_text()


def test_known_sessions_write_nothing_and_move_only_to_a_working_backend(site: Site, client: Client) -> None:
    apps = site.start_apps(2)
    agent = site.start_agent(client.endpoints, web_service(apps))
    with ThreadPoolExecutor(16) as pool:
        sessions, *others = pool.map(agent.backends, [KEYS] * 16)
    assert others == [sessions] * 15
    records = [entry.record for entry in client.flows.list()]
    for key, backend in sessions.items():
        assert agent.call("learn", key, backend).status == 200
    for app in apps:
        app.stop()
    assert agent.call("move", KEYS[0], sessions[KEYS[0]]).status == 503
    agent.wait_status(why="web: no backend accepts connections")
    assert agent.backends(KEYS) == sessions
    assert [entry.record for entry in client.flows.list()] == records
    agent.wait_status(claims=len(records), reassignments=0, renewals=0, sessions=len(KEYS))

    agent.reload(web_service(apps, check=False))
    agent.wait_status(backends_up=2)
    for app in apps:
        assert agent.call("learn", "ann", app.address).text == f"{app.address}\n"
    assert [agent.call("move", "ann", apps[1].address).text for _ in range(2)] == [f"{apps[0].address}\n"] * 2


def test_frozen_cluster_delays_only_unknown_sessions(site: Site, cluster: Cluster, client: Client) -> None:
    apps = site.start_apps(2)
    agent = site.start_agent(client.endpoints, web_service(apps))
    sessions = agent.backends(KEYS)
    with ThreadPoolExecutor() as pool:
        cluster.pause(1)
        try:
            waiting = [pool.submit(agent.call, operation, operation) for operation in ("assign", "lookup", "release")]
            agent.wait_status(requests=len(KEYS) + len(waiting))
            agent.reload(web_service(apps, ttl="2d"))
            assert agent.backends(KEYS) == sessions
            assert not any(future.done() for future in waiting)
        finally:
            cluster.resume(1)
    assert [future.result().status for future in waiting] == [200, 404, 200]

    def has_new_ttl() -> bool:
        assert agent.backends(KEYS) == sessions
        return all(
            entry and entry.record.deadline_ms / 1000 > time.time() + 86_400
            for entry in client.flows.get([session_flow("web", key) for key in KEYS])
        )

    wait_until(has_new_ttl, poll_s=0.2)


def test_agent_starts_and_learns_without_a_cluster(site: Site) -> None:
    apps = site.start_apps(2)
    endpoint = site.enter_context(refused_endpoint())
    agent = site.start_agent([endpoint], web_service(apps, learned=True), "--wait=0", "--timeout=0.1")
    assert send(agent.port, "/ready").status == agent.call("lookup", "ann").status == 503
    assert send(agent.port, "/route/web", {"Cookie": "sid=ann"}).status == 200
    for app in apps:
        agent.call("learn", "ann", app.address)
        assert send(agent.port, "/route/web", {"Cookie": "sid=ann"}).headers["X-Affinity-Backend"] == app.address


def test_sighup_switches_to_the_new_cluster_address(site: Site, cluster: Cluster, tmp_path: Path) -> None:
    config = tmp_path / "rocinante.yaml"
    _, port = site.enter_context(refused_endpoint()).split(":")
    config.write_text(cluster.config.read_text().replace(str(cluster.nodes[1].grpc), port))
    agent = site.start_agent([], web_service(site.start_apps(1)), f"--config={config}", "--wait=0", "--timeout=0.5")
    agent.wait_status(ready=False)
    config.write_text(cluster.config.read_text())
    os.kill(agent.process.pid, signal.SIGHUP)
    agent.wait_status(ready=True, reloads=1)
    assert agent.call("assign", "ann").status == 200


def test_invalid_file_is_reported_and_services_are_replaced(site: Site, client: Client) -> None:
    apps = site.start_apps(1)
    agent = site.start_agent(client.endpoints, web_service(apps))
    agent.write_services(web_service(apps, ttl="soon"))

    def list_reports() -> list[tuple[str, bool]]:
        views = client.cluster.agents()
        assert not any(view.kind == "affinity" for view in views)
        place = f"agent affinity, pid {agent.process.pid}"
        return [(view.name, "previous services" in view.problem) for view in views if view.place == place]

    wait_until(lambda: list_reports() == [("web", True)], poll_s=0.2)
    assert agent.call("assign", "ann").status == 200
    agent.reload({"shop": web_service(apps)["web"]})
    assert [agent.call("assign", "ann", service=name).status for name in ("web", "shop")] == [400, 200]
    wait_until(lambda: list_reports() == [("shop", False)], poll_s=0.2)


def test_sessions_keep_their_backends_when_service_becomes_learned(site: Site, client: Client) -> None:
    first, second = site.start_apps(2)
    agent = site.start_agent(client.endpoints, web_service([first]))
    keys = [f"key{number}" for number in range(20)]
    agent.backends(keys)
    agent.reload(web_service([first, second], learned=True))
    wait_until(lambda: agent.status()["backends_up"] == 2)
    responses = [send(agent.port, "/route/web", {"Cookie": f"sid={key}"}) for key in keys]
    assert {response.headers["X-Affinity-Backend"] for response in responses} == {first.address}
