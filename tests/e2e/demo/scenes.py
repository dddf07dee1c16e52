"""Gateway failover scenarios of the demo. They produce no output, so that tests can run them too.

The lab has a client, a server and gateways between them. In each scenario, the client starts several transfers and then
a gateway fails. The result records how each transfer ended."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final, Self

from rocinante.tools.netns.gateway import FORWARDED_PORT, SERVER, SERVER_V6, VIRTUAL, Gateway
from rocinante.tools.netns.network import Host
from rocinante.tools.netns.topology import POLL_S
from rocinante.tools.netns.topology import Stage as Gateways
from tests.e2e.demo import transfer

_SCRIPT: Final = transfer.__file__


@dataclass(frozen=True, slots=True)
class Way:
    """The destination and protocol of a transfer. A `u` prefix on `port` selects UDP."""

    title: str
    address: str
    port: str


WAYS: Final = (
    Way("TCP", SERVER, "80"),
    Way("TCP, IPv6", SERVER_V6, "80"),
    Way("TCP, forwarded port", VIRTUAL[0], str(FORWARDED_PORT)),
    Way("UDP", SERVER, "u53"),
)
"""The transfers of a scenario. All use source NAT, and the third also uses destination NAT."""


class Transfer:
    """A download that runs as a process on the client host."""

    def __init__(self, host: Host, way: Way, megabytes: float, patience_s: float, log: Path) -> None:
        self.way = way
        wanted = int(megabytes * 1e6 * (0.25 if way.port.startswith("u") else 1))
        command = ["-I", "-S", _SCRIPT, "load", way.address, way.port, str(wanted), str(patience_s)]
        self._process = host.python(*command, log=log, pipe=True)
        assert self._process.stdout is not None
        os.set_blocking(self._process.stdout.fileno(), False)
        self._text = b""
        self.bytes: list[int] = []
        """Total bytes received at each tick."""
        self.end: dict[str, Any] | None = None
        """The final result: `why` is the reason for an early end or "", and `gap_s` is the longest time without
        data."""

    @property
    def whole(self) -> bool:
        return self.end is not None and not self.end["why"]

    def poll_output(self) -> bool:
        """Reads new output from the download process. Returns whether the transfer is still running."""
        assert self._process.stdout is not None
        while part := self._process.stdout.read():
            self._text += part
        *lines, self._text = self._text.split(b"\n")
        for line in lines:
            if line.startswith(b"{"):
                self.end = json.loads(line)
            else:
                self.bytes.append(int(line))
        if self.end is None and self._process.poll() is not None:
            self.end = {"why": "the download failed to start", "bytes": 0, "gap_s": 0.0}
        return self.end is None


@dataclass(slots=True)
class Act:
    """The timeline of a failover scenario. Times are in seconds since the transfers started."""

    transfers: list[Transfer]
    died_s: float = 0.0
    held: list[tuple[float, str]] = field(default_factory=list)
    """(time, gateway name) for each change of the virtual address's owner. The name is "" while no gateway holds it."""

    @property
    def gap_s(self) -> float:
        """The longest time for which any transfer received no data."""
        return max(float(each.end["gap_s"]) for each in self.transfers if each.end is not None)


class Stage(Gateways):
    """A gateway lab whose server host serves downloads."""

    def __enter__(self) -> Self:
        super().__enter__()
        for address, port in ((SERVER, "80"), (SERVER_V6, "80"), (SERVER, "u53")):
            command = ["-I", "-S", _SCRIPT, "serve", address, port]
            self._server.python(*command, log=self.directory / "server.log")
        return self

    def steer(self, there: Gateway, back: Gateway) -> None:
        """Routes client packets through one gateway and responses through another, without moving the virtual address.

        This simulates asymmetric routing."""
        for host, gateway, network, some in (
            (self._user, there, 1, ("default", "::/0", f"{VIRTUAL[0]}/32")),
            (self._server, back, 2, (f"{VIRTUAL[1]}/32", f"{VIRTUAL[3]}/128")),
        ):
            own = 10 + gateway.number
            ways = {each: f"fd00:{network}::{own}" if ":" in each else f"10.{network}.0.{own}" for each in some}
            host.ip(*(f"route replace {each} via {way}" for each, way in ways.items()))

    def bring_back(self, number: int, datacenter: str) -> Gateway:
        """Restarts a failed gateway, starting keepalived and the agent at the same time."""
        gateway = self.gateways[number - 1] = Gateway(self._network, number, self.directory)
        gateway.start_keepalived(asks=True)
        gateway.start_agent(self.endpoint(datacenter))
        return gateway

    def kill_datacenter(self, name: str) -> None:
        self._network.remove(self._nodes[name])

    def play(
        self,
        death: Callable[[], None],
        *,
        ways: Sequence[Way] = WAYS,
        megabytes: float = 2.0,
        after_s: float = 1.5,
        patience_s: float = 4.0,
        show: Callable[[Act], None] = lambda _: None,
    ) -> Act:
        """Starts the transfers, calls `inject_failure` once all have received data for `after_s`, and waits until each
        has completed or failed."""
        log = self.directory / "user.log"
        act = Act([Transfer(self._user, way, megabytes, patience_s, log) for way in ways])
        began, flowing_s = time.monotonic(), 0.0
        while sum(each.poll_output() for each in act.transfers):
            now_s = time.monotonic() - began
            if not all(each.bytes and each.bytes[-1] for each in act.transfers):
                flowing_s = now_s
            elif not act.died_s and now_s >= flowing_s + after_s:
                act.died_s = now_s
                death()
            holder = next((gateway.name for gateway in self.gateways if gateway.alive and gateway.active), "")
            if not act.held or act.held[-1][1] != holder:
                act.held.append((time.monotonic() - began, holder))
            show(act)
            time.sleep(POLL_S)
        return act
