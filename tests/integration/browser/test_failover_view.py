"""Tests the overview's picture of the datacenters, and what it says about a failover."""

import math
import signal
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import replace

import pytest
from selenium import webdriver
from selenium.webdriver.support.select import Select

from rocinante.backends.readiness import Readiness, describe_proxy
from rocinante.backends.records import CONNTRACK_AGENT
from rocinante.client import BalancerState, Client
from rocinante.errors import RocinanteError
from rocinante.server.interfaces import LinkState
from tests.integration.browser.accessibility import FIND_LOW_CONTRAST_TEXT, FIND_SMALL_TEXT, FIND_UNLABELED_CONTROLS
from tests.integration.browser.demo_node import XSS_PAYLOAD, DemoNode, report_agents
from tests.integration.browser.pages import DemoPage, serve_page, wait_texts
from tests.integration.browser.sample_backends import list_healthy, put_service, put_sessions
from tests.integration.browser.sample_failover import (
    make_error,
    make_gateway,
    make_service,
    make_status,
    reload_status,
    supply_status,
)
from tests.integration.browser.sample_links import DC2_LINK
from tests.integration.dev.dev_run import TIMEOUT_S, DevRun
from tests.support.browser import Browser
from tests.support.polling import wait_until
from tests.support.ports import free_port_range
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("chromium", "chromedriver")]

COUNT_GREEN = """
const probe = document.body.appendChild(document.createElement("i"));
probe.style.color = "var(--good)";
const green = getComputedStyle(probe).color;
return [...document.querySelectorAll(arguments[0])].map((e) => getComputedStyle(e))
  .filter((style) => [style.color, style.backgroundColor, style.borderTopColor].includes(green)).length;
"""
CONTROLS = "Not verified yet Evacuate Drill"
GATEWAYS = (make_gateway("gateway1", "dc1", 487), make_gateway("gateway2", "dc1", 0, "standby"))
HEALTHY = make_status(
    "every balancer can be taken over", make_service("mqtt", [*GATEWAYS, make_gateway("gateway3", "dc2", 163)])
)


@pytest.fixture
def page(chromium: webdriver.Chrome) -> Iterator[DemoPage]:
    with DemoNode() as node, serve_page(chromium, node) as page:
        yield page


def test_healthy_deployment_shows_traffic_until_a_request_fails(page: DemoPage) -> None:
    page.node.links.link_views = (DC2_LINK,)
    put_service(page.node, "mqtt", list_healthy(1), readiness=describe_proxy())
    put_service(page.node, "other", list_healthy(2), readiness=describe_proxy())
    with supply_status(page, HEALTHY):
        page.open()
        wait_texts(page, ".failover-head > :not([hidden])", "Failover", "safe", "every balancer can be taken over")
        page.find("#health.good")
        wait_texts(page, ".datacenter-load", "487 connections (75 %)", "163 connections (25 %)")
        hosts = "gateway1 gateway active 487 connections", "gateway2 gateway standby 0 connections"
        wait_texts(page, ".local .hosts li", *(f"{host} {CONTROLS}" for host in hosts))
        wait_texts(page, ".site-backends", "4 backends 4 up", "No backends")
        wait_texts(page, ".link-arrow", "2.5 s behind", "1.2 s behind")
        wait_texts(page, ".site .node-foot", "If dc1 fails: all continue safe", "If dc2 fails: all continue safe")
        assert page.count("#failover-risks[hidden]") == 1
        page.wait_until(lambda: page.run_script(COUNT_GREEN, "#failover *"), "green marks")

        reload_status(page, make_error(500, "Internal error"))
        page.wait_text("failover-summary", "Internal error. The picture shows the state at")
        wait_texts(page, "#failover-outcome", "outdated")
        assert page.run_script(COUNT_GREEN, "#failover *") == 0

        reload_status(page, HEALTHY)
        page.find("#view-overview:not([hidden]) #failover-outcome.good")


def test_degraded_deployment_leads_with_its_risks(page: DemoPage) -> None:
    page.node.links.link_views = (DC2_LINK,)
    failed = make_gateway("gateway3", "dc2", 0, "failed", "forwarding is disabled")
    risk = "unsafe", "gateway3 in dc2 cannot serve"
    status = make_status(
        "dns is unsafe if dc1 fails",
        make_service("dns", [*GATEWAYS, failed], dc1=risk),
        make_service("mqtt", [*GATEWAYS, failed], dc1=risk),
        make_service("web", [make_gateway("gateway3", "dc2", 9)], gateway3=("unprotected", "no other gateway")),
    )
    with supply_status(page, status):
        page.open()
        wait_texts(page, "#failover-outcome", "unsafe")
        hosts = ".site:not(.local) .hosts li"
        wait_texts(page, hosts, f"gateway3 gateway failed 9 connections dns, mqtt: forwarding is disabled {CONTROLS}")
        unprotected = "gateway3 web nobody unprotected no other gateway"
        wait_texts(page, "#failover-risk-rows tr", f"dc1 dns, mqtt nobody unsafe {risk[1]}", unprotected)

        Select(page.find("#failover-service")).select_by_visible_text("web: unprotected")
        wait_texts(page, hosts, f"gateway3 gateway active 9 connections if it fails: unprotected {CONTROLS}")
        wait_texts(page, "#failover-risk-rows tr", unprotected)
        wait_texts(page, "#failover-outcome, #failover-summary", "unprotected", "summary of web")


def test_every_view_shows_that_a_failover_is_at_risk(page: DemoPage) -> None:
    ready = Readiness(BalancerState.ACTIVE, is_replicated=True, has_passed_forward_probe=True)
    failed = ready._replace(state=BalancerState.FAILED, reason="forwarding is disabled")
    for instance, readiness in (1, ready), (2, failed):
        report = {"hosts": [f"gateway{instance}"], "instance": instance, "readiness": readiness}
        put_service(page.node, "mqtt", list_healthy(1), kind=CONNTRACK_AGENT, **report)
    for view in "", "backends", "history":
        page.open(view)
        page.wait_text("health-text", "Warning: a failover is at risk. node1 is the leader")
        page.find("#health.warn")


def test_truncated_status_is_not_shown_as_healthy(page: DemoPage) -> None:
    page.open()
    page.find("#health.good")
    page.run_script("""window.fetch = async () => new Response('{"name": "no');""")
    page.wait_text("health-text", "Unreachable")


def test_sessions_that_end_with_their_backends_are_not_shown_as_safe(page: DemoPage) -> None:
    page.node.links.link_views = (replace(DC2_LINK, lag_ms=10, out_lag_ms=10),)
    for origin, instance in ("dc1", 1), ("dc2", 2):
        report = {"hosts": [f"lb{instance}"], "origin": origin, "instance": instance, "readiness": describe_proxy()}
        put_service(page.node, "shared", list_healthy(0), **report)
        put_service(page.node, "split", list_healthy(instance), **report)
    put_sessions(page.node, "split", "10.8.1.1:80", 10)
    page.node.monitor.backends._counted_s = -math.inf
    page.open()
    page.wait_text("datacenters", "split: its sessions keep their backends; 10 sessions would end with its backends")
    assert "shared" not in page.find(".local .node-foot").text
    wait_texts(page, ".site .node-foot .role.warn", "loses backends", "loses backends")
    wait_texts(page, "#failover-outcome.warn", "loses backends")


def test_risks_count_what_would_be_lost(page: DemoPage) -> None:
    service = make_service("dns", [*GATEWAYS, make_gateway("gateway3", "dc2", 0)], dc1=("unsafe", "it lags"))
    scenarios = [replace(item, lost=487, lost_with_backends=9) for item in service.scenarios]
    with supply_status(page, make_status("unsafe", replace(service, scenarios=tuple(scenarios)))):
        page.open()
        page.wait_text("failover-risks", "it lags (487 at risk, 9 would end with its backends)")


def test_large_partitioned_deployment_is_compact_and_accessible(page: DemoPage) -> None:
    page.node.links.link_views = (DC2_LINK, replace(DC2_LINK, datacenter="dc3", state=LinkState.DOWN))
    gateways = [make_gateway(f"lb{number}", f"dc{1 + number % 3}", 10) for number in range(199)]
    gateways.append(make_gateway(XSS_PAYLOAD, "dc1", None, "silent", XSS_PAYLOAD))
    risks = {gateway.host: ("unknown", "the link from dc3 is down") for gateway in gateways}
    service = replace(make_service("mqtt", gateways, **risks), link_problems=(XSS_PAYLOAD,))
    with supply_status(page, make_status(XSS_PAYLOAD, service)):
        page.open()
        wait_texts(page, ".site .tag:not([hidden])", "this datacenter", "last known state")
        wait_texts(page, ".site:last-child .link-arrow.inbound", "down")
        wait_texts(page, ".local .datacenter-load", "at least 670 connections")
        wait_texts(page, ".local .hosts li:first-child .host-state", "silent")
        wait_texts(page, ".local .short-list-footer", "63 more: 63 active Show all")
        wait_texts(page, "#failover-links", XSS_PAYLOAD)
        assert page.count(".hosts li") == 15
        assert page.count("#failover-risk-rows tr") == 1
        assert page.run_script(COUNT_GREEN, ".site:last-child .node *") == 0
        for width, theme in ((1400, "dark"), (320, "light")):
            page.emulate_display(width, theme)
            assert page.run_script("return document.documentElement.scrollWidth <= innerWidth"), width
            for script in (FIND_LOW_CONTRAST_TEXT, FIND_SMALL_TEXT, FIND_UNLABELED_CONTROLS):
                assert page.run_script(script) == []
        page.click(".local .short-list-footer button")
        page.wait_until(lambda: page.count(".local .hosts li") == 68, "all balancers of dc1")


def test_picture_is_hidden_without_permission_but_not_after_an_error(page: DemoPage) -> None:
    report_agents(page.node)
    with supply_status(page, make_error(500, "Internal error")):
        page.open()
        page.wait_text("failover", "Internal error")
        reload_status(page, HEALTHY)
        page.find("#view-overview:not([hidden]) #failover:not([hidden]) .hosts")
        reload_status(page, make_error(403, "Permission denied"))
        page.find("#view-overview:not([hidden]) #failover[hidden]")


def test_cluster_without_balancers_is_healthy_and_polled_only_on_overview(page: DemoPage) -> None:
    page.open()
    page.find("#health.good")
    assert page.count("#failover[hidden]") == 1
    assert page.console_errors() == []
    page.run_script("""
        const send = fetch, schedule = setTimeout;
        window.paths = [];
        window.fetch = (path, options) => paths.push(path) && send(path, options);
        window.setTimeout = (callback) => schedule(callback, 50);
    """)

    def count_requests(name: str) -> int:
        return sum(name in path for path in page.run_script("return paths"))

    reload_status(page, {})
    page.wait_until(lambda: count_requests("failover") >= 3, "repeated requests for the failover status")
    page.open("limits")
    page.find("#view-overview[hidden]")
    page.run_script("paths.length = 0")
    page.wait_until(lambda: count_requests("limits") >= 3, "repeated requests of the other view")
    assert count_requests("failover") == 0


def wait_outcome(endpoint: str, outcome: str, balancers_min: int) -> None:
    """Waits at the node, because processes that start on a busy host can take longer than the browser waits."""

    def has_outcome() -> bool:
        with suppress(RocinanteError):
            services = client.backends.check_failover().services
            return any(item.outcome == outcome and len(item.balancers) >= balancers_min for item in services)
        return False

    with Client(endpoint) as client:
        wait_until(has_outcome, f"the outcome {outcome}", timeout_s=TIMEOUT_S, poll_s=0.5)


def test_development_cluster_shows_its_balancers_and_a_partition(chromium, tmp_path) -> None:
    options = "--datacenters=2", "--nodes=1", "--storage=memory", "--sample-traffic"
    with closing(DevRun(tmp_path / "dev", free_port_range(40), *options)) as dev:
        endpoint, url = dev.wait_for_line(r"^node1: gRPC (\S+), web UI (\S+)").groups()
        page = Browser(chromium, url)
        wait_outcome(endpoint, "safe", 4)
        chromium.get(url)
        wait_texts(page, "#failover-outcome, .site .role", "safe", "safe", "safe")
        wait_texts(page, ".local .hosts strong", "sample1", "sample2")
        wait_texts(page, ".site:not(.local) .hosts strong", "sample3", "sample4")
        assert page.count(".move-controls:not([hidden])") == 0
        wait_texts(page, ".site-backends h4", "3 backends", "3 backends")
        page.wait_text("datacenters", "sessions (")

        dev.send_command("x dc2")
        wait_outcome(endpoint, "unknown", 2)
        wait_texts(page, "#failover-outcome, .site.local .role", "unknown", "unknown")
        page.wait_text("datacenters", "last known state")
        page.wait_text("failover-links", "dc2")
        chromium.get("about:blank")
        assert dev.end(signal.SIGINT) == 0
