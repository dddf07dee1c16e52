"""Tests how the web UI shows and controls links to other datacenters."""

from dataclasses import replace

import pytest

from rocinante.server.interfaces import LinkAction, LinkState, LinkView
from tests.integration.browser.demo_node import XSS_PAYLOAD
from tests.integration.browser.pages import DemoPage
from tests.integration.browser.sample_links import DC2_LINK
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("chromium", "chromedriver")]


def test_links_have_cards_and_bidirectional_arrows(page: DemoPage) -> None:
    page.open()
    page.wait_until(lambda: page.count("#nodes .node") == 3, "the overview")
    assert page.run_script("return document.getElementById('links').checkVisibility()") is False
    indirect_link = LinkView(
        "dc3", "dc2", LinkState.DOWN, "connection refused", lag_ms=754_000, out_state=LinkState.DOWN
    )
    page.node.links.link_views = (DC2_LINK, indirect_link)
    page.driver.refresh()
    page.wait_until(lambda: page.count("#links-cards .node") == 2, "two cards")
    for text in ("1.2 s", "34", "90/s", "5,678", "192.0.2.20:35001", "live for 7 s", "Outbound from dc1: 2.5 s behind"):
        page.wait_text("links-cards", text)
    page.wait_text("links-cards", "via dc2")
    page.wait_text("alerts", "replication from dc3 is down: connection refused")
    get_labels = "return [...document.querySelectorAll('#links-map text')].map((e) => e.textContent)"
    assert page.run_script(get_labels) == ["1.2 s", "2.5 s", "down", "down", "dc2", "dc3", "dc1"]
    get_x_positions = "return [...document.querySelectorAll('#links-map rect')].map((e) => e.x.baseVal.value)"
    dc2, dc3, dc1 = page.run_script(get_x_positions)
    assert dc1 < dc2 < dc3, "an indirect datacenter must be drawn beyond its hub"
    aria_label = page.run_script("return document.querySelector('#links-map svg').getAttribute('aria-label')")
    assert aria_label.startswith("Replication from dc2: 1.2 s behind; from dc1: 2.5 s behind.")
    page.node.links.link_views = (replace(DC2_LINK, lag_ms=31_000),)
    page.wait_text("links-cards", "31 s")
    page.wait_until(lambda: page.count("#links-map rect") == 2, "the local and one remote datacenter")
    assert page.console_errors() == []


def test_link_is_paused_resumed_and_resynced(page: DemoPage) -> None:
    page.node.links.link_views = (DC2_LINK,)
    page.open()
    page.click_text("#links-cards button", "Pause")
    page.wait_dialog("Pause the link from dc2?")
    assert page.node.links.control_calls == []
    page.click("dialog .danger")
    page.wait_text("toasts", "Link from dc2 paused.")
    page.node.links.link_views = (replace(DC2_LINK, state=LinkState.PAUSED),)
    page.click_text("#links-cards button", "Resume")
    page.wait_text("toasts", "Link from dc2 resumed.")
    page.click_text("#links-cards button", "Resync")
    page.click("dialog .primary")
    page.wait_text("toasts", "Resync from dc2 started.")
    assert page.node.links.control_calls == [
        ("dc2", action) for action in (LinkAction.PAUSE, LinkAction.RESUME, LinkAction.RESYNC)
    ]


def test_remote_datacenter_text_is_escaped(page: DemoPage) -> None:
    page.node.links.link_views = (
        LinkView(XSS_PAYLOAD, XSS_PAYLOAD, LinkState.REFUSED, XSS_PAYLOAD, XSS_PAYLOAD, version=XSS_PAYLOAD),
    )
    page.open()
    page.wait_text("links-cards", XSS_PAYLOAD)
    page.click_text("#links-cards button", "Resync")
    page.wait_dialog(XSS_PAYLOAD)
    assert page.console_errors() == []


def test_link_card_shows_clock_skew_divergence_and_remote_pause(page: DemoPage) -> None:
    link = replace(DC2_LINK, clock_skew_ms=-6500, verifications_total=9, mismatches_total=1, diverged=True)
    page.node.links.link_views = (replace(link, out_ahead=True, out_state=LinkState.PAUSED),)
    page.open()
    for text in ("6.5 s", "1 of 9", "differs from its source", "which dc1 is recovering", "resume the link in dc2"):
        page.wait_text("links-cards", text)
    page.wait_text("alerts", "the clock of dc2 is 6.5 s behind this cluster's")
    assert page.console_errors() == []
