"""Loads a node's tokens and access rules, at startup and on a reload."""

from pathlib import Path

from rocinante.config import ClusterConfig
from rocinante.net.tls_manager import TlsManager
from rocinante.server.auth.access_file import read_access_config
from rocinante.server.auth.config_checks import check_transport, read_link_tokens
from rocinante.server.auth.policy_store import PolicyStore


def load_credentials(path: Path, config: ClusterConfig, policy_store: PolicyStore) -> None:
    """Applies the secret, the token files and the access file. Raises ConfigError, and then changes nothing."""
    tokens, callers = read_access_config(config.auth)
    check_transport(path, config, tokens)
    policy_store.link_tokens = read_link_tokens(config)
    policy_store.replace_policy(tokens, callers)


def configure_tls(tls: TlsManager, config: ClusterConfig, policy_store: PolicyStore) -> None:
    """Determines whether the node requests client certificates, and whether it also accepts and uses plaintext, as it
    must while a cluster migrates to TLS."""
    tls.has_certificate_callers = policy_store.has_certificate_callers
    tls.withholds_token_in_plaintext = not config.tls.plain
    tls.allow_plaintext = config.tls.plain or config.is_being_secured(policy_store.tokens)
