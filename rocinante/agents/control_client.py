"""Client for the control socket of an agent on this host (control_server.py). Scripts run it frequently, so it keeps
its imports to a minimum."""

import http.client
import json
import os
import socket
from pathlib import Path
from typing import Any

from rocinante.agents.errors import AgentError
from rocinante.errors import EXIT_UNAVAILABLE


def default_socket_path(agent: str) -> Path:
    """Returns the default control socket path of an agent that runs as a service."""
    return Path(f"/run/rocinante-{agent}/control")


class _UnixHttpConnection(http.client.HTTPConnection):
    def __init__(self, path: Path, timeout_s: float) -> None:
        super().__init__("agent", timeout=timeout_s)
        self._path = path

    def connect(self) -> None:
        self.sock = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        self.sock.settimeout(self.timeout)
        self.sock.connect(os.fspath(self._path))


def send_control_request(path: Path, method: str, target: str, timeout_s: float) -> tuple[int, Any]:
    """Sends an HTTP request to an agent's control socket, and returns the status code and the body, decoded as JSON if
    possible. Raises `AgentError` if the agent is unreachable."""
    connection = _UnixHttpConnection(path, timeout_s)
    try:
        connection.request(method, target)
        response = connection.getresponse()
        body = response.read().decode()
    except (OSError, http.client.HTTPException) as error:
        reason = getattr(error, "strerror", None) or str(error)
        raise AgentError(
            f"cannot reach an agent at {path} ({reason}): check that it is running", EXIT_UNAVAILABLE
        ) from None
    finally:
        connection.close()
    try:
        return response.status, json.loads(body)
    except ValueError:
        return response.status, body
