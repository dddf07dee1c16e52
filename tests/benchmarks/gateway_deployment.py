"""Defines what the gateway benchmarks need from a lab, whichever topology and replication system it has."""

import subprocess
import sys
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import psutil

from rocinante.tools.netns.network import NamespaceHost
from tests.benchmarks import gateway_load
from tests.benchmarks.gateway_load import CLOSING_PORT, ECHO_PORT
from tests.support.tools import ROOT

LOAD_SCRIPT: Final = ("-I", "-S", gateway_load.__file__)
_PACKETS_COMMAND: Final = ("env", f"--chdir={ROOT}", sys.executable, "-S", "-m", "tests.benchmarks.gateway_packets")


@dataclass(frozen=True)
class Deployment:
    directory: Path
    clients: NamespaceHost
    sources: Sequence[str]
    """The clients' addresses. The first is reserved for the long flows."""
    service: str
    gateways: Sequence[NamespaceHost]
    """The last one takes over in a failover."""
    processes: Mapping[str, psutil.Process]
    """The processes that replicate connections, by name."""
    fail_over: Callable[[], None]
    count_wan_bytes: Callable[[], int] | None = None

    def set_time_wait(self, seconds: int) -> None:
        for gateway in self.gateways:
            gateway.run("sysctl", "-qw", f"net.netfilter.nf_conntrack_tcp_timeout_time_wait={seconds}")

    def start_load(self, workload: str, rate: float, *, is_synthetic: bool) -> subprocess.Popen[bytes]:
        """Starts the client of gateway_load.py, or gateway_packets.py in the first gateway."""
        arguments, log = (workload, self.service, str(rate)), self.directory / "client.log"
        if not is_synthetic:
            return self.clients.start_python(*LOAD_SCRIPT, "open", *arguments, *self.sources[1:], log=log, pipe=True)
        return self.gateways[0].start(*_PACKETS_COMMAND, *arguments, log=log, pipe=True)

    def measure_events_us(self, workload: str) -> float:
        """Returns the forwarding path's cost of a flow's events, at the gateway that has taken over."""
        return float(self.gateways[-1].run(*_PACKETS_COMMAND, workload, self.service, "events"))


def count_responses(load: subprocess.Popen[bytes]) -> int:
    """Returns the number of flows of `Deployment.start_load` that have received a response."""
    assert load.stdin is not None
    assert load.stdout is not None
    load.stdin.write(b"\n")
    load.stdin.flush()
    return int(load.stdout.readline())


def describe_load_services(service: str, backends: Sequence[str]) -> dict[str, Any]:
    def describe(protocol: str, port: int) -> dict[str, Any]:
        return {
            "protocol": protocol,
            "listen": f"{service}:{port}",
            "backends": [f"{host}:{port}" for host in backends],
        }

    return {
        "closing": describe("tcp", CLOSING_PORT),
        "stream": describe("tcp", ECHO_PORT),
        "datagram": describe("udp", ECHO_PORT) | {"check": {"send": "?"}},
    }


def read_cpu_s(process: psutil.Process) -> float:
    """Returns the user and system time of a process, including the commands that it has run."""
    return sum(process.cpu_times()[:4])


def count_entries(gateway: NamespaceHost) -> int:
    return int(gateway.run("conntrack", "-C"))
