"""Tests what a new user sees after `make run`."""

import signal
import socket
from contextlib import closing
from urllib.parse import urlsplit

import pytest

from tests.integration.dev.dev_run import DevRun
from tests.support.browser import Browser
from tests.support.polling import wait_until
from tests.support.ports import free_port_range
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("chromium", "chromedriver")]
HOST_LOAD_ALERTS = {"processor-short", "disk-slow"}
LIST_CONCERNS = "return fetch('/v1/status').then((reply) => reply.json()).then((status) => status.headline.concerns)"


def is_listening(url):
    with socket.socket() as probe:
        return probe.connect_ex((urlsplit(url).hostname, urlsplit(url).port)) == 0


def looks_healthy(page):
    """Also accepts the warnings that are correct on an overloaded test host, if there is no other."""
    if "Healthy" in page.text("health-text"):
        return True
    kinds = {concern["kind"] for concern in page.run_script(LIST_CONCERNS)}
    return bool(kinds) and kinds <= HOST_LOAD_ALERTS


def test_new_cluster_looks_healthy_and_shows_its_sample_service(chromium, tmp_path):
    with closing(DevRun(tmp_path / "dev", free_port_range(20), "--sample-traffic")) as dev:
        url = dev.wait_for_line(r"^node1: .*web UI (\S+)")[1]
        page = Browser(chromium, url)
        wait_until(lambda: is_listening(url), "the node's port")
        chromium.get(url)  # possibly before the node is ready, and never again
        page.wait_document("#health-text")  # a starting node's page reloads itself
        page.wait_until(lambda: looks_healthy(page), lambda: f"a healthy cluster: {page.run_script(LIST_CONCERNS)}")
        page.wait_text("timeline-title", "Since the start")
        page.wait_text("balancers", "sample")
        page.wait_text("latency-value", "ms")
        incidents = page.text("recent-incidents-rows")
        assert [text for text in ("started (", "cluster started", "version", "in term 2") if text in incidents] == []

        dev.send_command("k node3")
        page.wait_text("recent-incidents-rows", "node3")
        chromium.get("about:blank")
        assert dev.end(signal.SIGINT) == 0
