"""Tests that the web UI of any node shows an on-call operator what is wrong, since when, and what to do."""

from __future__ import annotations

import time
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

import pytest

from rocinante.flows import Backend
from rocinante.formats.agents import SILENT_MS, AgentView
from rocinante.formats.health import Concern, Level
from rocinante.server.interfaces import LinkState, LinkView
from rocinante.server.monitoring import bounds, health_checks
from rocinante.server.monitoring.alert_catalog import alarm_concern
from tests.integration.browser.demo_node import FLOWS, HOSTILE, DemoNode, flood, make_flows
from tests.integration.browser.pages import Page
from tests.support.tools import requires

pytestmark = requires("chromium", "chromedriver")


def ago(seconds: float) -> int:
    return int(time.time() * 1000) - int(1000 * seconds)


def full(node: str, since_s: float = 0) -> Concern:
    alarm = "no room for more flows: 100 of 100 records (flows.max); new ones are rejected"
    return replace(alarm_concern(node, alarm), since_ms=ago(since_s))


class Night(NamedTuple):
    """An incident: how to trigger it, the texts that the overview must show, and how to resolve it."""

    cause: Callable[[DemoNode], object]
    effect: str
    problem: str
    command: str
    happened: str
    band: str
    mend: Callable[[DemoNode], object]


def lose_the_leader(node: DemoNode) -> None:
    node.away.add("node3")
    node.monitor.note("leader", "node1 became the leader in term 2, replacing node3")


def cut_the_link(node: DemoNode) -> None:
    node.links.shown = (LinkView("dc2", "dc2", LinkState.DOWN, "connection refused", out_state=LinkState.DOWN),)


def mend_the_link(node: DemoNode) -> None:
    node.links.shown = (LinkView("dc2", "dc2", LinkState.LIVE, out_state=LinkState.LIVE),)


def fill_the_disk(node: DemoNode) -> None:
    alarm = "the disk is nearly full (10 MiB free, 512 MiB reserved); writes are rejected, except for deletes"
    node.told["node3"] = (replace(alarm_concern("node3", alarm, "/srv/node3"), since_ms=ago(34)),)


def flood_a_backend(node: DemoNode) -> None:
    node.put_flows(flood())
    node.pass_minutes(1)


def end_the_flood(node: DemoNode) -> None:
    node.delete_flows(flood())
    node.pass_minutes(1)


def silence_an_agent(node: DemoNode) -> None:
    node.agents.heard(AgentView("conntrack", "gateway1", instance=7))
    view, _ = node.agents._heard[7]
    node.agents._heard[7] = view, time.monotonic() - SILENT_MS / 1000 - 9_000


NIGHTS = {
    "leader killed": Night(
        lose_the_leader,
        "If one more node fails, the cluster will lose quorum and writes will fail.",
        "node3 is not responding for",
        "systemctl status rocinante@node3",
        "node1 became the leader in term 2, replacing node3",
        "node3",
        lambda node: node.away.clear(),
    ),
    "link down": Night(
        cut_the_link,
        "Service remains available. If dc2 fails now, its newest connections will be dropped.",
        "replication from dc2 is down: connection refused for",
        "link list",
        "replication from dc2 is down",
        "dc2 → dc1",
        mend_the_link,
    ),
    "disk full": Night(
        fill_the_disk,
        "Writes through node3 fail",
        "except for deletes for 3",
        "df -h /srv/node3",
        "node3: the disk is nearly full",
        "node3",
        lambda node: node.told.clear(),
    ),
    "backend surge": Night(
        flood_a_backend,
        "10.9.0.3:8443 may become overloaded and respond slowly.",
        "192.0.2.66, 192.0.2.67 and 192.0.2.68 caused 100 % of the increase for",
        "flow list --backend 10.9.0.3:8443",
        "times as many flows as in the previous hour",
        "",
        end_the_flood,
    ),
    "agent unresponsive": Night(
        silence_an_agent,
        "If that host fails now, its newest connections will be dropped.",
        "agent conntrack on gateway1 has stopped reporting for 2 h 30 min",
        "systemctl status 'rocinante-*'",
        "agent conntrack on gateway1 has stopped reporting",
        "agents",
        lambda node: node.agents._heard.clear(),
    ),
}
ANSWERED_S = 10
"""Maximum delay between the node detecting a problem and the web UI showing all details of it."""
IN_TROUBLE = "return [...document.querySelectorAll('#timeline-bands .bad .band-name')].map((e) => e.innerText)"
MARKED = (
    "return [...document.querySelectorAll('.node:has(dd.degraded):has(.status-line.bad) h3')].map((e) => e.innerText)"
)


def test_the_overview_alone_answers_five_nights_on_call(page: Page, monkeypatch: pytest.MonkeyPatch) -> None:
    """The overview must show each incident's impact on users, its duration, the preceding events and the next step."""
    monkeypatch.setattr(health_checks, "STEADY_MS", {})
    page.node._started_s -= bounds.STARTING_MS
    page.node.pass_minutes(12)
    page.open()
    page.sees("anomalies-sub", "No backend, service or client has doubled or halved its flow count")
    for name, night in NIGHTS.items():
        page.sees("health-text", "Healthy")
        night.cause(page.node)
        page.until(lambda night=night: night.effect in page.node.monitor.headline().text, f"{name}: detection by the node")
        known_s = time.monotonic()
        page.sees("health-text", night.effect)
        page.sees("alerts", night.problem)
        page.sees("alerts", night.command)
        page.sees("recent-incidents-rows", night.happened)
        page.until(lambda night=night: night.band in [*page.run(IN_TROUBLE), ""], f"{name}: a highlighted timeline band")
        if name == "disk full":
            page.until(lambda: page.run(MARKED) == ["node3"], "only the card of node3 highlighted")
        assert time.monotonic() - known_s < ANSWERED_S, name
        if name == "backend surge":
            page.sees("anomalies-rows", "100 % of the growth, 50 % of connections unreplied")
        night.mend(page.node)
    page.sees("health-text", "Healthy")
    assert page.console() == []


def test_is_anything_wrong_anywhere_and_since_when(page: Page) -> None:
    """An alarm of another node appears in this node's web UI and in the tab title, with a link to its runbook."""
    page.open()
    page.sees("health-text", "Healthy")
    assert "(" not in page.driver.title
    page.node.told["node3"] = (full("node3", 750),)
    page.sees("alerts", "node3: no room for more flows: 100 of 100 records (flows.max); new ones are rejected for 12 min")
    page.sees("health-text", "Critical. Service remains available, but new connections will be dropped if a gateway")
    page.until(lambda: page.driver.title.startswith("(1) node3: no room for more flows"), "the alarm in the tab title")
    page.click("#alerts a[href^='docs']")
    page.asks("RocinanteFlowsNearlyFull")
    page.asks("Find the source with")
    page.click("dialog .primary")
    page.node.told.clear()
    page.sees("health-text", "Healthy")
    assert page.console() == []


def test_which_backend_carries_most_and_since_when(page: Page) -> None:
    flows = make_flows(FLOWS)
    page.node.put_flows([replace(flow, backend=Backend(b"\x0a\x09\x00\x07", 80)) for flow in flows[:120]])
    page.open("backends")
    page.sees("backends-summary", "10.9.0.7:80 has the most flows: ")
    page.sees("backends-rows", "established")
    page.until(lambda: ", for" in page.text("backends-summary"), "the duration in the summary")
    page.click("#backends-rows tr:first-child a")
    page.sees("flows-sub", f"of {FLOWS} match")
    backends = "return [...document.querySelectorAll('#flows-rows [data-label=Backend]')].map((e) => e.innerText)"
    page.until(lambda: set(page.run(backends)) == {"10.9.0.7:80"}, "only flows of that backend")
    page.open("backends?of=services")
    page.sees("backends-rows", "198.51.100.")
    page.sees("backends-title", "Services")
    assert page.console() == []


def test_the_graphs_have_a_range_a_cursor_by_keyboard_and_a_table(page: Page) -> None:
    page.node.monitor.note("reload", "the configuration was reloaded")
    page.open("history?seconds=900")
    page.until(lambda: page.count("#history-charts .line[d^=M]") > 3, "curves")
    page.sees("history-events", "the configuration was reloaded")
    page.until(lambda: page.count("#history-charts .annotation") > 0, "an annotation for the event")
    ticks = "return [...document.querySelector('.chart:not([hidden]) .x-axis').children].map((e) => e.innerText)"
    assert all(int(text.split(":")[1][:2]) % 5 == 0 for text in page.run(ticks)), "ticks must be at multiples of five minutes"
    assert len(page.run(ticks)) >= 2
    page.find(".plot").send_keys("\ue011")  # Home
    said = "return document.querySelector('.plot').getAttribute('aria-valuetext')"
    page.until(lambda: "node1 no data" in page.run(said), "the values at the start of the range")
    page.find(".plot").send_keys("\ue010")  # End
    page.until(lambda: page.run("return document.querySelectorAll('.cursor[d^=M]').length") > 3, "a cursor in all charts")
    page.click(".values summary")
    page.until(lambda: page.count(".values[open] tbody tr") > 0, "the values as a table")
    page.click_text("#history-ranges button", "24 hours")
    page.until(lambda: "seconds=86400" in page.driver.current_url, "the range in the URL")
    assert page.console() == []


def test_names_that_turn_letters_round_are_shown_as_they_are(page: Page) -> None:
    turned = "good\u202edab"
    page.node.told["node2"] = (Concern("alarm", Level.WARN, turned, f"{turned} {HOSTILE}", HOSTILE, "alarms"),)
    page.open()
    page.sees("alerts", r"good\u202edab <img src=x")
