"""Tests the web UI's stick table view: searching, paging, sums, and clearing entries."""

from __future__ import annotations

from tests.integration.browser.demo_node import HOSTILE, STICKS, put_sticks, put_texts
from tests.integration.browser.pages import Page
from tests.support.tools import requires

pytestmark = requires("chromium", "chromedriver")

ROWS = "return [...document.querySelectorAll('#sticks-rows tr')].map((r) => [...r.children].map((c) => c.innerText))"


def test_an_address_is_looked_for_in_all_tables(page: Page) -> None:
    page.open()
    page.click("[data-view=sticks]")
    page.sees("sticks-sub", f"{STICKS + 1} entries")
    page.sees("sticks-range", "1 to 50")
    page.type("[name=key]", "192.0.2.7")
    page.click("#sticks-form .primary")
    page.until(lambda: len(page.run(ROWS)) == 1, "only that address")
    ((key, server, counted, table, owner, left, _),) = page.run(ROWS)
    assert (key, server, table, owner) == ("192.0.2.7", "app3", "mypeers/web", "all")
    assert "conn_cnt 7" in counted
    assert "http_req_rate 8 in 10 s" in counted
    assert left.startswith(("29 min", "30 min"))
    page.type("[name=key]", "192.0.2.250")
    page.click("#sticks-form .primary")
    page.sees("sticks-empty", "No matching entries")
    assert page.console() == []


def test_pages_servers_and_sums(page: Page) -> None:
    put_sticks(page.node, "lb1")
    put_sticks(page.node, "lb2", 10)
    page.open("sticks?table=mypeers/web&server=app1&sum=yes")
    page.until(lambda: len(page.run(ROWS)) == STICKS // 4, "one row per key of that server")
    first = page.run(ROWS)[0]
    assert (first[0], first[4]) == ("192.0.2.1", "sum of 3")
    assert "conn_cnt 3" in first[2]
    page.click("#sticks-clear")
    page.sees("sticks-range", "1 to 50")
    page.click("#sticks-next")
    page.sees("sticks-range", "51 to 100")
    page.driver.refresh()
    page.sees("sticks-range", "51 to 100")
    page.click("#sticks-back")
    page.until(lambda: page.text("sticks-range") == "1 to 50", "the previous page")
    assert page.console() == []


def test_an_entry_is_cleared_after_a_question_and_names_stay_text(page: Page) -> None:
    page.open("sticks")
    page.sees("sticks-range", "1 to 50")
    page.type("[name=key]", HOSTILE)
    page.click("#sticks-form .primary")
    page.until(lambda: len(page.run(ROWS)) == 1, "the entry with that key")
    ((key, server, counted, table, owner, left, _),) = page.run(ROWS)
    assert (key, server, counted, table, owner, left) == (HOSTILE, "#3", "gpc 1 0 2", HOSTILE[:40], "lb1", "never")
    page.click("#sticks-rows button")
    page.asks("Clear this entry?")
    page.click("dialog .danger")
    page.sees("toasts", "Entry cleared")
    page.sees("sticks-empty", "No matching entries")
    page.sees("sticks-sub", f"{STICKS} entries")
    assert page.console() == []


def test_a_server_is_drained_after_a_question(page: Page) -> None:
    page.open("sticks?table=mypeers/web&server=app1")
    page.until(lambda: len(page.run(ROWS)) == STICKS // 4, "the entries of that server")
    page.click("#sticks-drain")
    page.asks("Clear all entries for app1?")
    page.click("dialog .danger")
    page.sees("toasts", f"{STICKS // 4} entries cleared")
    page.sees("sticks-empty", "No matching entries")
    page.sees("sticks-sub", f"{STICKS + 1 - STICKS // 4} entries")
    assert page.console() == []


def test_a_key_is_found_by_what_the_row_shows(page: Page) -> None:
    keys = {" two  spaces ": " two  spaces ", "a\tb\u00a0": r"a\tb\xa0", "caf\udce9": r"caf\xe9"}
    put_texts(page.node, [key.encode(errors="surrogateescape") for key in keys])
    page.open("sticks?table=texts")
    page.until(lambda: len(page.run(ROWS)) == len(keys), "all keys")
    assert {row[0] for row in page.run(ROWS)} == set(keys.values())
    for text in keys.values():
        page.type("[name=key]", text)
        page.click("#sticks-form .primary")
        page.until(lambda text=text: [row[0] for row in page.run(ROWS)] == [text], "only that key")
    assert page.console() == []
