"""Queries the status of this pod's node, and connects to the cluster with the node's own token and certificate."""

import json
from collections.abc import Sequence
from typing import Any, Final

from rocinante.config import ClusterConfig, NodeConfig
from rocinante.errors import ConfigError
from rocinante.identity import format_id
from rocinante.kubernetes import constants
from rocinante.net.http_client import send_request
from rocinante.net.tls import TlsFiles, create_client_context
from rocinante.net.tokens import bearer_header, read_client_token, read_tokens
lazy from rocinante.client import Client

_WILDCARD_TO_LOOPBACK: Final = {"0.0.0.0": "127.0.0.1", "::": "::1"}
"""Maps each wildcard listen address to the loopback address at which the node can be reached."""


class NodeClient:
    """Connects to this pod's node and to the cluster with the node's own credentials. The token and certificate files
    are reread for each connection, because both are rotated."""

    def __init__(self, config: ClusterConfig, node_config: NodeConfig, listen: str = "") -> None:
        """Creates a client. `listen` has the same format as the listen option of `rocinante node`."""
        self._config = config
        self._node_config = node_config
        self.listen = tuple(filter(None, map(str.strip, listen.split(",")))) or node_config.listen
        """The addresses on which the node listens. Empty if it listens on its configured address."""
        local_address = (self.listen or (node_config.address,))[0]
        self._local_address = _WILDCARD_TO_LOOPBACK.get(local_address, local_address)

    def connect(self, endpoints: Sequence[str]) -> Client:
        """Returns a cluster client for `endpoints` that uses the node's credentials. Raises ConfigError."""
        token, files = self._read_credentials()
        if files is None:
            return Client(endpoints, token=token, cacert="", cert="", key="")
        cert, key = files.certificate or "", files.key or ""
        return Client(endpoints, token=token, cacert=str(files.authority), cert=cert, key=key)

    def fetch_status(self) -> dict[str, Any] | None:
        """Returns the `GET /v1/status` response of this pod's node, or None if the node does not respond.

        It bypasses DNS, which may still point to the previous pod with the node's name, or to another pod that has
        since been given its address."""
        try:
            token, files = self._read_credentials()
            status, body = send_request(
                "GET",
                (self._local_address, self._node_config.rest),
                "/v1/status",
                headers=bearer_header(token),
                tls=create_client_context(files) if files else None,
                timeout_s=constants.REQUEST_TIMEOUT_S,
                bytes_max=constants.RESPONSE_BYTES_MAX,
                server_name=self._node_config.address,
            )
            node_status = json.loads(body) if status == 200 else None
        except ConfigError, OSError, ValueError:
            return None
        is_own_node = isinstance(node_status, dict) and node_status.get("id") == format_id(self._node_config.id)
        return node_status if is_own_node else None

    def _read_credentials(self) -> tuple[str, TlsFiles | None]:
        """Returns the token and the TLS files. While the secret admits anonymous callers, there are neither, because
        the other nodes may have no TLS yet."""
        config = self._config
        file = config.auth.node_token_file
        if file and config.is_being_secured(read_tokens(file)):
            return "", None
        token = read_client_token(file) if file else ""
        if config.tls.plain or config.tls_files is None:
            return token, None
        return token, config.tls.files or TlsFiles(config.tls_files.authority)
