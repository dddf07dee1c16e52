"""Generates the README's picture: `make screenshot`. Requires Chromium and takes about four minutes.

Two real datacenters and two affinity agents serve simulated users, while one backend is drained and another dies. It is
a time lapse: the nodes sample the sessions every few seconds instead of every minute."""

from __future__ import annotations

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
from rocinante.tools.dev.layout import NodeLayout, config_path
from rocinante.tools.dev.process import ChildProcess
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


class TimeLapseLayout(NodeLayout):
    def create_process(self) -> ChildProcess:
        setup = "from rocinante.server.monitoring import constants; constants.SESSION_HISTORY_INTERVAL_S = 0.9"
        options = [f"--config={config_path(self.directory)}", f"--name={self.name}", f"--data-dir={self.data_dir}"]
        return ChildProcess(self.name, ["-c", f"{setup}; {RUN_CLI}", "node", *options], self.log_path)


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


def capture_backends(page: Browser) -> bytes:
    """Returns a PNG of the Backends page, down to the end of the service's table."""
    page.driver.get(f"{page.url.rstrip('/')}/#/backends")
    for text in ("draining", "down (2 of 2 observers)"):
        page.wait_text("backend-status", text)
    bottom = page.run_script("return document.getElementById('backend-status').getBoundingClientRect().bottom")
    page.run_cdp_command("Emulation.setDeviceMetricsOverride", **(VIEWPORT | {"height": round(bottom) + 12}))
    return page.driver.get_screenshot_as_png()


def main() -> None:
    with tempfile.TemporaryDirectory(prefix="rocinante-screenshot-") as name, Site(Path(name)) as site:
        dc1, dc2 = start_datacenters(site, Path(name), layout_class=TimeLapseLayout)
        dc1.wait_for_live_link()
        dc2.wait_for_live_link()
        page = start_browser(site, Path(name), dc1.layouts[0].url)
        backends = [site.enter_context(closing(EchoBackend(letter))) for letter in "abcd"]
        backends.sort(key=lambda backend: backend.port)
        users = Users([start_agent(site, "proxy1", dc1, backends), start_agent(site, "proxy2", dc2, backends)])
        users.browse(25)
        dc1.client.backends.set_state(backends[0].endpoint, BackendState.DRAINING, reason="release 42")
        users.browse(25)
        backends[-1].close()
        users.browse(12)
        SCREENSHOT_PATH.write_bytes(capture_backends(page))
    print(f"{SCREENSHOT_PATH.relative_to(ROOT)}: {SCREENSHOT_PATH.stat().st_size // 1024} KiB")


if __name__ == "__main__":
    main()
