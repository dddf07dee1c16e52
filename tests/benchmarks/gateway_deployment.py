"""Defines what the gateway benchmarks need from a lab, whichever topology and replication system it has."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import psutil

from rocinante.tools.netns.network import NamespaceHost
from tests.benchmarks import gateway_load
from tests.benchmarks.gateway_load import CLOSING_PORT, ECHO_PORT

LOAD_SCRIPT: Final = ("-I", "-S", gateway_load.__file__)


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
