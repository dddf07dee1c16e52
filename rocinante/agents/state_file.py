"""Notes that an agent stores for the next agent process on this host, in a small file beside its control socket."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Protocol


class Notes(Protocol):
    def read(self) -> dict[str, Any]:
        """The notes of the last agent; empty if there are none."""

    def write(self, notes: Mapping[str, object]) -> None:
        """Replaces the stored notes."""


class NotesFile:
    """Notes as JSON. The file is replaced atomically, but not synced, because it has to survive only the agent, not the
    host."""

    def __init__(self, path: Path) -> None:
        self._path = path

    def read(self) -> dict[str, Any]:
        try:
            notes = json.loads(self._path.read_text())
        except (OSError, ValueError):
            return {}
        return notes if isinstance(notes, dict) else {}

    def write(self, notes: Mapping[str, object]) -> None:
        """If the file cannot be written, the next agent starts without notes, as on its first start."""
        made = self._path.with_suffix(".new")
        try:
            made.write_text(json.dumps(notes))
            made.replace(self._path)
        except OSError:
            return
