"""Stock HAProxys on the loopback interface, the agent that they call, and servers that say their names."""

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
"""Clients stay with their server."""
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
"""A client with more than 20 requests in a minute is refused, over all load balancers together."""


wait_until = partial(polling.wait_until, timeout_s=WAIT_S, poll_s=POLL_S)
"""The timeout is shorter than the agent's 30 s timers, so their expiry cannot make a test pass."""


class Process:
    """One HAProxy. Restarted it has the same ports, and has forgotten everything."""

    def __init__(self, directory: Path, name: str, text: str) -> None:
        self.name = name
        self.socket = directory / f"{name}.sock"
        self._config = directory / f"{name}.cfg"
        self._log = directory / f"{name}.log"
        self._config.write_text(_HEAD.format(name=name, socket=self.socket) + text)
        self._process: subprocess.Popen[bytes] | None = None

    def start(self, *wrapper: str) -> None:
        """`wrapper`: a command that runs HAProxy."""
        with self._log.open("ab") as log:
            command = [*wrapper, "haproxy", "-db", "-f", str(self._config)]
            self._process = subprocess.Popen(command, stdout=log, stderr=log, stdin=subprocess.DEVNULL)
        wait_until(self._answers, f"{self.name} answers:\n{self._log.read_text()}")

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
        """The answer of its admin socket to a command."""
        with socket.socket(socket.AF_UNIX) as admin:
            admin.connect(str(self.socket))
            admin.sendall(command.encode() + b"\n")
            with admin.makefile("rb") as answer:
                return answer.read().decode()

    def table(self, name: str) -> dict[str, dict[str, str]]:
        """Key → its columns."""
        found = {}
        for line in self.ask(f"show table {name}").splitlines():
            if " key=" in line:
                columns = dict(re.findall(r"([\w()\[\]]+)=(\S*)", line.partition(": ")[2]))
                found[columns.pop("key")] = columns
        return found


class LoadBalancer(Process):
    """`text`: the body of its configuration, with the fields `{address}`, `{port}` and `{servers}`."""

    def __init__(self, directory: Path, name: str, agent: int, text: str, servers: Mapping[str, int]) -> None:
        self.port, peer = free_ports(2)
        lines = "\n".join(f"  server {server} {ADDRESS}:{port}" for server, port in servers.items())
        peers = f"\npeers cluster\n  peer {name} {ADDRESS}:{peer}\n  peer rocinante {ADDRESS}:{agent}\n"
        super().__init__(directory, name, peers + text.format(address=ADDRESS, port=self.port, servers=lines))

    def get(self, client: str = "127.0.0.1") -> tuple[int, str]:
        """Sends a request from this loopback address; returns the status and the name of the server."""
        connection = http.client.HTTPConnection(ADDRESS, self.port, timeout=WAIT_S, source_address=(client, 0))
        try:
            connection.request("GET", "/")
            answer = connection.getresponse()
            return answer.status, answer.read().decode()
        finally:
            connection.close()

    def connected(self, client: str = "127.0.0.1") -> http.client.HTTPConnection:
        """A connection that has got an answer, and stays open."""
        connection = http.client.HTTPConnection(ADDRESS, self.port, timeout=WAIT_S, source_address=(client, 0))
        connection.request("GET", "/")
        connection.getresponse().read()
        return connection


def servers(directory: Path, count: int) -> tuple[Process, dict[str, int]]:
    """One process that is all of them, and their ports."""
    ports = dict(zip([f"s{n}" for n in range(1, count + 1)], free_ports(count), strict=True))
    text = "".join(_SERVERS.format(name=name, address=ADDRESS, port=port) for name, port in ports.items())
    return Process(directory, "servers", text), ports


class Agent:
    """The agent in a thread of its own. `waits`: until it has the cluster's tables."""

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
        """`host`: the place of its HAProxys; "": this host."""
        self._waits = waits
        self.port = port or free_ports(1)[0]
        self.report = io.StringIO()
        self.next: Cluster | None = None
        """A cluster that the agent is to use from now on."""
        self.met: set[str] = set()
        """HAProxys that the agent has asked for their entries."""
        options = Options(f"{ADDRESS}:{self.port}", name, sums or {}, control, wait_s=wait_s, host=host or this_host())
        self.reported: list[Health] = []
        """The health reports for the cluster."""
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
        wait_until(self._answers, "the agent serves")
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
    """Lines of the agent."""

    def __init__(self) -> None:
        super().__init__()
        self.lines: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        self.lines.append(record.getMessage())
