"""Tests the overview's timeline and incident list for the last hour, its getting-started steps and its compact node
list."""

from dataclasses import replace

import pytest
from selenium import webdriver

from rocinante.formats.events import Incident, IncidentEpisode
from rocinante.formats.health import HealthLevel
from rocinante.server.interfaces import LinkState
from rocinante.server.monitoring.alert_catalog import alert_from_alarm
from tests.integration.browser.demo_node import DemoNode
from tests.integration.browser.pages import DemoPage, serve_page
from tests.integration.browser.sample_links import DC2_LINK
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("chromium", "chromedriver")]

GET_BANDS = """
return Object.fromEntries([...document.querySelectorAll('#timeline-bands > li')].map((row) =>
    [row.querySelector('.band-name').innerText, [...row.querySelectorAll('i:not(.unknown)')].map((i) => i.className)]))
"""
GET_INCIDENTS = "return [...document.querySelectorAll('#recent-incidents-rows li')].map((row) => row.innerText)"


def test_alert_is_marked_on_node_timeline_and_links_to_charts(page: DemoPage) -> None:
    page.node.monitor.queue_event("leader", "node1 became the leader in term 2, replacing node3")
    page.node.peer_alerts["node3"] = (
        alert_from_alarm("node3", "the disk is nearly full: 10 MiB are free; writes are rejected"),
    )
    page.open()
    page.wait_until(
        lambda: page.run_script(GET_BANDS) == {"node1": [], "node2": [], "node3": ["bad"]},
        lambda: str(page.run_script(GET_BANDS)),
    )
    page.wait_until(lambda: page.run_script(GET_INCIDENTS)[0].endswith("now"), "the ongoing incident listed first")
    assert page.count("#timeline-bands .bad .band-name") == 1
    page.click_text("#recent-incidents-rows a", "the disk is nearly full")
    page.wait_text("history-events", "the disk is nearly full")
    page.wait_until(lambda: page.count(".chart .x-axis.has-cursor") > 0, "a chart cursor at the time of the incident")
    page.node.peer_alerts.clear()
    page.click("[data-view=overview]")
    page.wait_until(lambda: page.count("#timeline-bands .bad .band-name") == 0, "no highlighted band name")
    assert page.console_errors() == []


def test_flapping_alert_is_one_incident(page: DemoPage) -> None:
    page.node.monitor.queue_event("leader", "node1 became the leader in term 2, replacing node3")
    for _ in range(4):
        page.node.monitor.queue_event(
            "disk-slow", "node1 has a slow disk: a synced write takes 180 ms", HealthLevel.WARN
        )
        page.node.monitor.queue_event(
            "disk-slow", "over: node1 has a slow disk: a synced write takes 180 ms", HealthLevel.GOOD
        )
    page.open()
    page.wait_text("recent-incidents-rows", "4 times since")
    incidents = page.run_script(GET_INCIDENTS)
    assert sum("has a slow disk" in incident for incident in incidents) == 1
    assert any("node1 became the leader in term 2" in incident for incident in incidents), (
        "the earlier event must still be listed"
    )


def test_empty_cluster_shows_getting_started_steps(chromium: webdriver.Chrome) -> None:
    with DemoNode() as node, serve_page(chromium, node) as page:
        node.delete("config/balancer")
        page.open()
        page.wait_text("getting-started-steps", f"rocinante -c {node.member.endpoint} kv put greeting hello")
        assert page.count("#getting-started-steps li") == 3
        page.click_text("#getting-started-steps a", "HAProxy")
        page.wait_dialog("HAProxy")
        page.click("dialog .primary")
        node.put("greeting", b"hello")
        page.wait_until(lambda: page.count("#getting-started[hidden]") == 1, "the steps hidden after the first key")
        assert page.console_errors() == []


def test_more_than_three_nodes_use_compact_layout(chromium: webdriver.Chrome) -> None:
    with DemoNode(peers=4) as node, serve_page(chromium, node) as page:
        page.open()
        page.wait_until(lambda: page.count(".nodes.compact .node") == 5, "five compact rows")
        assert page.run_script("return document.querySelector('.node').offsetHeight") < 80


def test_node_timeline_is_colored_only_while_incident_is_active(
    page: DemoPage, monkeypatch: pytest.MonkeyPatch
) -> None:
    def minutes_ago(minutes: int) -> int:
        return now_ms - 60_000 * minutes

    now_ms = page.node.now_ms()
    episodes = tuple(IncidentEpisode(minutes_ago(start), minutes_ago(start - 3)) for start in (66, 54, 42))
    incidents = [
        Incident(
            "member-silent",
            HealthLevel.BAD,
            "node2",
            "node2 is not responding",
            minutes_ago(66),
            minutes_ago(39),
            3,
            episodes,
        ),
        Incident("disk-slow", HealthLevel.WARN, "node3", "node3 is slow", from_ms=0, to_ms=0),
    ]
    monkeypatch.setattr(page.node.monitor, "incidents", lambda *_, **__: incidents)
    page.open()
    expected = {"node1": [], "node2": ["bad", "bad"], "node3": ["warn"]}
    page.wait_until(lambda: page.run_script(GET_BANDS) == expected, lambda: str(page.run_script(GET_BANDS)))
    minutes = """return [...document.querySelectorAll('#timeline-bands i:not(.unknown)')].map((i) =>
        [i.offsetLeft, i.offsetWidth].map((pixels) => Math.round(60 * pixels / i.parentNode.offsetWidth)))"""
    assert page.run_script(minutes) == [[6, 3], [18, 3], [60, 0]]


def test_both_bands_of_a_link_show_its_outage_at_once(page: DemoPage) -> None:
    page.node.links.link_views = (replace(DC2_LINK, state=LinkState.DOWN, out_state=LinkState.DOWN, out_lag_ms=0),)
    page.open()
    page.wait_until(lambda: page.run_script(GET_BANDS).get("dc1 → dc2") == ["bad"], lambda: page.run_script(GET_BANDS))
    assert page.run_script(GET_BANDS)["dc2 → dc1"] == ["bad"]


def test_latency_curve_reaches_the_present_unless_writes_have_stopped(page: DemoPage) -> None:
    page.open()
    script = """
        const url = new URL("timeline.js", document.querySelector("script[type=module]").src);
        return import(url).then(({ Timeline }) => [0, 3, 4].map((missing) => {
            const timeline = Object.assign(new Timeline(), { spanMs: 60000 });
            const figures = { commit_ms: [...Array(12 - missing).fill(5), ...Array(missing).fill(null)] };
            timeline.draw({ nodes: [{ figures }], first_ms: 0, step_ms: 5000, count: 12, now_ms: 59000 });
            return /^M[^M]*L1000.0 [^L]*$/.test(timeline.latencyChart.svg.querySelector(".line").getAttribute("d"));
        }));
    """
    assert page.run_script(script) == [True, True, False]
