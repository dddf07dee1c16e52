"""Test harness that runs real HAProxy processes, the agent, and backend servers on the loopback interface."""

from __future__ import annotations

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

from rocinante.agents.haproxy.agent import HaproxyAgent, Options
from rocinante.agents.haproxy.cluster import Cluster
from rocinante.agents.haproxy.metrics import HaproxyFigures
from rocinante.agents.haproxy.peer import this_host
from rocinante.agents.health import Health
from rocinante.agents.progress import Report
from rocinante.agents.runner import Frame
from tests.support import polling
from tests.support.ports import free_ports

ADDRESS: Final = "127.0.0.1"
WAIT_S: Final = 20.0
POLL_S: Final = 0.005
_HEAD: Final = """
global
  localpeer {name}
  stats socket {socket} mode 600 level admin
defaults
  mode http
  timeout connect 5s
  timeout client 30s
  timeout server 30s
"""
_SERVERS: Final = """
listen {name}
  bind {address}:{port}
  http-request return status 200 content-type text/plain string {name}
"""
STICKY: Final = """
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
LIMITED: Final = """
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


class Process:
    """A HAProxy process. After a restart it uses the same ports and has empty tables."""

    def __init__(self, directory: Path, name: str, text: str) -> None:
        self.name = name
        self.socket = directory / f"{name}.sock"
        self._config = directory / f"{name}.cfg"
        self._log = directory / f"{name}.log"
        self._config.write_text(_HEAD.format(name=name, socket=self.socket) + text)
        self._process: subprocess.Popen[bytes] | None = None

    def start(self, *wrapper: str) -> None:
        """Starts HAProxy, optionally through the `wrapper` command, and waits for its admin socket to respond."""
        with self._log.open("ab") as log:
            command = [*wrapper, "haproxy", "-db", "-f", str(self._config)]
            self._process = subprocess.Popen(command, stdout=log, stderr=log, stdin=subprocess.DEVNULL)
        wait_until(self._answers, f"{self.name} responds:\n{self._log.read_text()}")

    def stop(self) -> None:
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None

    def _answers(self) -> bool:
        assert self._process is not None
        assert self._process.poll() is None, self._log.read_text()
        try:
            return bool(self.ask("show info"))
        except OSError:
            return False

    def ask(self, command: str) -> str:
        """Sends a command to the admin socket and returns the response."""
        with socket.socket(socket.AF_UNIX) as admin:
            admin.connect(str(self.socket))
            admin.sendall(command.encode() + b"\n")
            with admin.makefile("rb") as answer:
                return answer.read().decode()

    def table(self, name: str) -> dict[str, dict[str, str]]:
        """Returns the entries of a stick table as a mapping from key to columns."""
        found = {}
        for line in self.ask(f"show table {name}").splitlines():
            if " key=" in line:
                columns = dict(re.findall(r"([\w()\[\]]+)=(\S*)", line.partition(": ")[2]))
                found[columns.pop("key")] = columns
        return found


class LoadBalancer(Process):
    """A HAProxy that peers with the agent. `config` is the body of its configuration, with the placeholders
    `{address}`, `{port}` and `{servers}`."""

    def __init__(self, directory: Path, name: str, agent: int, text: str, servers: Mapping[str, int]) -> None:
        self.port, peer = free_ports(2)
        lines = "\n".join(f"  server {server} {ADDRESS}:{port}" for server, port in servers.items())
        peers = f"\npeers cluster\n  peer {name} {ADDRESS}:{peer}\n  peer rocinante {ADDRESS}:{agent}\n"
        super().__init__(directory, name, peers + text.format(address=ADDRESS, port=self.port, servers=lines))

    def get(self, client: str = "127.0.0.1") -> tuple[int, str]:
        """Sends a request from the loopback address `client` and returns the status and the server name."""
        connection = http.client.HTTPConnection(ADDRESS, self.port, timeout=WAIT_S, source_address=(client, 0))
        try:
            connection.request("GET", "/")
            answer = connection.getresponse()
            return answer.status, answer.read().decode()
        finally:
            connection.close()

    def connected(self, client: str = "127.0.0.1") -> http.client.HTTPConnection:
        """Opens a connection, completes one request on it, and returns it still open."""
        connection = http.client.HTTPConnection(ADDRESS, self.port, timeout=WAIT_S, source_address=(client, 0))
        connection.request("GET", "/")
        connection.getresponse().read()
        return connection


def servers(directory: Path, count: int) -> tuple[Process, dict[str, int]]:
    """Creates one HAProxy process that acts as `count` backend servers, each of which responds with its name. Returns
    the process and the servers' ports."""
    ports = dict(zip([f"s{n}" for n in range(1, count + 1)], free_ports(count), strict=True))
    text = "".join(_SERVERS.format(name=name, address=ADDRESS, port=port) for name, port in ports.items())
    return Process(directory, "servers", text), ports


class Agent:
    """Runs the HAProxy agent in a thread. With `wait_ready`, entering the context blocks until the agent has loaded the
    cluster's tables."""

    def __init__(
        self,
        cluster: Cluster,
        port: int = 0,
        *,
        sums: Mapping[str, str] | None = None,
        name: str = "",
        waits: bool = True,
        wait_s: float = WAIT_S,
        control: Path | None = None,
        host: str = "",
    ) -> None:
        """Creates the agent. `host` is the location of its HAProxy instances, and defaults to the local host."""
        self._waits = waits
        self.port = port or free_ports(1)[0]
        self.report = io.StringIO()
        self.next: Cluster | None = None
        """Cluster backend that the agent switches to on its next poll."""
        self.met: set[str] = set()
        """Names of the HAProxy instances from which the agent has requested a full resync."""
        options = Options(f"{ADDRESS}:{self.port}", name, sums or {}, control, wait_s=wait_s, host=host or this_host())
        self.reported: list[Health] = []
        """Health reports that the agent sent to the cluster."""
        self.agent = HaproxyAgent(cluster, options)
        self._frame = Frame(
            self.agent,
            Report(self.report, interval_s=float("inf")),
            control,
            renewed=self._renewed,
            tell=self.reported.append,
        )
        self._thread = threading.Thread(target=self._frame.run, name="agent", daemon=True)

    def _renewed(self) -> Cluster | None:
        found, self.next = self.next, None
        return found

    @property
    def figures(self) -> HaproxyFigures:
        return self.agent.figures()

    def __enter__(self) -> Self:
        self._thread.start()
        wait_until(self._answers, "the agent is serving")
        return self

    def _answers(self) -> bool:
        assert self._thread.is_alive()
        try:
            socket.create_connection((ADDRESS, self.port)).close()
        except OSError:
            return False
        return self.figures.ready or not self._waits

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self._frame.stop()
        self._thread.join(WAIT_S)
        assert not self._thread.is_alive()


class Logged(logging.Handler):
    """A logging handler that collects the agent's messages."""

    def __init__(self) -> None:
        super().__init__()
        self.lines: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.lines.append(record.getMessage())
