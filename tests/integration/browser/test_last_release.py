"""Tests the current web UI against nodes of earlier releases, as during a rolling upgrade.

A 0.2.0 node lacks the newer routes and reports less in its status, so its health must be shown as unknown, never as
healthy. A 0.3.0 node sends events that are not grouped into incidents."""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml
from selenium import webdriver

from tests.compatibility.released import released
from tests.integration.browser.demo_node import WWW
from tests.support.browser import Browser
from tests.support.cluster import Cluster
from tests.support.node_versions import use
from tests.support.tools import requires

pytestmark = requires("chromium", "chromedriver")

NOT_KNOWN = "which does not report the alarms of other nodes"
OLDER = {
    "": ("health-text", "Health unknown"),
    "history": ("history-error", "This node's version does not record history"),
    "backends": ("backends-empty", "This node's version does not aggregate flows"),
    "flows": ("flows-empty", "No flows yet"),
    "sticks": ("sticks-empty", "No stick tables yet"),
    "limits": ("limits-empty", "This node's version does not support global rate limits"),
    "keys": ("keys-list", "motd"),
    "log": ("log-rows", "put motd"),
}


NEWER = {
    "": ("recent-incidents-rows", "node1 started, version"),
    "history": ("history-events", "node1 started, version"),
    "keys": ("keys-list", "motd"),
}


@pytest.mark.parametrize(("version", "views", "headline"), [("0.2.0", OLDER, NOT_KNOWN), ("0.3.0", NEWER, "Healthy")])
def test_each_view_works_or_says_why_not(
    chromium: webdriver.Chrome, tmp_path: Path, version: str, views: dict[str, tuple[str, str]], headline: str
) -> None:
    with Cluster(tmp_path / "cluster", nodes=1) as cluster:
        own = tmp_path / "with-this-page.yaml"
        cluster.write_config(own)
        config = yaml.safe_load(own.read_text())
        config["artifact"]["cluster"]["controllers"][0]["wwwroot"] = str(WWW)
        own.write_text(yaml.safe_dump(config))
        cluster.nodes[1].config = own
        use(cluster, 1, released(version))
        cluster.start()
        cluster.wait_leader()
        cluster.put(1, "motd", "Don Quijote")
        page = Browser(chromium, cluster.url(1))
        for view, (identifier, text) in views.items():
            page.driver.get(f"{page.url}/#/{view}")
            page.sees(identifier, text)
            page.sees("health", headline)
        assert page.console("404") == []
        chromium.get("about:blank")
