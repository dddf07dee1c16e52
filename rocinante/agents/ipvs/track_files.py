"""Writes the files through which keepalived's FILE_CHECK follows the agent. A real server has these:

| File | Content |
| --- | --- |
| `NAME.weight` | the difference between its weight and `BASE_WEIGHT`, which keepalived's configuration has |
| `NAME.removed` | 1 if keepalived must remove it from its frontend, otherwise 0 |
| `NAME.ending` | the same for its holding service, if it has one |

One file could express the first two, but keepalived 2.2.7 then never restores the weight of a server that was removed
when it started. It reads a missing file as 0, which would enable the server, so no file is ever deleted."""

from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Final

from rocinante.agents.ipvs.server_plan import ServerSetting, has_holding_service
from rocinante.agents.ipvs.services import RealServer
from rocinante.files import write_file_atomically
from rocinante.flows import format_address
from rocinante.flows.key import PROTOCOL_TCP

BASE_WEIGHT: Final = 1
"""Not 0, because keepalived rejects a service whose configured weights are below its quorum."""
SUBDIRECTORY: Final = "keepalived"
WEIGHT_SUFFIX: Final = ".weight"
REMOVED_SUFFIX: Final = ".removed"
ENDING_SUFFIX: Final = ".ending"


def format_file_stem(server: RealServer) -> str:
    protocol, address, port = server.service
    name = "tcp" if protocol == PROTOCOL_TCP else "udp"
    return f"{name}-{format_address(address)}-{port}-{format_address(server.address)}-{server.port}"


class TrackFiles:
    """The track files in a state directory. They outlast the agent, so keepalived keeps the last states without it.
    The methods raise `OSError`."""

    def __init__(self, state_directory: Path) -> None:
        self.directory = state_directory / SUBDIRECTORY

    def list_stems(self) -> set[str]:
        paths = self.directory.glob(f"[!.]*{WEIGHT_SUFFIX}")  # a killed agent may have left a temporary file
        return {path.name.removesuffix(WEIGHT_SUFFIX) for path in paths}

    def write(self, settings: Mapping[RealServer, ServerSetting]) -> bool:
        """Writes the settings, and returns whether a file has changed.

        A server that they lack may still be in keepalived's configuration. It gets the weight 0, and stays removed if
        it was. The servers with a weight come first, so that a service is not left without one in between."""
        self.directory.mkdir(exist_ok=True)
        existing = self.list_stems()
        values = {}
        for server, setting in sorted(settings.items(), key=lambda item: not item[1].weight):
            stem = format_file_stem(server)
            if setting.is_listed or stem in existing:
                values[stem + WEIGHT_SUFFIX] = setting.weight - BASE_WEIGHT
                values[stem + REMOVED_SUFFIX] = int(setting.is_removed)
                if has_holding_service(server.service):
                    values[stem + ENDING_SUFFIX] = int(setting.is_ending)
        for stem in existing.difference(map(format_file_stem, settings)):
            values[stem + WEIGHT_SUFFIX] = -BASE_WEIGHT
        return sum(self._write_value(name, value) for name, value in values.items()) > 0

    def _write_value(self, name: str, value: int) -> bool:
        path = self.directory / name
        content = f"{value}\n".encode()
        with suppress(FileNotFoundError):
            if path.read_bytes() == content:
                return False
        write_file_atomically(path, content, sync="content")  # it must not be empty after a power failure
        return True
