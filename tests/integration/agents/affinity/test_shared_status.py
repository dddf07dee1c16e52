"""Tests drains and shared health checks with real agents, HAProxy and the command."""

import json
import socket
import threading
from contextlib import ExitStack, closing

import pytest

from rocinante.agents.services import checker
from rocinante.agents.services.health_check import check_backend
from rocinante.backends import constants
from rocinante.backends.backend_record import CheckOutcome, CheckResult
from rocinante.cli.main import run
from rocinante.client import Client, RestClient
from rocinante.client.backends.follower import StatusFollower
from rocinante.errors import EXIT_CONDITION, EXIT_FAILED, EXIT_USAGE
from rocinante.flows import FlowRecord, session_flow
from tests.integration.agents.affinity.browser import Browser
from tests.integration.agents.affinity.harness import run_agent, send, web_service
from tests.integration.agents.affinity.logins import start_php
from tests.integration.links.sites import TIMERS, linked_sites
from tests.support.cluster import Cluster
from tests.support.polling import TIMEOUT_S, wait_until
from tests.support.tools import requires

pytestmark = pytest.mark.slow
RARE_CHECKS = {"interval": "1h"}
"""Shows that a check was caused by another agent's report."""


@pytest.fixture
def cluster(tmp_path_factory):
    """A cluster for each test, because nodes remember killed agents."""
    with Cluster(tmp_path_factory.mktemp("cluster"), 1, timers=TIMERS) as cluster:
        cluster.start()
        cluster.wait_leader()
        yield cluster


@pytest.fixture
def command(capsys):
    def run_command(endpoints, *arguments):
        capsys.readouterr()
        return run(["-c", endpoints[0], *arguments]), "".join(capsys.readouterr())

    return run_command


def route(port, key="", operation="route"):
    return send(port, f"/{operation}/web", {"Cookie": f"sid={key}"}).headers["X-Affinity-Backend"]


def list_choices(port):
    return {route(port) for _ in range(60)}


def store(client, app, *keys):
    client.flows.put([FlowRecord(session_flow("web", key), backend=app.address) for key in keys], ttl="1h")


def wait_backend(client, app, **expected):
    def describe():
        (service,) = client.backends.list("web", app.address) or [None]
        return service and {name: getattr(service.backends[0], name) for name in expected}

    wait_until(lambda: describe() == expected, lambda: f"{expected}, not {describe()}", poll_s=0.1)


def wait_confirmed(client, balancers):
    def describe():
        return [(service.balancers, service.unconfirmed) for service in client.backends.list("web")]

    wait_until(lambda: describe() == [(balancers, ())], lambda: str(describe()), poll_s=0.1)


def test_states_reach_both_datacenters_and_wait_names_what_remains(site, tmp_path, command):
    sites = site.enter_context(linked_sites(tmp_path))
    dc1, dc2 = sites["dc1"].endpoints(), sites["dc2"].endpoints()
    client = sites.clients("dc1")
    old, new = apps = site.start_apps(2)
    local = site.start_agent(dc1, web_service(apps), "--timeout=2", "--wait=1", is_managed=True)
    remote = site.start_agent(dc2, web_service(apps, mirror=False))
    wait_confirmed(client, 2)
    for key in ("ann", "bob"):
        remote.call("learn", key, old.address)

    status, output = command(dc2, "backend", "drain", old.address, "--reason", "release 42", "--wait", "0.1")
    assert (status, "2 sessions remain" in output) == (EXIT_CONDITION, True), output
    wait_backend(client, old, state="draining", reason="release 42", sessions=2, datacenters=("dc1", "dc2"))
    wait_confirmed(client, 2)
    assert list_choices(local.port) == list_choices(remote.port) == {new.address}
    assert route(local.port, "ann") == route(remote.port, "ann") == old.address
    assert "last usable backend of web" in command(dc1, "backend", "disable", new.address)[1]
    wait_until(lambda: f"{old.address} of web was drained: release 42" in command(dc2, "events")[1], poll_s=0.2)

    sites["dc1"].kill(1)
    local.kill()
    local.start()
    assert list_choices(local.port) == {new.address}, "the drain survives a restart during an outage"
    sites["dc1"].start(1)
    sites.wait_links()
    assert command(dc1, "backend", "disable", old.address)[0] == 0
    wait_until(lambda: route(remote.port, "ann") == new.address)
    remote.call("release", "bob")
    assert command(dc1, "backend", "drain", old.address, "--wait", "1m")[0] == 0

    sites.partition("dc1", "dc2")
    wait_backend(client, old, safe_to_stop=False)
    status, output = command(dc1, "backend", "drain", old.address, "--wait", "0.1")
    assert (status, "cannot vouch for datacenter dc2" in output) == (EXIT_CONDITION, True), output
    assert command(dc1, "backend", "enable", old.address)[0] == 0
    sites.heal("dc1", "dc2")
    wait_until(lambda: len(list_choices(remote.port)) == 2)
    assert route(local.port, "ann") == new.address


def test_drain_waits_for_issued_cookie_and_frozen_agent(site, client, command):
    old, _ = apps = site.start_apps(2)
    agent = site.start_agent(client.endpoints, web_service(apps, issued=True, ttl="1h"))
    assert len(list_choices(agent.port)) == 2
    wait_confirmed(client, 1)
    agent.process.pause()
    status, output = command(client.endpoints, "backend", "drain", old.address, "--wait", "0.1")
    assert (status, f"pid {agent.process.pid}: has not confirmed" in output) == (EXIT_CONDITION, True), output
    agent.process.resume()
    wait_confirmed(client, 1)
    wait_backend(client, old, sessions=0, safe_to_stop=False)
    assert "first visitors may still return" in command(client.endpoints, "backend", "list")[1]


def test_invalid_changes_are_refused_with_the_reason(client, cluster, command):
    with (
        client.backends.track("checkout-frontend", ["10.0.0.5:80", "10.0.0.6:80"]) as tracker,
        client.backends.track("checkout-frontend", ["10.0.0.7:80"]),
        RestClient(cluster.url(1)) as rest,
    ):
        wait_until(lambda: [service.balancers for service in client.backends.list()] == [2])
        for arguments, status, cause in [
            (["10.0.0.9:80"], EXIT_FAILED, "no balancer lists 10.0.0.9:80"),
            (["10.0.0.9:80", "--force"], EXIT_FAILED, "name the service"),
            (["10.0.0.5:80", "--service", "web"], EXIT_FAILED, "10.0.0.5:80 for web"),
            (["10.0.0.7:80"], EXIT_FAILED, "last usable backend of checkout-frontend at the Python balancer"),
            (["app:http"], EXIT_USAGE, "an IP address and a port"),
            (["10.0.0.5:80", "--service", "a b"], EXIT_USAGE, "starting with a letter"),
            (["10.0.0.5:80", "--reason", "a\nb"], EXIT_USAGE, "one line"),
            (["10.0.0.7:80", "--force"], 0, "is draining in checkout-frontend"),
            (["10.0.0.9:80", "--force", "--service", "web"], 0, "is draining in web"),
        ]:
            result = command(client.endpoints, "backend", "drain", *arguments)
            assert (result[0], cause in result[1]) == (status, True), result
        assert rest.backends.set_state("10.0.0.5:80", "disabled", reason="é") == ("checkout-frontend",)
        wait_until(lambda: not tracker.keeps_sessions("10.0.0.5:80"))
        wait_until(lambda: rest.backends.list() == client.backends.list())
        assert client.flows.count().flows == len(list(client.flows.list())) == 0
    services = json.loads(command(client.endpoints, "backend", "list", "-o", "json")[1])
    assert [(service["name"], service["balancers"]) for service in services] == [("checkout-frontend", 0), ("web", 0)]


def test_fault_of_one_host_moves_no_session_but_a_dead_backend_does(
    site, cluster, client, tmp_path, monkeypatch, command
):
    first, second = apps = site.start_apps(2)
    services = web_service(apps, check=RARE_CHECKS)
    others = [site.start_agent(client.endpoints, {"web": services["web"] | {"mirror": on}}) for on in (True, False)]
    is_cut = True

    async def check_unless_cut(backend, *arguments):
        if is_cut and backend == first.address:
            return CheckResult(CheckOutcome.UNREACHABLE, "no route to host")
        return await check_backend(backend, *arguments)

    monkeypatch.setattr(checker, "check_backend", check_unless_cut)
    store(client, first, "ann", "bob")
    wait_confirmed(client, 2)
    with run_agent(client, tmp_path, web_service(apps, check={"interval": "100ms"})) as port:
        assert list_choices(port) == {second.address}
        assert send(port, "/retry/web", {"Cookie": "sid=ann"}).status == 503
        assert {route(one, "ann") for one in (port, *(agent.port for agent in others))} == {first.address}
        wait_backend(client, first, health="suspect", failing=1, observers=3)
        assert "is down" not in command(client.endpoints, "status")[1]
        is_cut = False
        wait_backend(client, first, health="up")

        first.stop()
        assert route(others[0].port, "ann", "retry") == second.address
        wait_until(lambda: route(port, "bob") == second.address)
        wait_backend(client, first, health="down", failing=3)
        status, output = command(client.endpoints, "status")
        assert (status, "Healthy" in output, f"{first.address} of web is down" in output) == (0, True, True), output
        assert command(client.endpoints, "status", "--check")[0] == 0
        wait_until(
            lambda: f"backend {first.address} of web is down" in command(client.endpoints, "events")[1], poll_s=0.2
        )
        sample = f'rocinante_backend_down{{backend="{first.address}",service="web",state="enabled"}} 1'
        wait_until(lambda: sample in send(cluster.nodes[1].rest, "/metrics").text, poll_s=0.2)
        first.start()


def test_silent_observer_delays_a_move_only_briefly(site, client):
    first, second = apps = site.start_apps(2)
    survivor, lost = (site.start_agent(client.endpoints, web_service(apps)) for _ in range(2))
    store(client, first, "ann")
    wait_confirmed(client, 2)
    lost.kill()
    first.stop()
    wait_until(lambda: route(survivor.port, "ann", "retry") == second.address)
    assert not any("silent" in cause for cause in client.backends.list()[0].unconfirmed), "its report is still live"
    first.start()


def test_agent_without_cluster_substitutes_late_and_stores_nothing(site, cluster, client, tmp_path, monkeypatch):
    first, second = apps = site.start_apps(2)
    site.start_agent(client.endpoints, web_service(apps))
    store(client, first, "ann")
    wait_confirmed(client, 1)
    with run_agent(client, tmp_path, web_service(apps)) as port, ExitStack() as outage:
        wait_confirmed(client, 2)
        assert route(port, "ann") == first.address
        cluster.kill(1)
        outage.callback(cluster.start)
        first.stop()
        assert send(port, "/retry/web", {"Cookie": "sid=ann"}).status == 503
        assert route(port, "ann") == first.address
        monkeypatch.setattr(constants, "SUBSTITUTE_AFTER_S", 0.0)
        wait_until(lambda: route(port, "ann") == second.address)
        first.start()
        wait_until(lambda: route(port, "ann") == first.address)


def test_other_hosts_backend_is_checked_first_and_used_only_with_failover(site, client):
    local, remote, dead = site.start_apps(3)
    patient_checks = RARE_CHECKS | {"timeout": "30s"}  # a request waits this long for the verdict
    site.start_agent(client.endpoints, web_service([remote, dead], check=patient_checks))
    wait_confirmed(client, 1)
    plain = site.start_agent(client.endpoints, web_service([local]))
    store(client, dead, "ann")
    dead.stop()
    assert route(plain.port, "ann") == local.address
    failover = site.start_agent(client.endpoints, web_service([local], failover=True))
    assert list_choices(failover.port) == {local.address}
    local.stop()
    wait_until(lambda: list_choices(failover.port) == {remote.address})
    assert list_choices(plain.port) == {local.address}
    for app in (local, dead):
        app.start()
    wait_until(lambda: list_choices(failover.port) == {local.address})


@requires("haproxy", "php")
def test_haproxy_follows_states_and_its_entries_are_counted(site, client):
    old, *_ = servers = [start_php(site) for _ in range(3)]
    agent, peer_port = site.start_haproxy_agent(client.endpoints)
    haproxy = site.start_haproxy(agent, peer_port, web_service(servers, cookie="route", issued=True))

    def log_in(count):
        users = [Browser() for _ in range(count)]
        for user in users:
            user.log_in(haproxy.port, haproxy.port)
        return [user for user in users if user.backend == old.address]

    def set_state(state):
        client.backends.set_state(old.address, state, reason="maint 0%")
        wait_confirmed(client, 1)

    def ask(line):
        with socket.create_connection(("127.0.0.1", agent.port), TIMEOUT_S) as connection:
            connection.sendall(line)
            return connection.recv(100)

    wait_until(lambda: [len(service.backends) for service in client.backends.list()] == [3])
    wait_backend(client, old, sessions=0)  # the table is empty
    users = log_in(12)
    wait_backend(client, old, sessions=len(users))
    set_state("draining")
    assert (len(users), log_in(12)) == (4, [])
    assert all(user.is_logged_in(haproxy.port) for user in users)
    agent.kill()
    assert log_in(6) == []
    agent.start()
    set_state("disabled")
    wait_until(lambda: users[0].open(haproxy.port).headers["X-Served-By"] != old.address)
    for user in users:  # PHP accepts their old IDs, and so sets no cookie
        user.log_in(haproxy.port, haproxy.port)
    listing = str([entry.key for entry in client.sticks.list("rocinante_web")])
    assert not [user for user in users if user.cookies["PHPSESSID"] in listing]
    set_state("enabled")
    wait_until(lambda: log_in(3))

    assert [ask(line) for line in (b"\n", b"web app:80\n", b"\xff 10.0.0.5:80\n", b"web 10.0.0.5:80 s1\n")] == [b""] * 4
    wait_until(lambda: "must be SERVICE IP:PORT" in agent.process.log.read_text())
    assert ask(f"web {old.address}\n".encode()) == b"ready up\n"
    wait_backend(client, old, sessions=None)


def test_long_list_of_backends_is_reported_and_shrinks(client):
    def list_addresses():
        return [backend.address for service in client.backends.list() for backend in service.backends]

    addresses = [f"10.0.{number}.5:8000" for number in range(256)]
    with client.backends.track("web", addresses) as tracker:
        wait_until(lambda: list_addresses() == addresses)
        tracker.set_backends(addresses[-2:])
        wait_until(lambda: list_addresses() == addresses[-2:])
    wait_until(lambda: not list_addresses())


def test_balancer_without_tracker_is_shown_as_not_following(client):
    with Client(client.endpoints) as other, other.flows.affinity(name="web"):
        client.backends.set_state("10.0.0.5:80", "draining", service="web", force=True)
        wait_until(lambda: "does not follow drains" in str(client.backends.list("web")[0].unconfirmed))
        with other.backends.track("web", ["10.0.0.5:80"]) as tracker:
            assert tracker.wait()
            assert (tracker.gets_new_sessions("10.0.0.5:80"), tracker.keeps_sessions("10.0.0.5:80")) == (False, True)
            wait_until(lambda: client.backends.list("web")[0].backends[0].safe_to_stop)


class LateEvent(threading.Event):
    """Reports every notification that arrives during a wait as if it had just missed the timeout."""

    def wait(self, timeout=None):
        was_set = self.is_set()
        super().wait(timeout)
        return was_set


def test_drain_that_arrives_as_a_wait_times_out_is_applied(client):
    with closing(StatusFollower(client._connection, "late", 1, lambda: None)) as follower:
        follower._changed = LateEvent()
        follower.start()
        wait_until(lambda: follower.view.is_current)
        client.backends.set_state("192.0.2.5:80", "draining", service="late", force=True)
        wait_until(lambda: follower.view.states == {"192.0.2.5:80": "draining"})
        client.backends.set_state("192.0.2.5:80", "enabled", service="late")
