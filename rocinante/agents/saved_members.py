"""Passes the cluster's members from one client of an agent to the next, also across a restart.

All nodes in the agent's configuration may have been replaced while it ran. A new client tries the saved members once
all configured nodes have failed, and only if those are still the same, so a changed configuration always wins."""

from contextlib import suppress
from pathlib import Path
from typing import Any

from rocinante.agents.state_file import JsonStateFile
from rocinante.client import Client
from rocinante.client.endpoints import parse_endpoints
from rocinante.errors import InvalidArgument


class SavedMembers:
    """The members that the agent's client last discovered. Without a path, they are kept only in memory."""

    def __init__(self, path: Path | None = None) -> None:
        self._file = None if path is None else JsonStateFile(path)
        self._saved: dict[str, Any] = {} if self._file is None else self._file.read()

    def restore(self, client: Client) -> None:
        """Gives a new client the saved members."""
        router = client._connection.router
        saved = self._saved
        if saved.get("configured") == sorted(router.seeds):
            with suppress(InvalidArgument):  # the file is damaged
                router.set_fallback_endpoints(parse_endpoints(str(saved.get("members"))))

    def save(self, client: Client) -> None:
        """Saves the members that a client knows, if they have changed."""
        router = client._connection.router
        state = {"configured": sorted(router.seeds), "members": ",".join(router.members)}
        if router.members and state != self._saved:
            self._saved = state
            if self._file is not None:
                self._file.write(state)
