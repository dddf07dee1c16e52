"""Tests usability details of the web UI, such as filter hints, time zones, CSV export and narrow screens."""

import csv
from pathlib import Path

import pytest

from rocinante.flows import TcpState
from tests.integration.browser.demo_node import FLOW_COUNT, make_flows
from tests.integration.browser.pages import DemoPage
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("chromium", "chromedriver")]


def test_flow_filters_explain_their_input(page: DemoPage) -> None:
    page.open("flows")
    get_chips = "return [...document.querySelectorAll('#flows-states .chip')].map((chip) => chip.innerText)"
    expected = {state.name.lower().replace("_", " ") for state in TcpState if state is not TcpState.NONE}
    assert set(page.run_script(get_chips)) == expected | {"no TCP state"}
    page.type("[name=backend]", "10.9.0.1")
    page.click("#flows-form .primary")
    page.wait_text("flows-empty", f"None of the {FLOW_COUNT} flows matches. Enter a backend as address and port")
    page.open("flows?address=10.1.0.0/99")
    page.wait_text("flows-error", "address: ")
    assert "[" not in page.text("flows-error")


def test_unreachable_node_shows_lag_and_last_contact(page: DemoPage) -> None:
    page.node.unreachable_peers.add("node3")
    page.open()
    page.wait_until(lambda: page.count(".node.offline") == 1, "one node marked as offline")
    lag = page.node.status().peers[-1].lag
    card = page.run_script("return document.querySelector('.node.offline').innerText")
    assert f"Lag\n{lag:,}" in card
    assert "unreachable, last contact 41 s ago" in card


def test_durations_use_cluster_time(page: DemoPage) -> None:
    """The clock of the browser's host may be wrong."""
    script = "const real = Date.now; Date.now = () => real() + 86_400_000;"
    injected = page.driver.execute_cdp_cmd("Page.addScriptToEvaluateOnNewDocument", {"source": script})
    try:
        page.open("flows")
        page.wait_text("connection", "Live")
        get_expiries = (
            "return [...document.querySelectorAll('[data-label=\"Expires in\"]')].map((cell) => cell.innerText)"
        )
        page.wait_until(
            lambda: page.run_script(get_expiries) and "expired" not in "".join(page.run_script(get_expiries)),
            "no flow shown as expired",
        )
    finally:
        page.run_cdp_command("Page.removeScriptToEvaluateOnNewDocument", identifier=injected["identifier"])


def test_flows_and_keys_are_exported_as_csv(page: DemoPage, tmp_path: Path) -> None:
    def export_csv(selector: str, name: str) -> list[dict[str, str]]:
        page.click_text(selector, "Export CSV")
        file = tmp_path / name
        page.wait_until(file.exists, f"the download of {name}")
        with file.open(newline="") as lines:
            return [*csv.DictReader(lines)]

    page.run_cdp_command("Browser.setDownloadBehavior", behavior="allow", downloadPath=str(tmp_path))
    page.node.put("formulas/a", b'=1+1, "two"\nlines')
    page.open("flows?protocol=tcp")
    page.wait_text("flows-sub", f"of {FLOW_COUNT} match")
    flows = export_csv("#flows-copy button", "flows.csv")
    assert page.text("flows-sub").startswith(f"{len(flows)} of"), "the export must include all pages"
    assert {flow["protocol"] for flow in flows} == {"tcp"}
    page.open("keys?prefix=formulas/")
    page.wait_text("keys-list", "a")
    (key,) = export_csv("#keys-save button", "keys.csv")
    assert (key["key"], key["value"]) == ("formulas/a", '\'=1+1, "two"\nlines'), "the formula must be escaped"
    assert page.console_errors() == []


def test_overview_names_time_zone(page: DemoPage) -> None:
    page.run_cdp_command("Emulation.setTimezoneOverride", timezoneId="Asia/Kolkata")
    page.open()
    page.wait_text("recent-incidents", "Times in UTC+05:30")
    page.run_cdp_command("Emulation.setTimezoneOverride", timezoneId="")


def test_flow_table_fits_small_screen(page: DemoPage) -> None:
    page.open("flows", width=1024)
    page.wait_text("flows-range", "1 to 50")
    last_column_fits = (
        "return document.querySelector('#flows-rows .end').getBoundingClientRect().right <= innerWidth - 24"
    )
    assert page.run_script(last_column_fits), "the last column must be visible"


def test_view_tabs_fit_without_scrolling(page: DemoPage) -> None:
    for width in (1300, 1280, 1200, 1000, 980, 700):
        page.open(width=width)
        page.wait_text("health-text", "")
        get_overflow = "const tabs = document.querySelector('.tabs'); return tabs.scrollWidth - tabs.clientWidth"
        assert page.run_script(get_overflow) <= 0, f"at {width} pixels"


def test_csv_has_no_formula_with_any_separator(page: DemoPage, tmp_path: Path) -> None:
    values = ["x;=4+4", " =2+2", "x\t@SUM(1)", "x\n+1", 'x;"=1', "a-b; c=d"]
    for number, value in enumerate(values):
        page.node.put(f"formulas/{number}", value.encode())
    page.run_cdp_command("Browser.setDownloadBehavior", behavior="allow", downloadPath=str(tmp_path))
    page.open("keys?prefix=formulas/")
    page.wait_text("keys-list", "5")
    page.click_text("#keys-save button", "Export CSV")
    file = tmp_path / "keys.csv"
    page.wait_until(file.exists, "the download")
    lines = file.read_text().splitlines(keepends=True)
    for separator in ",;\t":
        cells = [cell.strip() for row in csv.reader(lines, delimiter=separator) for cell in row]
        assert [cell for cell in cells if cell.startswith(("=", "+", "-", "@"))] == [], repr(separator)
    saved = [row["value"] for row in csv.DictReader(lines)]
    assert [value.replace("'", "") for value in saved] == values
    assert saved[-1] == values[-1]


@pytest.mark.parametrize(
    ("sort", "get_key"),
    [
        ("-traffic", lambda row: -int(row["bytes_original"]) - int(row["bytes_reply"])),
        ("expires", lambda row: int(row["deadline_ms"])),
        ("protocol", lambda row: row["protocol"]),
    ],
)
def test_csv_of_flows_has_the_chosen_order(page: DemoPage, tmp_path, sort, get_key) -> None:
    page.run_cdp_command("Browser.setDownloadBehavior", behavior="allow", downloadPath=str(tmp_path))
    page.node.put_flows(make_flows(1_200))
    page.open(f"flows?sort={sort}")
    page.click_text("#flows-copy button", "Export CSV")
    page.wait_until((tmp_path / "flows.csv").exists, "the download")
    keys = [get_key(row) for row in csv.DictReader((tmp_path / "flows.csv").read_text().splitlines())]
    assert len(keys) >= 1_200
    assert keys == sorted(keys)
