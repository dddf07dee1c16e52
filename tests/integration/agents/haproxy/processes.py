"""Test harness that runs real HAProxy processes, the agent, and backend servers on the loopback interface."""

import http.client
import io
import logging
import re
import socket
import subprocess
import threading
from collections.abc import Mapping
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Final, Self

from rocinante.agents.haproxy.agent import HaproxyAgent, HaproxyAgentOptions
from rocinante.agents.haproxy.cluster import StickTableCluster
from rocinante.agents.haproxy.metrics import HaproxyMetrics
from rocinante.agents.haproxy.peer import get_local_location
from rocinante.agents.health import AgentHealth
from rocinante.agents.progress import ProgressPrinter
from rocinante.agents.runner import AgentDriver
from tests.support import polling
from tests.support.doc_examples import read_example
from tests.support.ports import free_ports

ADDRESS: Final = "127.0.0.1"
WAIT_S: Final = 20.0
POLL_S: Final = 0.005
_CONFIG_HEADER: Final = """
global
  localpeer {name}
  stats socket {socket} mode 600 level admin
defaults
  mode http
  timeout connect 5s
  timeout client 30s
  timeout server 30s
"""
_SERVER_CONFIG: Final = """
listen {name}
  bind {address}:{port}
  http-request return status 200 content-type text/plain string {name}
"""
STICKY_CONFIG: Final = """
frontend web
  bind {address}:{port}
  default_backend app
backend app
  balance roundrobin
  stick-table type ip size 1m expire 1h peers cluster
  stick on src
{servers}
"""
"""Configuration that pins each client to a server by source address."""
RATE_LIMIT_CONFIG: Final = """
frontend web
  bind {address}:{port}
  stick-table type ip size 1m expire 5m store http_req_rate(60s),conn_cur peers cluster
  tcp-request connection track-sc0 src
  http-request deny deny_status 429 if {{ src,table_http_req_rate(everywhere) gt 20 }}
  http-request return status 200 content-type text/plain string {{name}}
backend everywhere
  stick-table type ip size 1m expire 5m store http_req_rate(60s),gpc0 peers cluster
""".replace("{{name}}", "served")
"""Configuration that rejects a client with more than 20 requests per minute, summed across all load balancers."""


wait_until = partial(polling.wait_until, timeout_s=WAIT_S, poll_s=POLL_S)
"""The timeout is shorter than the agent's 30 s timers, so that their expiry cannot make a test pass."""


class HaproxyProcess:
    """A HAProxy process. After a restart it uses the same ports and has empty tables."""

    def __init__(self, directory: Path, name: str, text: str) -> None:
        self.name = name
        self.socket = directory / f"{name}.sock"
        self._config_path = directory / f"{name}.cfg"
        self._log = directory / f"{name}.log"
        self._config_path.write_text(_CONFIG_HEADER.format(name=name, socket=self.socket) + text)
        self._process: subprocess.Popen[bytes] | None = None
        self.options: list[str] = []

    def start(self, *wrapper: str) -> None:
        """Starts HAProxy, optionally through the `wrapper` command, and waits for its admin socket to respond."""
        with self._log.open("ab") as log:
            command = [*wrapper, "haproxy", "-db", "-f", str(self._config_path), *self.options]
            self._process = subprocess.Popen(command, stdout=log, stderr=log, stdin=subprocess.DEVNULL)
        wait_until(self._is_responding, f"{self.name} responds:\n{self._log.read_text()}")

    def stop(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None

    def _is_responding(self) -> bool:
        assert self._process is not None
        assert self._process.poll() is None, self._log.read_text()
        try:
            return bool(self.run_command("show info"))
        except OSError:
            return False

    def run_command(self, command: str) -> str:
        """Sends a command to the admin socket and returns the response."""
        with socket.socket(socket.AF_UNIX) as admin:
            admin.connect(str(self.socket))
            admin.sendall(command.encode() + b"\n")
            with admin.makefile("rb") as response:
                return response.read().decode()

    def table(self, name: str) -> dict[str, dict[str, str]]:
        """Returns the entries of a stick table as a mapping from key to columns."""
        entries = {}
        for line in self.run_command(f"show table {name}").splitlines():
            if " key=" in line:
                columns = dict(re.findall(r"([\w()\[\]]+)=(\S*)", line.partition(": ")[2]))
                entries[columns.pop("key")] = columns
        return entries


class LoadBalancer(HaproxyProcess):
    """A HAProxy that peers with the agent. `config` is the body of its configuration, with the placeholders
    `{address}`, `{port}` and `{servers}`."""

    def __init__(self, directory: Path, name: str, agent_port: int, config: str, servers: Mapping[str, int]) -> None:
        self.port, peer_port = free_ports(2)
        lines = "\n".join(f"  server {server} {ADDRESS}:{port}" for server, port in servers.items())
        peers = f"\npeers cluster\n  peer {name} {ADDRESS}:{peer_port}\n  peer rocinante {ADDRESS}:{agent_port}\n"
        super().__init__(directory, name, peers + config.format(address=ADDRESS, port=self.port, servers=lines))

    def get(self, client: str = "127.0.0.1") -> tuple[int, str]:
        """Sends a request from the loopback address `client` and returns the status and the server name."""
        connection = http.client.HTTPConnection(ADDRESS, self.port, timeout=WAIT_S, source_address=(client, 0))
        try:
            connection.request("GET", "/")
            response = connection.getresponse()
            return response.status, response.read().decode()
        finally:
            connection.close()

    def open_connection(self, client: str = "127.0.0.1") -> http.client.HTTPConnection:
        """Opens a connection, completes one request on it, and returns it still open."""
        connection = http.client.HTTPConnection(ADDRESS, self.port, timeout=WAIT_S, source_address=(client, 0))
        connection.request("GET", "/")
        connection.getresponse().read()
        return connection


class GeneratedBalancer(HaproxyProcess):
    """A HAProxy with the manual's site, and the output of `rocinante proxy config haproxy` as its second file.
    `states` is the directory of the agent's control socket."""

    def __init__(self, states: Path, directory: Path, generated: str, peer_port: int, check_port: int, site: str = ""):
        self.port, own_port = free_ports(2)
        self.directory = directory
        site = (site or read_example("haproxy/haproxy.cfg")).replace(":::80 v4v6", f"{ADDRESS}:{self.port}")
        super().__init__(directory, f"lb{self.port}", site)
        ports = {"35010": peer_port, "35011": check_port, "25012": own_port, "25011": own_port - 1}
        pattern = (
            rf"(?m)^( +(?:peer|bind|server agent|default-server|tcp-check connect addr) .*?)\b({'|'.join(ports)})\b"
        )
        generated = re.sub(pattern, lambda match: f"{match[1]}{ports[match[2]]}", generated)
        self.files = [self._config_path, directory / "rocinante.cfg"]
        self.files[1].write_text(generated.replace("/run/rocinante-haproxy", str(states)))
        self.options = ["-f", str(self.files[1])]

    def reload(self) -> None:
        old = self._process
        assert old is not None
        self.options[2:] = ["-sf", str(old.pid)]
        try:
            self.start()
            old.wait(WAIT_S)
        finally:
            del self.options[2:]
            old.kill()
            old.wait()


def create_backend_servers(directory: Path, count: int) -> tuple[HaproxyProcess, dict[str, int]]:
    """Creates one HAProxy process that acts as `count` backend servers, each of which responds with its name. Returns
    the process and the servers' ports."""
    ports = dict(zip([f"s{n}" for n in range(1, count + 1)], free_ports(count), strict=True))
    text = "".join(_SERVER_CONFIG.format(name=name, address=ADDRESS, port=port) for name, port in ports.items())
    return HaproxyProcess(directory, "servers", text), ports


class AgentRunner:
    """Runs the HAProxy agent in a thread. With `wait_ready`, entering the context blocks until the agent has loaded the
    cluster's tables."""

    def __init__(
        self,
        cluster: StickTableCluster,
        port: int = 0,
        *,
        sums: Mapping[str, str] | None = None,
        name: str = "",
        wait_ready: bool = True,
        wait_s: float = WAIT_S,
        control: Path | None = None,
        host: str = "",
    ) -> None:
        """Creates the agent. `host` is the location of its HAProxy instances, and defaults to the local host."""
        self._wait_ready = wait_ready
        self.port = port or free_ports(1)[0]
        self.report = io.StringIO()
        self.next_cluster: StickTableCluster | None = None
        """Cluster backend that the agent switches to on its next poll."""
        self.resynced_names: set[str] = set()
        """Names of the HAProxy instances from which the agent has requested a full resync."""
        options = HaproxyAgentOptions(
            f"{ADDRESS}:{self.port}", name, sums or {}, control, wait_s=wait_s, host=host or get_local_location()
        )
        self.health_reports: list[AgentHealth] = []
        """Health reports that the agent sent to the cluster."""
        self.agent = HaproxyAgent(cluster, options)
        self._driver = AgentDriver(
            self.agent,
            ProgressPrinter(self.report, interval_s=float("inf")),
            control,
            poll_new_cluster=self._poll_new_cluster,
            report_health=self.health_reports.append,
        )
        self._thread = threading.Thread(target=self._driver.run, name="agent", daemon=True)

    def _poll_new_cluster(self) -> StickTableCluster | None:
        cluster, self.next_cluster = self.next_cluster, None
        return cluster

    @property
    def metrics(self) -> HaproxyMetrics:
        return self.agent.collect_metrics()

    def __enter__(self) -> Self:
        self._thread.start()
        wait_until(self._is_serving, "the agent is serving")
        return self

    def _is_serving(self) -> bool:
        assert self._thread.is_alive()
        try:
            socket.create_connection((ADDRESS, self.port)).close()
        except OSError:
            return False
        return self.metrics.ready or not self._wait_ready

    def __exit__(
        self, exc_type: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._driver.stop()
        self._thread.join(WAIT_S)
        assert not self._thread.is_alive()


class LogCapture(logging.Handler):
    """A logging handler that collects the agent's messages."""

    def __init__(self) -> None:
        super().__init__()
        self.lines: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.lines.append(record.getMessage())
