"""Tests the web UI's stick table view: searching, paging, sums, and clearing entries."""

import pytest

from tests.integration.browser.demo_node import STICK_COUNT, XSS_PAYLOAD, put_sticks, put_string_keys
from tests.integration.browser.pages import DemoPage
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("chromium", "chromedriver")]

GET_ROWS = (
    "return [...document.querySelectorAll('#sticks-rows tr')].map((r) => [...r.children].map((c) => c.innerText))"
)


def test_address_is_searched_in_all_tables(page: DemoPage) -> None:
    page.open()
    page.click("[data-view=sticks]")
    page.wait_text("sticks-sub", f"{STICK_COUNT + 1} entries")
    page.wait_text("sticks-range", "1 to 50")
    page.type("[name=key]", "192.0.2.7")
    page.click("#sticks-form .primary")
    page.wait_until(lambda: len(page.run_script(GET_ROWS)) == 1, "only that address")
    ((key, server, counters, table, owner, expires_in, _),) = page.run_script(GET_ROWS)
    assert (key, server, table, owner) == ("192.0.2.7", "app3", "mypeers/web", "all")
    assert "conn_cnt 7" in counters
    assert "http_req_rate 8 in 10 min" in counters
    assert expires_in.startswith(("29 min", "30 min"))
    page.type("[name=key]", "192.0.2.250")
    page.click("#sticks-form .primary")
    page.wait_text("sticks-empty", "No matching entries")
    assert page.console_errors() == []


def test_entries_are_filtered_summed_and_paged(page: DemoPage) -> None:
    put_sticks(page.node, "lb1")
    put_sticks(page.node, "lb2", 10)
    page.open("sticks?table=mypeers/web&server=app1&sum=yes")
    page.wait_until(lambda: len(page.run_script(GET_ROWS)) == STICK_COUNT // 4, "one row per key of that server")
    first_row = page.run_script(GET_ROWS)[0]
    assert (first_row[0], first_row[4]) == ("192.0.2.1", "sum of 3")
    assert "conn_cnt 3" in first_row[2]
    page.click("#sticks-clear")
    page.wait_text("sticks-range", "1 to 50")
    page.click("#sticks-next")
    page.wait_text("sticks-range", "51 to 100")
    page.driver.refresh()
    page.wait_text("sticks-range", "51 to 100")
    page.click("#sticks-back")
    page.wait_until(lambda: page.text("sticks-range") == "1 to 50", "the previous page")
    assert page.console_errors() == []


def test_entry_with_html_key_is_cleared(page: DemoPage) -> None:
    page.open("sticks")
    page.wait_text("sticks-range", "1 to 50")
    page.type("[name=key]", XSS_PAYLOAD)
    page.click("#sticks-form .primary")
    page.wait_until(lambda: len(page.run_script(GET_ROWS)) == 1, "the entry with that key")
    ((key, server, counters, table, owner, expires_in, _),) = page.run_script(GET_ROWS)
    assert (key, server, counters, table, owner, expires_in) == (
        XSS_PAYLOAD,
        "#3",
        "gpc 1 0 2",
        XSS_PAYLOAD[:40],
        "lb1",
        "never",
    )
    page.click("#sticks-rows button")
    page.wait_dialog("Clear this entry?")
    page.click("dialog .danger")
    page.wait_text("toasts", "Entry cleared")
    page.wait_text("sticks-empty", "No matching entries")
    page.wait_text("sticks-sub", f"{STICK_COUNT} entries")
    assert page.console_errors() == []


def test_clearing_empty_key_names_that_key(page: DemoPage) -> None:
    page.open("sticks")
    page.wait_text("sticks-range", "1 to 50")
    page.run_script("import('./js/sticks.js').then((module) => module.clearEntry({ table: 'none', key: '' }))")
    page.wait_dialog("Clear this entry?")
    page.click("dialog .danger")
    requests = "return performance.getEntriesByType('resource').map((entry) => entry.name)"
    page.wait_until(lambda: any(url.endswith("/none?key=") for url in page.run_script(requests)), "the request")


def test_server_is_drained_after_confirmation(page: DemoPage) -> None:
    page.open("sticks?table=mypeers/web&server=app1")
    page.wait_until(lambda: len(page.run_script(GET_ROWS)) == STICK_COUNT // 4, "the entries of that server")
    page.click("#sticks-drain")
    page.wait_dialog("Clear all entries for app1?")
    page.click("dialog .danger")
    page.wait_text("toasts", f"{STICK_COUNT // 4} entries cleared")
    page.wait_text("sticks-empty", "No matching entries")
    page.wait_text("sticks-sub", f"{STICK_COUNT + 1 - STICK_COUNT // 4} entries")
    assert page.console_errors() == []


def test_key_is_found_by_displayed_text(page: DemoPage) -> None:
    keys = {" two  spaces ": " two  spaces ", "a\tb\u00a0": r"a\tb\xa0", "caf\udce9": r"caf\xe9"}
    put_string_keys(page.node, [key.encode(errors="surrogateescape") for key in keys])
    page.open("sticks?table=texts")
    page.wait_until(lambda: len(page.run_script(GET_ROWS)) == len(keys), "all keys")
    assert {row[0] for row in page.run_script(GET_ROWS)} == set(keys.values())
    for text in keys.values():
        page.type("[name=key]", text)
        page.click("#sticks-form .primary")
        page.wait_until(lambda text=text: [row[0] for row in page.run_script(GET_ROWS)] == [text], "only that key")
    assert page.console_errors() == []
