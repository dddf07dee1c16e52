"""Tests what a new user sees after `make run`."""

from __future__ import annotations

import signal
from contextlib import closing

import pytest

from tests.integration.dev.dev_run import DevRun
from tests.support.browser import Browser
from tests.support.ports import free_port_range
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("chromium", "chromedriver")]


def test_new_cluster_looks_healthy_and_shows_its_sample_service(chromium, tmp_path):
    with closing(DevRun(tmp_path / "dev", free_port_range(20), "--sample-traffic")) as dev:
        url = dev.wait_for_line(r"^node1: .*web UI (\S+)")[1]
        page = Browser(chromium, url)
        chromium.get(url)  # possibly before the node is ready, and never again
        page.wait_until(lambda: page.count("#health-text"), "the web UI")
        page.wait_text("health-text", "Healthy")
        page.wait_text("timeline-title", "Since the start")
        page.wait_text("balancers", "sample")
        page.wait_text("latency-value", "ms")
        incidents = page.text("recent-incidents-rows")
        assert [text for text in ("started", "version", "in term 2") if text in incidents] == []

        dev.send_command("k node3")
        page.wait_text("recent-incidents-rows", "node3")
        chromium.get("about:blank")
        assert dev.end(signal.SIGINT) == 0
