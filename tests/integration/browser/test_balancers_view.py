"""Tests that an operator finds the balancers with a problem in a large fleet."""

import pytest
from selenium import webdriver

from rocinante.client import RestClient
from rocinante.flows import FlowRecord, FlowTuple
from rocinante.server.monitoring.balancers import BalancerRegistry
from tests.integration.browser.demo_node import XSS_PAYLOAD, DemoNode
from tests.integration.browser.pages import DemoPage, serve_page
from tests.support.balancers import make_report
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("chromium", "chromedriver")]


def test_disconnected_balancer_and_conflict_stand_out_among_200(page: DemoPage) -> None:
    now_s = 0.0
    registry = page.node.balancers = BalancerRegistry(lambda: now_s)
    registry.record_report(make_report(137))
    now_s = 50.0
    for number in set(range(1, 201)) - {137}:
        name = "web" if number <= 150 else "api" if number < 200 else XSS_PAYLOAD
        conflicts = 3 if number == 171 else 0
        registry.record_report(
            make_report(
                number,
                name=name,
                lag_ms=300 + number,
                claims=900 * number,
                fallbacks=4 * conflicts,
                conflicts=conflicts,
                recent_conflicts=conflicts,
            )
        )
    page.open()
    page.wait_text("balancers-note", "2 balancers have a problem.")
    assert (page.count("#balancer-groups tr"), page.count("#balancer-rows tr")) == (3, 2)
    for text in ("1 silent", "150", XSS_PAYLOAD):
        page.wait_text("balancer-groups", text)
    for text in ("lb137", "no report for 50", "lb171", "3 conflicts in the last 5 minutes"):
        page.wait_text("balancer-rows", text)
    for text in ("lb137 (pid 4137) stopped reporting", "lb171 (pid 4171) disagreed with the fleet about 3 flows"):
        assert text in page.find("body").text
    assert page.count("#agents-rows tr") == 0

    page.type("#balancers-search", "LB1")
    page.wait_text("balancers-note", "111 balancers match; showing the first 20.")
    page.type("#balancers-search", "lb142")
    page.wait_text("balancers-note", "1 balancer matches.")
    page.wait_text("balancer-rows", "lb142")
    page.type("#balancers-search", "&#")
    page.wait_text("balancers-note", "No balancer matches.")
    assert page.console_errors() == []


def test_connected_balancer_hides_getting_started(chromium: webdriver.Chrome) -> None:
    with DemoNode() as node, serve_page(chromium, node) as page:
        node.delete("config/balancer")
        page.open()
        page.wait_text("getting-started-steps", "Your own balancer")
        node.balancers.record_report(make_report(1))
        page.driver.refresh()
        page.wait_text("balancers-note", "No balancer has a problem.")
        page.wait_until(lambda: page.count("#getting-started[hidden]") == 1, "the hidden panel")

        with RestClient(page.url, discover=False) as client:
            flow = FlowTuple.from_text("tcp 192.0.2.1:0 > 198.51.100.7:443")
            client.flows.put(FlowRecord(flow, backend="10.0.0.5:8443"))
        page.open("backends")
        page.wait_until(lambda: "no TCP state 1" in page.find("main").text, "the label of the affinity's TCP flow")
