"""A small file next to the control socket in which an agent saves state for the next agent process on the same host."""

import json
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any, Protocol

from rocinante.files import write_file_atomically


class AgentStateStorage(Protocol):
    """Storage for state that an agent keeps across restarts."""

    def read(self) -> dict[str, Any]:
        """Returns the state saved by the previous agent, or an empty dict if there is none."""

    def write(self, state: Mapping[str, object]) -> None:
        """Replaces the saved state."""


class JsonStateFile:
    """Stores an agent's state in a JSON file.

    The file is replaced atomically but not synced, because it must survive only an agent restart, not a host crash."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def read(self) -> dict[str, Any]:
        try:
            state = json.loads(self._path.read_text())
        except OSError, ValueError:
            return {}
        return state if isinstance(state, dict) else {}

    def write(self, state: Mapping[str, object]) -> None:
        """Saves the state, ignoring I/O errors. If the file cannot be written, the next agent starts without state, as
        on its first start."""
        with suppress(OSError):
            write_file_atomically(self._path, json.dumps(state).encode(), sync="none")
