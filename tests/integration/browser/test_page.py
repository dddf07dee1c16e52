"""Tests the web UI in a real browser: the overview, cluster actions, themes, accessibility and login."""

import re
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace

import pytest

from rocinante.formats.agents import AgentView
from rocinante.identity import server_id
from rocinante.net.tokens import TokenSet
from rocinante.server.interfaces import ClusterMember, LinkState, LinkView
from tests.integration.browser.accessibility import FIND_LOW_CONTRAST_TEXT, FIND_SMALL_TEXT, FIND_UNLABELED_CONTROLS
from tests.integration.browser.demo_node import (
    FLOW_COUNT,
    XSS_PAYLOAD,
    DemoNode,
    make_flood,
    make_flows,
    put_rejections,
    report_agents,
)
from tests.integration.browser.pages import DemoPage
from tests.integration.browser.sample_backends import put_fleet
from tests.support.policy_stores import NEW_TOKEN, OLD_TOKEN
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("chromium", "chromedriver")]


@contextmanager
def keep_writing_flows(page: DemoPage) -> Iterator[None]:
    """Writes in each of the node's measuring intervals, because the page samples only every tenth."""
    stopped = threading.Event()

    def write() -> None:
        while not stopped.wait(0.02):
            page.node.put_flows(make_flows(20, seed=3))

    with ThreadPoolExecutor(1) as executor:
        writer = executor.submit(write)
        try:
            yield
        finally:
            stopped.set()
        writer.result()


def test_overview_shows_nodes_and_their_load(page: DemoPage, monkeypatch: pytest.MonkeyPatch) -> None:
    """The web UI must work without an event stream, so that any number of tabs can be open."""
    monkeypatch.setattr("rocinante.server.api.rest.constants.REST_LONG_LIVED_CONNECTIONS_MAX", 0)
    page.open()
    page.wait_text("health-text", "Healthy: node1 is the leader in term 2, 3 of 3 nodes connected.")
    page.wait_until(lambda: page.count(".node") == 3, "three nodes")
    assert page.count(".node.is-leader") == 1
    page.wait_text("nodes", "127.0.0.1:35003")
    page.wait_text("connection", "Live")
    assert page.run_script("return document.querySelector('.node:nth-child(2) a').href") == "http://127.0.0.1:8002/"
    page.wait_text("nodes", "190 MiB")
    page.wait_text("nodes", "61.0 GiB")

    with keep_writing_flows(page):
        get_rate = "return document.querySelector('.tile.flows strong').innerText"
        page.wait_until(lambda: re.search(r"[1-9]", page.run_script(get_rate)), "a flow rate")
    page.wait_text("tiles", f"{page.node.state.count_flow_records():,} in the table")
    assert "node1 in test" in page.driver.title
    assert page.console_errors() == []


def test_faults_are_shown_with_their_impact(page: DemoPage) -> None:
    page.open()
    for inject_fault, alert_text, impact in (
        (
            page.node.be_not_ready,
            "node1 is not participating in the cluster (replaying the log)",
            "use the other nodes",
        ),
        (
            page.node.be_without_leader,
            "there is no leader in term 2; writes are blocked",
            "Writes are rejected",
        ),
    ):
        inject_fault()
        page.wait_text("alerts", alert_text)
        page.wait_text("health-text", impact)
        page.wait_until(
            lambda alert_text=alert_text: page.driver.title.startswith(f"(1) {alert_text[:20]}"),
            "the alert in the tab title",
        )
        page.node.be_normal()
        page.wait_text("health-text", "Healthy")
    page.node.storage = "memory"
    page.wait_text("notices", "In-memory storage: this node does not persist data.")
    page.node.open_access = True
    page.wait_text("notices", "Open access: anyone who can reach this node")


def test_unresponsive_node_is_shown_as_unreachable(page: DemoPage) -> None:
    page.open()
    page.wait_text("connection", "Live")
    page.server.stop()
    page.wait_text("connection", "Unreachable")
    page.wait_text("health-text", "Unreachable: node1 has not responded for")
    page.wait_until(
        lambda: page.run_script("return document.getElementById('act-transfer').disabled"), "the actions disabled"
    )


def test_web_ui_links_to_another_node_when_its_own_is_unreachable(page: DemoPage) -> None:
    page.node.unreachable_peers.add("node3")
    page.open()
    page.wait_text("health", "node3 is not responding")
    assert page.count("#notices a") == 0
    page.server.stop()
    page.wait_text("notices", "Open this view on another node: node2")
    get_links = "return [...document.querySelectorAll('#notices a')].map((link) => link.href)"
    for view in ("", "flows?port=443", "keys?key=motd", "log"):
        page.run_script("location.hash = arguments[0]", f"#/{view}")
        expected = [f"http://127.0.0.1:8002/#/{view}"]
        page.wait_until(
            lambda expected=expected: page.run_script(get_links) == expected, lambda: str(page.run_script(get_links))
        )


@pytest.mark.parametrize(
    ("stored", "lines"),
    [([5] * 11 + [None], 1), ([5] * 9 + [None] * 3, 1), ([5] * 5 + [None] + [5] * 5 + [None], 2)],
    ids=["current step", "three steps", "outage"],
)
def test_sparkline_joins_history_and_live_rates(page: DemoPage, stored, lines) -> None:
    page.open()
    script = """
        const rates = arguments[0];
        const load = (name) => import(new URL(name, document.querySelector("script[type=module]").src));
        return Promise.all([load("cluster-store.js"), load("sparkline.js")]).then(([store, { Sparkline }]) => {
            const samples = new store.ClusterStore().rates;
            samples.add(performance.now(), { flows_per_second: 5 });
            const figures = { entries_per_second: rates, flows_per_second: rates, keys_per_second: rates };
            const series = { nodes: [{ id: 1, figures }], first_ms: 0, step_ms: 5000, count: 12, now_ms: 58000 };
            samples.backfill(series, 1, -Infinity, samples.samples[0].at);
            const chart = new Sparkline("Flows");
            chart.draw(samples.samples.map(({ at, flows }) => ({ at, value: flows })), performance.now());
            return chart.line.getAttribute("d");
        });
    """
    assert page.run_script(script, stored).count("M") == lines


def test_sparkline_is_filled_from_history_after_tab_was_hidden(page: DemoPage) -> None:
    """The browser's time is simulated: it polls at 0 s, 2 s and 32 s."""
    page.open()
    script = """
        const load = (name) => import(new URL(name, document.querySelector("script[type=module]").src));
        return Promise.all([load("cluster-store.js"), load("sparkline.js")]).then(async ([module, { Sparkline }]) => {
            const store = new module.ClusterStore(), rates = Array(12).fill(5), backfills = [];
            const figures = { entries_per_second: rates, flows_per_second: rates, keys_per_second: rates };
            const series = { nodes: [{ id: 1, figures }], first_ms: 0, step_ms: 5000, count: 12, now_ms: 58000 };
            const send = fetch, backfill = store.backfillRates.bind(store);
            window.fetch = async (url, init) => (url.includes("=12&") ? Response.json(series) : send(url, init));
            store.backfillRates = (...values) => backfills.push(backfill(...values));
            for (const now of [0, 2000, 32000]) {
                performance.now = () => now;
                store.handleStatus({ id: 1, figures: { 1: { flows_per_second: 5 } } });
                await Promise.all(backfills);
            }
            const chart = new Sparkline("Flows");
            chart.draw(store.rates.samples.map(({ at, flows }) => ({ at, value: flows })), 32000);
            return [chart.line.getAttribute("d"), backfills.length];
        });
    """
    line, requests = page.run_script(script)
    assert line.count("M") == 1
    assert requests == 2


def test_sparklines_have_axes_and_aria_label(page: DemoPage) -> None:
    page.open()
    page.wait_text("tiles", "1 min ago")

    def get_aria_label() -> str:
        page.node.put_flows(make_flows(2000, seed=3))
        return str(
            page.run_script("return document.querySelector('.tile.flows [role=img]').getAttribute('aria-label')")
        )

    page.wait_until(
        lambda: re.search(
            r"Flow updates in the last minute: between [\d,.]+K? and [\d,.]+[KM]? per second", get_aria_label()
        ),
        "the range in the ARIA label",
    )
    assert re.search(
        r"[\d.]+0*(,000)*K?/s", page.run_script("return document.querySelector('.tile.flows .axis-max').innerText")
    )


def test_html_in_names_is_escaped(page: DemoPage) -> None:
    page.open("flows")
    page.type("[name=port]", "40000,32777")
    page.click("#flows-form .primary")
    page.wait_text("flows-rows", "<img src=x")
    page.open("keys")
    page.click_text(".folder", "<img src=x")
    page.click_text(".folder", "../")
    page.click_text(".key", "..?#%00")
    page.wait_text("keys-editor", XSS_PAYLOAD)
    page.wait_until(
        lambda: page.run_script("return document.querySelector('#keys-editor textarea')?.value") == XSS_PAYLOAD,
        "the value",
    )
    page.click("#key-delete")
    page.wait_dialog(XSS_PAYLOAD)
    assert page.console_errors() == []


def test_leadership_is_transferred_after_confirmation(page: DemoPage) -> None:
    page.open()
    page.click("#act-transfer")
    page.wait_dialog("Transfer leadership?")
    page.click("dialog button[type=button]")
    assert page.node.leader == page.node.member.id
    page.click("#act-transfer")
    page.find("dialog select").send_keys("node3")
    page.click("dialog .primary")
    page.wait_text("toasts", "node3 is now the leader.")
    page.wait_text("health-text", "node3 is the leader in term 3")
    page.wait_until(
        lambda: "node3" in page.run_script("return document.querySelector('.node.is-leader').innerText"),
        "node3 marked as the leader",
    )


def test_grpc_is_toggled_after_confirmation(page: DemoPage) -> None:
    page.open()
    page.click("#act-grpc")
    page.wait_dialog("Disable gRPC on node1?")
    assert page.node.status().grpc_enabled
    page.click("dialog .danger")
    page.wait_text("alerts", "node1 is not participating in the cluster (gRPC is switched off)")
    page.wait_until(lambda: "Enable gRPC" in page.text("act-grpc"), "the button to re-enable gRPC")
    page.click("#act-grpc")
    page.click("dialog .primary")
    page.wait_text("health-text", "Healthy")
    assert page.node.status().grpc_enabled


def test_actions_report_success_and_failure(page: DemoPage) -> None:
    page.open()
    page.click("#act-snapshot")
    page.wait_text("toasts", "Snapshot at index")
    page.click("#act-transfer")
    page.node.be_without_leader()
    page.click("dialog .primary")
    page.wait_dialog("no leader within the time")


def test_log_view_shows_latest_entries(page: DemoPage) -> None:
    page.open("log")
    page.wait_text("log-rows", "kv_put")
    page.node.put("late", b"")
    index = page.node.status().applied
    page.wait_text("log-rows", f"{index:,}")
    page.click("#log-committed")
    page.wait_text("log-sub", f"committed up to {index:,}")
    page.wait_until(lambda: page.driver.title.startswith("Log – node1 in test"), "the view name in the tab title")
    assert page.console_errors() == []


def test_theme_follows_system_until_overridden(page: DemoPage) -> None:
    get_page_color = "return getComputedStyle(document.documentElement).getPropertyValue('--page')"
    light, dark = "#f4f5f7", "#0f1318"
    page.open(theme="dark")
    assert page.run_script(get_page_color) == dark
    page.emulate_display(1400, "light")
    assert page.run_script(get_page_color) == light
    page.click("#theme")
    assert page.run_script(get_page_color) == dark
    page.driver.refresh()
    page.wait_text("health-text", "Healthy")
    assert page.run_script(get_page_color) == dark
    page.click("#theme")
    assert page.run_script(get_page_color) == light
    page.run_script("localStorage.clear()")
    assert page.console_errors() == []


SET_HIDDEN = """
Object.defineProperty(document, "hidden", {value: arguments[0], configurable: true});
document.dispatchEvent(new Event("visibilitychange"));
"""
COUNT_LIVE_REGIONS = (
    "return document.querySelectorAll('.view :is([role=status], [aria-live]):not(#history-error)').length"
)
"""Counts ARIA live regions. A screen reader announces each change in them, and a view's metrics change every two
seconds."""


LONG_HOST_NAME = "rocinante-{}.rocinante-headless.shop-production-europe-west.svc.cluster.local"


def add_long_names(node: DemoNode) -> None:
    """Adds nodes, an agent and backends with long, Kubernetes-style names."""
    for number in range(4, 8):
        address = LONG_HOST_NAME.format(number)
        member = ClusterMember(server_id(address, 4001), f"rocinante-{number}", address, 4001, 8001)
        node.add_member(member, voter=True).result(30)
    node.agents.record_report(
        AgentView(
            "haproxy", LONG_HOST_NAME.format(0), LONG_HOST_NAME.format(1), instance=9, about=LONG_HOST_NAME.format(2)
        )
    )
    node.put_flows([replace(flow, backend_name=LONG_HOST_NAME.format(0)) for flow in make_flows(20)])


def test_nodes_with_host_names_are_linked(page: DemoPage) -> None:
    add_long_names(page.node)
    page.open()
    page.wait_text("nodes", f"{LONG_HOST_NAME.format(4)}:4001")
    get_links = "return [...document.querySelectorAll('#nodes a')].map((link) => link.href)"
    page.wait_until(
        lambda: f"http://{LONG_HOST_NAME.format(4)}:8001/" in page.run_script(get_links), "a link to the node's web UI"
    )
    page.click("#act-transfer")
    page.wait_dialog(f"rocinante-4 ({LONG_HOST_NAME.format(4)}:4001)")


DISPLAYS = ((1400, "light"), (1400, "dark"), (1024, "light"), (360, "light"), (360, "dark"))


def test_views_fit_viewport_and_pass_accessibility_checks(page: DemoPage) -> None:
    page.node.advance_minutes(12)
    page.node.put_flows(make_flood())
    page.node.advance_minutes(1)
    add_long_names(page.node)
    report_agents(page.node)
    page.node.links.link_views = tuple(
        LinkView(f"dc{number}", "dc2", state, XSS_PAYLOAD * (number % 2), out_state=state)
        for number, state in enumerate(LinkState, 2)
    )
    for view, ready_selector in (
        ("", "#anomalies-rows tr"),
        ("history", "#history-charts .plot"),
        ("backends", "#backends-rows tr"),
        ("limits", "#limits-rows tr"),
        ("flows", "#flows-rows tr"),
        ("sticks", "#sticks-rows tr"),
        ("keys", "#keys-list .key"),
        ("log", "#log-rows tr"),
    ):
        if view == "limits":
            put_rejections(page.node, LONG_HOST_NAME.format(0), XSS_PAYLOAD, LONG_HOST_NAME.format(1))
        elif view == "backends":
            put_fleet(page.node)
        page.open(view)
        page.find(ready_selector)
        if view == "keys":
            page.click_text(".key", "binary")
            page.find("#key-delete")
        for display in DISPLAYS:
            page.emulate_display(*display)
            assert page.run_script(
                "return document.documentElement.scrollWidth <= document.documentElement.clientWidth"
            ), (
                view,
                *display,
            )
            assert page.run_script(FIND_LOW_CONTRAST_TEXT) == [], (view, *display)
        assert page.run_script(FIND_UNLABELED_CONTROLS) == [], view
        assert page.run_script(FIND_SMALL_TEXT) == [], view
        assert page.run_script(COUNT_LIVE_REGIONS) == 0, view
    assert page.console_errors() == []


def test_dialog_is_operable_by_keyboard(page: DemoPage) -> None:
    page.open()
    assert page.run_script("return [...document.querySelectorAll('h1')].filter((e) => e.checkVisibility()).length") == 1
    page.find("#act-grpc").send_keys("\ue007")  # Enter
    page.wait_dialog("Disable gRPC")
    assert page.run_script("return document.querySelector('dialog').contains(document.activeElement)")
    page.run_script("document.activeElement.dispatchEvent(new KeyboardEvent('keydown'))")
    page.driver.switch_to.active_element.send_keys("\ue00c")  # Escape
    page.wait_until(lambda: page.count("dialog") == 0, "the dialog closed")
    assert page.run_script("return document.activeElement.id") == "act-grpc"
    assert page.node.status().grpc_enabled


def test_hidden_tab_sends_no_requests(page: DemoPage) -> None:
    page.open()
    page.wait_text("connection", "Live")
    page.run_script(SET_HIDDEN, True)
    page.run_script(
        "window.requests = 0; const f = fetch; window.fetch = (...a) => { window.requests += 1; return f(...a); }"
    )
    page.run_script("window.ticks = 0; setInterval(() => { window.ticks += 1; }, 1000)")
    page.wait_until(lambda: page.run_script("return window.ticks") >= 3, "three timer ticks in the browser")
    assert page.run_script("return window.requests") == 0
    page.run_script(SET_HIDDEN, False)
    page.wait_until(lambda: page.run_script("return window.requests") > 0, "polling to resume")


def test_web_ui_loads_no_external_resources(page: DemoPage) -> None:
    page.open("flows")
    page.find("#flows-rows tr")
    names = page.run_script("return performance.getEntriesByType('resource').map((entry) => entry.name)")
    assert len(names) > 10
    assert [name for name in names if not name.startswith(page.url)] == []


def log_in(page: DemoPage, token: str) -> None:
    page.type("#token", token)
    page.click("#login button")


def test_session_ends_on_logout_or_token_removal(page: DemoPage) -> None:
    policy_store = page.server._server_state.policy_store
    policy_store.tokens = TokenSet(accepted=(OLD_TOKEN,), anonymous=False)
    page.driver.get(f"{page.url}#/flows")
    assert page.count("#health-text") == 0, "the web UI must require a token first"
    log_in(page, NEW_TOKEN)
    page.wait_text("login-error", "Invalid access token.")
    log_in(page, OLD_TOKEN)
    page.wait_document("#health-text")
    page.wait_text("flows-sub", f"{FLOW_COUNT} in the table")
    page.wait_text("connection", "Live")
    assert OLD_TOKEN not in page.driver.current_url + page.run_script(
        "return document.cookie + JSON.stringify(localStorage)"
    )
    page.open("log")
    page.wait_until(lambda: page.count("#log-rows tr") > 0, "the log")

    page.open()
    page.wait_text("connection", "Live")
    policy_store.tokens = TokenSet(accepted=(NEW_TOKEN,), anonymous=False)
    page.wait_text("connection", "Unauthorized")
    page.wait_text("health-text", "the access tokens have changed")
    assert page.run_script("return document.getElementById('act-transfer').disabled")
    page.click_text("#notices a", "Log in")
    log_in(page, NEW_TOKEN)
    page.wait_document("#health-text")
    page.wait_text("connection", "Live")
    page.run_script("window.send = fetch; window.fetch = () => Promise.reject(new TypeError())")
    page.click_text("#session", "Log out")
    page.wait_until(lambda: "You are still logged in" in page.find("body").text, "the failure is shown")
    page.run_script("window.fetch = window.send")
    page.click_text("#session", "Log out")
    page.wait_document("#login")
    assert page.console_errors("401") == []


def test_tab_raises_no_alarm_after_being_hidden(page: DemoPage) -> None:
    page.open()
    page.wait_text("connection", "Live")
    page.run_script(SET_HIDDEN, True)
    page.run_script("""
        const now = performance.now.bind(performance), pill = document.getElementById("connection"), send = fetch;
        performance.now = () => now() + 15_000;
        window.states = [];
        new MutationObserver(() => states.push(pill.textContent)).observe(pill, { childList: true });
        window.fetch = (url, options) => send(url, options).finally(() => { window.polled ||= url === "/v1/status"; });
    """)
    page.run_script(SET_HIDDEN, False)
    page.wait_until(lambda: page.run_script("return window.polled"), "the next status")
    assert page.run_script("return window.states") == []
    assert not page.driver.title.startswith("!")
