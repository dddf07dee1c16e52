"""Tests usability details of the web UI, such as filter hints, time zones, CSV export and narrow screens."""

from __future__ import annotations

import csv
from pathlib import Path

from rocinante.flows import TcpState
from tests.integration.browser.demo_node import FLOWS
from tests.integration.browser.pages import Page
from tests.support.tools import requires

pytestmark = requires("chromium", "chromedriver")


def test_the_filters_of_flows_explain_themselves(page: Page) -> None:
    page.open("flows")
    chips = "return [...document.querySelectorAll('#flows-states .chip')].map((chip) => chip.innerText)"
    expected = {state.name.lower().replace("_", " ") for state in TcpState if state is not TcpState.NONE}
    assert set(page.run(chips)) == expected | {"no TCP state"}
    page.type("[name=backend]", "10.9.0.1")
    page.click("#flows-form .primary")
    page.sees("flows-empty", f"None of the {FLOWS} flows matches. Enter a backend as address and port")
    page.open("flows?address=10.1.0.0/99")
    page.sees("flows-error", "address: ")
    assert "[" not in page.text("flows-error")


def test_a_dead_node_shows_how_far_it_was(page: Page) -> None:
    page.node.away.add("node3")
    page.open()
    page.until(lambda: page.count(".node.offline") == 1, "one node marked as offline")
    behind = page.node.status().peers[-1].lag
    card = page.run("return document.querySelector('.node.offline').innerText")
    assert f"Lag\n{behind:,}" in card
    assert "unreachable, last contact 41 s ago" in card


def test_durations_go_by_the_clusters_clock(page: Page) -> None:
    """The clock of the browser's host may be wrong."""
    script = "const real = Date.now; Date.now = () => real() + 86_400_000;"
    found = page.driver.execute_cdp_cmd("Page.addScriptToEvaluateOnNewDocument", {"source": script})
    try:
        page.open("flows")
        page.sees("connection", "Live")
        ends = "return [...document.querySelectorAll('[data-label=\"Expires in\"]')].map((cell) => cell.innerText)"
        page.until(lambda: page.run(ends) and "expired" not in "".join(page.run(ends)), "no flow shown as expired")
    finally:
        page.command("Page.removeScriptToEvaluateOnNewDocument", identifier=found["identifier"])


def test_flows_and_keys_are_saved_as_csv(page: Page, tmp_path: Path) -> None:
    def saved(selector: str, name: str) -> list[dict[str, str]]:
        page.click_text(selector, "Export CSV")
        file = tmp_path / name
        page.until(file.exists, f"the download of {name}")
        with file.open(newline="") as lines:
            return [*csv.DictReader(lines)]

    page.command("Browser.setDownloadBehavior", behavior="allow", downloadPath=str(tmp_path))
    page.node.put("formulas/a", b'=1+1, "two"\nlines')
    page.open("flows?protocol=tcp")
    page.sees("flows-sub", f"of {FLOWS} match")
    flows = saved("#flows-copy button", "flows.csv")
    assert page.text("flows-sub").startswith(f"{len(flows)} of"), "the export must include all pages"
    assert {flow["protocol"] for flow in flows} == {"tcp"}
    page.open("keys?prefix=formulas/")
    page.sees("keys-list", "a")
    (key,) = saved("#keys-save button", "keys.csv")
    assert (key["key"], key["value"]) == ("formulas/a", '\'=1+1, "two"\nlines'), "the formula must be escaped"
    assert page.console() == []


def test_the_page_names_the_time_zone_of_its_times(page: Page) -> None:
    page.command("Emulation.setTimezoneOverride", timezoneId="Asia/Kolkata")
    page.open()
    page.sees("recent-incidents", "Times in UTC+05:30")
    page.command("Emulation.setTimezoneOverride", timezoneId="")


def test_a_table_of_flows_fits_on_a_small_screen(page: Page) -> None:
    page.open("flows", width=1024)
    page.sees("flows-range", "1 to 50")
    edge = "return document.querySelector('#flows-rows .end').getBoundingClientRect().right <= innerWidth - 24"
    assert page.run(edge), "the last column must be visible"


def test_the_names_of_all_views_fit_beside_each_other(page: Page) -> None:
    for width in (1300, 1280, 1200, 1000, 980, 700):
        page.open(width=width)
        page.sees("health-text", "")
        rest = "const tabs = document.querySelector('.tabs'); return tabs.scrollWidth - tabs.clientWidth"
        assert page.run(rest) <= 0, f"at {width} pixels"


def test_csv_has_no_formula_with_any_separator(page: Page, tmp_path: Path) -> None:
    values = ["x;=4+4", " =2+2", "x\t@SUM(1)", "x\n+1", 'x;"=1', "a-b; c=d"]
    for number, value in enumerate(values):
        page.node.put(f"formulas/{number}", value.encode())
    page.command("Browser.setDownloadBehavior", behavior="allow", downloadPath=str(tmp_path))
    page.open("keys?prefix=formulas/")
    page.sees("keys-list", "5")
    page.click_text("#keys-save button", "Export CSV")
    file = tmp_path / "keys.csv"
    page.until(file.exists, "the download")
    lines = file.read_text().splitlines(keepends=True)
    for separator in ",;\t":
        cells = [cell.strip() for row in csv.reader(lines, delimiter=separator) for cell in row]
        assert [cell for cell in cells if cell.startswith(("=", "+", "-", "@"))] == [], repr(separator)
    saved = [row["value"] for row in csv.DictReader(lines)]
    assert [value.replace("'", "") for value in saved] == values
    assert saved[-1] == values[-1]
