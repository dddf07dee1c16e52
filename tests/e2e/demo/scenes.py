"""Gateway failover scenarios of the demo. They produce no output, so that tests can run them too.

The lab has a client, a server and gateways between them. In each scenario, the client starts several transfers and then
a gateway fails. The result records how each transfer ended."""

import json
import os
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from rocinante.tools.netns.gateway import FORWARDED_PORT, SERVER, SERVER_V6, VIRTUAL_ADDRESSES
from rocinante.tools.netns.network import NamespaceHost
from rocinante.tools.netns.topology import POLL_S, GatewayLab
from tests.e2e.demo import transfer

_SCRIPT: Final = transfer.__file__


@dataclass(frozen=True, slots=True)
class TransferSpec:
    """The destination and protocol of a transfer. A `u` prefix on `port` selects UDP."""

    title: str
    address: str
    port: str


TRANSFER_SPECS: Final = (
    TransferSpec("TCP", SERVER, "80"),
    TransferSpec("TCP, IPv6", SERVER_V6, "80"),
    TransferSpec("TCP, forwarded port", VIRTUAL_ADDRESSES[0], str(FORWARDED_PORT)),
    TransferSpec("UDP", SERVER, "u53"),
)
"""The transfers of a scenario. All use source NAT, and the third also uses destination NAT."""


class Transfer:
    """A download that runs as a process on the client host."""

    def __init__(
        self, host: NamespaceHost, spec: TransferSpec, megabytes: float, idle_timeout_s: float, log: Path
    ) -> None:
        self.spec = spec
        size_bytes = int(megabytes * 1e6 * (0.25 if spec.port.startswith("u") else 1))
        command = ["-I", "-S", _SCRIPT, "load", spec.address, spec.port, str(size_bytes), str(idle_timeout_s)]
        self._process = host.start_python(*command, log=log, pipe=True)
        assert self._process.stdout is not None
        os.set_blocking(self._process.stdout.fileno(), False)
        self._buffer = b""
        self.bytes: list[int] = []
        """Total bytes received at each tick."""
        self.end: dict[str, Any] | None = None
        """The final result: `why` is the reason for an early end or "", and `gap_s` is the longest time without
        data."""

    @property
    def is_complete(self) -> bool:
        return self.end is not None and not self.end["why"]

    def poll_output(self) -> bool:
        """Reads new output from the download process. Returns whether the transfer is still running."""
        assert self._process.stdout is not None
        has_exited = self._process.poll() is not None  # checked first, because its last line precedes the exit
        while chunk := self._process.stdout.read():
            self._buffer += chunk
        *lines, self._buffer = self._buffer.split(b"\n")
        for line in lines:
            if line.startswith(b"{"):
                self.end = json.loads(line)
            else:
                self.bytes.append(int(line))
        if self.end is None and has_exited:
            self.end = {"why": "the download failed to start", "bytes": 0, "gap_s": 0.0}
        return self.end is None


@dataclass(slots=True)
class FailoverResult:
    """The timeline of a failover scenario. Times are in seconds since the transfers started."""

    transfers: list[Transfer]
    failed_at_s: float = 0.0
    address_owners: list[tuple[float, str]] = field(default_factory=list)
    """(time, gateway name) for each change of the virtual address's owner. The name is "" while no gateway holds it."""

    @property
    def gap_s(self) -> float:
        """The longest time for which any transfer received no data."""
        return max(float(download.end["gap_s"]) for download in self.transfers if download.end is not None)


def serve_downloads(lab: GatewayLab, host: NamespaceHost, address: str, port: str) -> None:
    host.start_python("-I", "-S", _SCRIPT, "serve", address, port, log=lab.directory / "server.log")


def start_download_server(lab: GatewayLab) -> None:
    """Serves `TRANSFER_SPECS` on the lab's server."""
    for address, port in ((SERVER, "80"), (SERVER_V6, "80"), (SERVER, "u53")):
        serve_downloads(lab, lab.server, address, port)


def start_transfer(lab: GatewayLab, spec: TransferSpec, megabytes: float, idle_timeout_s: float) -> Transfer:
    return Transfer(lab.client, spec, megabytes, idle_timeout_s, lab.directory / "user.log")


def run_failover(
    lab: GatewayLab,
    inject_failure: Callable[[], None],
    *,
    specs: Sequence[TransferSpec] = TRANSFER_SPECS,
    megabytes: float = 2.0,
    after_s: float = 1.5,
    idle_timeout_s: float = 4.0,
    on_progress: Callable[[FailoverResult], None] = lambda _: None,
) -> FailoverResult:
    """Starts the transfers, calls `inject_failure` once all have received data for `after_s`, and waits until each has
    completed or failed."""

    def find_owner() -> str:
        return next((gateway.name for gateway in lab.gateways if gateway.alive and gateway.active), "")

    transfers = [start_transfer(lab, spec, megabytes, idle_timeout_s) for spec in specs]
    return watch_failover(transfers, inject_failure, find_owner, after_s, on_progress)


def watch_failover(
    transfers: list[Transfer],
    inject_failure: Callable[[], None],
    find_owner: Callable[[], str],
    after_s: float,
    on_progress: Callable[[FailoverResult], None],
) -> FailoverResult:
    result = FailoverResult(transfers)
    started_s, flowing_s = time.monotonic(), 0.0
    while sum(download.poll_output() for download in result.transfers):
        now_s = time.monotonic() - started_s
        if not all(download.bytes and download.bytes[-1] for download in result.transfers):
            flowing_s = now_s
        elif not result.failed_at_s and now_s >= flowing_s + after_s:
            result.failed_at_s = now_s
            inject_failure()
        owner = find_owner()
        if not result.address_owners or result.address_owners[-1][1] != owner:
            result.address_owners.append((time.monotonic() - started_s, owner))
        on_progress(result)
        time.sleep(POLL_S)
    return result
