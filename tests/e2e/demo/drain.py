"""The drain scenario of the demo. It produces no output, so that tests can run it too.

A gateway balances downloads across two backends. One is drained while it serves two of them, and is stopped as soon as
`backend drain --wait` returns. Two more downloads start during the drain."""

import re
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Final

import yaml

from rocinante.tools.netns.gateway import VIRTUAL_ADDRESSES
from rocinante.tools.netns.topology import POLL_S, GatewayLab
from tests.e2e.demo.scenes import (
    Transfer,
    TransferSpec,
    serve_downloads,
    start_transfer,
)

BACKENDS: Final = ("10.2.0.21", "10.2.0.22")
_PORT: Final = "8000"
_IDLE_TIMEOUT_S: Final = 15.0
_STATUS_POLL_S: Final = 0.2
_CLIENT: Final = "10.1.0.2"


@dataclass(slots=True)
class DrainResult:
    """The timeline of the drain scenario. Times are in seconds since the first downloads started."""

    transfers: list[tuple[float, Transfer]] = field(default_factory=list)
    """Each download with the time at which it started."""
    backend: str = ""
    """The backend that is drained."""
    states: list[tuple[float, str]] = field(default_factory=lambda: [(0.0, "enabled")])
    served_by: list[str] = field(default_factory=list)
    """The backend of each download."""
    exit_status: int | None = None
    """The exit status of `backend drain --wait`."""

    @property
    def is_as_expected(self) -> bool:
        return (
            self.exit_status == 0
            and all(transfer.is_complete for _, transfer in self.transfers)
            and [backend == self.backend for backend in self.served_by] == [True, True, False, False]
        )


class DrainScene:
    """Adds the backends and a gateway to a lab that has no gateway."""

    def __init__(self, lab: GatewayLab, datacenter: str, on_progress: Callable[[DrainResult], None] = lambda _: None):
        self._lab, self._node, self._on_progress = lab, lab.nodes[datacenter], on_progress
        for address in BACKENDS:
            serve_downloads(lab, lab.add_backend(address), address, _PORT)
        backends = [f"{address}:{_PORT}" for address in BACKENDS]
        service = {"protocol": "tcp", "listen": f"{VIRTUAL_ADDRESSES[0]}:{_PORT}", "backends": backends}
        (services := lab.directory / "services.yaml").write_text(yaml.safe_dump({"services": {"downloads": service}}))
        (gateway,) = lab.add_gateways(datacenter, options=("--services", str(services)))
        gateway.disable_source_nat()
        lab.wait_until(
            "the backends are in service", lambda: all(self._has_status(name, "gets_new_sessions") for name in BACKENDS)
        )
        self._result = DrainResult()
        self._started_s = time.monotonic()

    def run(self, megabytes: float) -> DrainResult:
        result = self._result
        self._start_downloads(megabytes)
        # The downloads come from one address, so they have the same backend.
        result.backend = result.served_by[0]
        command = self._node.start_command("backend", "drain", result.backend, "--wait", "60s")
        self._watch_until(
            lambda: command.poll() is not None or self._has_status(result.backend, "changed_ms"), _STATUS_POLL_S
        )
        result.states.append((self._elapsed_s, "draining"))
        self._start_downloads(megabytes)
        self._watch_until(lambda: command.poll() is not None)
        result.exit_status = command.returncode
        self._lab.backends[result.backend].kill()
        result.states.append((self._elapsed_s, "stopped"))
        self._watch_until(lambda: all(transfer.end is not None for _, transfer in result.transfers))
        return result

    @property
    def _elapsed_s(self) -> float:
        return time.monotonic() - self._started_s

    def _has_status(self, address: str, name: str) -> bool:
        return any(status[name] for status in self._node.read_backend(address))

    def _start_downloads(self, megabytes: float) -> None:
        """Starts two downloads, and finds their backends."""
        result = self._result
        numbers = [len(result.transfers) + 1, len(result.transfers) + 2]
        specs = [TransferSpec(f"download {number}", VIRTUAL_ADDRESSES[0], _PORT) for number in numbers]
        transfers = [start_transfer(self._lab, spec, megabytes, _IDLE_TIMEOUT_S) for spec in specs]
        result.transfers += [(self._elapsed_s, transfer) for transfer in transfers]
        self._watch_until(lambda: all(transfer.end or any(transfer.bytes) for transfer in transfers))
        log = (self._lab.directory / "server.log").read_text()
        result.served_by = re.findall(rf"^(\S+) accepted {re.escape(_CLIENT)}$", log, re.M)

    def _watch_until(self, condition: Callable[[], bool], poll_s: float = POLL_S) -> None:
        while not condition():
            time.sleep(poll_s)
            for _, transfer in self._result.transfers:
                transfer.poll_output()
            self._on_progress(self._result)
