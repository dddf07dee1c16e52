"""Tests the current web UI against nodes of earlier releases, as during a rolling upgrade.

A 0.2.0 node lacks the newer routes and reports less in its status, so its health must be shown as unknown, never as
healthy. A 0.3.0 node sends events that are not grouped into incidents."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml
from selenium import webdriver

from rocinante.client import Client
from tests.compatibility.released import extract_release
from tests.integration.browser.demo_node import WWW_DIR
from tests.support.browser import Browser
from tests.support.cluster import Cluster
from tests.support.node_versions import HOLD_UPGRADES, restart_with_version, select_version
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("chromium", "chromedriver")]

HEALTH_UNKNOWN_TEXT = "which does not report the alarms of other nodes"
EXPECTED_VIEWS_0_2 = {
    "": ("health-text", "Health unknown"),
    "history": ("history-error", "This node's version does not record history"),
    "backends": ("backends-empty", "This node's version does not aggregate flows"),
    "flows": ("flows-empty", "No flows yet"),
    "sticks": ("sticks-empty", "No stick tables yet"),
    "limits": ("limits-empty", "This node's version does not support global rate limits"),
    "keys": ("keys-list", "motd"),
    "log": ("log-rows", "put motd"),
}


EXPECTED_VIEWS_0_3 = {
    "": ("recent-incidents-rows", "node1 started, version"),
    "history": ("history-events", "node1 started, version"),
    "keys": ("keys-list", "motd"),
}


@pytest.mark.parametrize(
    ("version", "views", "health_summary"),
    [("0.2.0", EXPECTED_VIEWS_0_2, HEALTH_UNKNOWN_TEXT), ("0.3.0", EXPECTED_VIEWS_0_3, "Healthy")],
)
def test_views_degrade_gracefully_on_older_releases(
    chromium: webdriver.Chrome, tmp_path: Path, version: str, views: dict[str, tuple[str, str]], health_summary: str
) -> None:
    with Cluster(tmp_path / "cluster", nodes=1) as cluster:
        config_file = tmp_path / "with-this-page.yaml"
        cluster.write_config(config_file)
        config = yaml.safe_load(config_file.read_text())
        config["artifact"]["cluster"]["controllers"][0]["wwwroot"] = str(WWW_DIR)
        config_file.write_text(yaml.safe_dump(config))
        cluster.nodes[1].config = config_file
        select_version(cluster, 1, extract_release(version))
        cluster.start()
        cluster.wait_leader()
        cluster.put(1, "motd", "Don Quijote")
        page = Browser(chromium, cluster.url(1))
        for view, (element_id, text) in views.items():
            page.driver.get(f"{page.url}/#/{view}")
            page.wait_text(element_id, text)
            page.wait_text("health", health_summary)
            assert page.count("#failover[hidden]") == 1
        assert page.console_errors("404") == []
        chromium.get("about:blank")


def test_overview_shows_held_upgrade_until_finalized(chromium: webdriver.Chrome, tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=1, environment=HOLD_UPGRADES) as cluster, Client(cluster.endpoints()) as client:
        select_version(cluster, 1, extract_release("0.6.0"))
        cluster.start()
        cluster.wait_cluster_version(6)
        restart_with_version(cluster, 1, None)
        page = Browser(chromium, cluster.url(1))
        chromium.get(page.url)
        page.wait_text("upgrade-held", "held at cluster version 6")
        notice = chromium.find_element("id", "upgrade-held")
        assert "rocinante upgrade finalize" in notice.text
        client.cluster.finalize_upgrade()
        cluster.wait_until(lambda: not notice.is_displayed(), "the notice is hidden")
        chromium.get("about:blank")
