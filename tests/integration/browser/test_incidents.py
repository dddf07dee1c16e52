"""Tests that the web UI of any node shows an on-call operator what is wrong, since when, and what to do."""

import time
from collections.abc import Callable
from dataclasses import replace
from typing import NamedTuple

import pytest

from rocinante.flows import Backend
from rocinante.formats.agents import AGENT_SILENT_MS, AgentView
from rocinante.formats.events import ClusterEvent
from rocinante.formats.health import Alert, HealthLevel
from rocinante.server.interfaces import LinkState, LinkView
from rocinante.server.monitoring import constants
from rocinante.server.monitoring.alert_catalog import RESOLVE_DELAY_MS, alert_from_alarm
from rocinante.server.monitoring.event_log import EventBatch
from tests.integration.browser.demo_node import FLOW_COUNT, XSS_PAYLOAD, DemoNode, make_flood, make_flows
from tests.integration.browser.pages import DemoPage
from tests.support.tools import ROOT, requires

pytestmark = [pytest.mark.slow, requires("chromium", "chromedriver")]


def ms_ago(seconds: float) -> int:
    return int(time.time() * 1000) - int(1000 * seconds)


def make_flows_full_alert(node: str, since_s: float = 0) -> Alert:
    alarm = "no room for more flows: 100 of 100 records (flows.max); new ones are rejected"
    return replace(alert_from_alarm(node, alarm), since_ms=ms_ago(since_s))


class IncidentScenario(NamedTuple):
    """An incident: how to trigger it, the texts that the overview must show, and how to resolve it."""

    trigger: Callable[[DemoNode], object]
    impact: str
    alert_text: str
    command: str
    incident_text: str
    band: str
    resolve: Callable[[DemoNode], object]


def lose_leader(node: DemoNode) -> None:
    node.unreachable_peers.add("node3")
    node.monitor.queue_event("leader", "node1 became the leader in term 2, replacing node3")


def cut_link(node: DemoNode) -> None:
    node.links.link_views = (LinkView("dc2", "dc2", LinkState.DOWN, "connection refused", out_state=LinkState.DOWN),)


def restore_link(node: DemoNode) -> None:
    node.links.link_views = (LinkView("dc2", "dc2", LinkState.LIVE, out_state=LinkState.LIVE),)


def fill_disk(node: DemoNode) -> None:
    alarm = "the disk is nearly full (10 MiB free, 512 MiB reserved); writes are rejected, except for deletes"
    node.peer_alerts["node3"] = (replace(alert_from_alarm("node3", alarm, "/srv/node3"), since_ms=ms_ago(300)),)


def start_flood(node: DemoNode) -> None:
    node.put_flows(make_flood())
    node.advance_minutes(1)


def stop_flood(node: DemoNode) -> None:
    node.delete_flows(make_flood())
    node.advance_minutes(1)


def stop_agent_reports(node: DemoNode) -> None:
    node.agents.record_report(AgentView("conntrack", "gateway1", instance=7))
    view, _ = node.agents._reports[7]
    node.agents._reports[7] = view, time.monotonic() - AGENT_SILENT_MS / 1000 - 9_000


SCENARIOS = {
    "leader killed": IncidentScenario(
        lose_leader,
        "If one more node fails, the cluster will lose quorum.",
        "node3 is not responding for",
        "systemctl status rocinante@node3",
        "node1 became the leader in term 2, replacing node3",
        "node3",
        lambda node: node.unreachable_peers.clear(),
    ),
    "link down": IncidentScenario(
        cut_link,
        "Writes are accepted. If dc2 is lost, its flows are served here and no action is needed. "
        "If it is running, its new connections would not survive a failover.",
        "replication from dc2 is down: connection refused for",
        "link list",
        "replication from dc2 is down",
        "dc2 → dc1",
        restore_link,
    ),
    "disk full": IncidentScenario(
        fill_disk,
        "node3 exits when its disk is full",
        "except for deletes for 5 min",
        "df -h /srv/node3",
        "node3: the disk is nearly full",
        "node3",
        lambda node: node.peer_alerts.clear(),
    ),
    "backend surge": IncidentScenario(
        start_flood,
        "10.9.0.3:8443 may become overloaded and respond slowly.",
        "192.0.2.66, 192.0.2.67 and 192.0.2.68 caused 100 % of the increase for",
        "flow list --backend 10.9.0.3:8443",
        "times as many flows as in the previous hour",
        "",
        stop_flood,
    ),
    "agent unresponsive": IncidentScenario(
        stop_agent_reports,
        "If that host fails now, its newest connections will be dropped.",
        "agent conntrack on gateway1 has stopped reporting for 2 h 30 min",
        "systemctl status 'rocinante-*'",
        "agent conntrack on gateway1 has stopped reporting",
        "agents",
        lambda node: node.agents._reports.clear(),
    ),
}
DISPLAY_DELAY_S_MAX = 10
"""Maximum delay between the node detecting a problem and the web UI showing all details of it."""
GET_CRITICAL_BANDS = "return [...document.querySelectorAll('#timeline-bands .bad .band-name')].map((e) => e.innerText)"
GET_CRITICAL_NODES = (
    "return [...document.querySelectorAll('.node:has(dd.degraded):has(.status-line.bad) h3')].map((e) => e.innerText)"
)


def test_overview_explains_common_incidents(page: DemoPage, monkeypatch: pytest.MonkeyPatch) -> None:
    """The overview must show each incident's impact on users, its duration, the preceding events and the next step."""
    for kind in RESOLVE_DELAY_MS:
        monkeypatch.setitem(RESOLVE_DELAY_MS, kind, 0)
    page.node._started_s -= constants.STARTUP_GRACE_MS
    page.node.advance_minutes(12)
    page.open()
    page.wait_text("anomalies-sub", "No backend, service or client has doubled or halved its flow count")
    for name, scenario in SCENARIOS.items():
        page.wait_text("health-text", "Healthy")
        scenario.trigger(page.node)
        page.wait_until(
            lambda scenario=scenario: scenario.impact in page.node.monitor.health_summary().text,
            f"{name}: detection by the node",
        )
        detected_s = time.monotonic()
        page.wait_text("health-text", scenario.impact)
        page.wait_text("alerts", scenario.alert_text)
        page.wait_text("alerts", scenario.command)
        page.wait_text("recent-incidents-rows", scenario.incident_text)
        page.wait_until(
            lambda scenario=scenario: scenario.band in [*page.run_script(GET_CRITICAL_BANDS), ""],
            f"{name}: a highlighted timeline band",
        )
        if name == "disk full":
            page.wait_until(
                lambda: page.run_script(GET_CRITICAL_NODES) == ["node3"], "only the card of node3 highlighted"
            )
        assert time.monotonic() - detected_s < DISPLAY_DELAY_S_MAX, name
        if name == "backend surge":
            page.wait_text("anomalies-rows", "100 % of the growth, 50 % of connections unreplied")
        scenario.resolve(page.node)
    page.wait_text("health-text", "Healthy")
    assert page.console_errors() == []


def test_peer_alarm_is_shown_with_duration_and_runbook(page: DemoPage) -> None:
    """An alarm of another node appears in this node's web UI and in the tab title, with a link to its runbook."""
    page.open()
    page.wait_text("health-text", "Healthy")
    assert "(" not in page.driver.title
    page.node.peer_alerts["node3"] = (make_flows_full_alert("node3", 750),)
    page.wait_text(
        "alerts", "node3: no room for more flows: 100 of 100 records (flows.max); new ones are rejected for 12 min"
    )
    page.wait_text("health-text", "Writes are accepted, except for new flows. New connections will be dropped if")
    page.wait_until(
        lambda: page.driver.title.startswith("(1) node3: no room for more flows"), "the alarm in the tab title"
    )
    page.click("#alerts a[href^='docs']")
    page.wait_dialog("RocinanteFlowsNearlyFull")
    page.wait_dialog("Find the source with")
    page.click("dialog .primary")
    page.node.peer_alerts.clear()
    page.wait_text("health-text", "Healthy")
    assert page.console_errors() == []


def test_runbook_dialog_shows_code_and_follows_links(page: DemoPage) -> None:
    page.open()
    page.node.peer_alerts["node3"] = (make_flows_full_alert("node3", 750),)
    page.wait_text("alerts", "no room for more flows")
    link = "document.querySelector('#alerts a[href^=docs]')"  # each update of the page restores its target
    page.run_script(f"{link}.href = 'docs/conntrack.md#set-up-two-gateways'; {link}.click()")
    page.wait_dialog("Set up two gateways")
    code = page.run_script("return [...document.querySelectorAll('dialog li pre')].map((block) => block.textContent)")
    assert (ROOT / "docs/examples/gateway/keepalived.conf").read_text() in code
    assert "Monitor the gateways" not in page.run_script("return document.querySelector('dialog').textContent")
    page.click("dialog .textlink")
    page.wait_dialog("Deploy gateways and directors with Ansible")
    assert page.console_errors() == []


def test_backends_view_shows_busiest_backend(page: DemoPage) -> None:
    flows = make_flows(FLOW_COUNT)
    page.node.put_flows([replace(flow, backend=Backend(b"\x0a\x09\x00\x07", 80)) for flow in flows[:120]])
    page.open("backends")
    page.wait_text("backends-summary", "10.9.0.7:80 has the most flows: ")
    page.wait_text("backends-rows", "established")
    page.wait_until(lambda: ", for" in page.text("backends-summary"), "the duration in the summary")
    page.click("#backends-rows tr:first-child a")
    page.wait_text("flows-sub", f"of {FLOW_COUNT} match")
    get_backends = "return [...document.querySelectorAll('#flows-rows [data-label=Backend]')].map((e) => e.innerText)"
    page.wait_until(lambda: set(page.run_script(get_backends)) == {"10.9.0.7:80"}, "only flows of that backend")
    page.open("backends?of=services")
    page.wait_text("backends-rows", "198.51.100.")
    page.wait_text("backends-title", "Services")
    assert page.console_errors() == []


def test_charts_have_range_keyboard_cursor_and_table(page: DemoPage) -> None:
    page.node.monitor.queue_event("reload", "the configuration was reloaded")
    page.open("history?seconds=900")
    page.wait_until(lambda: page.count("#history-charts .line[d^=M]") > 3, "curves")
    page.wait_text("history-events", "the configuration was reloaded")
    page.wait_until(lambda: page.count("#history-charts .annotation") > 0, "an annotation for the event")
    get_ticks = "return [...document.querySelector('.chart:not([hidden]) .x-axis').children].map((e) => e.innerText)"
    assert all(int(text.split(":")[1][:2]) % 5 == 0 for text in page.run_script(get_ticks)), (
        "ticks must be at multiples of five minutes"
    )
    assert len(page.run_script(get_ticks)) >= 2
    # The first chart shows a rate, which takes two samples, so it can appear one refresh after the others.
    page.wait_until(lambda: page.find(".plot").is_displayed(), "the first chart")
    page.find(".plot").send_keys("\ue011")  # Home
    get_value_text = "return document.querySelector('.plot').getAttribute('aria-valuetext')"
    page.wait_until(lambda: "node1 no data" in page.run_script(get_value_text), "the values at the start of the range")
    page.find(".plot").send_keys("\ue010")  # End
    page.wait_until(
        lambda: page.run_script("return document.querySelectorAll('.cursor[d^=M]').length") > 3,
        "a cursor in all charts",
    )
    page.click(".values summary")
    page.wait_until(lambda: page.count(".values[open] tbody tr") > 0, "the values as a table")
    page.click_text("#history-ranges button", "24 hours")
    page.wait_until(lambda: "seconds=86400" in page.driver.current_url, "the range in the URL")
    assert page.console_errors() == []


def test_bidi_controls_in_names_are_escaped(page: DemoPage) -> None:
    bidi_name = "good\u202edab"
    page.node.peer_alerts["node2"] = (
        Alert("alarm", HealthLevel.WARN, bidi_name, f"{bidi_name} {XSS_PAYLOAD}", XSS_PAYLOAD, "alarms"),
    )
    page.open()
    page.wait_text("alerts", r"good\u202edab <img src=x")


def test_every_view_shows_the_cause_and_its_remedy(page: DemoPage) -> None:
    cut_link(page.node)
    fill_disk(page.node)
    page.node.peer_alerts["node3"] = (replace(page.node.peer_alerts["node3"][0], level=HealthLevel.WARN),)
    for view, width in ("flows", 1400), ("", 1400), ("backends", 390), ("", 390):
        page.open(view, width=width)
        page.wait_text("health-text", "Critical: replication from dc2 is down: connection refused")
        page.wait_text("health", "Suggested action: check whether dc2 is running")
    assert page.find("#health").rect["height"] < 220
    page.click("#health-toggle")
    page.wait_text("health", "the disk is nearly full")
    page.emulate_display(320, "light")
    assert page.run_script("return document.documentElement.scrollWidth") <= 320


def test_history_separates_outages_and_shows_no_rates_of_a_dead_node(page: DemoPage) -> None:
    now_ms = page.node.now_ms()
    for minutes, kind, level in (
        (9, "member-silent", "bad"),
        (8, "member-silent", "good"),
        (6, "member-silent", "bad"),
        (5, "member-silent", "good"),
        (4, "disk-slow", "good"),
        (10, "disk-slow", "warn"),
    ):
        event = ClusterEvent(minutes, now_ms - 60_000 * minutes, "node2", kind, HealthLevel(level), "node3", kind)
        page.node.monitor._events.merge(EventBatch((event,)))
    page.open("history?seconds=900")
    page.wait_text("history-events", "2 times: ")
    assert page.text("history-events").count(", 1 min") == 2
    regions = page.run_script(
        "return [...document.querySelector('.annotations').querySelectorAll('rect')]"
        ".map((rect) => [rect.classList[1], Math.round(rect.getAttribute('width') / 40)])"
    )
    assert regions == [["warn", 6], ["bad", 1], ["bad", 1]], "in minutes; the last region is on top"
    page.wait_text("history-charts", "node3 190 MiB")
    page.node.unreachable_peers.add("node3")
    page.wait_until(lambda: "node3 190 MiB" not in page.text("history-charts"), "no current value for node3")
    assert "node2 190 MiB" in page.text("history-charts")
