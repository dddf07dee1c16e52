"""Tests the web UI's client view, which shows the flows, stick table entries and rate limits of one address."""

import pytest

from rocinante.agents.ipvs.record_conversion import entries_to_records
from rocinante.agents.ipvs.sync_protocol import decode_datagram
from rocinante.client import AgentView
from rocinante.flows import FlowRecord, FlowTuple, TcpState
from rocinante.flows.key import zone_for_group
from rocinante.flows.value import unpack_record
from tests.integration.browser.demo_node import make_flows, put_rejections
from tests.integration.browser.pages import GET_LOCATION_HASH, DemoPage, submit_search
from tests.integration.browser.sample_backends import put_records
from tests.support.ipvs_kernel import build_datagram, connection, template
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("chromium", "chromedriver")]


def test_client_view_shows_flows_stick_entries_and_rate_limits(page: DemoPage) -> None:
    address = "192.0.2.7"
    flows = make_flows(3)
    page.node.put_flows(flows)
    put_rejections(page.node, "lb1", f"address={address}")
    page.open()
    submit_search(page, address)
    page.wait_text("client-title", address)
    page.wait_text("client-no-flows", "No flows.")
    page.wait_text("client-sticks", "app3")
    page.wait_text("client-limits", "shop.user")
    page.click("#client-limits button")
    page.wait_dialog("is cleared on all frontends")
    page.click("dialog .buttons button:not([type=submit])")
    page.click("#client-sticks button")
    page.wait_dialog("removed in every datacenter")
    page.click("dialog .danger")
    page.wait_text("client-no-sticks", "No stick table entries.")
    assert page.console_errors() == []


def test_client_view_cuts_all_flows_of_address(page: DemoPage) -> None:
    address = "10.0.0.1"
    page.open(f"client?address={address}")
    page.wait_text("client-flows", address)
    flow_count = page.count("#client-flows tr")
    page.wait_text("client-sub", f"{flow_count} flow")
    page.click("#client-cut")
    page.wait_dialog(f"Cut all flows of {address}?")
    page.wait_dialog("No gateway is connected to this cluster, so no connection will be closed here.")
    page.click("dialog .danger")
    page.wait_text("toasts", "marked. No gateway is connected to this cluster")


def test_ipvs_connections_and_templates_are_shown_and_cut(page: DemoPage) -> None:
    address = "192.0.2.2"
    fwmark = template(protocol=0, virtual="0.0.0.7", virtual_port=0, server_port=0, mark=7)
    entries = decode_datagram(build_datagram([connection(client=address), template(), fwmark]))
    pairs = entries_to_records(entries, zone_for_group("ipvs"), page.node.now_ms(), 60)
    page.node.put_flows([unpack_record(*pair) for pair in pairs])
    page.node.agents.record_report(AgentView("ipvs", "director1", "group ipvs", about="3 local", instance=99))
    page.open()
    page.wait_text("agents", "director1")
    submit_search(page, address)
    for text in (f"{address}:10000", f"{address}:0", "0.0.0.7:0", "10.1.0.21:8080"):
        page.wait_text("client-flows", text)
    page.click("#client-cut")
    page.wait_dialog("1 gateway is connected")
    page.click("dialog .danger")
    page.wait_text("toasts", "1 gateway is connected")
    assert page.console_errors() == []


def test_search_finds_backend_network_and_key(page: DemoPage) -> None:
    page.open()
    for text, expected_hash in (
        ("10.9.0.3:8443", "#/flows?backend=10.9.0.3:8443"),
        ("10.1.0.0/16", "#/flows?address=10.1.0.0/16"),
        ("services/api", "#/keys?prefix=services/api"),
    ):
        submit_search(page, text)
        page.wait_until(
            lambda expected_hash=expected_hash: page.run_script(GET_LOCATION_HASH) == expected_hash,
            lambda: str(page.run_script(GET_LOCATION_HASH)),
        )
    assert page.console_errors() == []


def test_cut_flows_read_cut_off_and_cannot_be_cut_again(page: DemoPage) -> None:
    flows = [
        FlowRecord(FlowTuple.from_text(protocol, "192.0.2.201:5000", "198.51.100.7:443"), tcp_state=state)
        for protocol, state in (("tcp", TcpState.ESTABLISHED), ("udp", TcpState.NONE))
    ]
    put_records(page.node, flows)
    page.open("client?address=192.0.2.201")
    page.click("#client-cut")
    page.wait_dialog("Cut all flows")
    page.run_script("return import('./js/api.js').then(({ post }) => post('/v1/flows/cut?address=192.0.2.201'))")
    page.click("dialog [type=submit]")
    assert "Nothing was cut" in page.find(".toast.bad").get_property("textContent")
    page.wait_until(lambda: page.text("client-flows").count("cut off") == 2, "both flows to read cut off")
    page.find("#client-cut[hidden]")
    page.click("#client-flows tr:last-child button")
    page.wait_dialog("cut off")
    page.find("#flow-cut:disabled")
