"""Tests with real agents that sessions stay on their backend without evidence of its failure, and move with it."""

import socket

import pytest
import yaml

from rocinante.agents.services import constants
from rocinante.backends.constants import UNLISTED_AFTER_CHECKS
from rocinante.backends.records import parse_backend_address
from rocinante.flows.session import listing_flow
from tests.integration.agents.affinity.harness import learn, load_recipe, route, run_agent, send, web_service
from tests.integration.links.sites import TIMERS, linked_sites
from tests.support.cluster import Cluster
from tests.support.polling import TIMEOUT_S, wait_until

pytestmark = pytest.mark.slow
FAST_CHECK = {"path": "/", "interval": "100ms"}


@pytest.fixture
def cluster(tmp_path_factory):
    """A cluster for each test, because nodes remember killed agents."""
    with Cluster(tmp_path_factory.mktemp("cluster"), 1, timers=TIMERS) as cluster:
        cluster.start()
        cluster.wait_leader()
        yield cluster


def wait_status(client, field, expected):
    """Waits until the backends have these values, in any order."""

    def describe():
        return sorted(getattr(backend, field) for service in client.backends.list() for backend in service.backends)

    wait_until(lambda: describe() == sorted(expected), lambda: f"{field} {expected}, not {describe()}", poll_s=0.1)


def wait_for_checks(app, count):
    target = len(app.paths) + count
    wait_until(lambda: len(app.paths) >= target, poll_s=0.05)


@pytest.mark.parametrize("mirror", [True, False])
@pytest.mark.exclusive
def test_users_keep_the_backends_of_a_datacenter_that_stays_down_beyond_the_ttl(site, tmp_path, mirror):
    sites = site.enter_context(linked_sites(tmp_path, links={"holdSeconds": 1}))
    client = sites.clients("dc2")
    used, unused, local = site.start_apps(3)
    lost = site.start_agent(sites["dc1"].endpoints(), web_service([used, unused], ttl="3s"))
    survivor = site.start_agent(
        sites["dc2"].endpoints(), web_service([local], ttl="3s", mirror=mirror, check=FAST_CHECK)
    )
    sessions = learn(lost, "user", [used])
    wait_until(lambda: route(lost, sessions) and all(survivor.call("lookup", key).status == 200 for key in sessions))
    sites["dc1"].kill(1)
    lost.kill()

    def browse_until(condition):
        def browse():
            assert route(survivor, sessions) == sessions
            return condition()

        wait_until(browse, poll_s=0.2)

    browse_until(lambda: client.flows.get([listing_flow("web", parse_backend_address(unused.address))]) == (None,))
    checks = len(local.paths) + 10 * (UNLISTED_AFTER_CHECKS + 1)
    browse_until(lambda: len(local.paths) >= checks)
    used.stop()
    wait_until(lambda: set(route(survivor, sessions).values()) == {local.address}, poll_s=0.2)
    used.start()


def test_partial_dns_responses_move_no_session(client, tmp_path, monkeypatch):
    addresses = [f"127.0.0.{number}" for number in range(1, 6)]
    lookups = []
    system_lookup = socket.getaddrinfo

    def look_up(host, *arguments, **options):
        if host != "app.test":
            return system_lookup(host, *arguments, **options)
        lookups.append(host)
        return [((address, 0),) for address in (addresses if len(lookups) == 1 else addresses[:3])]

    monkeypatch.setattr(socket, "getaddrinfo", look_up)
    monkeypatch.setattr(constants, "LISTING_INTERVAL_S", 0.05)
    monkeypatch.setattr("rocinante.backends.constants.RESOLVE_INTERVAL_S", 0.1)
    with run_agent(client, tmp_path, web_service([], backends=["app.test:1"], check=False)) as agent_port:

        def ask(operation, backend, **headers):
            headers["X-Affinity-Key"] = backend
            return send(agent_port, f"/{operation}/web", headers, "POST").text.strip()

        backends = [f"{address}:1" for address in addresses]
        assert [ask("learn", backend, **{"X-Affinity-Backend": backend}) for backend in backends] == backends
        wait_until(lambda: len(lookups) >= 4, poll_s=0.1)
        assert [ask("assign", backend) for backend in backends] == backends
        assert {ask("assign", f"new{number}") for number in range(60)} == set(backends[:3])


def test_uneven_recovery_from_a_common_failure_moves_no_session(site, client):
    first, *others = apps = site.start_apps(4)
    agents = [site.start_agent(client.endpoints, web_service(apps, check=FAST_CHECK)) for _ in range(2)]
    sessions = learn(agents[0], "user", apps)
    for app in apps:
        app.status = 503
    wait_status(client, "health", ["down"] * 4)
    for recovered, app in enumerate([first, *others[:-1]], 1):
        app.status = 200
        wait_for_checks(apps[-1], 10)
        wait_status(client, "health", ["up"] * recovered + ["down"] * (4 - recovered))
        assert [route(agent, sessions) for agent in agents] == [sessions] * 2
    wait_status(client, "holds_sessions", [False, False, False, True])


def test_agent_that_is_paused_during_its_checks_blames_no_backend(site, client):
    app, clock = site.start_apps(2)
    site.start_agent(client.endpoints, {"clock": web_service([clock], check=FAST_CHECK)["web"]})
    app.may_continue.set()
    agent = site.start_agent(
        client.endpoints, web_service([app], check=FAST_CHECK | {"path": "/poll", "timeout": "3s"})
    )
    app.may_continue.clear()
    wait_until(lambda: app.connections)
    agent.process.pause()
    app.may_continue.set()
    wait_for_checks(clock, 35)  # longer than the timeout
    agent.process.resume()
    wait_for_checks(app, 3)
    assert "failed its check" not in agent.process.log.read_text()


def test_manuals_settings_keep_sessions_through_a_restart_and_a_removal(site, client):
    restarted, other = apps = site.start_apps(2)
    services = yaml.safe_load(load_recipe("services/patient.yaml", backend_ports=[app.port for app in apps]))[
        "services"
    ]
    services["web"] |= {"cookie": "sid", "issued": False, "moveAfter": "1h", "check": FAST_CHECK}
    agents = [site.start_agent(client.endpoints, services) for _ in range(2)]
    tracker = site.enter_context(client.backends.track("web", [other.address]))
    haproxy_agent, _ = site.start_haproxy_agent(client.endpoints)
    sessions = learn(agents[0], "user", [restarted])

    def query_as_haproxy(app=restarted):
        with socket.create_connection(("127.0.0.1", haproxy_agent.port), TIMEOUT_S) as connection:
            connection.sendall(f"web {app.address}\n".encode())
            return connection.recv(100)

    restarted.stop()
    response = send(agents[0].port, "/retry/web", {"Cookie": "sid=user0"})
    assert response.status == 503
    assert "keeps its sessions" in response.text
    wait_until(lambda: not tracker.gets_new_sessions(restarted.address))
    wait_until(lambda: query_as_haproxy(other) and query_as_haproxy() == b"drain up\n", poll_s=0.1)
    assert tracker.keeps_sessions(restarted.address)
    assert [route(agent, sessions) for agent in agents] == [sessions] * 2
    restarted.start()
    wait_status(client, "health", ["up", "up"])

    for agent in agents:
        agent.reload({"web": services["web"] | {"backends": [other.address], "moveAfter": 0}})
    wait_for_checks(other, 20 * (UNLISTED_AFTER_CHECKS + 1))
    assert [route(agent, sessions) for agent in agents] == [sessions] * 2
    assert set(route(agents[0], map(str, range(30))).values()) == {other.address}
    restarted.stop()
    wait_until(lambda: set(route(agents[1], sessions).values()) == {other.address}, poll_s=0.1)
    restarted.start()


def test_health_port_decides(site, client):
    app, health = site.start_apps(2)
    site.start_agent(client.endpoints, web_service([app], check=FAST_CHECK | {"port": health.port}))
    wait_status(client, "health", ["up"])
    health.status = 503
    wait_status(client, "health", ["down"])
    assert app.paths == []
