"""Tests the overview's timeline and incident list for the last hour, its getting-started steps and its compact node
list."""

from __future__ import annotations

import pytest
from selenium import webdriver

from rocinante.formats.health import Episode, Incident, Level
from rocinante.server.monitoring.alert_catalog import alarm_concern
from tests.integration.browser.demo_node import DemoNode
from tests.integration.browser.pages import Page, serving
from tests.support.tools import requires

pytestmark = requires("chromium", "chromedriver")

BANDS = """
return Object.fromEntries([...document.querySelectorAll('#timeline-bands > li')].map((row) =>
    [row.querySelector('.band-name').innerText, [...row.querySelectorAll('i:not(.unknown)')].map((i) => i.className)]))
"""
INCIDENTS = "return [...document.querySelectorAll('#recent-incidents-rows li')].map((row) => row.innerText)"


def test_a_problem_colours_the_band_of_its_node_and_leads_to_its_graphs(page: Page) -> None:
    page.node.monitor.note("leader", "node1 became the leader in term 2, replacing node3")
    page.node.told["node3"] = (alarm_concern("node3", "the disk is nearly full: 10 MiB are free; writes are rejected"),)
    page.open()
    page.until(lambda: page.run(BANDS) == {"node1": [], "node2": [], "node3": ["bad"]}, lambda: str(page.run(BANDS)))
    page.until(lambda: page.run(INCIDENTS)[0].endswith("now"), "the ongoing incident listed first")
    assert page.count("#timeline-bands .bad .band-name") == 1
    page.click_text("#recent-incidents-rows a", "the disk is nearly full")
    page.sees("history-events", "the disk is nearly full")
    page.until(lambda: page.count(".chart .x-axis.has-cursor") > 0, "a chart cursor at the time of the incident")
    page.node.told.clear()
    page.click("[data-view=overview]")
    page.until(lambda: page.count("#timeline-bands .bad .band-name") == 0, "no highlighted band name")
    assert page.console() == []


def test_a_problem_that_comes_and_goes_is_one_entry(page: Page) -> None:
    page.node.monitor.note("leader", "node1 became the leader in term 2, replacing node3")
    for _ in range(4):
        page.node.monitor.note("disk-slow", "node1 has a slow disk: a synced write takes 180 ms", Level.WARN)
        page.node.monitor.note("disk-slow", "over: node1 has a slow disk: a synced write takes 180 ms", Level.GOOD)
    page.open()
    page.sees("recent-incidents-rows", "occurred 4 times")
    incidents = page.run(INCIDENTS)
    assert sum("has a slow disk" in each for each in incidents) == 1
    assert any("node1 became the leader in term 2" in each for each in incidents), "the earlier event must still be listed"


def test_an_empty_cluster_offers_three_things_to_try(chromium: webdriver.Chrome) -> None:
    with DemoNode() as node, serving(chromium, node) as page:
        node.delete("config/balancer")
        page.open()
        page.sees("getting-started-steps", f"rocinante -c {node.member.endpoint} kv put greeting hello")
        assert page.count("#getting-started-steps li") == 3
        page.click_text("#getting-started-steps a", "HAProxy")
        page.asks("HAProxy")
        page.click("dialog .primary")
        node.put("greeting", b"hello")
        page.until(lambda: page.count("#getting-started[hidden]") == 1, "the steps hidden after the first key")
        assert page.console() == []


def test_more_than_three_nodes_are_lines(chromium: webdriver.Chrome) -> None:
    with DemoNode(peers=4) as node, serving(chromium, node) as page:
        page.open()
        page.until(lambda: page.count(".nodes.compact .node") == 5, "five compact rows")
        assert page.run("return document.querySelector('.node').offsetHeight") < 80


def test_band_is_coloured_only_while_problem_was_present(page: Page, monkeypatch: pytest.MonkeyPatch) -> None:
    def ago(minutes: int) -> int:
        return now_ms - 60_000 * minutes

    now_ms = page.node.now_ms()
    episodes = tuple(Episode(ago(start), ago(start - 3)) for start in (66, 54, 42))
    incidents = [
        Incident("member-silent", Level.BAD, "node2", "node2 is not responding", ago(66), ago(39), 3, episodes),
        Incident("disk-slow", Level.WARN, "node3", "node3 is slow", from_ms=0, to_ms=0),
    ]
    monkeypatch.setattr(page.node.monitor, "incidents", lambda *_, **__: incidents)
    page.open()
    expected = {"node1": [], "node2": ["bad", "bad"], "node3": ["warn"]}
    page.until(lambda: page.run(BANDS) == expected, lambda: str(page.run(BANDS)))
    minutes = """return [...document.querySelectorAll('#timeline-bands i:not(.unknown)')].map((i) =>
        [i.offsetLeft, i.offsetWidth].map((pixels) => Math.round(60 * pixels / i.parentNode.offsetWidth)))"""
    assert page.run(minutes) == [[6, 3], [18, 3], [60, 0]]
