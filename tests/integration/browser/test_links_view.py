"""Tests how the web UI shows and controls links to other datacenters."""

from __future__ import annotations

from dataclasses import replace

from rocinante.server.interfaces import LinkAction, LinkState, LinkView
from tests.integration.browser.demo_node import HOSTILE
from tests.integration.browser.pages import Page
from tests.integration.browser.sample_links import DC2
from tests.support.tools import requires

pytestmark = requires("chromium", "chromedriver")


def test_there_is_a_card_and_an_arrow_each_way_where_there_are_other_datacenters(page: Page) -> None:
    page.open()
    page.until(lambda: page.count("#nodes .node") == 3, "the overview")
    assert page.run("return document.getElementById('links').checkVisibility()") is False
    behind = LinkView("dc3", "dc2", LinkState.DOWN, "connection refused", lag_ms=754_000, out_state=LinkState.DOWN)
    page.node.links.shown = (DC2, behind)
    page.driver.refresh()
    page.until(lambda: page.count("#links-cards .node") == 2, "two cards")
    for text in ("1.2 s", "34", "90/s", "5,678", "192.0.2.20:35001", "live for 7 s", "Outbound from dc1: 2.5 s behind"):
        page.sees("links-cards", text)
    page.sees("links-cards", "via dc2")
    page.sees("alerts", "replication from dc3 is down: connection refused")
    names = "return [...document.querySelectorAll('#links-map text')].map((e) => e.textContent)"
    assert page.run(names) == ["1.2 s", "2.5 s", "down", "down", "dc2", "dc3", "dc1"]
    lefts = "return [...document.querySelectorAll('#links-map rect')].map((e) => e.x.baseVal.value)"
    dc2, dc3, dc1 = page.run(lefts)
    assert dc1 < dc2 < dc3, "an indirect datacenter must be drawn beyond its hub"
    said = page.run("return document.querySelector('#links-map svg').getAttribute('aria-label')")
    assert said.startswith("Replication from dc2: 1.2 s behind; from dc1: 2.5 s behind.")
    page.node.links.shown = (replace(DC2, lag_ms=31_000),)
    page.sees("links-cards", "31 s")
    page.until(lambda: page.count("#links-map rect") == 2, "the local and one remote datacenter")
    assert page.console() == []


def test_a_link_is_paused_and_resumed_and_fetched_anew(page: Page) -> None:
    page.node.links.shown = (DC2,)
    page.open()
    page.click_text("#links-cards button", "Pause")
    page.asks("Pause the link from dc2?")
    assert page.node.links.asked == []
    page.click("dialog .danger")
    page.sees("toasts", "Link from dc2 paused.")
    page.node.links.shown = (replace(DC2, state=LinkState.PAUSED),)
    page.click_text("#links-cards button", "Resume")
    page.sees("toasts", "Link from dc2 resumed.")
    page.click_text("#links-cards button", "Resync")
    page.click("dialog .primary")
    page.sees("toasts", "Resync from dc2 started.")
    assert page.node.links.asked == [
        ("dc2", action) for action in (LinkAction.PAUSE, LinkAction.RESUME, LinkAction.RESYNC)
    ]


def test_what_other_datacenters_say_is_text(page: Page) -> None:
    page.node.links.shown = (LinkView(HOSTILE, HOSTILE, LinkState.REFUSED, HOSTILE, HOSTILE, version=HOSTILE),)
    page.open()
    page.sees("links-cards", HOSTILE)
    page.click_text("#links-cards button", "Resync")
    page.asks(HOSTILE)
    assert page.console() == []


def test_card_shows_skew_mismatches_and_outbound_problems(page: Page) -> None:
    link = replace(DC2, clock_skew_ms=-6500, verifications_total=9, mismatches_total=1, diverged=True)
    page.node.links.shown = (replace(link, out_ahead=True, out_state=LinkState.PAUSED),)
    page.open()
    for text in ("6.5 s", "1 of 9", "differs from its source", "which dc1 is recovering", "resume the link in dc2"):
        page.sees("links-cards", text)
    page.sees("alerts", "the clock of dc2 is 6.5 s behind this cluster's")
    assert page.console() == []
