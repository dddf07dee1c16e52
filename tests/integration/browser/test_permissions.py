"""Tests that the web UI disables actions that would be rejected and gives the reason: a missing permission, or a flow
that belongs to another datacenter."""

from __future__ import annotations

from rocinante.net.tokens import Tokens
from rocinante.server.auth.permissions import Kind, Right
from rocinante.server.auth.policy import Listed
from rocinante.server.interfaces import LinkState, LinkView
from tests.integration.browser.demo_node import FLOWS, make_flows, tell_of_agents
from tests.integration.browser.pages import Page
from tests.support.tools import requires

pytestmark = requires("chromium", "chromedriver")


def test_a_caller_who_may_only_read_sees_what_he_may_not_do_and_why(page: Page) -> None:
    reads = tuple(Right(kind) for kind in (Kind.FLOWS, Kind.KEYS, Kind.STICKS))
    page.server._context.keyring.adopt(Tokens(anonymous=False), [Listed("anonymous", rights=reads)])
    page.node.links.shown = (LinkView("dc2", "dc2", LinkState.LIVE, endpoint="192.0.2.20:35001"),)
    page.open()
    page.sees("notices", "anonymous has limited permissions")
    closed = "return [...document.querySelectorAll('#actions button, .link-buttons button')].filter((e) => !e.disabled)"
    page.until(lambda: page.run(f"{closed}.length") == 0, "all actions disabled")
    reason = "return document.getElementById('act-transfer').title"
    assert page.run(reason) == "Permission denied for anonymous: requires “admin”."
    page.open("flows")
    page.click("#flows-rows tr:first-child button")
    page.asks("10.0.0.1:32768")
    why = "return document.getElementById('flow-cut').title"
    page.until(lambda: "flows: write" in page.run(why), "the missing permission in the tooltip")
    page.open("keys?key=motd")
    page.until(lambda: page.run("return document.getElementById('key-delete')?.disabled"), "the key's delete button disabled")
    page.open("sticks")
    page.until(lambda: page.run("return document.querySelector('#sticks-rows button')?.disabled"), "the entry's clear button disabled")
    assert page.console() == []


def test_a_flow_of_another_datacenter_leads_to_its_page(page: Page) -> None:
    page.node.datacenter = "dc2"
    page.node.links.shown = (LinkView("dc1", "dc1", LinkState.LIVE, endpoint="192.0.2.20:35001"),)
    page.open("flows")
    page.click("#flows-rows tr:first-child button")
    page.asks("This flow belongs to dc1. To cut it, use the web UI of dc1.")
    link = page.run("return document.querySelector('dialog .note a').href")
    assert link.startswith("http://192.0.2.20:35001/#/flows?")
    assert page.run("return document.getElementById('flow-cut').disabled")
    page.until(
        lambda: not page.run("return document.querySelector('dialog .danger-quiet').disabled"), "Delete is enabled"
    )


def test_a_connection_is_cut_off_after_a_question(page: Page) -> None:
    tell_of_agents(page.node)
    page.open("flows")
    page.click("#flows-rows tr:first-child button")
    page.click("#flow-cut")
    page.asks("Cut this connection?")
    page.asks("2 gateways are connected.")
    page.click("dialog:last-of-type .danger")
    page.sees("toasts", "Connection cut. 2 gateways are connected.")
    page.until(lambda: page.count("dialog") == 0, "both dialogs closed")


def test_a_key_can_be_read_without_a_leader(page: Page) -> None:
    page.open()
    page.node.be_without_leader()
    page.driver.get(f"{page.url}#/keys?key=motd")
    page.sees("keys-editor", "the cluster has no leader, so the value may be stale")
    assert "Don Quijote" in page.run("return document.querySelector('#keys-editor textarea').value")
    assert page.run("return document.getElementById('key-delete').disabled")
    page.node.be_normal()
    page.until(lambda: not page.run("return document.getElementById('key-delete').disabled"), "the key editable again")
    assert page.console("503") == []


def test_rows_of_before_are_marked_while_a_search_waits(page: Page) -> None:
    """Old rows must not be mistaken for the search result, even while the node hangs."""
    page.open("flows")
    page.sees("flows-range", "1 to 50")
    page.run("window.real = fetch; window.fetch = () => new Promise(() => {})")
    page.type("[name=address]", "10.1.0.0/16")
    page.click("#flows-form .primary")
    page.until(lambda: page.count("#flows-table.stale") == 1, "the table dimmed immediately")
    page.run("window.fetch = window.real")
    page.click("#flows-form .primary")
    page.until(lambda: page.count("#flows-table.stale") == 0, "the search result")
    page.click("#flows-clear")
    page.sees("flows-range", "1 to 50")
    page.click("#flows-next")
    page.sees("flows-range", "51 to 100")
    assert page.run("return scrollY") == 0


def test_a_phone_shows_flows_at_once_and_several(page: Page) -> None:
    page.node.delete_flows([flow for flow in make_flows(FLOWS) if len(flow.original.source) == 16])
    page.open("flows", width=420)
    page.sees("flows-range", "1 to 50")
    box = "(e) => e.getBoundingClientRect().toJSON()"
    rows = page.run(f"return [...document.querySelectorAll('#flows-rows tr')].slice(0, 9).map({box})")
    assert rows[0]["top"] < 400
    assert sorted(row["height"] for row in rows)[4] < 75
    assert page.run("return getComputedStyle(document.querySelector('[name=port]').parentElement).display") == "none"
    page.click("#flows-more")
    page.type("[name=port]", "443")
    page.click("#flows-form .primary")
    page.sees("flows-sub", "match")


def test_a_caller_with_a_part_of_the_keys_sees_that_part(page: Page) -> None:
    reads = (Right(Kind.KEYS, part="services/"),)
    page.server._context.keyring.adopt(Tokens(anonymous=False), [Listed("anonymous", rights=reads)])
    page.open("keys")
    page.sees("keys-sub", "You have access to these prefixes")
    page.until(lambda: page.count("#keys-new[hidden]") == 1, "the button for new keys hidden")
    page.click_text(".folder", "services/")
    page.sees("keys-list", "web/")
    assert page.console("401") == []


def test_the_present_filter_is_a_command(page: Page) -> None:
    page.open("flows?address=10.0.0.1&backend=it's&state=ESTABLISHED")
    page.run("navigator.clipboard.writeText = async (text) => { window.copied = text; }")
    page.click_text("#flows-copy button", "Copy as command")
    page.until(lambda: page.run("return window.copied"), "copied")
    options = "--address 10.0.0.1 --backend 'it'\\''s' --state ESTABLISHED"
    assert page.run("return window.copied") == f"rocinante -c {page.node.member.endpoint} flow list {options}"
