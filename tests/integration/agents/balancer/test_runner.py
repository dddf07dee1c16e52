"""Tests kernel balancers with a real cluster, real checks and a data plane in memory."""

import asyncio
import json
import socket
import threading
from concurrent.futures import Future
from contextlib import ExitStack
from unittest import mock

import pytest

from rocinante.agents.affinity.metrics import AffinityMetrics
from rocinante.agents.balancer import constants as balancer_constants
from rocinante.agents.balancer.agent import BalancingAgent
from rocinante.agents.balancer.runner import BalancerOptions, BalancerRunner
from rocinante.agents.balancer.serving import Serving, ServingState
from rocinante.agents.health import AgentHealth
from rocinante.agents.services import checker, constants
from rocinante.agents.services.service_runtime import ServiceRuntime
from rocinante.agents.services.shared_status import SharedStatus
from rocinante.backends.records import CONNTRACK_AGENT
from rocinante.client import Client
from rocinante.flows import Backend
from rocinante.flows.session import SESSION_ZONE
from tests.integration.links.sites import TIMERS
from tests.support.cluster import Cluster
from tests.support.gateway_plans import FakeHost
from tests.support.polling import TIMEOUT_S, wait_until
from tests.support.ports import refused_endpoint
from tests.unit.agents.balancer.fake_plane import FakePlane

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("cluster"), 1, timers=TIMERS) as cluster:
        cluster.start()
        cluster.wait_leader()
        yield cluster


class Gateway:
    """One host, whose kernel and state directory outlive its agent."""

    def __init__(self, directory, endpoints):
        directory.mkdir()
        self.directory = directory
        self.endpoints = endpoints
        self.plane = FakePlane()
        self.runner = None
        self.idle_times = {}
        self.options = {}
        self.return_addresses = self.used_return_addresses = ()

    def write(self, backends, name="web", **settings):
        check = {"interval": "100ms", "timeout": "30s"}
        service = {"protocol": "tcp", "listen": "192.0.2.1:80", "backends": list(map(str, backends)), "check": check}
        (self.directory / "new").write_text(json.dumps({"services": {name: service | settings}}))
        (self.directory / "new").replace(self.directory / "services.yaml")

    def create_runner(self, startup_wait_s=TIMEOUT_S):
        path = self.directory
        options = BalancerOptions(
            path / "services.yaml",
            CONNTRACK_AGENT,
            path.name,
            path,
            startup_wait_s,
            return_addresses=self.return_addresses,
            list_used_return_addresses=lambda: self.used_return_addresses,
            get_idle_times=lambda: self.idle_times,
            **self.options,
        )
        self.runner = BalancerRunner(self.plane, FakeHost(), options, lambda: Client(self.endpoints), print)
        return self.runner

    def start(self, **options):
        self.create_runner(**options).start()
        self.wait(lambda: self.runner.is_started)

    def stop(self):
        if self.runner is not None:
            asyncio.run(self.runner.stop())
            self.runner.raise_if_failed()
            self.runner = None

    def wait(self, condition):
        wait_until(lambda: self.runner.raise_if_failed() or condition(), lambda: str(self.runner.metrics), poll_s=0.05)


class Site(ExitStack):
    def __init__(self, directory, cluster):
        super().__init__()
        self.directory = directory
        self.client = self.enter_context(Client(cluster.endpoints()))
        self.listeners = {}

    def start_backend(self):
        listener = self.enter_context(socket.create_server(("127.0.0.1", 0), backlog=socket.SOMAXCONN))
        backend = Backend(*listener.getsockname())
        self.listeners[backend] = listener
        return backend

    def add_gateway(self, name, backends, **settings):
        gateway = Gateway(self.directory / name, self.client.endpoints)
        self.callback(gateway.stop)
        gateway.write(backends, **settings)
        return gateway

    def describe(self, backend):
        (service,) = self.client.backends.list("web", backend)
        return service.backends[0]

    def wait_listed(self, backend):
        wait_until(lambda: self.client.backends.list("web", backend) and self.describe(backend).gets_new_sessions)


@pytest.fixture
def site(tmp_path, cluster, monkeypatch):
    monkeypatch.setattr(constants, "IDLE_WITHDRAW_WAIT_S", TIMEOUT_S)
    with Site(tmp_path, cluster) as site:
        site.client.flows.delete_where(everything=True)
        site.client.flows.delete_where(zone=SESSION_ZONE)
        yield site


def test_cluster_lists_a_return_address_while_a_gateway_has_or_uses_it(site):
    gateway = site.add_gateway("one", [site.start_backend()])
    gateway.return_addresses = ("10.255.0.1",)
    gateway.start()
    for used in (("10.255.0.2",), ()):
        gateway.used_return_addresses = used
        expected = [("10.255.0.1", *used)]
        gateway.wait(lambda: [item.return_addresses for item in site.client.backends.list("web")] == expected)  # noqa: B023


def test_return_address_is_shared_only_while_both_gateways_run(site):
    def list_shared():
        return [address for item in site.client.backends.list("web") for address in item.shared_return_addresses]

    backends = [site.start_backend()]
    first, second = (site.add_gateway(name, backends) for name in ("one", "two"))
    for gateway in (first, second):
        gateway.return_addresses = ("10.255.0.1",)
        gateway.start()
    first.wait(lambda: list_shared() == ["10.255.0.1"])
    second.stop()
    first.wait(lambda: not list_shared())


def test_gateway_cannot_take_over_a_service_that_has_left_its_file(site):
    def list_balancers():
        services = site.client.backends.check_failover().services
        return [(item.state, item.connections) for web in services if web.name == "web" for item in web.balancers]

    backend = site.start_backend()
    gateway = site.add_gateway("one", [backend])
    gateway.plane.flows[backend] = 3
    gateway.start()
    gateway.wait(lambda: list_balancers() == [("active", 3)])
    gateway.write([backend], name="api", listen="192.0.2.1:81")
    gateway.wait(lambda: list_balancers() == [("degraded", None)])
    gateway.stop()
    wait_until(lambda: list_balancers() == [("stopped", None)])


def test_drain_reports_the_idle_time_until_its_deadline_cuts_the_connections(site):
    old, new = site.start_backend(), site.start_backend()
    gateway = site.add_gateway("one", [old, new])
    gateway.plane.flows[old] = 3
    gateway.idle_times = {"web": {old: 750.0}}
    gateway.start()
    site.wait_listed(old)
    site.client.backends.set_state(old, "draining")
    gateway.wait(lambda: site.describe(old).idle_ms == 750_000)
    assert "3 connections have had no packet for at least 12 min" in site.describe(old).waiting_for[0]

    site.client.backends.change_states([str(old)], "draining", deadline_s=1)
    gateway.wait(lambda: site.describe(old).has_passed_deadline)
    assert (site.describe(old).cut_sessions, site.describe(old).cut_connections) == (0, 3)


def test_gateway_is_degraded_during_an_address_conflict(site):
    def list_balancers():
        return [
            (item.state, item.reason)
            for web in site.client.backends.check_failover().services
            for item in web.balancers
        ]

    gateway = site.add_gateway("one", [site.start_backend()])
    gateway.start()
    for conflict, state in ("two masters", "degraded"), ("", "active"):
        gateway.runner.get_address_conflict = lambda conflict=conflict: conflict
        gateway.wait(lambda: list_balancers() == [(state, conflict)])  # noqa: B023


def test_drain_waits_for_flows_and_for_a_stopped_agent(site):
    old, new = site.start_backend(), site.start_backend()
    gateway = site.add_gateway("one", [old, new])
    gateway.plane.flows[old] = 3
    gateway.start()
    assert gateway.plane.targets == {old, new}
    site.wait_listed(old)

    site.client.backends.set_state(old, "draining")
    gateway.wait(lambda: site.describe(old).connections == 3)
    assert gateway.plane.targets == {new}
    assert site.describe(old).remaining[0].place.startswith("conntrack agent on ")
    assert not site.describe(old).safe_to_stop
    gateway.plane.flows.clear()
    gateway.wait(lambda: site.describe(old).safe_to_stop)

    gateway.plane.failing.add("count")
    gateway.wait(lambda: not site.describe(old).safe_to_stop and not gateway.runner.metrics.ready)
    gateway.plane.failing.clear()
    gateway.runner.replace_client()
    gateway.wait(lambda: site.describe(old).safe_to_stop and gateway.runner.metrics.ready)

    gateway.stop()
    assert gateway.plane.targets == {new}
    assert not site.describe(old).safe_to_stop

    gateway.plane.plan = None
    gateway.endpoints = [*gateway.endpoints, site.enter_context(refused_endpoint())]
    gateway.start()
    assert gateway.plane.targets == {new}


def test_flows_to_the_backend_of_a_lost_host_stay_until_it_is_disabled(site):
    own, guest = site.start_backend(), site.start_backend()
    lost = site.add_gateway("lost", [guest])
    gateway = site.add_gateway("one", [own])
    lost.start()
    gateway.plane.flows[guest] = 2
    gateway.start()
    gateway.wait(lambda: guest in gateway.plane.plan["web"].kept)
    lost.stop()

    site.client.backends.set_state(guest, "draining", force=True)
    gateway.wait(lambda: any(item.connections == 2 for item in site.describe(guest).remaining))
    assert gateway.plane.targets == {own}
    assert not gateway.plane.calls["cut"]
    site.client.backends.set_state(guest, "disabled", force=True)
    gateway.wait(lambda: not gateway.plane.flows)


def test_connections_end_when_their_backend_leaves_the_file_but_not_when_it_dies(site, monkeypatch):
    monkeypatch.setattr(constants, "LISTING_INTERVAL_S", 0.1)
    stays, dies, leaves, added = (site.start_backend() for _ in range(4))
    gateway = site.add_gateway("one", [stays, dies, leaves])
    gateway.plane.flows.update({stays: 1, dies: 1, leaves: 1})
    gateway.start()
    site.listeners[dies].shutdown(socket.SHUT_RD)
    gateway.write([stays, dies, added])
    gateway.wait(lambda: gateway.plane.plan["web"].dead == {dies})
    gateway.wait(lambda: gateway.plane.flows.keys() == {stays, dies} and gateway.plane.targets == {stays, added})

    gateway.write([stays], proxyProtocol=True)
    gateway.wait(lambda: "proxyProtocol requires a proxy" in gateway.runner.metrics.why)
    assert gateway.plane.targets == {stays, added}

    gateway.write([stays], name="other", listen="192.0.2.1:81")
    gateway.wait(lambda: gateway.runner.metrics.reloads == 2)
    assert list(gateway.plane.plan) == ["other"]
    site.client.backends.set_state(stays, "draining", service="web", force=True)
    gateway.wait(lambda: "the service was removed, but may still have flows" in str(site.client.backends.list("web")))
    gateway.plane.flows.clear()
    gateway.wait(lambda: site.client.backends.list("web")[0].balancers == 0)


def test_status_follows_a_fault_while_the_services_wait(site, monkeypatch):
    gateway = site.add_gateway("one", [site.start_backend()])
    gateway.start()
    gateway.wait(lambda: gateway.runner.metrics.can_serve)

    async def lose_forwarding_and_wait(*_):
        fault = Serving(ServingState.FORWARDING_DISABLED, "forwarding is disabled")
        monkeypatch.setattr(FakeHost, "decide", lambda *_, **__: fault)
        await asyncio.Event().wait()

    monkeypatch.setattr(ServiceRuntime, "maintain", lose_forwarding_and_wait)
    gateway.wait(lambda: gateway.runner.metrics.fault == "forwarding is disabled")
    assert not gateway.runner.metrics.can_serve
    assert not gateway.runner.metrics.ready


class IdleGateway:
    """A gateway that is woken only by events, because it has no timer that a test would outlast."""

    def __init__(self, site, monkeypatch):
        monkeypatch.setattr(balancer_constants, "DECISION_INTERVAL_S", 3600)
        monkeypatch.setattr(balancer_constants, "COUNT_PAUSE_S_MAX", 3600)
        self.checks = mock.AsyncMock(wraps=checker.check_backend)
        monkeypatch.setattr(checker, "check_backend", self.checks)
        self.work = 0
        for owner, name in (FakeHost, "decide"), (SharedStatus, "publish"), (FakePlane, "is_intact"):
            monkeypatch.setattr(owner, name, self._count_calls(getattr(owner, name)))
        self.backends = [site.start_backend(), site.start_backend()]
        self.gateway = site.add_gateway("one", self.backends)
        self.rules_change = Future()
        self.gateway.options = {"take_scanned_counts": lambda _plan: None, "wait_for_rules_change": self._wait}
        self.gateway.start()
        site.wait_listed(self.backends[0])
        self.gateway.wait(self._does_nothing_but_checks)

    def _count_calls(self, method):
        def call(*arguments, **options):
            self.work += 1
            return method(*arguments, **options)

        return call

    async def _wait(self):
        await asyncio.wrap_future(self.rules_change)
        self.rules_change = Future()

    def _does_nothing_but_checks(self):
        """Observes 2.5 s, which is longer than the pause between routine counts."""
        work, checks = self.work, self.checks.call_count
        self.gateway.wait(lambda: self.work != work or self.checks.call_count >= checks + 50)
        return self.work == work


@pytest.fixture
def idle(site, monkeypatch):
    return IdleGateway(site, monkeypatch)


def test_idle_gateway_follows_its_file(idle):
    idle.gateway.write(idle.backends[:1])
    idle.gateway.wait(lambda: idle.gateway.plane.targets == {idle.backends[0]})
    idle.gateway.wait(lambda: idle.gateway.runner.metrics.reloads == 1)


def test_idle_gateway_reloads_on_request(idle):
    idle.gateway.runner.request_reload()
    idle.gateway.wait(lambda: idle.gateway.runner.metrics.reloads == 1)


def test_idle_gateway_restores_its_rules(idle):
    idle.gateway.plane.plan = None
    idle.rules_change.set_result(None)
    idle.gateway.wait(lambda: idle.gateway.runner.metrics.restores == 1 and idle.gateway.plane.targets)


def test_idle_gateway_decides_on_request(idle, monkeypatch):
    fault = Serving(ServingState.FORWARDING_DISABLED, "forwarding is disabled")
    monkeypatch.setattr(FakeHost, "decide", lambda *_, **__: fault)
    idle.gateway.runner.request_decision()
    idle.gateway.wait(lambda: idle.gateway.runner.metrics.fault == fault.reason)


def test_idle_gateway_notices_a_failed_backend(site, idle):
    site.listeners[idle.backends[1]].shutdown(socket.SHUT_RD)
    idle.gateway.wait(lambda: idle.gateway.plane.targets == {idle.backends[0]})
    idle.gateway.wait(lambda: idle.gateway.runner.metrics.backends_up == 1)


def test_idle_gateway_completes_a_drain(site, idle):
    site.client.backends.set_state(idle.backends[1], "draining", service="web")
    idle.gateway.wait(lambda: site.describe(idle.backends[1]).safe_to_stop)


def test_agent_keeps_iterating_while_its_data_plane_blocks(site):
    gateway = site.add_gateway("one", [site.start_backend()])
    gateway.endpoints = [site.enter_context(refused_endpoint())]
    entered, resumed = threading.Event(), threading.Event()
    gateway.plane.hooks["apply"] = lambda: (entered.set(), resumed.wait(TIMEOUT_S))
    host_metrics = mock.Mock(spec=AffinityMetrics)
    host_metrics.health.return_value = host_metrics.reported_health.return_value = AgentHealth(True, "", "idle", 0, 0)
    host_metrics.with_fault.return_value = host_metrics
    host_metrics.to_json.return_value = '{"ready": true}'
    host_metrics.format_prometheus.return_value = "host_ready 1\n"
    host = mock.AsyncMock(collect_metrics=lambda: host_metrics)
    agent = BalancingAgent(host, gateway.create_runner(startup_wait_s=0.01))

    asyncio.run(agent.start())
    assert entered.wait(TIMEOUT_S)
    assert asyncio.run(agent.run_iteration())
    assert not agent.is_started
    assert not agent.collect_metrics().health().ready
    resumed.set()
    gateway.wait(lambda: agent.is_started)

    metrics = agent.collect_metrics()
    assert metrics.health() == AgentHealth(True, "", "idle, 1 of 1 backends up", 0, 0)
    assert not metrics.reported_health().ready  # the cluster is unreachable
    assert json.loads(metrics.to_json())["balancer"]["applies"] == 1
    assert metrics.format_prometheus().startswith("host_ready 1\n")
    assert "rocinante_balancing_forwarding 1.0" in metrics.format_prometheus()
