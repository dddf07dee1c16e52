"""Runs a drill from the web UI, with real gateways in two routed datacenters."""

from contextlib import closing

import pytest

from tests.e2e.layer4.echo import TCP, Caller, assert_all_work, open_flows
from tests.e2e.layer4.routed_lab import SOURCES, RoutedLab, describe_echo, start_echo_servers
from tests.integration.browser.pages import LIST_TEXTS, start_chromium, wait_texts
from tests.support.browser import Browser
from tests.support.namespaces import enter_namespace
from tests.support.tools import requires

pytestmark = [
    pytest.mark.root,
    pytest.mark.slow,
    pytest.mark.exclusive,  # the traffic stays in dc2 for only a few seconds
    requires("chromium", "chromedriver", "ip", "nft", "bird", "curl", "conntrack"),
]

RECORD_PICTURES = """
window.pictures = [];
new MutationObserver(() => {
  const texts = (selector) => [...document.querySelectorAll(selector)].map((e) => e.textContent);
  const picture = [...texts("#failover-moves .role"), ...texts(".datacenter-load")];
  if (String(pictures.at(-1)) !== String(picture)) pictures.push(picture);
}).observe(document.getElementById("failover"), { subtree: true, childList: true });
"""
IN_DC1 = "12 connections (100 %)", "0 connections (0 %)"


def test_drill_shows_the_traffic_move_and_loses_no_connection(tmp_path_factory: pytest.TempPathFactory) -> None:
    with RoutedLab(tmp_path_factory.mktemp("lab")) as lab:
        start_echo_servers(lab)
        lab.start_gateways(describe_echo)
        flows, node = open_flows(lab, lab.clients, SOURCES[:12], [TCP]), lab.nodes[1]
        with (
            closing(Caller(flows)),
            enter_namespace(node.host),
            start_chromium(tmp_path_factory.mktemp("chromium")) as driver,
        ):
            lab.wait_for("a failover is safe", lambda: node.get("failover/status").get("outcome") == "safe")
            page = Browser(driver, f"http://{node.address}:8001/")
            driver.get(page.url)
            wait_texts(page, ".datacenter-load", *IN_DC1)
            page.run_script(RECORD_PICTURES)
            page.click("[aria-label='Drill dc1']")
            page.wait_dialog("gateway11 in dc1, gateway12 in dc1")
            page.click("dialog [type=submit]")
            lab.wait_for("the drill has finished", lambda: page.count("#failover-moves .role:not(.running)"))
            wait_texts(page, "#failover-moves .role", "moved")
            page.wait_text("failover-moves", "12 of 12 connections continue")
            wait_texts(page, ".datacenter-load", *IN_DC1)
            pictures = page.run_script("return pictures")
            assert ["preparing", *IN_DC1] in pictures
            assert any([phase, *reversed(IN_DC1)] in pictures for phase in ("withdrawing", "returning")), pictures
            assert page.run_script(LIST_TEXTS, ".local .node > .move-controls summary")[0].startswith("Verified")
            wait_texts(page, ".host-state", "active", "active", "active")
            assert page.console_errors("Cross-Origin-Opener-Policy") == []  # the lab has no TLS
        assert_all_work(flows)
