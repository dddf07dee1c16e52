"""Finds the token and the CA on this host for a command whose user gave none.

A token that was found here grants access to the local cluster, and the command may be addressed to another one. It is
therefore sent only to a node that the local cluster's CA has certified, or to an address in the local YAML. The token
of a cluster that requires TLS is never sent in plaintext."""

import os
from collections.abc import Collection
from contextlib import suppress
from pathlib import Path
from typing import Final

from rocinante.errors import ConfigError, InvalidArgument
lazy from rocinante.config import ClusterConfig, load_config
lazy from rocinante.net.tls import read_authorities
lazy from rocinante.net.tokens import TOKEN_ENV_VAR, read_tokens, resolve_client_token, split_token

CACERT_ENV_VAR: Final = "ROCINANTE_CACERT"
CERT_ENV_VAR: Final = "ROCINANTE_CERT"
KEY_ENV_VAR: Final = "ROCINANTE_KEY"
"""Names of the TLS environment variables. They are duplicated from net/tls.py, which is slow to import."""
LOCAL_CONFIG_FILE: Final = Path("/etc/rocinante/rocinante.yaml")
"""Path of the cluster configuration file of the local node."""
LOCAL_TOKEN_FILE: Final = Path("/etc/rocinante/tokens")
"""Path of the local cluster's token on a host whose YAML names none."""
LOCAL_AGENTS_FILE: Final = Path("/etc/rocinante/agents.env")
"""Path of the environment file with the token of this host's agents. Only root can read it."""
LOCAL_CA_FILE: Final = Path("/etc/rocinante/authority.crt")
"""Path of the local cluster's CA certificate for users who cannot read the node's files."""


def load_node_config(file: Path | None) -> ClusterConfig | None:
    """Loads the given cluster YAML, or else this host's if it is readable. Raises ConfigError."""
    if file is None and not os.access(LOCAL_CONFIG_FILE, os.R_OK):
        return None
    return load_config(file or LOCAL_CONFIG_FILE)[0]


def find_credentials(config: ClusterConfig | None, endpoints: Collection[str], *, is_local: bool) -> dict[str, str]:
    """Returns the environment variables that complete the user's credentials for `endpoints`.

    `is_local` is whether `config` describes this host's cluster, to which the files in /etc/rocinante belong. Raises
    ConfigError or InvalidArgument."""
    found: dict[str, str] = {}
    if split_token(resolve_client_token(None)).authorities:
        return _find_required_certificate(config)
    if config and _is_being_secured(config):
        return found
    is_listed = config is not None and set(endpoints) <= {node.endpoint for node in config.controllers}
    authority = _find_authority(config, is_local=is_local, is_listed=is_listed)
    if authority and CACERT_ENV_VAR not in os.environ:
        found[CACERT_ENV_VAR] = str(authority)
    trusted = os.environ.get(CACERT_ENV_VAR, found.get(CACERT_ENV_VAR))
    if trusted:
        is_own_cluster = is_listed or (authority is not None and _trusts_only(Path(trusted), authority))
        found |= _find_required_certificate(config)
    else:
        is_own_cluster = is_listed and config is not None and (config.tls_files is None or config.tls.plain)
    if is_own_cluster and TOKEN_ENV_VAR not in os.environ and (token := _find_token(config, is_local=is_local)):
        found[TOKEN_ENV_VAR] = token
    return found


def _is_being_secured(config: ClusterConfig) -> bool:
    """Returns whether the secret admits anonymous callers. Some nodes may then have no TLS yet."""
    secret = config.auth.secret_file
    return is_readable(secret) and config.is_being_secured(read_tokens(secret))


def _find_authority(config: ClusterConfig | None, *, is_local: bool, is_listed: bool) -> Path | None:
    """Returns the file with the cluster's CA certificates, or None if the command should use plaintext."""
    files = config.tls_files if config and not config.tls.plain else None
    configured = files.authority if files and isinstance(files.authority, Path) else None
    if configured and is_readable(configured):
        return configured
    if is_local and LOCAL_CA_FILE.is_file():
        return LOCAL_CA_FILE
    # An unreadable file causes a clear error. An unreadable secret must not, because it may admit plaintext.
    return configured if is_listed and config and config.tls.files else None


def _trusts_only(trusted: Path, authority: Path) -> bool:
    """Returns whether the file `trusted` has no CA other than those in `authority`."""
    with suppress(ConfigError):
        return set() < set(read_authorities(trusted)) <= set(read_authorities(authority))
    return False


def _find_token(config: ClusterConfig | None, *, is_local: bool) -> str:
    files = (config.auth.node_token_file if config else None, LOCAL_TOKEN_FILE if is_local else None)
    file = next((file for file in files if file and is_readable(file)), None)
    return next(iter(read_tokens(file).accepted), "") if file else ""


def _find_required_certificate(config: ClusterConfig | None) -> dict[str, str]:
    """Returns the variables for the node's own certificate, if the cluster requires one and the user gave none."""
    if config is None or not config.requires_client_certificates:
        return {}
    files = {CERT_ENV_VAR: config.tls.certificate, KEY_ENV_VAR: config.tls.key}
    is_available = all(not os.environ.get(name) and is_readable(path) for name, path in files.items())
    return {name: str(path) for name, path in files.items()} if is_available else {}


def is_readable(file: Path) -> bool:
    return os.access(file, os.R_OK) and file.is_file()


def read_cluster_authorities(config: ClusterConfig) -> tuple[bytes, ...]:
    """Returns the CA certificates of a cluster in DER format, or none without TLS. Raises ConfigError."""
    files = config.tls_files
    return read_authorities(files.authority) if files and isinstance(files.authority, Path) else ()


def write_private_file(file: Path, content: str, parameter: str) -> None:
    """Writes a new file that only its owner can read. Raises InvalidArgument for `parameter` if the file exists."""
    try:
        with os.fdopen(os.open(file, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600), "w") as output:
            output.write(content)
            output.flush()
            os.fsync(output.fileno())
    except OSError as error:
        if error.filename is None:  # the file was created, and its remains would block the next attempt
            file.unlink()
        raise InvalidArgument(parameter, f"{file}: {error.strerror}") from None
