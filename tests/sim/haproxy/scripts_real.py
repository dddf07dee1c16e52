"""Runs peer scripts against the HAProxy that is installed on this host."""

import re
import socket
import subprocess
import time
from pathlib import Path
from typing import Final

from rocinante.stick_tables import StickTable
from tests.integration.agents.haproxy.processes import ADDRESS, WAIT_S, LoadBalancer

from .model.versions import V2_6, V3_0_0, V3_1, V3_3, HaproxyVersion
from .scripts import COUNTS

IDLE_TIMEOUT_S: Final = 0.08
"""Idle time after which HAProxy is assumed to have nothing more to send."""
CONFIG_TEMPLATE: Final = """
frontend web
  bind {address}:{port}
  default_backend app
backend app
  balance roundrobin
  stick-table type ip size 1k expire 60s peers cluster
  stick on src
{servers}
backend counts
  stick-table type ip size 1k expire 60s store gpt0,gpc0 peers cluster
"""


def detect_version() -> HaproxyVersion:
    """Returns the model version that matches the installed HAProxy."""
    output = subprocess.run(["haproxy", "-v"], capture_output=True, text=True, check=True).stdout
    match = re.search(r"version (\d+)\.(\d+)(?:\.(\d+))?", output)
    assert match is not None, output
    major, minor, patch = int(match[1]), int(match[2]), int(match[3] or 0)
    if (major, minor) < (3, 0):
        return V2_6
    if (major, minor, patch) < (3, 0, 5) or (major, minor, patch) == (3, 2, 0):
        return V3_0_0
    return V3_1 if (major, minor) < (3, 3) else V3_3


class RealHaproxy(LoadBalancer):
    def __init__(self, directory: Path, servers: dict[str, int]) -> None:
        self._listener = socket.create_server((ADDRESS, 0))
        self._listener.settimeout(WAIT_S)
        self._connection: socket.socket | None = None
        port = self._listener.getsockname()[1]
        super().__init__(directory, "balancer", port, CONFIG_TEMPLATE, servers)
        text = self._config_path.read_text().replace("peer rocinante", "peer script")
        self._config_path.write_text(text)
        self._old_process: subprocess.Popen[bytes] | None = None

    def start(self, *wrapper: str) -> None:
        super().start(*wrapper)
        self.accept_peer()

    def reload(self) -> None:
        self._old_process = self._process
        assert self._old_process is not None
        command = ["haproxy", "-db", "-f", str(self._config_path), "-sf", str(self._old_process.pid)]
        with self._log.open("ab") as log:
            self._process = subprocess.Popen(command, stdout=log, stderr=log, stdin=subprocess.DEVNULL)
        self.accept_peer()
        self._old_process.wait(WAIT_S)

    def stop(self) -> None:
        super().stop()
        for each in (self._connection, self._listener):
            if each is not None:
                each.close()

    def disconnect(self) -> None:
        assert self._connection is not None
        self._connection.close()

    def accept_peer(self) -> None:
        while True:
            self._connection, _ = self._listener.accept()
            hello = b""
            while hello.count(b"\n") < 3:
                hello += self._connection.recv(1_024)
            if self._is_open():  # HAProxy closes a connection that gets no response for 5 s
                self._connection.sendall(b"200\n")
                return

    def _is_open(self) -> bool:
        assert self._connection is not None
        try:
            return bool(self._connection.recv(1, socket.MSG_PEEK | socket.MSG_DONTWAIT))
        except BlockingIOError:
            return True
        except ConnectionResetError:
            return False

    def send_to_haproxy(self, data: bytes) -> None:
        assert self._connection is not None
        self._connection.sendall(data)

    def read_from_haproxy(self) -> bytes:
        """Reads until HAProxy is idle. Silence may only mean that the host is busy, so this also runs an admin command
        and then reads again."""
        received = self._read_until_idle()
        while self.run_command("show info") and (extra := self._read_until_idle()):
            received += extra
        return received

    def _read_until_idle(self) -> bytes:
        assert self._connection is not None
        self._connection.settimeout(IDLE_TIMEOUT_S)
        received = b""
        try:
            while data := self._connection.recv(65_536):
                received += data
        except TimeoutError:
            pass
        self._connection.settimeout(WAIT_S)
        return received

    def set(self, key: str, **values: int) -> None:
        columns = " ".join(f"data.{name} {value}" for name, value in values.items())
        assert not self.run_command(f"set table {COUNTS.name} key {key} {columns}").strip()

    def clear(self, key: str) -> None:
        assert not self.run_command(f"clear table {COUNTS.name} key {key}").strip()

    def request(self, client: str) -> str:
        status, server = self.get(client)
        assert status == 200
        return server

    def show_table(self, table: StickTable) -> dict[str, dict[str, int | str]]:
        names = [column.type.name for column in table.columns]
        return {
            key: {
                name: int(value) if value.isdigit() else value for name in names if (value := columns[name]) is not None
            }
            for key, columns in self.table(table.name).items()
        }

    def wait(self, seconds: float) -> None:
        time.sleep(seconds)
