"""Generates the README screenshot: `python -m tests.e2e.demo.screenshot`. Requires Chromium and takes about 90 s.

Runs two real datacenters on the local host while a simulated load balancer writes flows to them."""

from __future__ import annotations

import math
import random
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from typing import Final

from selenium import webdriver
from selenium.webdriver.chrome.service import Service

from rocinante.client import Client
from rocinante.flows import FlowRecord, TcpState
from tests.e2e.demo.loopback import ROOT, start_datacenters
from tests.support.browser import CHROMEDRIVER, CHROMIUM, CHROMIUM_OPTIONS, Browser

SCREENSHOT_PATH: Final = ROOT / "docs" / "page.png"
VIEWPORT: Final = {"width": 1320, "height": 644, "deviceScaleFactor": 1, "mobile": False}
TRAFFIC_S: Final = 70
"""Duration of the traffic, long enough to fill the one-minute charts of the web UI."""


def write_traffic(client: Client, rng: random.Random, seconds: float) -> None:
    """Writes about 3,000 flow updates and a few keys per second."""
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        numbers = rng.sample(range(50_000), round(600 + 200 * math.sin(time.monotonic() / 7)))
        client.flows.put([_build_record(number) for number in numbers])
        if rng.random() < 0.7:
            client.kv.put(f"backends/web-{rng.randint(1, 6)}/weight", str(rng.randint(1, 100)))
        time.sleep(0.2)


def _build_record(number: int) -> FlowRecord:
    flow = f"tcp 203.0.113.{1 + number % 250}:{10_000 + number} > 198.51.100.7:443"
    return FlowRecord(flow, backend=f"10.0.0.{1 + number % 6}:8443", tcp_state=TcpState.ESTABLISHED)


def main() -> None:
    with ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="rocinante-screenshot-")))
        dc1, dc2 = start_datacenters(stack, directory)
        dc1.wait_for_live_link()
        dc2.wait_for_live_link()
        options = webdriver.ChromeOptions()
        options.binary_location = str(CHROMIUM)
        for option in (*CHROMIUM_OPTIONS, "--hide-scrollbars", f"--user-data-dir={directory / 'chromium'}"):
            options.add_argument(option)
        driver = stack.enter_context(webdriver.Chrome(options=options, service=Service(str(CHROMEDRIVER))))
        page = Browser(driver, dc1.layouts[0].url)
        page.run_cdp_command("Emulation.setDeviceMetricsOverride", **VIEWPORT)
        driver.get(page.url)
        write_traffic(dc1.client, random.Random(1), TRAFFIC_S)
        page.wait_text("health-text", "Healthy")
        SCREENSHOT_PATH.write_bytes(driver.get_screenshot_as_png())
    print(f"{SCREENSHOT_PATH.relative_to(ROOT)}: {SCREENSHOT_PATH.stat().st_size // 1024} KiB")


if __name__ == "__main__":
    main()
