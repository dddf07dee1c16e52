"""An operator's questions at three in the morning: any node's page answers each one without a search."""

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
    alarm = "no room for more flows: 100 of 100 records (flows.max); more are refused"
    return replace(alarm_concern(node, alarm), since_ms=ago(since_s))


class Night(NamedTuple):
    """What happens, what the overview says then, and how it is mended."""

    cause: Callable[[DemoNode], object]
    effect: str
    problem: str
    command: str
    happened: str
    band: str
    mend: Callable[[DemoNode], object]


def lose_the_leader(node: DemoNode) -> None:
    node.away.add("node3")
    node.monitor.note("leader", "node1 leads in term 2, after node3")


def cut_the_link(node: DemoNode) -> None:
    node.links.shown = (LinkView("dc2", "dc2", LinkState.DOWN, "connection refused", out_state=LinkState.DOWN),)


def mend_the_link(node: DemoNode) -> None:
    node.links.shown = (LinkView("dc2", "dc2", LinkState.LIVE, out_state=LinkState.LIVE),)


def fill_the_disk(node: DemoNode) -> None:
    alarm = "the disk is nearly full (10 MiB left, 512 MiB are kept in reserve); writes are refused, deletes are taken"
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
    "the leader is killed": Night(
        lose_the_leader,
        "If one more node fails, nothing can be written.",
        "node3 does not answer for",
        "systemctl status rocinante@node3",
        "node1 leads in term 2, after node3",
        "node3",
        lambda node: node.away.clear(),
    ),
    "the link is cut": Night(
        cut_the_link,
        "Users are served. If dc2 fails now, its newest connections break.",
        "no flows come from dc2: connection refused for",
        "link list",
        "no flows come from dc2",
        "dc2 → dc1",
        mend_the_link,
    ),
    "a disk is full": Night(
        fill_the_disk,
        "Clients cannot write through node3",
        "deletes are taken for 3",
        "df -h /srv/node3",
        "node3: the disk is nearly full",
        "node3",
        lambda node: node.told.clear(),
    ),
    "a backend has ten times its flows": Night(
        flood_a_backend,
        "10.9.0.3:8443 may become slow for its users.",
        "192.0.2.66, 192.0.2.67 and 192.0.2.68 made 100 % of the growth for",
        "flow list --backend 10.9.0.3:8443",
        "times the flows of the hour before",
        "",
        end_the_flood,
    ),
    "an agent is silent": Night(
        silence_an_agent,
        "If that host fails now, its newest connections break.",
        "the agent conntrack on gateway1 has stopped reporting for 2 h 30 min",
        "systemctl status 'rocinante-*'",
        "the agent conntrack on gateway1 has stopped reporting",
        "agents",
        lambda node: node.agents._heard.clear(),
    ),
}
ANSWERED_S = 10
"""The longest time from the node's knowledge of a problem to all answers on the page."""
IN_TROUBLE = "return [...document.querySelectorAll('#timeline-bands .bad .band-name')].map((e) => e.innerText)"
MARKED = (
    "return [...document.querySelectorAll('.node:has(dd.degraded):has(.status-line.bad) h3')].map((e) => e.innerText)"
)


def test_the_overview_alone_answers_five_nights_on_call(page: Page, monkeypatch: pytest.MonkeyPatch) -> None:
    """What does it mean for users, since when, what happened before, and what is the next step?"""
    monkeypatch.setattr(health_checks, "STEADY_MS", {})
    page.node._started_s -= bounds.STARTING_MS
    page.node.pass_minutes(12)
    page.open()
    page.sees("anomalies-sub", "No backend, service or client has doubled or halved its flow count")
    for name, night in NIGHTS.items():
        page.sees("health-text", "Healthy")
        night.cause(page.node)
        page.until(lambda night=night: night.effect in page.node.monitor.headline().text, f"{name}: the node knows it")
        known_s = time.monotonic()
        page.sees("health-text", night.effect)
        page.sees("alerts", night.problem)
        page.sees("alerts", night.command)
        page.sees("recent-incidents-rows", night.happened)
        page.until(lambda night=night: night.band in [*page.run(IN_TROUBLE), ""], f"{name}: its band in colour")
        if name == "a disk is full":
            page.until(lambda: page.run(MARKED) == ["node3"], "its card alone has the alarm's colours")
        assert time.monotonic() - known_s < ANSWERED_S, name
        if name == "a backend has ten times its flows":
            page.sees("anomalies-rows", "100 % of the growth, 50 % of connections unreplied")
        night.mend(page.node)
    page.sees("health-text", "Healthy")
    assert page.console() == []


def test_is_anything_wrong_anywhere_and_since_when(page: Page) -> None:
    """An alarm of another node is on this one's page, in the tab's title, and with its runbook."""
    page.open()
    page.sees("health-text", "Healthy")
    assert "(" not in page.driver.title
    page.node.told["node3"] = (full("node3", 750),)
    page.sees("alerts", "node3: no room for more flows: 100 of 100 records (flows.max); more are refused for 12 min")
    page.sees("health-text", "Critical. Users are served, but their new connections break when a gateway")
    page.until(lambda: page.driver.title.startswith("(1) node3: no room for more flows"), "the tab says it")
    page.click("#alerts a[href^='docs']")
    page.asks("RocinanteFlowsNearlyFull")
    page.asks("Find out who writes so many")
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
    page.until(lambda: ", for" in page.text("backends-summary"), "since when")
    page.click("#backends-rows tr:first-child a")
    page.sees("flows-sub", f"of {FLOWS} match")
    backends = "return [...document.querySelectorAll('#flows-rows [data-label=Backend]')].map((e) => e.innerText)"
    page.until(lambda: set(page.run(backends)) == {"10.9.0.7:80"}, "its flows alone")
    page.open("backends?of=services")
    page.sees("backends-rows", "198.51.100.")
    page.sees("backends-title", "Services")
    assert page.console() == []


def test_the_graphs_have_a_range_a_cursor_by_keyboard_and_a_table(page: Page) -> None:
    page.node.monitor.note("reload", "the configuration was reloaded")
    page.open("history?seconds=900")
    page.until(lambda: page.count("#history-charts .line[d^=M]") > 3, "curves")
    page.sees("history-events", "the configuration was reloaded")
    page.until(lambda: page.count("#history-charts .annotation") > 0, "the event is marked in them")
    ticks = "return [...document.querySelector('.chart:not([hidden]) .x-axis').children].map((e) => e.innerText)"
    assert all(int(text.split(":")[1][:2]) % 5 == 0 for text in page.run(ticks)), "round times"
    assert len(page.run(ticks)) >= 2
    page.find(".plot").send_keys("\ue011")  # Home
    said = "return document.querySelector('.plot').getAttribute('aria-valuetext')"
    page.until(lambda: "node1 no data" in page.run(said), "what was at the beginning")
    page.find(".plot").send_keys("\ue010")  # End
    page.until(lambda: page.run("return document.querySelectorAll('.cursor[d^=M]').length") > 3, "in all graphs")
    page.click(".values summary")
    page.until(lambda: page.count(".values[open] tbody tr") > 0, "the values as a table")
    page.click_text("#history-ranges button", "24 hours")
    page.until(lambda: "seconds=86400" in page.driver.current_url, "the address has the range")
    assert page.console() == []


def test_names_that_turn_letters_round_are_shown_as_they_are(page: Page) -> None:
    turned = "good\u202edab"
    page.node.told["node2"] = (Concern("alarm", Level.WARN, turned, f"{turned} {HOSTILE}", HOSTILE, "alarms"),)
    page.open()
    page.sees("alerts", r"good\u202edab <img src=x")
