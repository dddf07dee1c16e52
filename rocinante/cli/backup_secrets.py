"""A backup's archive of the other files that a rebuild needs: the YAML, the secret and the callers.

It is a tar file that only its owner can read. Its members are named by their roles (`locate_files`), so that a host can
have them at other paths. playbooks/backup.yml writes the same names. A node's own certificate is not included, because
it is valid for one host, and its CA can issue another."""

import grp
import io
import os
import tarfile
import tempfile
import time
from collections.abc import Mapping
from contextlib import suppress
from enum import StrEnum
from pathlib import Path
from typing import Final

from rocinante.cli.output import print_error
from rocinante.errors import FailedPrecondition
from rocinante.files import write_file_atomically
from rocinante.formats.snapshot_file import SavedSnapshot
lazy from rocinante.client.status_types import Status
lazy from rocinante.config import NO_FILE, ClusterConfig
lazy from rocinante.config.external_checks import SERVICE_USER
lazy from rocinante.config.load import DEFAULT_ACCESS_FILE, default_secret_file
lazy from rocinante.config.node_lock import local_node_addresses
lazy from rocinante.net.certificates import format_utc_time, parse_authorities
lazy from rocinante.server.auth.access_file import read_access_config, read_caller_entries

_YAML: Final = "rocinante.yaml"
_SECRET: Final = "secret"
_TOKENS: Final = "tokens"
_ACCESS: Final = "access.yaml"
_AUTHORITY: Final = "tls/authority.crt"
_PUBLIC_FILES: Final = (_YAML, _AUTHORITY)
_OUTDATED_KINDS: Final = ("access-differs", "secret-differs", "member-silent")
_FILE_BYTES_MAX: Final = 16 << 20

type Files = Mapping[str, bytes]
"""The contents of files, by their roles."""


class SecretsSource(StrEnum):
    """Whose secret and callers a restored cluster uses."""

    BACKUP = "backup"
    HOST = "host"


def get_archive_path(backup: Path) -> Path:
    return backup.with_name(f"{backup.name}.secrets.tar")


def locate_files(path: Path, config: ClusterConfig) -> dict[str, Path]:
    """Returns where the nodes with the YAML at `path` look for each file, whether or not it exists."""
    auth = config.auth
    secret = default_secret_file(path) if auth.secret_file == NO_FILE else auth.secret_file
    access = secret.with_name(DEFAULT_ACCESS_FILE) if auth.access_file == NO_FILE else auth.access_file
    paths = {_YAML: path, _SECRET: secret, _TOKENS: auth.token_file, _ACCESS: access, _AUTHORITY: config.tls.authority}
    links = {f"links/{other.name}": other.token_file for other in config.datacenters if other.token_file}
    return {role: file for role, file in (paths | links).items() if file != NO_FILE}


def read_host_files(path: Path, config: ClusterConfig) -> Files:
    """Raises OSError."""
    return {role: file.read_bytes() for role, file in locate_files(path, config).items() if os.path.lexists(file)}


def read_current_files(path: Path, config: ClusterConfig, status: Status) -> Files:
    """Returns this host's files for a backup of the cluster with this `status`.

    Raises FailedPrecondition if they may be outdated, because a rebuild would then revive a revoked token, and
    ConfigError or OSError if a node could not start with them."""
    local_addresses = local_node_addresses(config)
    local_names = {node.name for node in config.controllers if node.address in local_addresses}
    for alert in status.health_summary.concerns if status.health_summary else ():
        if alert.kind in _OUTDATED_KINDS and alert.subject in local_names:
            raise FailedPrecondition(f"this host's files may be outdated: {alert.text}")
    read_access_config(config.auth)
    return read_host_files(path, config)


def write_archive(backup: Path, files: Files) -> None:
    """Raises OSError."""
    content = io.BytesIO()
    with tarfile.open(fileobj=content, mode="w") as archive:
        for role, data in files.items():
            member = tarfile.TarInfo(role)
            member.size, member.mode = len(data), _choose_mode(role)
            member.mtime = int(time.time())
            archive.addfile(member, io.BytesIO(data))
    write_file_atomically(get_archive_path(backup), content.getvalue(), mode=0o600)


def read_archive(backup: Path) -> Files:
    """Returns the files in a backup's archive, or none without one. Raises FailedPrecondition or OSError."""
    if not (path := get_archive_path(backup)).exists():
        return {}
    try:
        with tarfile.open(path) as archive:
            members = ((member.name, archive.extractfile(member)) for member in archive if member.isfile())
            return {role: file.read(_FILE_BYTES_MAX) for role, file in members if file}
    except tarfile.TarError as error:
        raise FailedPrecondition(f"{path} is damaged ({error}): use another copy") from None


def provide_yaml(path: Path, backup: Path, saved: SavedSnapshot, source: SecretsSource | None) -> None:
    """Writes the backup's YAML on a host that has none, if `source` allows it. Raises FailedPrecondition or OSError."""
    if os.path.lexists(path) or _YAML not in (files := read_archive(backup)):
        return
    if source is not SecretsSource.BACKUP:
        raise FailedPrecondition(f"{path} does not exist. {_offer_backup(files, saved)}")
    _install_file(_YAML, path, files[_YAML])


def plan_secrets(
    path: Path, config: ClusterConfig, backup: Path, saved: SavedSnapshot, source: SecretsSource | None
) -> Files:
    """Returns the files that a restore must install, and prints what that means for the callers.

    Raises FailedPrecondition if the restore would lock them out, and the operator has chosen no `source`. A host that
    has the cluster's secret keeps its other files too, because they may have later revocations."""
    if source is SecretsSource.HOST or (source is None and saved.cluster != config.name):
        return {}
    archived, present = read_archive(backup), read_host_files(path, config)
    if not archived:
        if source is SecretsSource.BACKUP:
            raise FailedPrecondition(f"{get_archive_path(backup)} does not exist: copy it together with the backup")
        if _identify_secret(present):
            print_error(
                f"warning: {get_archive_path(backup).name} is missing, so it is unknown whether this host has the "
                "secret and the callers of the saved cluster. If it has others, no existing token will work"
            )
        return {}
    identity = _identify_secret(archived)
    is_replaced = bool(identity) and identity.isdisjoint(_identify_secret(present))
    roles = (locate_files(path, config).keys() & archived.keys()) - {_YAML}
    planned = {role: archived[role] for role in roles if is_replaced or role not in present}
    if planned and source is None:
        has_other = is_replaced and _identify_secret(present)
        problem = "has another secret" if has_other else f"lacks the saved cluster's {', '.join(sorted(planned))}"
        raise FailedPrecondition(
            f"nothing was changed: this host {problem}, so existing "
            f"callers would be locked out. {_offer_backup(archived, saved)} If you have replaced or removed those "
            "files on purpose, add --secrets host"
        )
    if _ACCESS not in planned and (lost := ", ".join(sorted({*_list_callers(archived)} - {*_list_callers(present)}))):
        print_error(f"warning: these callers stay revoked, because this host's access file lacks them: {lost}")
    if planned:
        print_error(f"installing {', '.join(sorted(planned))}, {_describe_callers(planned, saved)}")
    return planned


def install_secrets(path: Path, config: ClusterConfig, files: Files, lineage: str) -> None:
    """Writes the result of `plan_secrets`, and keeps the files that it replaces. Raises OSError."""
    paths = locate_files(path, config)
    for role in sorted(files, key=lambda role: role in (_SECRET, _TOKENS, _AUTHORITY)):  # a retry plans the same
        if os.path.lexists(file := paths[role]):
            file.rename(file.with_name(f"{file.name}.before-{lineage}"))
        _install_file(role, file, files[role])


def _install_file(role: str, file: Path, content: bytes) -> None:
    file.parent.mkdir(parents=True, exist_ok=True)
    write_file_atomically(file, content, mode=0o600)
    with suppress(KeyError, PermissionError):  # without the package or root, the node runs as this user
        if role not in _PUBLIC_FILES:
            os.chown(file, -1, grp.getgrnam(SERVICE_USER).gr_gid)
        file.chmod(_choose_mode(role))


def _choose_mode(role: str) -> int:
    return 0o644 if role in _PUBLIC_FILES else 0o640


def _identify_secret(files: Files) -> set[bytes]:
    """Returns what clients must have in common with the cluster: a CA, or without TLS a token."""
    authorities = parse_authorities(files.get(_AUTHORITY) or files.get(_SECRET, b""), Path(_SECRET))
    lines = map(bytes.strip, files.get(_TOKENS, b"").splitlines())
    return set(authorities) or {line for line in lines if line and not line.startswith(b"#")}


def _offer_backup(files: Files, saved: SavedSnapshot) -> str:
    return f"Add --secrets backup to install the files of the backup, {_describe_callers(files, saved)}."


def _list_callers(files: Files) -> list[str]:
    with tempfile.NamedTemporaryFile(suffix=f"-{_ACCESS}") as file:
        file.write(files.get(_ACCESS, b""))
        file.flush()
        return [caller.name for caller in read_caller_entries(Path(file.name))]


def _describe_callers(files: Files, saved: SavedSnapshot) -> str:
    names = ", ".join(_list_callers(files))
    return (
        f"as of {format_utc_time(saved.taken_ms / 1000)}. A token that was revoked since then becomes valid again"
        + (f" (callers: {names})" if names else "")
    )
