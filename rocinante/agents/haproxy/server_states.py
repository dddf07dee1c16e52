"""Writes the `server-state-file` of each service, from which a reloaded HAProxy learns of drains before its first
agent check.

It also starts each server with full health, instead of one failed check away from down. Only the generated backends
use that, because the line of a running server could override `disabled` in haproxy.cfg.

A line of that file also sets the server's port, which would override a change in haproxy.cfg. Only servers that are
named after their address therefore get one. So that a weight needs no line either, `agent-send` must lack `weight`."""

from pathlib import Path
from typing import Final
from zlib import crc32

from rocinante.agents.haproxy.checked_servers import CheckedServers, HaproxyServer
from rocinante.agents.haproxy.metrics import DeduplicatingLogger
from rocinante.files import write_file_atomically

_STATES: Final = {b"drain": "2 8", b"maint": "0 1"}
"""The operational and the administrative state for the first word of a response."""
_RUNNING: Final = "2 0"
_LINE: Final = "{id} {table} 0 {name} - {state} 1 1 0 1 0 0 6 22 0 0 - {port} -\n"
"""In the format of `show servers state`. It changes no weight, and leaves the checks enabled."""


def format_server_name(address: str) -> str:
    """Returns IP:PORT without the brackets, which HAProxy does not allow in a name."""
    return address.replace("[", "").replace("]", "")


def compute_backend_id(name: str) -> int:
    """Returns the ID of a generated backend. HAProxy warns of each line of the file that has another one."""
    return 1 << 30 | crc32(name.encode()) >> 2


def get_state_path(directory: Path, service: str) -> Path:
    return directory / f"{service}.states"


class ServerStateFiles:
    """Keeps the files equal to the last responses to agent checks."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._lines: dict[str, dict[HaproxyServer, str]] = {}
        self._log = DeduplicatingLogger()

    def record(self, service: str, server: HaproxyServer, response: bytes, checked: CheckedServers) -> None:
        """Call it before the response is sent. `checked` has the servers that HAProxy still asks about."""
        name = server.stick_server.rpartition("/")[2]
        if not server.is_local or name != format_server_name(server.address):
            return
        state = _STATES.get(response.split()[0], _RUNNING if server.is_generated else "")
        port = server.address.rpartition(":")[2]
        backend_id = compute_backend_id(server.table) if server.is_generated else 0
        line = _LINE.format(id=backend_id, table=server.table, name=name, state=state, port=port) if state else ""
        lines = self._lines.get(service, {})
        if lines.get(server) != line:
            lines = {other: text for other, text in lines.items() if other in checked} | {server: line}
            try:
                content = "1\n" + "".join(lines.values())
                write_file_atomically(get_state_path(self._directory, service), content.encode(), sync="none")
            except OSError as error:
                self._log.warn(f"a reload of HAProxy will interrupt the drains of {service}: {error}")
            else:
                self._lines[service] = lines
