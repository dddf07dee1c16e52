"""The file in which an agent leaves notes for the next one on its host."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any


class Kept:
    """Implements `agents.notes.Notes`. It lasts until the host is switched off."""

    text = "{}"

    def read(self) -> dict[str, Any]:
        found = json.loads(self.text)
        assert isinstance(found, dict)
        return found

    def write(self, notes: Mapping[str, object]) -> None:
        self.text = json.dumps(notes)
