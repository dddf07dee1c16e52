"""Checks the files (tokens, permissions, TLS) and host names that the cluster YAML refers to.

Errors are reported with line and key, like errors in the YAML itself.

All hosts share one YAML file. A missing file is therefore not an error on a host without a node, and neither is a file
that the current user may not read. An unresolvable host name is also only a warning: nodes wait for it, and its DNS
record may appear when the node starts."""

import os
import pwd
import subprocess
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Final

from rocinante.config import constants
from rocinante.config.load import option_location
from rocinante.config.model import NO_FILE, ClusterConfig, NodeConfig
from rocinante.config.node_lock import is_local_address, local_node_addresses
from rocinante.errors import ConfigError
from rocinante.identity import format_endpoint, is_ip, is_loopback, split_endpoint
from rocinante.net.resolver import RESOLVER, IpAddresses, describe_lookup_error
from rocinante.net.tls_manager import TlsManager
from rocinante.net.tokens import read_tokens

SERVICE_USER: Final = "rocinante"
"""The user that the systemd unit runs as."""
_LOG_DIRECTORY: Final = Path("/var/log/rocinante")
"""The directory that the systemd unit creates for the audit log."""
_FILES_PREPARED_BY_UNIT: Final = (Path("/etc/rocinante/rocinante.secret"), Path("/etc/rocinante/access.yaml"))
"""The files that the systemd unit makes readable for that user before a start or a reload."""


def check_token_file(path: Path, config: ClusterConfig) -> list[str]:
    """Checks the secret or the token file, if any, with `check_referenced_file`. Returns warnings."""
    if (file := config.auth.node_token_file) is None:
        return []
    key = "tokenFile" if file == config.auth.token_file else "secretFile"
    return check_referenced_file(option_location(path, "auth", key), config, file, read_tokens)


def check_referenced_file(
    location: str, config: ClusterConfig, file: Path, read: Callable[[Path], object]
) -> list[str]:
    """Checks a file that the option at `location` refers to, and returns warnings.

    Raises ConfigError if a node on this host would fail to start."""
    error = _try_open(file)
    if isinstance(error, PermissionError):
        return [f"{location}: {file} is not readable by the current user, so it was not checked"]
    if error is not None:
        message = f"{location}: {file} cannot be read on this host: {error.strerror}"
        if local_node_addresses(config):
            raise ConfigError([message])
        return [message]
    try:
        read(file)
    except ConfigError as config_error:
        raise ConfigError([f"{location}: {problem}" for problem in config_error.problems]) from None
    return _check_service_user_access(location, file)


def check_listen_addresses(path: Path, config: ClusterConfig) -> None:
    """Raises ConfigError if a node whose address is on this host cannot listen on one of its `listen` addresses."""
    local_addresses = local_node_addresses(config) if any(node.listen for node in config.controllers) else ()
    for node in config.controllers:
        for address in node.listen if node.address in local_addresses else ():
            if not is_local_address(address):
                location = option_location(path, "controllers")
                raise ConfigError([f"{location}: {node.name} listens on {address}, which is not on this host"])


def check_audit_file(path: Path, config: ClusterConfig) -> list[str]:
    """Returns warnings. Raises ConfigError if a node on this host could not write its audit log."""
    file = config.auth.audit_file
    if file == NO_FILE or (file.parent == _LOG_DIRECTORY and not _LOG_DIRECTORY.exists()):
        return []
    is_file = file.parent.is_dir() and not file.is_dir()
    if is_file and os.access(file if file.exists() else file.parent, os.W_OK):
        return []
    message = f"{option_location(path, 'auth', 'auditFile')}: {file} cannot be written"
    has_node_rights = os.geteuid() == 0 or os.environ.get("USER") == SERVICE_USER
    if has_node_rights and local_node_addresses(config):
        raise ConfigError([f"{message}: use a file in {_LOG_DIRECTORY}"])
    return [f"{message} by the current user on this host"]


def check_tls_files(path: Path, config: ClusterConfig) -> list[str]:
    """Checks the TLS files, including whether peers would trust this node, and returns warnings.

    Raises ConfigError if a node on this host would fail to start. Each host has its own certificate at the same
    path."""
    files = config.tls_files
    if files is None:
        return _check_unencrypted_traffic(path, config)
    location = option_location(path, "tls")
    local_addresses = local_node_addresses(config)
    paths = dict.fromkeys(file for file in (files.authority, files.certificate, files.key) if isinstance(file, Path))
    for file in paths:
        if isinstance(_try_open(file), PermissionError):
            return [f"{location}: {file} is not readable by the current user, so it was not checked"]
    try:
        tls = TlsManager(files, address=local_addresses[0] if local_addresses else "")
    except ConfigError as error:
        messages = [f"{location}: {problem}" for problem in error.problems]
        if local_addresses:
            raise ConfigError(messages) from None
        return messages
    alarms = dict.fromkeys(tls.alarms)
    for address in local_addresses[1:]:
        tls.address = address
        alarms |= dict.fromkeys(tls.alarms)
    access_warnings = _check_service_user_access(location, *paths)
    return [f"{location}: {alarm}" for alarm in alarms] + access_warnings


def _check_service_user_access(location: str, *files: Path) -> list[str]:
    """Returns a warning about files that the service user cannot read. Applies only to root, who can read every
    file."""
    if os.geteuid() != 0:
        return []
    try:
        user = pwd.getpwnam(SERVICE_USER)
    except KeyError:
        return []  # the package is not installed on this host
    unreadable = " ".join(
        str(file) for file in files if file not in _FILES_PREPARED_BY_UNIT and not _is_readable_by(file, user)
    )
    if not unreadable:
        return []
    return [
        f"{location}: the service user {SERVICE_USER} cannot read {unreadable}: "
        f"run chgrp {SERVICE_USER} and chmod g+r, and chmod g+x on the parent directories"
    ]


def _is_readable_by(file: Path, user: pwd.struct_passwd) -> bool:
    """Returns whether a user can read a file. Runs a test as that user, so that parent directories and ACLs count
    too."""
    groups = os.getgrouplist(user.pw_name, user.pw_gid)
    command = ["test", "-r", str(file.absolute())]
    try:
        result = subprocess.run(command, user=user.pw_uid, group=user.pw_gid, extra_groups=groups, cwd="/", check=False)
    except OSError:
        return True  # root cannot switch users here, as in some containers
    return result.returncode == 0


def _try_open(file: Path) -> OSError | None:
    """Tries to open a file for reading. Returns the error, or None on success."""
    try:
        file.open("rb").close()
    except OSError as error:
        return error
    return None


def _check_unencrypted_traffic(path: Path, config: ClusterConfig) -> list[str]:
    external_addresses = [node.address for node in config.controllers if not is_loopback(node.address)]
    if not external_addresses:
        return []
    location = option_location(path, "controllers")
    return [f"{location}: traffic to and from {external_addresses[0]} is not encrypted: see `rocinante secret`"]


def resolve_host_names(path: Path, config: ClusterConfig) -> tuple[dict[str, IpAddresses], list[str]]:
    """Resolves all host names in the configuration. Returns the addresses by name, and warnings."""
    member_addresses = [node.address for node in config.controllers]
    remote_addresses = [
        split_endpoint(address_port)[0] for datacenter in config.datacenters for address_port in datacenter.endpoints
    ]
    results = RESOLVER.resolve_all(
        (name for name in (*member_addresses, *remote_addresses) if not is_ip(name)), constants.RESOLVE_TIMEOUT_S
    )
    addresses_by_name = {name: () if isinstance(resolved, OSError) else resolved for name, resolved in results.items()}
    warnings = []
    for name, resolved in results.items():
        if isinstance(resolved, OSError):
            location = option_location(path, "controllers" if name in member_addresses else "datacenters")
            warnings.append(
                f"{location}: {name} cannot be resolved ({describe_lookup_error(resolved)}): the nodes will wait for it"
            )
    location = option_location(path, "controllers")
    warnings += [
        f"{location}: {text}"
        for text in (
            *_find_duplicate_nodes(config, addresses_by_name),
            *_find_unreachable_nodes(config, addresses_by_name),
        )
    ]
    return addresses_by_name, warnings


def _find_duplicate_nodes(config: ClusterConfig, addresses_by_name: dict[str, IpAddresses]) -> list[str]:
    """Returns warnings about nodes that resolve to the same endpoint. Both would be members, but only one could run."""
    nodes_by_endpoint: dict[str, list[NodeConfig]] = defaultdict(list)
    for node in config.controllers:
        for address in addresses_by_name.get(node.address, (node.address,)):
            nodes_by_endpoint[format_endpoint(address, node.port)].append(node)
    return [
        f"{' and '.join(node.name for node in duplicates)} both resolve to {address_port}: "
        "each node must be listed only once"
        for address_port, duplicates in nodes_by_endpoint.items()
        if len(duplicates) > 1
    ]


def _find_unreachable_nodes(config: ClusterConfig, addresses_by_name: dict[str, IpAddresses]) -> list[str]:
    """Returns warnings about local nodes whose host name resolves only to loopback, as with Debian's default
    /etc/hosts."""
    return [
        f"{node.address} resolves to {' and '.join(resolved)} on this host, which other hosts cannot reach: "
        f"correct /etc/hosts, or set `listen` for {node.name}"
        for node in config.controllers
        if (resolved := addresses_by_name.get(node.address))
        and len(config.controllers) > 1
        and not (node.listen or is_loopback(node.address))
        and all(is_loopback(address) and is_local_address(address) for address in resolved)
    ]
