"""Tests that an operator sees a dead backend on the Backends page, and drains and enables another."""

from __future__ import annotations

import pytest

from rocinante.flows import FlowRecord, session_flow
from rocinante.flows.session import StatusKind
from rocinante.formats.backend_records import AFFINITY_AGENT, BalancerReport, encode_report
from rocinante.formats.backend_votes import BackendEntry, Vote
from tests.integration.browser.demo_node import XSS_PAYLOAD
from tests.integration.browser.pages import DemoPage
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("chromium", "chromedriver")]
FIRST, SECOND, DEAD = (f"10.9.0.{number}:80" for number in (5, 6, 7))


def test_dead_backend_is_shown_and_another_is_drained_and_enabled(page: DemoPage) -> None:
    now_ms = page.node.now_ms()
    up = BackendEntry(Vote.UP)
    entries = {
        FIRST: up,
        SECOND: up._replace(is_flapping=True),
        DEAD: BackendEntry(Vote.DEAD, since_ms=now_ms, cause="status 503", holds_sessions=True),
    }
    records = [FlowRecord(session_flow("shop", str(number)), backend=FIRST) for number in range(7)]
    for instance, host in enumerate(("lb1", XSS_PAYLOAD), 1):
        report = BalancerReport(instance, 1_000, entries, "shop", AFFINITY_AGENT, host, 812)
        records += encode_report("shop", StatusKind.REPORT, report, 0)
    for record in records:
        record.updated_ms = record.deadline_ms = now_ms + 3_600_000  # the reports stay live
    page.node.put_flows(records)
    page.open("backends")
    for text in (
        "down (2 of 2 observers)",
        "lb1 in dc1, pid 812: status 503, since",
        XSS_PAYLOAD,
        "its sessions stay",
        "flapping",
    ):
        page.wait_text("backend-status", text)
    assert page.find("#backend-status td.num").text == "7"
    assert "7 sessions in the last hour" in page.find(".session-history").get_attribute("aria-label")

    page.click(f"[aria-label='Drain {FIRST} of shop']")
    page.type("dialog [name=reason]", XSS_PAYLOAD)
    page.click("dialog .primary")
    page.wait_text("backend-status", "Cannot vouch for affinity agent on lb1")
    state = page.find("#backend-status td.detail").text
    assert ("draining" in state, XSS_PAYLOAD in state) == (True, True)
    page.click(f"[aria-label='Drain {SECOND} of shop']")
    page.click("dialog .primary")
    page.wait_dialog("last usable backend of shop")
    page.click_text("dialog button", "Cancel")

    page.emulate_display(390, "dark")
    assert page.run_script("return document.documentElement.scrollWidth") <= 390
    page.click(f"[aria-label='Enable {FIRST} of shop']")
    page.click("dialog .primary")
    page.find(f"[aria-label='Drain {FIRST} of shop']")
    assert page.console_errors("409") == []
