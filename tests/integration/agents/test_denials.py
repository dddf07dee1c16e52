"""Tests that an agent whose token may only read says which permission it lacks, and is not ready."""

import asyncio
from concurrent.futures import Future
from contextlib import closing

import pytest

from rocinante.agents.sniffer.cluster import SnifferCluster
from rocinante.agents.sniffer.sniffer import SnifferAgent, SnifferOptions
from rocinante.agents.sniffer.tracker import FlowTracker
from rocinante.agents.writer import ClusterWriter
from rocinante.errors import PermissionDenied
from tests.integration.agents.fakes import FakeHost, ScriptedCapture
from tests.integration.auth.two_services import TwoServices
from tests.sim.conntrack.gateway_pair import get_metrics, start_gateway_pair
from tests.sim.conntrack.kernel.table import KernelSettings
from tests.support.polling import wait_until


@pytest.fixture(scope="module")
def site():
    with TwoServices() as site:
        yield site


def test_python_balancer_logs_missing_permission(site, caplog):
    with site.connect("sessions: write blog").backends.track("web", ["10.0.0.5:80"]) as tracker:
        wait_until(lambda: "needs the permission `sessions: write web`" in caplog.text)
        assert not tracker.wait(0)


def test_sniffer_reports_missing_permission(site):
    host = FakeHost()
    source = ScriptedCapture(host, ["udp 10.0.0.1:5000 > 10.0.0.2:5001 data=10"])
    with closing(ClusterWriter(SnifferCluster(site.connect("flows: read"), 60.0))) as writer:
        tracker = FlowTracker(flows_max=10, refresh_ms=20)
        sniffer = SnifferAgent(source, tracker, writer, SnifferOptions(flush_ms=1, live=True), host.clock)
        asyncio.run(sniffer.start())

        def is_not_ready():
            asyncio.run(sniffer.run_iteration())
            return not sniffer.collect_metrics().health().ready

        wait_until(is_not_ready)
        assert "flows: write" in sniffer.collect_metrics().health().problem


def test_active_gateway_reports_missing_permission_but_keeps_its_address(monkeypatch):
    def reject(_flows):
        future = Future()
        future.set_exception(PermissionDenied("gateway lacks the required permission `flows: write`"))
        return future

    scheduler, injector, traffic = start_gateway_pair(KernelSettings())
    active, _ = injector.hosts
    scheduler.run_until(3.0)
    monkeypatch.setattr(active.agent.client, "submit", reject)
    traffic.open_connection().closed_at = scheduler.now
    scheduler.run_until(5.0)
    assert get_metrics(active).health().ready
    assert not get_metrics(active).reported_health().ready
    assert "`flows: write`" in get_metrics(active).reported_health().problem
    monkeypatch.undo()
    scheduler.run_until(15.0)
    assert get_metrics(active).reported_health().ready
