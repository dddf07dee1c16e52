"""An in-memory fake of the state file that an agent leaves for its successor on the same host."""

import json
from collections.abc import Mapping
from typing import Any


class MemoryStateFile:
    """An in-memory agent state file, whose content lasts until the simulated host is powered off."""

    text = "{}"

    def read(self) -> dict[str, Any]:
        state = json.loads(self.text)
        assert isinstance(state, dict)
        return state

    def write(self, state: Mapping[str, object]) -> None:
        self.text = json.dumps(state)
