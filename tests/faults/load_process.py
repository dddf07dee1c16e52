"""Starts the load generator (load.py) as a subprocess and notifies it when a round starts and ends."""

import json
import select
import subprocess
import sys
from pathlib import Path
from types import TracebackType
from typing import Any, Final, Self

from tests.faults.cluster import NetworkCluster

RESPONSE_TIMEOUT_S: Final = 180.0
"""Timeout for each response of the load generator, which reads all keys with retries at the end of a round."""


class LoadProcess:
    """A handle to the load generator process. It inherits the clients' network namespace, and its stderr goes to
    `log`."""

    def __init__(self, cluster: NetworkCluster, log: Path) -> None:
        self._cluster = cluster
        self._log = log
        self._process: subprocess.Popen[str] | None = None

    def __enter__(self) -> Self:
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(
                ["setpriv", "--pdeathsig", "KILL", "--", sys.executable, "-m", "tests.faults.load"],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                stderr=log,
                text=True,
            )
        return self

    def start_round(self, round_: int, seed: str) -> None:
        """Starts the load against the current nodes of the cluster."""
        nodes = [[node.endpoint, node.url] for node in self._cluster.nodes.values()]
        self._send_command({"do": "begin", "round": round_, "nodes": nodes, "seed": seed})

    def end(self, file: Path) -> int:
        """Stops the load, has the history written to `file`, and returns the number of calls."""
        return int(self._send_command({"do": "end", "file": str(file)})["calls"])

    def _send_command(self, command: dict[str, Any]) -> dict[str, Any]:
        process = self._process
        assert process is not None
        assert process.stdin is not None
        assert process.stdout is not None
        process.stdin.write(json.dumps(command) + "\n")
        process.stdin.flush()
        readable, _, _ = select.select([process.stdout], [], [], RESPONSE_TIMEOUT_S)
        line = process.stdout.readline() if readable else ""
        if not readable:
            process.kill()
        if not line:
            raise RuntimeError(
                f"the load generator exited with status {process.wait(RESPONSE_TIMEOUT_S)}: "
                f"{self._log.read_text()[-2000:]}"
            )
        response: dict[str, Any] = json.loads(line)
        return response

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        if self._process is None:
            return
        if error is not None:
            self._process.kill()
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        self._process.stdin.close()
        try:
            self._process.wait(RESPONSE_TIMEOUT_S)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._process.stdout.close()
