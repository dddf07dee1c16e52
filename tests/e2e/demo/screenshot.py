"""Generates the README's picture: `make screenshot`. Requires Chromium and takes about two minutes.

Two real datacenters and four affinity agents serve simulated users, while one backend is drained."""

import random
import sys
import tempfile
import time
from contextlib import ExitStack, closing
from itertools import count
from pathlib import Path
from typing import Final

from selenium import webdriver
from selenium.webdriver.chrome.service import Service

from rocinante.formats.backends import BackendState
from tests.e2e.demo.loopback import ROOT, Datacenter, EchoBackend, start_datacenters
from tests.integration.agents.affinity.harness import Agent, Site
from tests.support.browser import CHROMEDRIVER, CHROMIUM, CHROMIUM_OPTIONS, Browser

SCREENSHOT_PATH: Final = ROOT / "docs" / "page.png"
VIEWPORT: Final = {"width": 1240, "height": 900, "deviceScaleFactor": 1.5, "mobile": False}
SERVICE: Final = "shop"
USER_COUNT: Final = 1_200
STEP_S: Final = 3
LOGINS_PER_STEP: Final = 70
REQUESTS_PER_STEP: Final = 150
RUN_CLI: Final = "from rocinante.cli.main import main; main()"


class Users:
    """A constant number of users, who log in, browse and log out through random agents."""

    def __init__(self, agents: list[Agent]) -> None:
        self._agents = agents
        self._rng = random.Random(1)
        self._numbers = count()
        self._sessions = [self._log_in() for _ in range(USER_COUNT)]

    def _log_in(self) -> tuple[Agent, str]:
        agent, key = self._rng.choice(self._agents), f"user{next(self._numbers)}"
        agent.call("assign", key, service=SERVICE)
        return agent, key

    def browse(self, steps: int) -> None:
        for _ in range(steps):
            next_step_s = time.monotonic() + STEP_S
            for index in self._rng.sample(range(USER_COUNT), LOGINS_PER_STEP):
                agent, key = self._sessions[index]
                agent.call("release", key, service=SERVICE)
                self._sessions[index] = self._log_in()
            for agent, key in self._rng.sample(self._sessions, REQUESTS_PER_STEP):
                agent.call("assign", key, service=SERVICE)
            time.sleep(max(0, next_step_s - time.monotonic()))


def start_agent(site: Site, host: str, datacenter: Datacenter, backends: list[EchoBackend]) -> Agent:
    """Starts an agent that reports `host` as its host name, so that the picture does not show this machine's."""
    directory, port = site.allocate()
    command = ["-c", f"import socket; socket.gethostname = lambda: {host!r}; {RUN_CLI}", "agent", "affinity"]
    command += ["-c", datacenter.endpoints, f"--listen=127.0.0.1:{port}"]
    command += [f"--services={directory}/services.yaml", f"--control={directory}/control"]
    agent = Agent(directory, port, sys.executable, command)
    agent.write_services({SERVICE: {"backends": [backend.endpoint for backend in backends]}})
    site.run(agent)
    return agent


def start_browser(stack: ExitStack, directory: Path, url: str) -> Browser:
    options = webdriver.ChromeOptions()
    options.binary_location = str(CHROMIUM)
    for option in (*CHROMIUM_OPTIONS, "--hide-scrollbars", f"--user-data-dir={directory / 'chromium'}"):
        options.add_argument(option)
    page = Browser(stack.enter_context(webdriver.Chrome(options=options, service=Service(str(CHROMEDRIVER)))), url)
    page.run_cdp_command("Emulation.setDeviceMetricsOverride", **VIEWPORT)
    return page


def capture_overview(page: Browser) -> bytes:
    """Returns a PNG of the overview, down to the end of the write rates."""
    page.driver.get(page.url)
    for element_id, text in (("datacenters", "1 draining"), ("tiles", "in the table"), ("latency-value", "ms")):
        page.wait_text(element_id, text)
    page.find("#failover-outcome.good")
    page.find("#health.good")
    bottom = page.run_script("return document.getElementById('tiles').getBoundingClientRect().bottom")
    page.run_cdp_command("Emulation.setDeviceMetricsOverride", **(VIEWPORT | {"height": round(bottom) + 12}))
    return page.driver.get_screenshot_as_png()


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="rocinante-screenshot-") as name, Site(Path(name)) as site:
        dc1, dc2 = start_datacenters(site, Path(name))
        dc1.wait_for_live_link()
        dc2.wait_for_live_link()
        page = start_browser(site, Path(name), dc1.layouts[0].url)
        backends = [site.enter_context(closing(EchoBackend(letter))) for letter in "abcd"]
        places = enumerate((dc1, dc1, dc2, dc2), 1)
        agents = [start_agent(site, f"proxy{number}", datacenter, backends) for number, datacenter in places]
        users = Users(agents + 2 * agents[:2])  # dc1 gets three quarters of them
        dc1.client.backends.set_state(backends[0].endpoint, BackendState.DRAINING, reason="release 42")
        users.browse(25)
        SCREENSHOT_PATH.write_bytes(capture_overview(page))
    print(f"{SCREENSHOT_PATH.relative_to(ROOT)}: {SCREENSHOT_PATH.stat().st_size // 1024} KiB")


if __name__ == "__main__":
    main()
