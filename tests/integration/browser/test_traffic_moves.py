"""Tests how the overview begins and shows evacuations, returns and drills."""

from collections.abc import Iterator
from dataclasses import asdict, replace

import pytest
from selenium import webdriver
from selenium.webdriver.common.keys import Keys

from rocinante.formats.agents import AgentView
from rocinante.formats.evacuation import MoveAction, MoveOutcome, MovePhase, TrafficMove
from rocinante.formats.failover import BalancerStatus
from rocinante.net.tokens import TokenSet
from rocinante.server.auth.permissions import parse_permission
from rocinante.server.auth.policy import AccessFileEntry
from tests.integration.browser.accessibility import FIND_LOW_CONTRAST_TEXT, FIND_SMALL_TEXT, FIND_UNLABELED_CONTROLS
from tests.integration.browser.demo_node import XSS_PAYLOAD, DemoNode
from tests.integration.browser.pages import DemoPage, serve_page, wait_texts
from tests.integration.browser.sample_failover import make_gateway, make_service, make_status, supply_status
from tests.integration.browser.sample_links import DC2_LINK
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("chromium", "chromedriver")]

NOW_MS = 1_800_000_000_000
ACCEPT_MOVES = """
const send = fetch;
window.requests = [];
window.fetch = async (url, options) => {
    if (url !== "/v1/failover/moves") return send(url, options);
    requests.push(JSON.parse(options.body));
    return requests.length > 1 ? Response.json({}) : Promise.reject(new TypeError());
};
"""
LIST_BUTTONS = """
const buttons = [...document.querySelectorAll(".move-buttons button")].filter((e) => e.checkVisibility());
return Object.fromEntries(buttons.map((e) => [e.ariaLabel, e.disabled ? e.title || "disabled" : "enabled"]));
"""
REMOTE = make_gateway("gateway2", "dc2", 0)
IN_SERVICE = make_gateway("gateway1", "dc1", 487), REMOTE
EVACUATED = make_gateway("gateway1", "dc1", 0, "evacuated", XSS_PAYLOAD), replace(REMOTE, connections=487)
RUNNING = TrafficMove("a1", MoveAction.EVACUATE, "dc1", requested_by="ops", started_ms=NOW_MS, updated_ms=NOW_MS)
MOVED = replace(RUNNING, phase=MovePhase.FINISHED, outcome=MoveOutcome.MOVED, has_succeeded=True, message="it moved")
UNDONE = replace(
    MOVED, id="b2", outcome=MoveOutcome.UNDONE, has_succeeded=False, has_interrupted=True, message=XSS_PAYLOAD
)


@pytest.fixture
def page(chromium: webdriver.Chrome) -> Iterator[DemoPage]:
    with DemoNode() as node, serve_page(chromium, node) as page:
        node.links.link_views = (DC2_LINK,)
        yield page


def describe(balancers: tuple[BalancerStatus, ...], *moves: TrafficMove) -> dict[str, object]:
    return make_status("", make_service("mqtt", balancers)) | {"moves": [*map(asdict, moves)]}


def wait_buttons(page: DemoPage, state: str, *labels: str) -> None:
    page.wait_until(
        lambda: page.run_script(LIST_BUTTONS) == dict.fromkeys(labels, state),
        lambda: f"{labels} are {state} in {page.run_script(LIST_BUTTONS)}",
    )


def list_actions(*places: str) -> list[str]:
    return [f"{action} {place}" for place in places for action in ("Evacuate", "Drill")]


def test_evacuation_by_keyboard_shows_its_phase_and_result(page: DemoPage) -> None:
    with supply_status(page, describe(IN_SERVICE)):
        page.open()
        page.run_script(ACCEPT_MOVES)
        page.find("[aria-label='Evacuate dc1']").send_keys(Keys.ENTER)
        page.wait_dialog("moves away from gateway1 in dc1")
        page.driver.switch_to.active_element.send_keys("power work" + Keys.ENTER)
        page.wait_dialog("This node is not responding")
        page.find("dialog [name=force]").send_keys(Keys.SPACE + Keys.ENTER)
        page.wait_until(lambda: page.run_script("return document.activeElement.id") == "failover-moves", "the focus")
        first, second = page.run_script("return requests")
        assert first == {
            "action": "evacuate",
            "place": "dc1",
            "reason": "power work",
            "force": False,
            "id": first["id"],
        }
        assert second == first | {"force": True}

        running = replace(RUNNING, id=first["id"], phase=MovePhase.WITHDRAWING)
        page.run_script("window.failover = arguments[0]", describe(EVACUATED, running))
        wait_texts(page, "#failover-moves :is(strong, .running)", "Evacuation of dc1", "withdrawing")
        wait_texts(page, ".datacenter-load", "0 connections (0 %)", "487 connections (100 %)")
        buttons = "Return dc1", "Return gateway1", *list_actions("dc2", "gateway2")
        wait_buttons(page, "disabled", *buttons)

        page.run_script("window.failover = arguments[0]", describe(EVACUATED, replace(MOVED, id=first["id"])))
        page.wait_text("toasts", "Evacuation of dc1: moved.")
        wait_texts(page, "#failover-moves :is(.good, li p)", "moved", "it moved")
        wait_buttons(page, "enabled", *buttons)
        page.click("[aria-label='Return gateway1']")
        page.wait_dialog(XSS_PAYLOAD)
        page.click("dialog [type=submit]")
        request = page.wait_until(lambda: page.run_script("return requests[2]"), "the request")
        assert (request["action"], request["place"], request["force"]) == ("return", "gateway1", False)
        assert request["id"] != first["id"]


@pytest.mark.parametrize("place", ["dc1", "gateway1"])
def test_return_is_offered_only_for_the_place_that_was_evacuated(page: DemoPage, place: str) -> None:
    with supply_status(page, describe((replace(EVACUATED[0], evacuated_as=(place.upper(),)), EVACUATED[1]))):
        page.open()
        wait_buttons(page, "enabled", f"Return {place}", *list_actions("dc2", "gateway2"))


def test_dialog_names_every_host_that_has_the_name(page: DemoPage) -> None:
    with supply_status(page, describe((*IN_SERVICE, make_gateway("Gateway1", "dc2", 0)))):
        page.open()
        page.click("[aria-label='Drill gateway1']")
        page.wait_dialog("gateway1 in dc1, Gateway1 in dc2")


@pytest.mark.parametrize(
    ("permission", "state"),
    [
        ("failover", "enabled"),
        ("admin", "enabled"),
        ("backends: write", "Permission denied for anonymous: requires “failover”."),
    ],
)
def test_only_gateways_and_directors_have_buttons_which_need_the_permission(page, permission, state) -> None:
    entry = AccessFileEntry("anonymous", permissions=(parse_permission(permission),))
    page.server._server_state.policy_store.replace_policy(TokenSet(anonymous=False), [entry])
    balancers = replace(IN_SERVICE[0], kind="director"), replace(REMOTE, kind="proxy")
    with supply_status(page, describe(balancers)):
        page.open()
        page.find("#session:not([hidden])")
        wait_buttons(page, state, *list_actions("dc1", "gateway1"))


def test_evacuated_host_is_no_problem_even_if_its_agent_has_one(page: DemoPage) -> None:
    page.node.agents.record_report(AgentView("conntrack", "gateway1", ready=False, problem="in repair", instance=1))
    with supply_status(page, describe(EVACUATED)):
        page.open()
        wait_texts(page, ".host-state.idle, #agents .role.idle", "evacuated", "evacuated")
        assert page.count(":is(#failover, #agents) :is(.bad, .warn, .unknown)") == 0


def test_other_viewer_sees_results_and_verifications_on_any_screen(page: DemoPage) -> None:
    verified, refuted = replace(MOVED, updated_ms=NOW_MS - 180_000), replace(UNDONE, place="gateway1")
    services = (
        replace(make_service("dns", IN_SERVICE), verifications=(verified, replace(refuted, updated_ms=NOW_MS - 9000))),
        replace(make_service("web", IN_SERVICE), verifications=(verified, replace(MOVED, place="gateway1"))),
    )
    moves = UNDONE, MOVED, replace(MOVED, id="c3")
    with supply_status(page, make_status("", *services) | {"moves": [*map(asdict, moves)]}):
        page.open()
        wait_texts(page, "#failover-moves :is(.warn, p)", "undone", XSS_PAYLOAD, "2 more: 2 moved Show all")
        page.wait_text("failover-moves", "by ops")
        wait_texts(page, ".local summary", "Verified 3 min ago", "Verification failed 9 s ago for dns")
        page.click(".local summary.failed")
        page.wait_text("datacenters", XSS_PAYLOAD)
        assert page.text("toasts") == ""
        for width, theme in ((1400, "dark"), (320, "light")):
            page.emulate_display(width, theme)
            assert page.run_script("return document.documentElement.scrollWidth <= innerWidth"), width
            assert page.run_script("return document.querySelector('.host-name strong').getClientRects().length") == 1
            for script in (FIND_LOW_CONTRAST_TEXT, FIND_SMALL_TEXT, FIND_UNLABELED_CONTROLS):
                assert page.run_script(script) == []
        page.click("[aria-label='Evacuate gateway1']")
        assert page.run_script("const e = document.querySelector('dialog'); return e.scrollWidth <= e.clientWidth")
