"""Tests that the web UI disables actions that would be rejected and gives the reason: a missing permission, or a flow
that belongs to another datacenter."""

import pytest

from rocinante.backends.records import parse_backend_address
from rocinante.flows import FlowRecord
from rocinante.flows.session import listing_flow
from rocinante.net.tokens import TokenSet
from rocinante.server.auth.permissions import GrantedPermission, PermissionKind, parse_permission
from rocinante.server.auth.policy import AccessFileEntry
from rocinante.server.interfaces import LinkState, LinkView
from tests.integration.browser.demo_node import FLOW_COUNT, make_flows, report_agents
from tests.integration.browser.pages import DemoPage
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("chromium", "chromedriver")]


def test_read_only_caller_sees_disabled_actions(page: DemoPage) -> None:
    read_permissions = tuple(
        GrantedPermission(kind) for kind in (PermissionKind.FLOWS, PermissionKind.KEYS, PermissionKind.STICKS)
    )
    page.server._server_state.policy_store.replace_policy(
        TokenSet(anonymous=False), [AccessFileEntry("anonymous", permissions=read_permissions)]
    )
    page.node.links.link_views = (LinkView("dc2", "dc2", LinkState.LIVE, endpoint="192.0.2.20:35001"),)
    page.open()
    page.wait_text("notices", "anonymous has limited permissions")
    get_enabled_buttons = (
        "return [...document.querySelectorAll('#actions button, .link-buttons button')].filter((e) => !e.disabled)"
    )
    page.wait_until(lambda: page.run_script(f"{get_enabled_buttons}.length") == 0, "all actions disabled")
    get_transfer_tooltip = "return document.getElementById('act-transfer').title"
    assert page.run_script(get_transfer_tooltip) == "Permission denied for anonymous: requires “admin”."
    page.open("flows")
    page.click("#flows-rows tr:first-child button")
    page.wait_dialog("10.0.0.1:32768")
    get_cut_tooltip = "return document.getElementById('flow-cut').title"
    page.wait_until(lambda: "flows: write" in page.run_script(get_cut_tooltip), "the missing permission in the tooltip")
    page.open("keys?key=motd")
    page.wait_until(
        lambda: page.run_script("return document.getElementById('key-delete')?.disabled"),
        "the key's delete button disabled",
    )
    page.open("sticks")
    page.wait_until(
        lambda: page.run_script("return document.querySelector('#sticks-rows button')?.disabled"),
        "the entry's clear button disabled",
    )
    assert page.console_errors() == []


def test_caller_limited_to_services_sees_and_changes_only_those(page: DemoPage) -> None:
    for service in "blog", "shop", "wiki":
        backend = parse_backend_address("10.0.0.5:80")
        page.node.put_flows([FlowRecord(listing_flow(service, backend), backend=backend)])
    permissions = tuple(map(parse_permission, ("backends: write blog", "backends: read wiki")))
    page.server._server_state.policy_store.replace_policy(
        TokenSet(anonymous=False), [AccessFileEntry("anonymous", permissions=permissions)]
    )
    page.open("backends")
    get_buttons = "return [...document.querySelectorAll('#backend-status button[value=draining]')].map((e) => e.title)"
    expected = ["", "Permission denied for anonymous: requires “backends: write wiki”."]
    page.wait_until(lambda: page.run_script(get_buttons) == expected, "one enabled and one disabled button")
    assert "shop" not in page.run_script("return document.getElementById('backend-status').textContent")
    page.wait_text("backends-empty", "The traffic of these backends is shown only with the permission")
    assert page.text("backends-sub")


def test_remote_flow_links_to_its_datacenter(page: DemoPage) -> None:
    page.node.datacenter = "dc2"
    page.open("flows")
    page.click("#flows-rows tr:first-child button")
    page.wait_dialog("This flow belongs to dc1. To cut it, use the web UI of dc1.")
    # The page can receive the links after the flow.
    page.node.links.link_views = (LinkView("dc1", "dc1", LinkState.LIVE, endpoint="192.0.2.20:35001"),)
    link = page.find("dialog .note a").get_attribute("href") or ""
    assert link.startswith("http://192.0.2.20:35001/#/flows?")
    assert page.run_script("return document.getElementById('flow-cut').disabled")
    page.wait_until(
        lambda: not page.run_script("return document.querySelector('dialog .danger-quiet').disabled"),
        "Delete is enabled",
    )


def test_connection_is_cut_after_confirmation(page: DemoPage) -> None:
    report_agents(page.node)
    page.open("flows")
    page.click("#flows-rows tr:first-child button")
    page.click("#flow-cut")
    page.wait_dialog("Cut this connection?")
    page.wait_dialog("2 gateways are connected.")
    page.click("dialog:last-of-type .danger")
    page.wait_text("toasts", "Connection cut. 2 gateways are connected.")
    page.wait_until(lambda: page.count("dialog") == 0, "both dialogs closed")


def test_key_is_readable_without_leader(page: DemoPage) -> None:
    page.open()
    page.node.be_without_leader()
    page.driver.get(f"{page.url}#/keys?key=motd")
    page.wait_text("keys-editor", "the cluster has no leader, so the value may be stale")
    assert "Don Quijote" in page.run_script("return document.querySelector('#keys-editor textarea').value")
    assert page.run_script("return document.getElementById('key-delete').disabled")
    page.node.be_normal()
    page.wait_until(
        lambda: not page.run_script("return document.getElementById('key-delete').disabled"), "the key editable again"
    )
    assert page.console_errors("503") == []


def test_stale_rows_are_dimmed_during_search(page: DemoPage) -> None:
    """Old rows must not be mistaken for the search result, even while the node hangs."""
    page.open("flows")
    page.wait_text("flows-range", "1 to 50")
    page.run_script("window.real = fetch; window.fetch = () => new Promise(() => {})")
    page.type("[name=address]", "10.1.0.0/16")
    page.click("#flows-form .primary")
    page.wait_until(lambda: page.count("#flows-table.stale") == 1, "the table dimmed immediately")
    page.run_script("window.fetch = window.real")
    page.click("#flows-form .primary")
    page.wait_until(lambda: page.count("#flows-table.stale") == 0, "the search result")
    page.click("#flows-clear")
    page.wait_text("flows-range", "1 to 50")
    page.click("#flows-next")
    page.wait_text("flows-range", "51 to 100")
    assert page.run_script("return scrollY") == 0


def test_phone_shows_several_flows_without_scrolling(page: DemoPage) -> None:
    page.node.delete_flows([flow for flow in make_flows(FLOW_COUNT) if len(flow.original.source) == 16])
    page.open("flows", width=420)
    page.wait_text("flows-range", "1 to 50")
    to_bounding_box = "(e) => e.getBoundingClientRect().toJSON()"
    rows = page.run_script(
        f"return [...document.querySelectorAll('#flows-rows tr')].slice(0, 9).map({to_bounding_box})"
    )
    assert rows[0]["top"] < 400
    assert sorted(row["height"] for row in rows)[4] < 75
    assert (
        page.run_script("return getComputedStyle(document.querySelector('[name=port]').parentElement).display")
        == "none"
    )
    page.click("#flows-more")
    page.type("[name=port]", "443")
    page.click("#flows-form .primary")
    page.wait_text("flows-sub", "match")


def test_prefix_scoped_caller_sees_permitted_keys(page: DemoPage) -> None:
    read_permissions = (GrantedPermission(PermissionKind.KEYS, scope="services/"),)
    page.server._server_state.policy_store.replace_policy(
        TokenSet(anonymous=False), [AccessFileEntry("anonymous", permissions=read_permissions)]
    )
    page.open("keys")
    page.wait_text("keys-sub", "You have access to these prefixes")
    page.wait_until(lambda: page.count("#keys-new[hidden]") == 1, "the button for new keys hidden")
    page.click_text(".folder", "services/")
    page.wait_text("keys-list", "web/")
    assert page.console_errors("401") == []


def test_current_filter_is_copied_as_command(page: DemoPage) -> None:
    page.open("flows?address=10.0.0.1&backend=it's&state=ESTABLISHED")
    page.run_script("navigator.clipboard.writeText = async (text) => { window.copied = text; }")
    page.click_text("#flows-copy button", "Copy as command")
    page.wait_until(lambda: page.run_script("return window.copied"), "copied")
    options = "--address 10.0.0.1 --backend 'it'\\''s' --state ESTABLISHED"
    assert page.run_script("return window.copied") == f"rocinante -c {page.node.member.endpoint} flow list {options}"
