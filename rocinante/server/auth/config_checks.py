"""Checks that a node's configuration restricts access, and that the files which it names for that are valid."""

from collections.abc import Iterable
from pathlib import Path

from rocinante.config import ClusterConfig, check_referenced_file, check_token_file
from rocinante.config.load import default_secret_file, option_location
from rocinante.config.model import NO_FILE, GrpcTransport
from rocinante.config.node_lock import local_node_addresses
from rocinante.errors import ConfigError
from rocinante.identity import is_loopback
from rocinante.net.tokens import ANONYMOUS, TokenSet, read_client_token, read_tokens
from rocinante.server.auth.access_file import read_caller_entries
from rocinante.server.auth.permissions import PermissionKind


def require_authentication(path: Path, config: ClusterConfig, listen: Iterable[str]) -> None:
    """Raises ConfigError if other hosts can reach one of the `listen` addresses, and nothing restricts their access."""
    exposed = next((address for address in listen if not is_loopback(address)), None)
    if exposed is None or config.auth.is_configured:
        return
    secret = default_secret_file(path)
    raise ConfigError(
        [
            f"{path}: a node that listens on {exposed} requires authentication, and {secret} does not exist: copy the "
            f"cluster's secret there, or run `rocinante secret create {secret}` if it has none yet. If the cluster "
            "already has clients, add --anonymous, which keeps admitting them (see access.md)"
        ]
    )


def check_transport(path: Path, config: ClusterConfig, tokens: TokenSet) -> None:
    """Raises ConfigError if the secret admits plaintext, which the gRPC transport cannot serve."""
    if config.is_being_secured(tokens) and config.grpc.transport is GrpcTransport.GRPCIO:
        problem = f"grpcio cannot serve TLS and plaintext on one port: use lean while the secret has `{ANONYMOUS}`"
        raise ConfigError([f"{option_location(path, 'grpc', 'transport')}: {problem}"])


def read_link_tokens(config: ClusterConfig) -> dict[str, str]:
    """Returns the tokens for other datacenters, by the endpoints of their nodes. Raises ConfigError."""
    tokens: dict[str, str] = {}
    for datacenter in config.datacenters:
        if datacenter.token_file is not None:
            tokens |= dict.fromkeys(datacenter.endpoints, read_client_token(datacenter.token_file))
    return tokens


def check_access_config(path: Path, config: ClusterConfig) -> list[str]:
    """Validates the secret, the token files and the access file, and returns warnings. Raises ConfigError if a node
    would fail to start on this host."""
    auth = config.auth
    listen = [address for node in config.controllers for address in node.listen or (node.address,)]
    try:
        require_authentication(path, config, listen)
    except ConfigError as error:
        if local_node_addresses(config):
            raise
        return list(error.problems)
    warnings = check_token_file(path, config)
    if auth.access_file != NO_FILE:
        location = option_location(path, "auth", "accessFile")
        warnings += check_referenced_file(location, config, auth.access_file, read_caller_entries)
    for file in filter(None, (datacenter.token_file for datacenter in config.datacenters)):
        warnings += check_referenced_file(option_location(path, "datacenters"), config, file, read_client_token)
    if warnings:
        return warnings  # a file that is unreadable on this host cannot be checked further
    if auth.node_token_file is None:
        return _check_peer_credentials(path, config)
    check_transport(path, config, tokens := read_tokens(auth.node_token_file))
    exposed = [address for address in listen if not is_loopback(address)]
    if exposed and tokens.anonymous:
        return [f"{auth.node_token_file}: has `{ANONYMOUS}`, so any client that can reach {exposed[0]} has full access"]
    return []


def _check_peer_credentials(path: Path, config: ClusterConfig) -> list[str]:
    """Returns a warning if nodes without a token cannot authenticate to each other by a certificate either."""
    if config.auth.access_file == NO_FILE or len(config.controllers) == 1:
        return []
    for caller in read_caller_entries(config.auth.access_file):
        is_peer = any(
            permission.kind in (PermissionKind.PEER, PermissionKind.ADMIN) for permission in caller.permissions
        )
        if is_peer and (caller.certificates or caller.name == ANONYMOUS):
            return []
    return [
        f"{option_location(path, 'auth')}: the nodes have no credentials for each other; "
        "set auth.tokenFile to give them a token"
    ]
