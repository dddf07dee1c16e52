"""Test harness that runs the rate limit agent and nginx and sends HTTP requests to them."""

import asyncio
import http.client
import re
import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from io import StringIO
from pathlib import Path

from rocinante.agents.progress import ProgressPrinter
from rocinante.agents.ratelimit.agent import RatelimitAgent, RatelimitAgentOptions
from rocinante.agents.ratelimit.constants import DEFAULT_LISTEN_ADDRESS
from rocinante.agents.runner import AgentDriver
from rocinante.client import Client
from tests.integration.client.servers import WAIT_TIMEOUT_S, InProcessCluster
from tests.support.doc_examples import read_example
from tests.support.polling import wait_until

NGINX_TEMP_PATHS = ("client_body", "proxy", "fastcgi", "uwsgi", "scgi")
LIMITS_TEMPLATE = "domain: shop\ndescriptors: [{key: user, rate_limit: {unit: day, requests_per_unit: %s}}]"


class RunningAgent:
    """A handle to a rate limit agent that runs in a thread."""

    def __init__(self, agent: RatelimitAgent, path: Path) -> None:
        self.path = path
        self.driver = AgentDriver(agent, ProgressPrinter(StringIO(), interval_s=float("inf")))
        self.stop, self.collect_metrics, self._agent = self.driver.stop, agent.collect_metrics, agent

    @property
    def port(self) -> int:
        return self._agent.port


@contextmanager
def run_agent(cluster: InProcessCluster, limits: Path, name: str) -> Iterator[RunningAgent]:
    client = Client(cluster.endpoints, timeout_s=WAIT_TIMEOUT_S)
    path = limits.with_name(f"{name}.socket")
    options = RatelimitAgentOptions((limits,), ("127.0.0.1:0", "127.0.0.1:0", str(path)), name, wait_s=WAIT_TIMEOUT_S)
    agent = RunningAgent(RatelimitAgent(client, options, str), path)
    thread = threading.Thread(target=lambda: asyncio.run(agent.driver.serve()), name="test-agent")
    thread.start()
    try:
        wait_until(lambda: agent.port != 0 and get_status(agent.port, "/healthcheck") == 200)
        yield agent
    finally:
        agent.stop()
        thread.join()


def get_status(port: int, path: str, **headers: str) -> int:
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=WAIT_TIMEOUT_S)
    try:
        connection.request("GET", path, headers=headers)
        return connection.getresponse().status
    except OSError:
        return 0
    finally:
        connection.close()


def load_limited_site(agent: RunningAgent, directory: Path, **ports: str) -> str:
    """Returns the manual's nginx site with its limiter."""
    text = read_example("limits/limited-site.conf") + read_example("limiter.conf")
    return replace_ports(replace_sockets(text, agent, directory), **ports)


def replace_sockets(text: str, agent: RunningAgent, directory: Path) -> str:
    return text.replace(DEFAULT_LISTEN_ADDRESS, str(agent.path)).replace("/run/rocinante-proxy/nginx", str(directory))


def replace_ports(text: str, **ports: str) -> str:
    """Replaces the ports of an example. Each keyword names one, such as `p8080`."""
    for old, new in ports.items():
        text, count = re.subn(rf"\b{old[1:]}\b", new, text)
        assert count
    return text


@contextmanager
def run_nginx(directory: Path, http_config: str) -> Iterator[None]:
    """Runs nginx with `http_config` as the body of its `http` block."""
    temp_paths = "".join(f"{name}_temp_path {directory}/{name}; " for name in NGINX_TEMP_PATHS)
    (directory / "nginx.conf").write_text(
        f"daemon off; master_process off; pid {directory}/pid; error_log stderr warn; events {{}}\n"
        f"http {{ access_log off; {temp_paths} {http_config} }}\n"
    )
    command = ["nginx", "-p", str(directory), "-e", "stderr", "-c", str(directory / "nginx.conf")]
    with subprocess.Popen(command) as nginx:
        try:
            yield
        finally:
            nginx.terminate()
