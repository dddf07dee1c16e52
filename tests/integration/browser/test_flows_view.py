"""Tests the web UI's flow table: filtering, paging, sorting, text selection and shareable URLs."""

from __future__ import annotations

from dataclasses import replace

from tests.integration.browser.demo_node import FLOWS, make_flows
from tests.integration.browser.pages import Page
from tests.support.tools import requires

pytestmark = requires("chromium", "chromedriver")

SOURCES = "return [...document.querySelectorAll('#flows-rows tr')].map((r) => r.children[1].innerText)"
SELECT_SOURCE = """
const cell = document.querySelector("#flows-rows tr:nth-child(3) td:nth-child(2)");
getSelection().selectAllChildren(cell);
return cell.innerText;
"""
FIRST_TRAFFIC = "return document.querySelector('#flows-rows tr .traffic').innerText"


def test_flows_are_searched_by_the_node_and_paged(page: Page) -> None:
    page.open("flows")
    page.sees("flows-sub", f"{FLOWS} in the table")
    page.sees("flows-range", "1 to 50")
    page.click("#flows-next")
    page.sees("flows-range", "51 to 100")
    page.type("[name=address]", "10.1.0.0/16")
    page.click("#flows-form .primary")
    page.until(lambda: page.count("#flows-rows tr") < 50, "fewer rows")
    sources = page.run("return [...document.querySelectorAll('#flows-rows tr')].map((r) => r.children[1].innerText)")
    assert sources
    assert all(source.startswith("10.1.") for source in sources)
    page.click(".chip.state-syn_sent")
    page.until(
        lambda: page.run(
            "return [...document.querySelectorAll('#flows-rows .state')].every((s) => s.innerText === 'syn sent')"
        ),
        "syn sent",
    )
    page.type("[name=address]", "10.1.0.0/99")
    page.click("#flows-form .primary")
    page.sees("flows-error", "10.1.0.0/99")
    page.click("#flows-clear")
    page.sees("flows-range", "1 to 50")
    assert page.console("400") == []


def test_a_flow_is_looked_at_and_deleted_after_a_question(page: Page) -> None:
    page.open("flows")
    page.click("#flows-rows tr:first-child button")
    page.asks("10.0.0.1:32768")
    page.click("dialog .danger-quiet")
    page.asks("Delete this record?")
    page.click("dialog:last-of-type button[type=button]")
    page.until(lambda: page.count("dialog") == 1, "only the details dialog")
    assert page.node.state.flows_count() == FLOWS
    page.click("dialog .danger-quiet")
    page.click("dialog:last-of-type .danger")
    page.sees("toasts", "Record deleted")
    page.until(lambda: page.count("dialog") == 0, "both dialogs closed")
    page.sees("flows-sub", f"{FLOWS - 1} in the table")


def test_what_is_selected_and_focused_stays_while_flows_change(page: Page) -> None:
    page.open("flows")
    page.sees("flows-range", "1 to 50")
    page.run("document.querySelector('#flows-rows tr:nth-child(5) button').focus()")
    named = page.run("return document.activeElement.getAttribute('aria-label')")
    source = page.run(SELECT_SOURCE)
    before = page.run(FIRST_TRAFFIC)
    flows = make_flows(FLOWS)
    page.node.put_flows([replace(flow, bytes_original=7 << 40) for flow in flows])
    page.node.delete_flows([flows[1], flows[4]])
    page.until(lambda: "7.0 TiB" in page.run(FIRST_TRAFFIC) != before, "the updated counters")
    assert page.run("return getSelection().toString()") == source
    assert page.count("#flows-rows tr") == 50
    assert page.count("#flows-rows tr.removed") == 2
    page.run("getSelection().removeAllRanges()")
    page.until(lambda: page.count("#flows-rows tr.removed") == 0, "no removed rows")
    assert page.count("#flows-rows tr") == 50
    assert page.run("return document.activeElement.tagName") == "BUTTON", "the focus must move to the next row"
    assert page.run("return document.activeElement.getAttribute('aria-label')") != named


def test_the_address_holds_filter_and_page(page: Page) -> None:
    page.open("flows?port=443&state=ESTABLISHED")
    page.until(lambda: page.count("#flows-rows tr") > 0, "flows")
    assert page.run("return document.querySelector('[name=port]').value") == "443"
    assert page.run("return document.querySelector('.chip.state-established').getAttribute('aria-pressed')") == "true"
    page.open("flows")
    page.sees("flows-range", "1 to 50")
    page.click("#flows-next")
    page.sees("flows-range", "51 to 100")
    page.click("#flows-next")
    page.sees("flows-range", "101 to 150")
    third = page.run(SOURCES)
    page.click("#flows-rows tr:nth-child(2) button")
    page.asks(third[1])
    page.driver.refresh()
    page.asks(third[1])
    page.click("dialog .primary")
    page.sees("flows-range", "101 to 150")
    assert page.run(SOURCES) == third
    page.driver.back()
    page.sees("flows-range", "51 to 100")
    page.driver.forward()
    page.sees("flows-range", "101 to 150")
    page.click("#flows-back")
    page.until(lambda: page.text("flows-range") in {"1 to 50", "51 to 100"}, "an earlier page")


def test_back_closes_the_details_and_nothing_stays_over_the_next_view(page: Page) -> None:
    page.open()
    page.click("[data-view=flows]")
    page.click("#flows-rows tr:first-child button")
    page.asks("10.0.0.1:32768")
    page.driver.back()
    page.until(lambda: page.count("dialog") == 0, "closed")
    page.sees("flows-range", "1 to 50")
    page.click("#flows-rows tr:first-child button")
    page.click("dialog .danger-quiet")
    page.asks("Delete this record?")
    page.driver.back()
    page.driver.back()
    page.until(lambda: page.run("return !document.getElementById('view-overview').hidden"), "the overview")
    assert page.count("dialog") == 0


def is_sorted_numerically(endpoints: list[str]) -> bool:
    """Returns whether a list of IPv4 endpoints is non-empty and in ascending order."""
    keys = [[int(part) for part in endpoint.replace(":", ".").split(".")] for endpoint in endpoints]
    return bool(keys) and keys == sorted(keys)


def test_flows_are_sorted_by_a_column(page: Page) -> None:
    page.open("flows?port=53")
    page.until(lambda: page.count("#flows-rows tr") > 0, "flows")
    page.click("[data-sort=source] button")
    page.until(lambda: page.count("[aria-sort=ascending]") == 1, "sorted")
    # The header is updated before the rows are fetched and rendered again.
    page.until(lambda: is_sorted_numerically(page.run(SOURCES)), "rows in ascending order")
    up = page.run(SOURCES)
    page.click("[data-sort=source] button")
    page.until(lambda: page.run(SOURCES) == up[::-1], "rows in descending order")
    assert "sort=-source" in page.driver.current_url


def test_the_node_counts_and_sorts_all_that_match(page: Page) -> None:
    flows = make_flows(FLOWS)
    page.node.put_flows([replace(flows[170], bytes_original=7 << 40)])
    page.open("flows")
    page.sees("flows-range", "1 to 50")
    page.click("[data-sort=traffic] button")
    page.until(lambda: "7.0 TiB" in page.run(FIRST_TRAFFIC), "the busiest flow, which was on the fourth page")
    assert page.run("return document.getElementById('flows-note').hidden")
    page.click("#flows-next")
    page.sees("flows-range", "51 to 100")
    page.click("[data-sort=source] button")
    page.sees("flows-note", "Sorted within this page only.")
    page.type("[name=port]", "443")
    page.click("#flows-form .primary")
    number = sum(443 in {flow.original.source_port, flow.original.destination_port} for flow in flows)
    page.sees("flows-sub", f"{number} of {FLOWS} match")


def test_an_empty_table_says_what_is_so(page: Page) -> None:
    page.open("flows?address=203.0.113.9")
    page.sees("flows-empty", f"None of the {FLOWS} flows matches.")
    page.sees("flows-sub", f"0 of {FLOWS} match")
    page.node.delete_flows(make_flows(FLOWS))
    page.sees("flows-empty", "No flows yet.")
