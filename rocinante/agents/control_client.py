"""Sends requests to the agent that runs on this host, over its control socket (control_server.py). Scripts do so often, so
this module imports as little as possible."""

from __future__ import annotations

import http.client
import json
import os
import socket
from pathlib import Path
from typing import Any

from rocinante.agents.errors import AgentError
from rocinante.errors import EXIT_UNAVAILABLE


def socket_of(agent: str) -> Path:
    """The path of the control socket of an agent that runs as a service."""
    return Path(f"/run/rocinante-{agent}/control")


class _Connection(http.client.HTTPConnection):
    def __init__(self, path: Path, timeout_s: float) -> None:
        super().__init__("agent", timeout=timeout_s)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(self.timeout)
        self.sock.connect(os.fspath(self._path))


def ask(path: Path, method: str, what: str, timeout_s: float) -> tuple[int, Any]:
    """Sends one request to the running agent. Returns HTTP's status and the answer: decoded JSON, or text. Raises
    AgentError when no agent runs."""
    connection = _Connection(path, timeout_s)
    try:
        connection.request(method, what)
        answer = connection.getresponse()
        text = answer.read().decode()
    except (OSError, http.client.HTTPException) as error:
        why = getattr(error, "strerror", None) or str(error)
        raise AgentError(f"no agent answers at {path} ({why}): does it run?", EXIT_UNAVAILABLE) from None
    finally:
        connection.close()
    try:
        return answer.status, json.loads(text)
    except ValueError:
        return answer.status, text
