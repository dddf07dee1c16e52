"""Queries the status of this pod's node, and connects to the cluster with the node's own token and certificate."""

from __future__ import annotations

import http.client
import json
import socket
import ssl
from collections.abc import Sequence
from typing import TYPE_CHECKING, Any, Final

from rocinante.config import NO_FILE, ClusterConfig, NodeConfig
from rocinante.errors import ConfigError
from rocinante.identity import format_id
from rocinante.kubernetes import constants
from rocinante.net.tls import create_client_context
from rocinante.net.tokens import bearer_header, read_client_token

if TYPE_CHECKING:
    from rocinante.client import Client

_WILDCARD_TO_LOOPBACK: Final = {"0.0.0.0": "127.0.0.1", "::": "::1"}
"""Maps each wildcard listen address to the loopback address at which the node can be reached."""


class NodeClient:
    """Connects to this pod's node and to the cluster with the node's own credentials. The token and certificate files
    are reread for each connection, because both are rotated."""

    def __init__(self, config: ClusterConfig, node_config: NodeConfig, listen: str = "") -> None:
        """Creates a client. `listen` has the same format as the listen option of `rocinante node`."""
        self._config = config
        self._node_config = node_config
        self._files = None if config.tls.plain else config.tls.files
        self.listen = tuple(filter(None, map(str.strip, listen.split(",")))) or node_config.listen
        """The addresses on which the node listens. Empty if it listens on its configured address."""
        local_address = (self.listen or (node_config.address,))[0]
        self._local_address = _WILDCARD_TO_LOOPBACK.get(local_address, local_address)

    def connect(self, endpoints: Sequence[str]) -> Client:
        """Returns a cluster client for `endpoints` that uses the node's credentials. Raises ConfigError."""
        from rocinante.client import Client

        files = self._files
        return Client(
            endpoints,
            token=self._read_token(),
            cacert=files.authority if files else "",
            cert=files.certificate if files else "",
            key=files.key if files else "",
        )

    def fetch_status(self) -> dict[str, Any] | None:
        """Returns the `GET /v1/status` response of this pod's node, or None if the node does not respond."""
        connection: http.client.HTTPConnection | None = None
        try:
            context = create_client_context(self._files) if self._files else None
            connection = _LocalNodeConnection(self._local_address, self._node_config, context)
            connection.request("GET", "/v1/status", headers=bearer_header(self._read_token()))
            response = connection.getresponse()
            node_status = json.loads(response.read()) if response.status == http.client.OK else None
        except (ConfigError, OSError, http.client.HTTPException, ValueError):
            return None
        finally:
            if connection is not None:
                connection.close()
        is_own_node = isinstance(node_status, dict) and node_status.get("id") == format_id(self._node_config.id)
        return node_status if is_own_node else None

    def _read_token(self) -> str:
        file = self._config.auth.token_file
        return "" if file == NO_FILE else read_client_token(file)


class _LocalNodeConnection(http.client.HTTPConnection):
    """An HTTP connection to the local host that uses the node's name but bypasses DNS. DNS may still point to the
    previous pod with that name, or to another pod that has since been given its address."""

    def __init__(self, local_address: str, node_config: NodeConfig, context: ssl.SSLContext | None) -> None:
        super().__init__(node_config.address, node_config.rest, timeout=constants.REQUEST_TIMEOUT_S)
        self._local_address = local_address
        self._context = context

    def connect(self) -> None:
        tcp_socket = socket.create_connection((self._local_address, self.port), constants.REQUEST_TIMEOUT_S)
        self.sock = self._context.wrap_socket(tcp_socket, server_hostname=self.host) if self._context else tcp_socket
