"""Tests the web UI's flow table: filtering, paging, sorting, text selection and shareable URLs."""

from dataclasses import replace

import pytest

from tests.integration.browser.demo_node import FLOW_COUNT, make_flows
from tests.integration.browser.pages import GET_LOCATION_HASH, DemoPage
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("chromium", "chromedriver")]

GET_SOURCES = "return [...document.querySelectorAll('#flows-rows tr')].map((r) => r.children[1].innerText)"
SELECT_SOURCE = """
const cell = document.querySelector("#flows-rows tr:nth-child(3) td:nth-child(2)");
getSelection().selectAllChildren(cell);
return cell.innerText;
"""
GET_FIRST_TRAFFIC = "return document.querySelector('#flows-rows tr .traffic').innerText"


def test_flows_are_filtered_and_paged(page: DemoPage) -> None:
    page.open("flows")
    page.wait_text("flows-sub", f"{FLOW_COUNT} in the table")
    page.wait_text("flows-range", "1 to 50")
    page.click("#flows-next")
    page.wait_text("flows-range", "51 to 100")
    page.type("[name=address]", "10.1.0.0/16")
    page.click("#flows-form .primary")
    page.wait_until(lambda: page.count("#flows-rows tr") < 50, "fewer rows")
    sources = page.run_script(
        "return [...document.querySelectorAll('#flows-rows tr')].map((r) => r.children[1].innerText)"
    )
    assert sources
    assert all(source.startswith("10.1.") for source in sources)
    page.click(".chip.state-syn_sent")
    page.wait_until(
        lambda: page.run_script(
            "return [...document.querySelectorAll('#flows-rows .state')].every((s) => s.innerText === 'syn sent')"
        ),
        "syn sent",
    )
    page.type("[name=address]", "10.1.0.0/99")
    page.click("#flows-form .primary")
    page.wait_text("flows-error", "10.1.0.0/99")
    page.click("#flows-clear")
    page.wait_text("flows-range", "1 to 50")
    assert page.console_errors("400") == []


def test_flow_is_deleted_after_confirmation(page: DemoPage) -> None:
    page.open("flows")
    page.click("#flows-rows tr:first-child button")
    page.wait_dialog("10.0.0.1:32768")
    page.click("dialog .danger-quiet")
    page.wait_dialog("Delete this record?")
    page.click("dialog:last-of-type button[type=button]")
    page.wait_until(lambda: page.count("dialog") == 1, "only the details dialog")
    assert page.node.state.count_flow_records() == FLOW_COUNT
    page.click("dialog .danger-quiet")
    page.click("dialog:last-of-type .danger")
    page.wait_text("toasts", "Record deleted")
    page.wait_until(lambda: page.count("dialog") == 0, "both dialogs closed")
    page.wait_text("flows-sub", f"{FLOW_COUNT - 1} in the table")


def test_selection_and_focus_survive_flow_updates(page: DemoPage) -> None:
    page.open("flows")
    page.wait_text("flows-range", "1 to 50")
    page.run_script("document.querySelector('#flows-rows tr:nth-child(5) button').focus()")
    focused_label = page.run_script("return document.activeElement.getAttribute('aria-label')")
    source = page.run_script(SELECT_SOURCE)
    before = page.run_script(GET_FIRST_TRAFFIC)
    flows = make_flows(FLOW_COUNT)
    page.node.delete_flows([flows.pop(4), flows.pop(1)])  # first, so that a poll with the new counters lacks them
    page.node.put_flows([replace(flow, bytes_original=7 << 40) for flow in flows])
    page.wait_until(lambda: "7.0 TiB" in page.run_script(GET_FIRST_TRAFFIC) != before, "the updated counters")
    assert page.run_script("return getSelection().toString()") == source
    assert page.count("#flows-rows tr") == 50
    assert page.count("#flows-rows tr.removed") == 2
    page.run_script("getSelection().removeAllRanges()")
    page.wait_until(lambda: page.count("#flows-rows tr.removed") == 0, "no removed rows")
    assert page.count("#flows-rows tr") == 50
    assert page.run_script("return document.activeElement.tagName") == "BUTTON", "the focus must move to the next row"
    assert page.run_script("return document.activeElement.getAttribute('aria-label')") != focused_label


def test_url_preserves_filter_and_page(page: DemoPage) -> None:
    page.open("flows?port=443&state=ESTABLISHED")
    page.wait_until(lambda: page.count("#flows-rows tr") > 0, "flows")
    assert page.run_script("return document.querySelector('[name=port]').value") == "443"
    assert (
        page.run_script("return document.querySelector('.chip.state-established').getAttribute('aria-pressed')")
        == "true"
    )
    page.open("flows")
    page.wait_text("flows-range", "1 to 50")
    page.click("#flows-next")
    page.wait_text("flows-range", "51 to 100")
    page.click("#flows-next")
    page.wait_text("flows-range", "101 to 150")
    third_page = page.run_script(GET_SOURCES)
    page.click("#flows-rows tr:nth-child(2) button")
    page.wait_dialog(third_page[1])
    page.driver.refresh()
    page.wait_dialog(third_page[1])
    page.click("dialog .primary")
    page.wait_until(lambda: "flow=" not in page.run_script(GET_LOCATION_HASH), "the URL without the dialog")
    page.wait_text("flows-range", "101 to 150")
    assert page.run_script(GET_SOURCES) == third_page
    page.driver.back()
    page.wait_text("flows-range", "51 to 100")
    page.driver.forward()
    page.wait_text("flows-range", "101 to 150")
    page.click("#flows-back")
    page.wait_until(lambda: page.text("flows-range") in {"1 to 50", "51 to 100"}, "an earlier page")


def test_back_navigation_closes_dialogs(page: DemoPage) -> None:
    page.open()
    page.click("[data-view=flows]")
    page.click("#flows-rows tr:first-child button")
    page.wait_dialog("10.0.0.1:32768")
    page.driver.back()
    page.wait_until(lambda: page.count("dialog") == 0, "closed")
    page.wait_text("flows-range", "1 to 50")
    page.click("#flows-rows tr:first-child button")
    page.click("dialog .danger-quiet")
    page.wait_dialog("Delete this record?")
    page.driver.back()
    page.driver.back()
    page.wait_until(lambda: page.run_script("return !document.getElementById('view-overview').hidden"), "the overview")
    assert page.count("dialog") == 0


def is_sorted_numerically(endpoints: list[str]) -> bool:
    """Returns whether a list of IPv4 endpoints is non-empty and in ascending order."""
    keys = [[int(part) for part in endpoint.replace(":", ".").split(".")] for endpoint in endpoints]
    return bool(keys) and keys == sorted(keys)


def test_flows_are_sorted_by_column(page: DemoPage) -> None:
    page.open("flows?port=53")
    page.wait_until(lambda: page.count("#flows-rows tr") > 0, "flows")
    page.click("[data-sort=source] button")
    page.wait_until(lambda: page.count("[aria-sort=ascending]") == 1, "sorted")
    # The header is updated before the rows are fetched and rendered again.
    page.wait_until(lambda: is_sorted_numerically(page.run_script(GET_SOURCES)), "rows in ascending order")
    ascending = page.run_script(GET_SOURCES)
    page.click("[data-sort=source] button")
    page.wait_until(lambda: page.run_script(GET_SOURCES) == ascending[::-1], "rows in descending order")
    assert "sort=-source" in page.driver.current_url


def test_count_and_traffic_sort_span_all_pages(page: DemoPage) -> None:
    flows = make_flows(FLOW_COUNT)
    page.node.put_flows([replace(flows[170], bytes_original=7 << 40)])
    page.open("flows")
    page.wait_text("flows-range", "1 to 50")
    page.click("[data-sort=traffic] button")
    page.wait_until(
        lambda: "7.0 TiB" in page.run_script(GET_FIRST_TRAFFIC), "the busiest flow, which was on the fourth page"
    )
    assert page.run_script("return document.getElementById('flows-note').hidden")
    page.click("#flows-next")
    page.wait_text("flows-range", "51 to 100")
    page.click("[data-sort=source] button")
    page.wait_text("flows-note", "Sorted within this page only.")
    page.type("[name=port]", "443")
    page.click("#flows-form .primary")
    match_count = sum(443 in {flow.original.source_port, flow.original.destination_port} for flow in flows)
    page.wait_text("flows-sub", f"{match_count} of {FLOW_COUNT} match")


def test_empty_table_distinguishes_no_match_from_no_flows(page: DemoPage) -> None:
    page.open("flows?address=203.0.113.9")
    page.wait_text("flows-empty", f"None of the {FLOW_COUNT} flows matches.")
    page.wait_text("flows-sub", f"0 of {FLOW_COUNT} match")
    page.node.delete_flows(make_flows(FLOW_COUNT))
    page.wait_text("flows-empty", "No flows yet.")
