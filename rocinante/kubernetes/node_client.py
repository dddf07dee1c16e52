"""Queries the status of this pod's node, and connects to the cluster with the node's own token and certificate."""

from __future__ import annotations

import http.client
import json
import socket
import ssl
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

from rocinante.config import NO_FILE, ClusterConfig, Controller
from rocinante.errors import ConfigError
from rocinante.identity import format_id
from rocinante.kubernetes import bounds
from rocinante.net.tls import client_context
from rocinante.net.tokens import bearer, client_token

if TYPE_CHECKING:
    from rocinante.client import Client

_OF_ALL: Final = {"0.0.0.0": "127.0.0.1", "::": "::1"}
"""Maps each wildcard listen address to the loopback address at which the node can be reached."""


class Asking:
    """Connects to this pod's node and to the cluster with the node's own credentials. The token and certificate files
    are reread for each connection, because both are rotated."""

    def __init__(self, config: ClusterConfig, controller: Controller, listen: str = "") -> None:
        """Creates a client. `listen` has the same format as the listen option of `rocinante node`."""
        self._config = config
        self._controller = controller
        self._files = None if config.tls.plain else config.tls.files
        self.listen = tuple(filter(None, map(str.strip, listen.split(",")))) or controller.listen
        """The addresses on which the node listens. Empty if it listens on its configured address."""
        place = (self.listen or (controller.address,))[0]
        self._place = _OF_ALL.get(place, place)

    def connect(self, endpoints: Sequence[str]) -> Client:
        """Returns a cluster client for `endpoints` that uses the node's credentials. Raises ConfigError."""
        from rocinante.client import Client

        files = self._files
        return Client(
            endpoints,
            token=self._token(),
            cacert=files.authority if files else "",
            cert=files.certificate if files else "",
            key=files.key if files else "",
        )

    def status(self) -> dict[str, Any] | None:
        """Returns the `GET /v1/status` response of this pod's node, or None if the node does not respond."""
        connection: http.client.HTTPConnection | None = None
        try:
            context = client_context(self._files) if self._files else None
            connection = _Connection(self._place, self._controller, context)
            connection.request("GET", "/v1/status", headers=bearer(self._token()))
            answer = connection.getresponse()
            found = json.loads(answer.read()) if answer.status == http.client.OK else None
        except (ConfigError, OSError, http.client.HTTPException, ValueError):
            return None
        finally:
            if connection is not None:
                connection.close()
        is_own = isinstance(found, dict) and found.get("id") == format_id(self._controller.id)
        return found if is_own else None

    def _token(self) -> str:
        file = self._config.auth.token_file
        return "" if file == NO_FILE else client_token(file)


class _Connection(http.client.HTTPConnection):
    """An HTTP connection to the local host that uses the node's name but bypasses DNS. DNS may still point to the
    previous pod with that name, or to another pod that has since been given its address."""

    def __init__(self, place: str, controller: Controller, context: ssl.SSLContext | None) -> None:
        super().__init__(controller.address, controller.rest, timeout=bounds.ASK_S)
        self._place = place
        self._context = context

    def connect(self) -> None:
        plain = socket.create_connection((self._place, self.port), bounds.ASK_S)
        self.sock = self._context.wrap_socket(plain, server_hostname=self.host) if self._context else plain
