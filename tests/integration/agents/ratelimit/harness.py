"""Test harness that runs the rate limit agent and nginx and sends HTTP requests to them."""

from __future__ import annotations

import asyncio
import http.client
import re
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from io import StringIO
from pathlib import Path

from rocinante.agents.progress import Report
from rocinante.agents.ratelimit.agent import Options, RatelimitAgent
from rocinante.agents.runner import Frame
from rocinante.client import Client
from tests.integration.client.servers import PATIENCE_S, Cluster
from tests.support.polling import wait_until
from tests.support.tools import ROOT

NGINX_PLACES = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
FILE = "domain: shop\ndescriptors: [{key: user, rate_limit: {unit: day, requests_per_unit: %s}}]"


class Running:
    """A handle to a rate limit agent that runs in a thread."""

    def __init__(self, agent: RatelimitAgent) -> None:
        self.frame = Frame(agent, Report(StringIO(), interval_s=float("inf")))
        self.stop, self.figures, self._agent = self.frame.stop, agent.figures, agent

    @property
    def port(self) -> int:
        return self._agent.port


@contextmanager
def running(cluster: Cluster, limits: Path, name: str) -> Iterator[Running]:
    client = Client(cluster.endpoints, timeout_s=PATIENCE_S)
    options = Options((limits,), ("127.0.0.1:0", "127.0.0.1:0"), name, wait_s=PATIENCE_S)
    agent = Running(RatelimitAgent(client, options, str))
    thread = threading.Thread(target=lambda: asyncio.run(agent.frame.serve()), name="test-agent")
    thread.start()
    try:
        wait_until(lambda: agent.port != 0 and asked(agent.port, "/healthcheck") == 200)
        yield agent
    finally:
        agent.stop()
        thread.join()


def asked(port: int, path: str, **headers: str) -> int:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=PATIENCE_S)
    try:
        connection.request("GET", path, headers=headers)
        return connection.getresponse().status
    except OSError:
        return 0
    finally:
        connection.close()


def documented(language: str, **ports: str) -> str:
    """Returns a configuration block from docs/limits.md with its ports replaced. Each keyword names a documented port,
    such as `p8081`."""
    (text,) = re.findall(rf"^```{language}\n(.*?)^```", (ROOT / "docs" / "limits.md").read_text(), re.M | re.S)
    for old, new in ports.items():
        text, count = re.subn(rf"\b{old[1:]}\b", new, text)
        assert count
    return str(text)


@contextmanager
def serve_by_nginx(directory: Path, text: str) -> Iterator[None]:
    """Runs nginx with `http_config` as the body of its `http` block."""
    places = "".join(f"{each}_temp_path {directory}/{each}; " for each in NGINX_PLACES)
    (directory / "nginx.conf").write_text(
        f"daemon off; master_process off; pid {directory}/pid; error_log stderr warn; events {{}}\n"
        f"http {{ access_log off; {places} {text} }}\n"
    )
    command = ["nginx", "-p", str(directory), "-e", "stderr", "-c", str(directory / "nginx.conf")]
    with subprocess.Popen(command) as nginx:
        try:
            yield
        finally:
            nginx.terminate()
