"""Test harness that runs `rocinante agent sniff` as a subprocess and inspects the flow table that it writes to."""

import os
import queue
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Sequence
from typing import IO, NamedTuple

from rocinante.client import Client
from rocinante.flows import FlowRecord
from rocinante.server.api.grpc.server import GrpcServer
from tests.support.local_node import LocalNode

WAIT_S = 60.0
POLL_S = 0.02


class FlowServer(NamedTuple):
    """A flow table served over gRPC, with a client that is connected to it."""

    node: LocalNode
    server: GrpcServer
    endpoint: str
    client: Client

    def flows(self) -> list[FlowRecord]:
        return sorted((entry.record for entry in self.client.flows.list()), key=lambda record: record.original)

    def format_flows(self) -> list[str]:
        """Returns every flow formatted as `tcp a > b STATE packets/packets`."""
        return [format_flow(record) for record in self.flows()]

    def wait_for(self, condition: Callable[[list[str]], bool], timeout_s: float = WAIT_S) -> list[str]:
        """Polls the table until `condition` holds for its formatted flows, because another process's writes trigger no
        notification."""
        deadline = time.monotonic() + timeout_s
        while not condition(texts := self.format_flows()):
            assert time.monotonic() < deadline, "timed out; the table contains:\n  " + "\n  ".join(texts)
            time.sleep(POLL_S)
        return texts


def format_flow(record: FlowRecord) -> str:
    return f"{record.original} {record.tcp_state.name} {record.packets_original}/{record.packets_reply}"


class SnifferProcess:
    """A running sniffer process. A background thread reads its standard error continuously."""

    def __init__(
        self, *arguments: str, stdin: int | IO[bytes] = subprocess.DEVNULL, prefix: Sequence[str] = ()
    ) -> None:
        command = [*prefix, sys.executable, "-m", "rocinante.cli.main", "agent", "sniff", *arguments]
        environment = {name: value for name, value in os.environ.items() if name != "ROCINANTE_CLUSTER"}
        self.process = subprocess.Popen(
            command, stdin=stdin, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=environment
        )
        self.lines: list[str] = []
        self._queue: queue.Queue[str | None] = queue.Queue()
        self._reader = threading.Thread(target=self._read_stderr, daemon=True)
        self._reader.start()

    def _read_stderr(self) -> None:
        assert self.process.stderr is not None
        for line in self.process.stderr:
            self._queue.put(line.decode().rstrip("\n"))
        self._queue.put(None)

    def wait_line(self, part: str) -> str:
        """Waits for the next line of standard error that contains `part`, and returns it."""
        while True:
            line = self._queue.get(timeout=WAIT_S)
            assert line is not None, f"the sniffer exited without printing {part!r}:\n" + "\n".join(self.lines)
            self.lines.append(line)
            if part in line:
                return line

    def end(self, signal_number: int | None = signal.SIGTERM) -> tuple[int, str, str]:
        """Sends a signal, unless it is None, and waits for the process. Returns its exit status, standard output and
        standard error."""
        if signal_number is not None:
            self.process.send_signal(signal_number)
        status = self.process.wait(WAIT_S)
        self._reader.join(WAIT_S)
        while (line := self._queue.get()) is not None:
            self.lines.append(line)
        assert self.process.stdout is not None
        output = self.process.stdout.read().decode()
        self.process.stdout.close()
        assert self.process.stderr is not None
        self.process.stderr.close()
        return status, output, "\n".join(self.lines)

    def __enter__(self) -> SnifferProcess:
        return self

    def __exit__(self, *_: object) -> None:
        if self.process.poll() is None:
            self.process.kill()
        if self.process.stdout is not None and not self.process.stdout.closed:
            self.end(None)


def run_sniffer(
    *arguments: str, stdin: int | IO[bytes] = subprocess.DEVNULL, prefix: Sequence[str] = ()
) -> tuple[int, str, str]:
    """Runs the sniffer to completion and returns its exit status, standard output and standard error."""
    with SnifferProcess(*arguments, stdin=stdin, prefix=prefix) as sniffer:
        return sniffer.end(None)
