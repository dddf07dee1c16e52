"""Tests the web UI in a real browser: the overview, cluster actions, themes, accessibility and login."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from rocinante.formats.agents import AgentView
from rocinante.identity import server_id
from rocinante.net.tokens import Tokens
from rocinante.server.interfaces import LinkState, LinkView, Member
from tests.integration.browser.demo_node import FLOWS, HOSTILE, DemoNode, flood, make_flows, refuse, tell_of_agents
from tests.integration.browser.pages import Page
from tests.support.policy_stores import NEW, OLD
from tests.support.tools import requires

pytestmark = requires("chromium", "chromedriver")


def test_the_overview_shows_the_nodes_and_what_they_do(page: Page, monkeypatch: pytest.MonkeyPatch) -> None:
    """The web UI must work without an event stream, so that any number of tabs can be open."""
    monkeypatch.setattr("rocinante.server.api.rest.bounds.REST_WAITING_CONNECTIONS_MAX", 0)
    page.open()
    page.sees("health-text", "Healthy: node1 is the leader in term 2, 3 of 3 nodes connected.")
    page.until(lambda: page.count(".node") == 3, "three nodes")
    assert page.count(".node.is-leader") == 1
    page.sees("nodes", "127.0.0.1:35003")
    page.sees("connection", "Live")
    assert page.run("return document.querySelector('.node:nth-child(2) a').href") == "http://127.0.0.1:8002/"
    page.sees("nodes", "190 MiB")
    page.sees("nodes", "61.0 GiB")

    def rate() -> object:
        """Writes flows and checks for a nonzero rate. The rate covers only a second or two and a busy browser polls
        rarely, so every attempt writes again."""
        page.node.put_flows(make_flows(2000, seed=3))
        return re.search(r"[1-9]", page.run("return document.querySelector('.tile.flows strong').innerText"))

    page.until(rate, "a flow rate")
    page.sees("tiles", f"{page.node.state.flows_count():,} in the table")
    assert "node1 in test" in page.driver.title
    assert page.console() == []


def test_trouble_is_said_in_words(page: Page) -> None:
    page.open()
    for trouble, says, effect in (
        (page.node.be_not_ready, "node1 is not participating in the cluster (replaying the log)", "use the other nodes"),
        (page.node.be_without_leader, "there is no leader in term 2; writes are blocked", "Critical. Writes are unavailable"),
    ):
        trouble()
        page.sees("alerts", says)
        page.sees("health-text", effect)
        page.until(lambda says=says: page.driver.title.startswith(f"(1) {says[:20]}"), "the alert in the tab title")
        page.node.be_normal()
        page.sees("health-text", "Healthy")
    page.node.storage = "memory"
    page.sees("notices", "In-memory storage: this node does not persist data.")


def test_a_node_that_does_not_answer_is_shown_as_such(page: Page) -> None:
    page.open()
    page.sees("connection", "Live")
    page.server.stop()
    page.sees("connection", "Unreachable")
    page.sees("health-text", "Unreachable: node1 has not responded for")
    page.until(lambda: page.run("return document.getElementById('act-transfer').disabled"), "the actions disabled")


def test_every_view_of_a_dead_node_leads_to_the_same_at_a_living_one(page: Page) -> None:
    page.node.away.add("node3")
    page.open()
    page.sees("health", "node3 is not responding")
    assert page.count("#notices a") == 0
    page.server.stop()
    page.sees("notices", "Open this view on another node: node2")
    links = "return [...document.querySelectorAll('#notices a')].map((link) => link.href)"
    for view in ("", "flows?port=443", "keys?key=motd", "log"):
        page.run("location.hash = arguments[0]", f"#/{view}")
        wanted = [f"http://127.0.0.1:8002/#/{view}"]
        page.until(lambda wanted=wanted: page.run(links) == wanted, lambda: str(page.run(links)))


def test_the_curves_have_a_scale_a_time_and_words(page: Page) -> None:
    page.open()
    page.sees("tiles", "1 min ago")

    def words() -> str:
        page.node.put_flows(make_flows(2000, seed=3))
        return str(page.run("return document.querySelector('.tile.flows [role=img]').getAttribute('aria-label')"))

    page.until(
        lambda: re.search(r"Flow updates in the last minute: between [\d,.]+K? and [\d,.]+[KM]? per second", words()),
        "the range in the ARIA label",
    )
    assert re.search(
        r"[\d.]+0*(,000)*K?/s", page.run("return document.querySelector('.tile.flows .axis-max').innerText")
    )


def test_hostile_names_are_inert(page: Page) -> None:
    page.open("flows")
    page.type("[name=port]", "40000,32777")
    page.click("#flows-form .primary")
    page.sees("flows-rows", "<img src=x")
    page.open("keys")
    page.click_text(".folder", "<img src=x")
    page.click_text(".folder", "../")
    page.click_text(".key", "..?#%00")
    page.sees("keys-editor", HOSTILE)
    page.until(
        lambda: page.run("return document.querySelector('#keys-editor textarea')?.value") == HOSTILE, "the value"
    )
    page.click("#key-delete")
    page.asks(HOSTILE)
    assert page.console() == []


def test_leadership_is_handed_over_after_a_question(page: Page) -> None:
    page.open()
    page.click("#act-transfer")
    page.asks("Transfer leadership?")
    page.click("dialog button[type=button]")
    assert page.node.leader == page.node.member.id
    page.click("#act-transfer")
    page.find("dialog select").send_keys("node3")
    page.click("dialog .primary")
    page.sees("toasts", "node3 is now the leader.")
    page.sees("health-text", "node3 is the leader in term 3")
    page.until(
        lambda: "node3" in page.run("return document.querySelector('.node.is-leader').innerText"), "node3 marked as the leader"
    )


def test_grpc_is_switched_off_and_on_after_a_question(page: Page) -> None:
    page.open()
    page.click("#act-grpc")
    page.asks("Disable gRPC on node1?")
    assert page.node.status().grpc_enabled
    page.click("dialog .danger")
    page.sees("alerts", "node1 is not participating in the cluster (gRPC is switched off)")
    page.until(lambda: "Enable gRPC" in page.text("act-grpc"), "the button to re-enable gRPC")
    page.click("#act-grpc")
    page.click("dialog .primary")
    page.sees("health-text", "Healthy")
    assert page.node.status().grpc_enabled


def test_a_snapshot_is_taken_and_what_fails_is_said_in_the_dialog(page: Page) -> None:
    page.open()
    page.click("#act-snapshot")
    page.sees("toasts", "Snapshot at index")
    page.click("#act-transfer")
    page.node.be_without_leader()
    page.click("dialog .primary")
    page.asks("no leader within the time")


def test_the_log_shows_the_last_entries(page: Page) -> None:
    page.open("log")
    page.sees("log-rows", "kv_put")
    page.node.put("late", b"")
    index = page.node.status().applied
    page.sees("log-rows", f"{index:,}")
    page.click("#log-committed")
    page.sees("log-sub", f"committed up to {index:,}")
    page.until(lambda: page.driver.title.startswith("Log – node1 in test"), "the view name in the tab title")
    assert page.console() == []


def test_the_theme_follows_the_system_until_it_is_chosen(page: Page) -> None:
    colour = "return getComputedStyle(document.documentElement).getPropertyValue('--page')"
    light, dark = "#f4f5f7", "#0f1318"
    page.open(theme="dark")
    assert page.run(colour) == dark
    page.look_like(1400, "light")
    assert page.run(colour) == light
    page.click("#theme")
    assert page.run(colour) == dark
    page.driver.refresh()
    page.sees("health-text", "Healthy")
    assert page.run(colour) == dark
    page.click("#theme")
    assert page.run(colour) == light
    page.run("localStorage.clear()")
    assert page.console() == []


HIDE = """
Object.defineProperty(document, "hidden", {value: arguments[0], configurable: true});
document.dispatchEvent(new Event("visibilitychange"));
"""
CONTRAST = """
const luminance = (color) => {
  const linear = (v) => (v <= 0.03928 ? v / 12.92 : ((v + 0.055) / 1.055) ** 2.4);
  const [r, g, b] = color.match(/[\\d.]+/g).map((v) => linear(v / 255));
  return 0.2126 * r + 0.7152 * g + 0.0722 * b;
};
const ground = (element) => {
  for (let e = element; e; e = e.parentElement) {
    const color = getComputedStyle(e).backgroundColor;
    if (!color.startsWith("rgba(0, 0, 0, 0")) return color;
  }
};
return [...document.querySelectorAll("body *")].filter((e) =>
  e.checkVisibility() && !e.disabled && [...e.childNodes].some((n) => n.nodeType === 3 && n.data.trim())).map((e) => {
  const [one, two] = [luminance(getComputedStyle(e).color), luminance(ground(e))].sort((a, b) => b - a);
  return [((one + 0.05) / (two + 0.05)), (e.innerText ?? e.textContent).slice(0, 30), e.className];
}).filter(([ratio]) => ratio < 4.5);
"""
UNNAMED = """
return [...document.querySelectorAll("button, input, select, textarea, a")].filter((e) => e.checkVisibility() &&
  !(e.innerText?.trim() || e.getAttribute("aria-label") || e.labels?.length)).map((e) => e.outerHTML.slice(0, 80));
"""


SMALL = """
return [...document.querySelectorAll("body *")].filter((e) => e.checkVisibility() && !e.closest("svg") &&
  [...e.childNodes].some((n) => n.nodeType === 3 && n.data.trim()) && parseFloat(getComputedStyle(e).fontSize) < 12
).map((e) => [getComputedStyle(e).fontSize, e.innerText.slice(0, 30), e.className]);
"""
RESTLESS = "return document.querySelectorAll('.view :is([role=status], [aria-live]):not(#history-error)').length"
"""Counts ARIA live regions. A screen reader announces each change in them, and a view's metrics change every two
seconds."""


LONG = "rocinante-{}.rocinante-headless.shop-production-europe-west.svc.cluster.local"


def join_with_long_names(node: DemoNode) -> None:
    """Adds nodes, an agent and backends with long, Kubernetes-style names."""
    for number in range(4, 8):
        address = LONG.format(number)
        member = Member(server_id(address, 4001), f"rocinante-{number}", address, 4001, 8001)
        node.add_member(member, voter=True).result(30)
    node.agents.heard(AgentView("haproxy", LONG.format(0), LONG.format(1), instance=9, about=LONG.format(2)))
    node.put_flows([replace(flow, backend_name=LONG.format(0)) for flow in make_flows(20)])


def test_nodes_with_host_names_are_linked(page: Page) -> None:
    join_with_long_names(page.node)
    page.open()
    page.sees("nodes", f"{LONG.format(4)}:4001")
    links = "return [...document.querySelectorAll('#nodes a')].map((link) => link.href)"
    page.until(lambda: f"http://{LONG.format(4)}:8001/" in page.run(links), "a link to the node's web UI")
    page.click("#act-transfer")
    page.asks(f"rocinante-4 ({LONG.format(4)}:4001)")


LOOKS = ((1400, "light"), (1400, "dark"), (1024, "light"), (360, "light"), (360, "dark"))


def test_every_view_fits_is_legible_and_named(page: Page) -> None:
    page.node.pass_minutes(12)
    page.node.put_flows(flood())
    page.node.pass_minutes(1)
    join_with_long_names(page.node)
    tell_of_agents(page.node)
    page.node.links.shown = tuple(
        LinkView(f"dc{number}", "dc2", state, HOSTILE * (number % 2), out_state=state)
        for number, state in enumerate(LinkState, 2)
    )
    for view, ready in (
        ("", "#anomalies-rows tr"),
        ("history", "#history-charts .plot"),
        ("backends", "#backends-rows tr"),
        ("limits", "#limits-rows tr"),
        ("flows", "#flows-rows tr"),
        ("sticks", "#sticks-rows tr"),
        ("keys", "#keys-list .key"),
        ("log", "#log-rows tr"),
    ):
        if view == "limits":  # the web UI drops rejections when their one-minute window ends
            refuse(page.node, LONG.format(0), HOSTILE, LONG.format(1))
        page.open(view)
        page.find(ready)
        if view == "keys":
            page.click_text(".key", "binary")
            page.find("#key-delete")
        for look in LOOKS:
            page.look_like(*look)
            assert page.run("return document.documentElement.scrollWidth <= document.documentElement.clientWidth"), (
                view,
                *look,
            )
            assert page.run(CONTRAST) == [], (view, *look)
        assert page.run(UNNAMED) == [], view
        assert page.run(SMALL) == [], view
        assert page.run(RESTLESS) == 0, view
    assert page.console() == []


def test_the_page_is_used_by_keyboard(page: Page) -> None:
    page.open()
    assert page.run("return [...document.querySelectorAll('h1')].filter((e) => e.checkVisibility()).length") == 1
    page.find("#act-grpc").send_keys("\ue007")  # Enter
    page.asks("Disable gRPC")
    assert page.run("return document.querySelector('dialog').contains(document.activeElement)")
    page.run("document.activeElement.dispatchEvent(new KeyboardEvent('keydown'))")
    page.driver.switch_to.active_element.send_keys("\ue00c")  # Escape
    page.until(lambda: page.count("dialog") == 0, "the dialog closed")
    assert page.run("return document.activeElement.id") == "act-grpc"
    assert page.node.status().grpc_enabled


def test_a_hidden_page_asks_nothing(page: Page) -> None:
    page.open()
    page.sees("connection", "Live")
    page.run(HIDE, True)
    page.run("window.requests = 0; const f = fetch; window.fetch = (...a) => { window.requests += 1; return f(...a); }")
    page.run("window.ticks = 0; setInterval(() => { window.ticks += 1; }, 1000)")
    page.until(lambda: page.run("return window.ticks") >= 3, "three timer ticks in the browser")
    assert page.run("return window.requests") == 0
    page.run(HIDE, False)
    page.until(lambda: page.run("return window.requests") > 0, "polling to resume")


def test_no_other_host_is_asked(page: Page) -> None:
    page.open("flows")
    page.find("#flows-rows tr")
    names = page.run("return performance.getEntriesByType('resource').map((entry) => entry.name)")
    assert len(names) > 10
    assert [name for name in names if not name.startswith(page.url)] == []


def log_in(page: Page, token: str) -> None:
    page.type("#token", token)
    page.click("#login button")


def test_a_person_logs_in_and_out_and_a_session_ends_with_its_token(page: Page) -> None:
    keyring = page.server._context.keyring
    keyring.tokens = Tokens(accepted=(OLD,), anonymous=False)
    page.driver.get(f"{page.url}#/flows")
    assert page.count("#health-text") == 0, "the web UI must require a token first"
    log_in(page, NEW)
    page.sees("login-error", "Invalid access token.")
    log_in(page, OLD)
    page.sees("flows-sub", f"{FLOWS} in the table")
    page.sees("connection", "Live")
    assert OLD not in page.driver.current_url + page.run("return document.cookie + JSON.stringify(localStorage)")
    page.open("log")
    page.until(lambda: page.count("#log-rows tr") > 0, "the log")

    page.open()
    page.sees("connection", "Live")
    keyring.tokens = Tokens(accepted=(NEW,), anonymous=False)
    page.server.end_streams()
    page.sees("connection", "Unauthorized")
    page.sees("health-text", "the access tokens have changed")
    assert page.run("return document.getElementById('act-transfer').disabled")
    page.click_text("#notices a", "Log in")
    log_in(page, NEW)
    page.sees("connection", "Live")
    page.click_text("#session", "Log out")
    page.until(lambda: page.count("#login") == 1, "the login form")
    assert page.console("401") == []


def test_tab_raises_no_alarm_after_being_hidden(page: Page) -> None:
    page.open()
    page.sees("connection", "Live")
    page.run(HIDE, True)
    page.run("""
        const now = performance.now.bind(performance), pill = document.getElementById("connection"), send = fetch;
        performance.now = () => now() + 15_000;
        window.states = [];
        new MutationObserver(() => states.push(pill.textContent)).observe(pill, { childList: true });
        window.fetch = (url, options) => send(url, options).finally(() => { window.polled ||= url === "/v1/status"; });
    """)
    page.run(HIDE, False)
    page.until(lambda: page.run("return window.polled"), "the next status")
    assert page.run("return window.states") == []
    assert not page.driver.title.startswith("!")
