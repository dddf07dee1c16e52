"""Tests that the benchmark of sticky sessions runs, and that its browsers keep cookies and notice failures."""

import re
import subprocess
import sys

import pytest

from rocinante.tools.bench.ratelimit_envoy import find_envoy
from tests.benchmarks.browsers import Browser, LoadFailure
from tests.integration.agents.affinity.generated import find_current, needs_proxies
from tests.support.tools import ROOT

HEAD = b"HTTP/1.1 200 OK\r\nX-Served-By: 1"


def test_browser_returns_cookies_until_they_expire():
    browser = Browser()
    assert b"Cookie" not in browser.format_request(b"/", 0)
    browser.receive(HEAD + b"\r\nSet-Cookie: route=a; Path=/\r\nset-cookie: lease=b; Path=/; Max-Age=5", 10)
    assert b"\r\nCookie: route=a; lease=b\r\n" in browser.format_request(b"/", 14.9)
    assert b"\r\nCookie: route=a\r\n" in browser.format_request(b"/", 15)


@pytest.mark.parametrize("head", [HEAD.replace(b"200", b"502"), HEAD.replace(b": 1", b": 2")])
def test_browser_rejects_an_error_or_another_backend(head):
    browser = Browser()
    browser.receive(HEAD, 0)
    with pytest.raises(LoadFailure):
        browser.receive(head, 0)


@pytest.mark.extended
@needs_proxies
def test_benchmark_reports_every_row():
    find_current("nginx")
    rows = ["nginx", "learned", "caddy", "new", *(["envoy"] if find_envoy() else [])]
    options = ["--rounds=1", "--browsers=3", "--resources=10", "--pause=0", "--nodes=1"]
    command = [sys.executable, "-m", "tests.benchmarks.sessions", *options, *(f"--row={row}" for row in rows)]
    results = subprocess.check_output(command, cwd=ROOT, text=True).partition("medians")[2]
    assert set(re.findall(r"^(\w+) .*\d (?:×|µs of the agent)", results, re.MULTILINE)) == set(rows)


@pytest.mark.extended
def test_first_return_is_reported_for_both_releases():
    command = [sys.executable, "-m", "tests.benchmarks.first_return", "--rounds=1", "--users=3"]
    assert len(re.findall(r"first return +[\d,]+ µs", subprocess.check_output(command, cwd=ROOT, text=True))) == 2
