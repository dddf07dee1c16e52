"""Tests that the Backends page shows problems first, and that an operator can drain, disable and enable a backend."""

from unittest.mock import Mock

import pytest
from selenium.webdriver.common.by import By
from selenium.webdriver.common.keys import Keys

from rocinante.backends.records import (
    BackendIntent,
    encode_intent,
)
from rocinante.backends.votes import BackendEntry, Vote
from rocinante.errors import Unavailable
from rocinante.formats.backends import BackendState, BackendStatus
from tests.integration.browser.demo_node import XSS_PAYLOAD
from tests.integration.browser.pages import DemoPage
from tests.integration.browser.sample_backends import (
    HOUR_MS,
    SERVICES,
    UP,
    list_healthy,
    put_fleet,
    put_records,
    put_service,
    put_sessions,
)
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("chromium", "chromedriver")]
FIRST, SECOND, DEAD = (f"10.9.0.{number}:80" for number in (5, 6, 7))
LIST_ROWS = """return [...document.querySelectorAll('#backend-status tbody tr')].map(
    (row) => row.querySelector('a')?.innerText ?? row.querySelector('h2')?.firstChild.data ?? 'notes')"""
READ_ROW = """const link = [...document.querySelectorAll('#backend-status a')].find((a) => a.text === arguments[0]);
    const cells = [...link.closest('tr').querySelectorAll('[data-label]')];
    return Object.fromEntries(cells.map((cell) => [cell.dataset.label, cell.innerText]))"""
GET_CENTER = """const box = document.querySelector(arguments[0]).getBoundingClientRect();
    return {x: box.x + box.width / 2, y: box.y + box.height / 2}"""
CLICK_AFTER_MOVE = """const button = document.querySelector(arguments[0]);
    const observer = new MutationObserver(() => {
        if (button.getBoundingClientRect().top === arguments[1]) return;
        observer.disconnect();
        button.dispatchEvent(window.earlyClick);
    });
    observer.observe(document.getElementById('backend-status'), {childList: true, subtree: true});
    window.earlyClick = new MouseEvent('click', {detail: 1})"""
"""The event is created before the move, like the click of a user who has not seen it."""


def get_status(page: DemoPage, service: str, address: str) -> BackendStatus:
    return page.node.monitor.backends.find_backend(service, address)[service]


def open_dialog(page: DemoPage, label: str) -> None:
    """Clicks a row's button, again if it has only just moved."""
    page.wait_until(lambda: page.click(f"[aria-label='{label}']") or page.count("dialog"), f"the dialog for {label}")


def confirm(page: DemoPage) -> None:
    page.click("dialog [type=submit]")
    page.wait_until(lambda: not page.count("dialog"), lambda: page.find("dialog").text)


def test_dead_backend_is_shown_and_another_is_drained_and_enabled(page: DemoPage) -> None:
    dead = BackendEntry(Vote.DEAD, since_ms=page.node.now_ms(), cause="status 503", holds_sessions=True)
    put_service(
        page.node, "shop", {FIRST: UP, SECOND: UP._replace(is_flapping=True), DEAD: dead}, (), ("lb1", XSS_PAYLOAD)
    )
    put_sessions(page.node, "shop", FIRST, 7)
    page.open("backends")
    for text in (
        "down (2 of 2 observers)",
        "lb1 in dc1, pid 812: status 503, since",
        XSS_PAYLOAD,
        "its sessions stay",
        "flapping",
    ):
        page.wait_text("backend-status", text)
    assert page.run_script(READ_ROW, FIRST)["Sessions"] == "7"
    page.find(".session-history[aria-label*='7 sessions in the last hour']")

    open_dialog(page, f"Drain {FIRST} of shop")
    page.type("dialog [name=reason]", XSS_PAYLOAD)
    page.find("dialog [name=deadline]").send_keys("30 minutes")
    confirm(page)
    page.wait_text("backend-status", "shop: cannot vouch for affinity agent on lb1")
    state = page.run_script(READ_ROW, FIRST)["State"]
    assert state.splitlines()[:2] == ["draining", XSS_PAYLOAD]
    status = get_status(page, "shop", FIRST)
    assert status.deadline_ms - status.changed_ms == pytest.approx(HOUR_MS / 2, abs=1_000)
    open_dialog(page, f"Drain {SECOND} of shop")
    page.click("dialog .primary")
    page.wait_dialog("last usable backend of shop")
    page.click_text("dialog button", "Cancel")

    page.emulate_display(390, "dark")
    assert page.run_script("return document.documentElement.scrollWidth") <= 390
    open_dialog(page, f"Enable {FIRST} of shop")
    page.wait_dialog(f"Reason: {XSS_PAYLOAD}")
    confirm(page)
    page.find(f"[aria-label='Drain {FIRST} of shop']:not([hidden])")
    assert page.console_errors("409") == []


def test_problems_of_16_services_come_first(page: DemoPage) -> None:
    put_fleet(page.node)
    page.open("backends")
    page.wait_text("backends-sub", "64 in 16 services: 1 down, 3 draining, 2 disabled, 1 service unconfirmed")
    problems = [f"10.8.{number}.4:80" for number in (16, 13, 14, 15, 11, 12)]
    rows = page.run_script(LIST_ROWS)
    assert rows[:9] == ["Needs attention", *problems[:4], "notes", "Safe to stop", *problems[4:]]
    assert rows[9] == "app14"
    assert len(rows) == 3 + 16 + 64
    assert page.run_script(GET_CENTER, f"[aria-label='Drain {problems[4]} of app11']")["y"] < 900
    dead, itself, unconfirmed, draining, cut, disabled = (page.run_script(READ_ROW, name) for name in problems)
    assert dead["Backend"].endswith("app16 in dc1")
    assert [row["Connections"] for row in (itself, unconfirmed, draining, disabled)] == ["1", "unknown", "12", "0"]
    assert "its health endpoint asks for a drain" in itself["State"]
    assert "unconfirmed: affinity agent on lb1" in unconfirmed["State"]
    for text in ("release 42", "owner ci-7", "(in 59 min)", "dc1: 7 sessions", "812: 12 connections", "or released"):
        assert text in draining["State"]
    assert "cut 3 sessions and an unknown number of connections" in cut["State"]
    assert f"by ann, owner {XSS_PAYLOAD}" in disabled["State"]
    assert [item.text for item in page.driver.find_elements(By.CSS_SELECTOR, ".role.good:not([hidden])")] == [
        "safe to stop"
    ] * 2
    assert "app10: warning: " in page.find("#backend-status .notes").text
    for width in (880, 390):
        page.emulate_display(width, "light")
        assert page.run_script("return document.querySelector('#backend-status table').scrollWidth") < width
    assert page.console_errors() == []


def test_dialogs_name_the_state_that_they_override(page: DemoPage) -> None:
    put_fleet(page.node)
    page.open("backends")
    for action in ("Drain", "Enable"):
        open_dialog(page, f"{action} 10.8.12.4:80 of app12")
        for text in ("overrides “disabled”", f"set by ann, owner {XSS_PAYLOAD}", "Reason: disk failure"):
            page.wait_dialog(text)
        page.click_text("dialog button", "Cancel")

    address = "10.8.15.4:80"
    open_dialog(page, f"Enable {address} of app15")
    page.wait_dialog("Reason: release 42")
    put_records(page.node, [encode_intent(BackendIntent("app15", address, BackendState.DISABLED, "on fire", "bob", 1))])
    page.click("dialog .primary")
    page.wait_dialog("The state has changed in the meantime")
    page.wait_dialog("Reason: on fire")
    assert get_status(page, "app15", address).state is BackendState.DISABLED
    confirm(page)
    assert get_status(page, "app15", address).state is BackendState.ENABLED

    open_dialog(page, "Disable 10.8.16.4:80 of app16")
    page.type("dialog [name=reason]", "no power")
    confirm(page)
    page.wait_text("backend-status", "no power")
    assert get_status(page, "app16", "10.8.16.4:80").state is BackendState.DISABLED


def test_new_problem_does_not_redirect_a_click(page: DemoPage) -> None:
    dead = BackendEntry(Vote.DEAD, since_ms=page.node.now_ms(), cause="connection refused")
    for number in (1, 2):
        put_service(page.node, SERVICES[number - 1], list_healthy(number))
    page.open("backends")
    page.find(button := "[aria-label='Drain 10.8.1.3:80 of app01']")
    point = page.run_script(GET_CENTER, button)
    page.run_cdp_command("Input.dispatchMouseEvent", type="mouseMoved", **point)
    put_service(page.node, "app02", list_healthy(2) | {"10.8.2.1:80": dead})
    page.wait_text("backends-sub", "1 down")
    assert "paused" in page.text("backend-status")
    assert page.run_script(GET_CENTER, button) == point

    top = page.run_script("return document.querySelector(arguments[0]).getBoundingClientRect().top", button)
    page.run_script(CLICK_AFTER_MOVE, button, top)
    page.run_cdp_command("Input.dispatchMouseEvent", type="mouseMoved", x=1, y=1)
    page.wait_text("toasts", "The rows have just moved")
    assert page.count("dialog") == 0
    assert page.run_script(LIST_ROWS)[:2] == ["Needs attention", "10.8.2.1:80"]
    assert "paused" not in page.text("backend-status")
    open_dialog(page, "Drain 10.8.1.3:80 of app01")
    page.wait_dialog("Drain 10.8.1.3:80?")


def test_keyboard_keeps_its_place_in_the_backends(page: DemoPage) -> None:
    def press(key: str) -> None:
        page.driver.switch_to.active_element.send_keys(key)

    def wait_focus(label: str) -> None:
        page.wait_until(lambda: page.run_script("return document.activeElement.ariaLabel") == label, label)

    put_service(page.node, "shop", {FIRST: UP, SECOND: UP})
    page.open("backends")
    page.find(".skip").send_keys(Keys.ENTER)
    assert page.run_script("return [location.hash, document.activeElement.id]") == ["#/backends", "main"]
    page.run_script("arguments[0].focus()", page.find(f"[aria-label='Drain {SECOND} of shop']"))
    for next_action in "Enable", "Drain":
        press(Keys.ENTER)
        page.find("dialog [type=submit]").send_keys(Keys.ENTER)
        wait_focus(f"{next_action} {SECOND} of shop")


def test_last_backend_is_drained_only_by_force(page: DemoPage) -> None:
    put_service(page.node, "shop", {FIRST: UP})
    page.open("backends")
    open_dialog(page, f"Drain {FIRST} of shop")
    assert not page.find("dialog [name=force]").is_displayed()
    page.click("dialog .primary")
    page.wait_dialog("or force the change")
    page.click("dialog [name=force]")
    confirm(page)
    assert get_status(page, "shop", FIRST).state is BackendState.DRAINING


def test_node_that_is_not_ready_shows_no_traffic(page: DemoPage, monkeypatch: pytest.MonkeyPatch) -> None:
    page.open("backends")
    page.wait_text("backends-sub", "flows")
    monkeypatch.setattr(page.node, "read", Mock(side_effect=Unavailable("not ready: gRPC is switched off")))
    page.wait_text("backends-empty", "not ready")
    assert "flows" not in page.text("view-backends")


def test_phone_follows_a_drained_backend_to_its_new_place(page: DemoPage) -> None:
    backends = list_healthy(1) | list_healthy(2) | list_healthy(3)
    put_service(page.node, "shop", backends)
    page.open("backends", width=375)
    page.wait_until(lambda: len(page.run_script(LIST_ROWS)) > len(backends), "the rows")
    last = page.run_script(LIST_ROWS)[-1]
    label = page.run_script("return [...document.querySelectorAll('button[value=draining]')].at(-1).ariaLabel")
    open_dialog(page, label)
    assert page.run_script("return scrollY") > 500
    confirm(page)
    page.wait_until(lambda: page.run_script(LIST_ROWS)[-1] != last, "the row has moved")
    top = page.run_script(
        f"return document.querySelector(`[aria-label='{label}']`).closest('tr').getBoundingClientRect().top"
    )
    assert 0 <= top < page.run_script("return innerHeight")
