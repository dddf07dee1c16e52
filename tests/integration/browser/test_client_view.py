"""Tests the web UI's client view, which shows the flows, stick table entries and rate limits of one address."""

from __future__ import annotations

from tests.integration.browser.demo_node import make_flows, refuse
from tests.integration.browser.pages import PLACE, Page, search
from tests.support.tools import requires

pytestmark = requires("chromium", "chromedriver")


def test_an_address_gives_its_flows_its_servers_and_its_limits(page: Page) -> None:
    who = "192.0.2.7"
    flows = make_flows(3)
    page.node.put_flows(flows)
    refuse(page.node, "lb1", f"address={who}")
    page.open()
    search(page, who)
    page.sees("client-title", who)
    page.sees("client-no-flows", "No flows.")
    page.sees("client-sticks", "app3")
    page.sees("client-limits", "shop.user")
    page.click("#client-limits button")
    page.asks("is cleared on all frontends")
    page.click("dialog .buttons button:not([type=submit])")
    page.click("#client-sticks button")
    page.asks("removed in every datacenter")
    page.click("dialog .danger")
    page.sees("client-no-sticks", "No stick table entries.")
    assert page.console() == []


def test_all_flows_of_an_address_are_cut_off_at_once(page: Page) -> None:
    who = "10.0.0.1"
    page.open(f"client?address={who}")
    page.sees("client-flows", who)
    number = page.count("#client-flows tr")
    page.sees("client-sub", f"{number} flow")
    page.click("#client-cut")
    page.asks(f"Cut all flows of {who}?")
    page.asks("No gateway is connected to this cluster, so no connection will be closed here.")
    page.click("dialog .danger")
    page.sees("toasts", "marked. No gateway is connected to this cluster")


def test_a_backend_a_network_and_a_key_are_found(page: Page) -> None:
    page.open()
    for text, place in (
        ("10.9.0.3:8443", "#/flows?backend=10.9.0.3:8443"),
        ("10.1.0.0/16", "#/flows?address=10.1.0.0/16"),
        ("services/api", "#/keys?prefix=services/api"),
    ):
        search(page, text)
        page.until(lambda place=place: page.run(PLACE) == place, lambda: str(page.run(PLACE)))
    assert page.console() == []
