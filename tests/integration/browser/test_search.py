"""Tests that the web UI's search field finds everything that the UI shows, and reports when nothing matches."""

import pytest

from rocinante.flows import FlowRecord, session_flow
from tests.integration.browser.demo_node import XSS_PAYLOAD, make_flows, put_rejections, report_agents
from tests.integration.browser.pages import GET_LOCATION_HASH, DemoPage, submit_search
from tests.integration.browser.sample_backends import list_healthy, put_records, put_service, put_sessions
from tests.integration.browser.sample_links import DC2_LINK
from tests.support.balancers import make_report
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("chromium", "chromedriver")]


def test_search_for_backend_address_shows_its_flows(page: DemoPage) -> None:
    flow_count = sum(str(flow.backend) == "10.9.0.3:8443" for flow in make_flows(180))
    page.open()
    submit_search(page, "10.9.0.3")
    page.wait_text("client-sub", f"{flow_count} flows as a backend")
    assert "No flows." not in page.text("view-client")
    assert page.count("#client-served tr") == 20
    page.click("#client-served-all")
    page.wait_text("flows-sub", f"{flow_count} of 180 match")
    assert page.console_errors() == []


def test_search_opens_single_match(page: DemoPage) -> None:
    put_rejections(page.node, "lb1", "user=ann")
    page.open()
    for text, expected_hash in (
        ("ann", "#/limits?rule=shop.user"),
        ("app3", "#/sticks?server=app3"),
        ("user=ann", "#/limits?rule=shop.user"),
        ("443", "#/flows?port=443"),
        ("dc1", "#/flows?origin=dc1"),
        ("10.9.0.0/24", "#/flows?backend=10.9.0.0/24"),
    ):
        submit_search(page, text)
        page.wait_until(
            lambda expected_hash=expected_hash: page.run_script(GET_LOCATION_HASH) == expected_hash,
            lambda: str(page.run_script(GET_LOCATION_HASH)),
        )
    assert page.console_errors() == []


def test_search_finds_exactly_the_flow_or_session_that_is_named(page: DemoPage) -> None:
    flow = make_flows(1)[0].original
    page.node.put_flows([FlowRecord(session_flow("unreported", "ann"), backend="10.9.0.5:80")])
    for text, expected in (str(flow), flow.key().hex()), (flow.key().hex(), "10.0.0.1:32768"):
        page.open()
        submit_search(page, text)
        page.wait_dialog(expected)
    page.open()
    submit_search(page, "tcp 10.0.0.1:32768 -> 192.0.2.99:1")
    page.wait_text("search-sub", "No results")
    submit_search(page, "ann")
    page.wait_dialog("unreported")
    page.click_text("dialog button", "Delete record…")
    page.wait_dialog("log the user out")


def test_search_lists_multiple_partial_or_no_matches(page: DemoPage) -> None:
    flows = make_flows(2)
    flows[0].backend_name, flows[1].backend_name = "web-01", "web-02"
    page.node.put_flows(flows)
    page.node.put("dc2/weight", b"1")
    page.node.links.link_views = (DC2_LINK,)
    page.open()
    page.wait_text("links-cards", "dc2")
    submit_search(page, "web-0")
    page.wait_text("search-sub", "2 results for “web-0”")
    page.click_text("#search-rows a", "Backend web-02")
    page.wait_text("flows-rows", "web-02")
    submit_search(page, "dc2")
    page.wait_text("search-rows", "Link from dc2")
    page.wait_text("search-rows", "Keys with the prefix dc2")
    submit_search(page, f"no {XSS_PAYLOAD}")
    page.wait_text("search-sub", f"No results for “no {XSS_PAYLOAD}”")
    assert page.text("search-hint").startswith("You can search for")
    assert page.run_script("return document.getElementById('search-errors').hidden")
    page.server.stop()
    submit_search(page, "anything")
    page.wait_text("search-errors", "Results may be incomplete")


def test_search_finds_a_session_by_its_key_or_hash_without_sending_the_key(page: DemoPage) -> None:
    service, key = "checkout-frontend", "c2VjcmV0LWNvb2tpZS12YWx1ZQ"
    put_service(page.node, service, list_healthy(1))
    flow = session_flow(service, key)
    put_records(
        page.node, [FlowRecord(item, backend="10.8.1.2:80") for item in (flow, session_flow(service, "10.0.0.1"))]
    )
    short_hash = flow.source[1:7].hex()
    for text in key, f"#{short_hash}", short_hash:
        page.open("log")
        submit_search(page, text)
        page.wait_dialog(f"#{short_hash}")
        page.wait_dialog("10.8.1.2:80")
    assert key not in page.run_script("return performance.getEntries().map(({ name }) => name).join()")
    page.open("log")
    submit_search(page, "10.0.0.1")
    page.wait_text("search-rows", "on 10.8.1.2:80")
    page.wait_text("search-rows", "Client or backend 10.0.0.1")
    assert page.console_errors() == []


def test_search_finds_services_and_balancers(page: DemoPage) -> None:
    put_service(page.node, "shop", list_healthy(1), hosts=[f"edge{number}" for number in range(1, 9)])
    put_service(page.node, "blog", list_healthy(2))
    put_sessions(page.node, "shop", "10.8.1.1:80", 3)
    report_agents(page.node)
    page.node.balancers.record_report(make_report(7, host="python7"))
    page.open("log")
    submit_search(page, "shop")
    page.wait_text("search-rows", "Service shop 8 balancers")
    page.click_text("#search-rows a", "Sessions of shop")
    page.wait_text("flows-sub", "3 of")
    submit_search(page, "sho")
    page.click_text("#search-rows a", "Service shop")
    page.wait_until(lambda: page.find("#failover-service").get_property("value") == "shop", "the selected service")
    submit_search(page, "edge8")
    assert "edge8" in page.find(".hosts .found").text
    submit_search(page, "python7")
    page.wait_text("balancer-rows", "python7")
    submit_search(page, "gateway2")
    script = "return document.getElementById('agents').getBoundingClientRect().top"
    page.wait_until(
        lambda: "agents" in page.run_script(GET_LOCATION_HASH) and 0 < page.run_script(script) < 900, "agents"
    )
    assert page.console_errors() == []
