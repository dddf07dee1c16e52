"""Checks the files (tokens, permissions, TLS) and host names that the cluster YAML refers to.

Errors are reported with line and key, like errors in the YAML itself.

All hosts share one YAML file. A missing file is therefore not an error on a host without a node, and neither is a file
that the current user may not read. An unresolvable host name is also only a warning: nodes wait for it, and its DNS
record may appear when the node starts."""

from __future__ import annotations

import os
import pwd
import subprocess
from collections import defaultdict
from collections.abc import Callable
from pathlib import Path
from typing import Final

from rocinante.config import bounds
from rocinante.config.load import place_of
from rocinante.config.model import NO_FILE, ClusterConfig, Controller
from rocinante.config.node_lock import addresses_here, is_of_this_host
from rocinante.errors import ConfigError
from rocinante.identity import endpoint, is_ip, is_loopback, split_endpoint
from rocinante.net.resolver import RESOLVER, Addresses, why_unknown
from rocinante.net.tls import Tls
from rocinante.net.tokens import read_tokens

NODE_USER: Final = "rocinante"
"""The user that the systemd unit runs as."""


def check_token_file(path: Path, config: ClusterConfig) -> list[str]:
    """Checks the configured token file, if any, with `check_referenced_file`. Returns warnings."""
    if config.auth.token_file == NO_FILE:
        return []
    return check_named_file(path, config, "tokenFile", config.auth.token_file, read_tokens)


def check_named_file(
    path: Path, config: ClusterConfig, key: str, file: Path, read: Callable[[Path], object]
) -> list[str]:
    """Checks a file that an `auth` option refers to, and returns warnings.

    Raises ConfigError if a node on this host would fail to start."""
    where = place_of(path, "auth", key)
    error = _opened(file)
    if isinstance(error, PermissionError):
        return [f"{where}: {file} is not readable by the current user, so it was not checked"]
    if error is not None:
        said = f"{where}: {file} cannot be read on this host: {error.strerror}"
        if addresses_here(config):
            raise ConfigError([said])
        return [said]
    try:
        read(file)
    except ConfigError as wrong:
        raise ConfigError([f"{where}: {problem}" for problem in wrong.problems]) from None
    return _hidden_from_node(where, file)


def check_tls_files(path: Path, config: ClusterConfig) -> list[str]:
    """Checks the TLS files, including whether peers would trust this node, and returns warnings.

    Raises ConfigError if a node on this host would fail to start. Each host has its own certificate at the same
    path."""
    files = config.tls.files
    if files is None:
        return _warn_plain(path, config)
    where = place_of(path, "tls")
    own = addresses_here(config)
    for each in (files.authority, files.certificate, files.key):
        if each is not None and isinstance(_opened(each), PermissionError):
            return [f"{where}: {each} is not readable by the current user, so it was not checked"]
    try:
        tls = Tls(files, address=own[0] if own else "")
    except ConfigError as error:
        said = [f"{where}: {problem}" for problem in error.problems]
        if own:
            raise ConfigError(said) from None
        return said
    found = dict.fromkeys(tls.alarms)
    for address in own[1:]:
        tls.address = address
        found |= dict.fromkeys(tls.alarms)
    hidden = _hidden_from_node(where, files.authority, files.certificate, files.key)
    return [f"{where}: {alarm}" for alarm in found] + hidden


def _hidden_from_node(where: str, *files: Path | None) -> list[str]:
    """Returns a warning about files that the service user cannot read. Applies only to root, who can read every
    file."""
    if os.geteuid() != 0:
        return []
    try:
        user = pwd.getpwnam(NODE_USER)
    except KeyError:
        return []  # the package is not installed on this host
    hidden = " ".join(str(file) for file in files if file is not None and not _may_read(file, user))
    if not hidden:
        return []
    return [
        f"{where}: the service user {NODE_USER} cannot read {hidden}: run chgrp {NODE_USER} and chmod g+r, and chmod g+x on the parent directories"
    ]


def _may_read(file: Path, user: pwd.struct_passwd) -> bool:
    """Returns whether a user can read a file. Runs a test as that user, so that parent directories and ACLs count
    too."""
    groups = os.getgrouplist(user.pw_name, user.pw_gid)
    command = ["test", "-r", str(file.absolute())]
    try:
        done = subprocess.run(command, user=user.pw_uid, group=user.pw_gid, extra_groups=groups, cwd="/", check=False)
    except OSError:
        return True  # root cannot switch users here, as in some containers
    return done.returncode == 0


def _opened(file: Path) -> OSError | None:
    """Tries to open a file for reading. Returns the error, or None on success."""
    try:
        file.open("rb").close()
    except OSError as error:
        return error
    return None


def _warn_plain(path: Path, config: ClusterConfig) -> list[str]:
    reached = [each.address for each in config.controllers if not is_loopback(each.address)]
    if not reached:
        return []
    where = place_of(path, "controllers")
    return [f"{where}: traffic to and from {reached[0]} is not encrypted: configure certificates (tls)"]


def look_names_up(path: Path, config: ClusterConfig) -> tuple[dict[str, Addresses], list[str]]:
    """Resolves all host names in the configuration. Returns the addresses by name, and warnings."""
    own = [controller.address for controller in config.controllers]
    others = [split_endpoint(place)[0] for each in config.datacenters for place in each.endpoints]
    looked = RESOLVER.resolve_all((name for name in (*own, *others) if not is_ip(name)), bounds.RESOLVE_S)
    found = {name: () if isinstance(gives, OSError) else gives for name, gives in looked.items()}
    said = []
    for name, gives in looked.items():
        if isinstance(gives, OSError):
            where = place_of(path, "controllers" if name in own else "datacenters")
            said.append(f"{where}: {name} cannot be resolved ({why_unknown(gives)}): the nodes will wait for it")
    where = place_of(path, "controllers")
    said += [f"{where}: {text}" for text in (*_twice(config, found), *_unreachable(config, found))]
    return found, said


def _twice(config: ClusterConfig, found: dict[str, Addresses]) -> list[str]:
    """Returns warnings about nodes that resolve to the same endpoint. Both would be members, but only one could run."""
    places: dict[str, list[Controller]] = defaultdict(list)
    for controller in config.controllers:
        for address in found.get(controller.address, (controller.address,)):
            places[endpoint(address, controller.port)].append(controller)
    return [
        f"{' and '.join(each.name for each in same)} both resolve to {place}: each node must be listed only once"
        for place, same in places.items()
        if len(same) > 1
    ]


def _unreachable(config: ClusterConfig, found: dict[str, Addresses]) -> list[str]:
    """Returns warnings about local nodes whose host name resolves only to loopback, as with Debian's default
    /etc/hosts."""
    return [
        f"{each.address} resolves to {' and '.join(gives)} on this host, which other hosts cannot reach: correct /etc/hosts, or set `listen` for {each.name}"
        for each in config.controllers
        if (gives := found.get(each.address))
        and len(config.controllers) > 1
        and not (each.listen or is_loopback(each.address))
        and all(is_loopback(address) and is_of_this_host(address) for address in gives)
    ]
