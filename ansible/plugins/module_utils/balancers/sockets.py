"""Connects to the agents and proxies of this host."""

from __future__ import annotations

import http.client
import socket
from contextlib import closing, suppress
from typing import Final

REQUEST_TIMEOUT_S: Final = 30.0


def split_address(address: str) -> tuple[str, int]:
    host, _, port = address.rpartition(":")
    return host.strip("[]"), int(port)


def connect(address: str) -> socket.socket:
    """Connects to IP:PORT or to a Unix socket. Raises OSError."""
    if "/" not in address:
        return socket.create_connection(split_address(address), REQUEST_TIMEOUT_S)
    connection = socket.socket(socket.AF_UNIX)
    connection.settimeout(REQUEST_TIMEOUT_S)
    try:
        connection.connect(address.removeprefix("unix:"))
    except OSError:
        connection.close()
        raise
    return connection


def accepts_connections(address: str) -> bool:
    with suppress(OSError, ValueError), connect(address):
        return True
    return False


def send_get(connection: socket.socket, host: str, target: str) -> tuple[int, bytes]:
    """Returns the status, and the body if the host is `agent`. Any other body can be endless."""
    with closing(http.client.HTTPConnection("localhost")) as client:
        client.sock = connection
        client.request("GET", target, headers={"Host": host, "User-Agent": "rocinante-ansible"})
        with client.getresponse() as response:
            return response.status, response.read() if host == "agent" else b""
