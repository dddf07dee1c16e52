"""Parser for the access file, which lists callers and their permissions, and its checks for `rocinante config check`.
As for the cluster configuration, errors name the line and the key.

    callers:
      - name: balancer
        token: 9f0c…                        # the hash from `rocinante access token balancer`, never the token
        may: ["flows: write", "keys: read /balancer/"]
      - name: monitoring
        certificate: prometheus.example.net
        may: metrics
        until: 2027-06-30
"""

import os
import re
import stat
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final, NamedTuple

import yaml

from rocinante.config.load import compose_yaml_file
from rocinante.config.model import NO_FILE, AuthOptions
from rocinante.config.parsers import ConfigDiagnostics, ConfigSection, quote_value
from rocinante.net.tokens import ANONYMOUS, TokenSet, read_tokens
from rocinante.server.auth import constants
from rocinante.server.auth.permissions import GrantedPermission, parse_permission
from rocinante.server.auth.policy import AccessFileEntry

type _Owners = dict[tuple[str, str], str]
"""Maps each name, token and certificate in the access file to the caller entry that uses it, and each
abbreviation of a service to its full name."""
_KEYS: Final = ("name", "token", "certificate", "may", "until")
_HASH: Final = re.compile(r"[0-9a-f]{64}")
_CERT_NAME: Final = re.compile(r"[^\s/]{1,253}")
_DATE: Final = re.compile(r"\d{4}-\d\d-\d\d")
_EXPECTED_HASH: Final = "a token hash, as printed by `rocinante access token NAME`"


class AccessConfig(NamedTuple):
    """The contents of the token file and the access file."""

    tokens: TokenSet
    callers: tuple[AccessFileEntry, ...]


def read_access_config(options: AuthOptions) -> AccessConfig:
    """Reads the tokens that grant all permissions, and the access file. Without either, every caller is allowed. Raises
    ConfigError."""
    has_callers = options.access_file != NO_FILE
    callers = read_caller_entries(options.access_file) if has_callers else ()
    file = options.node_token_file
    return AccessConfig(read_tokens(file) if file else TokenSet(anonymous=not has_callers), callers)


class _PermissionExpiry(NamedTuple):
    text: str = ""
    at_s: float = 0.0


def read_caller_entries(path: Path) -> tuple[AccessFileEntry, ...]:
    """Reads the entries of the access file, each of which defines a caller and its permissions. Raises ConfigError with
    one line per error. Errors never quote text that could be a token."""
    problems = ConfigDiagnostics(str(path))
    try:
        if path.stat().st_mode & stat.S_IWOTH:
            problems.add_error(0, "", f"is world-writable; run chmod o-w {path}")
    except OSError as error:
        problems.add_error(0, "", f"cannot be read: {os.strerror(error.errno or 0)}")
    problems.raise_if_errors()
    root = compose_yaml_file(path, problems)
    problems.raise_if_errors()
    if root is None:  # the last caller was deleted or commented out
        return ()
    if isinstance(root, yaml.SequenceNode):  # what `rocinante access token` appends to a new file
        key = yaml.ScalarNode("tag:yaml.org,2002:str", "callers", root.start_mark)
        root = yaml.MappingNode("tag:yaml.org,2002:map", [(key, root)], root.start_mark)
    if not isinstance(root, yaml.MappingNode):
        problems.add_error(1, "callers", "expected a list of callers, as `rocinante access token` prints them")
        problems.raise_if_errors()
    top = ConfigSection(root, "", problems)
    top.reject_unknown_keys(("callers",))
    is_empty = getattr(top.get_node("callers"), "tag", "") == "tag:yaml.org,2002:null"
    items = [] if is_empty else top.get_items("callers", minimum=0, maximum=constants.CALLERS_MAX)
    owners: _Owners = {}
    callers = [_parse_caller_entry(item, owners) for item in items if item.expect_mapping(", ".join(_KEYS))]
    problems.raise_if_errors()
    return tuple(callers)


def _check_unique_identity(owners: _Owners, item: ConfigSection, key: str, text: str) -> None:
    """Records that an entry uses a name, token or certificate, and reports an error if another entry already does."""
    other = owners.setdefault((key, text), item.path)
    if other != item.path:
        item.report_error(key, f"is already used by {other}, expected a unique value")


def _parse_caller_entry(item: ConfigSection, owners: _Owners) -> AccessFileEntry:
    item.reject_unknown_keys(_KEYS)
    name = item.get_name("name") or ""
    if name:
        _check_unique_identity(owners, item, "name", name)
    max_count = constants.TOKENS_PER_CALLER_MAX
    hashes = item.get_values(
        "token",
        _EXPECTED_HASH,
        lambda text: _require_pattern_match(_HASH, text.lower()),
        max_count=max_count,
        secret=True,
    )
    names = item.get_values(
        "certificate", "a certificate name", lambda text: _require_pattern_match(_CERT_NAME, text), max_count=max_count
    )
    for key, texts in (("token", hashes), ("certificate", names)):
        for text in texts:
            _check_unique_identity(owners, item, key, text)
    credential_keys = {"token", "certificate"} & set(item.keys())
    if name == ANONYMOUS and credential_keys:
        item.report_error(min(credential_keys), f"the caller {ANONYMOUS} cannot have credentials")
    elif name != ANONYMOUS and not credential_keys:
        item.report_error("token", f"missing, expected {_EXPECTED_HASH}, or a certificate")
    if item.get_node("may") is None:
        item.report_error("may", "missing, expected a list of permissions, such as `flows: read`")
    expiry = _parse_expiry(item)
    if name == ANONYMOUS and expiry.text:
        item.report_error(
            "until", f"the caller {ANONYMOUS} cannot expire; remove it from the file when its access should end"
        )
    permissions = item.get_values(
        "may", "a permission", parse_permission, min_count=0, max_count=constants.PERMISSIONS_PER_CALLER_MAX
    )
    _check_service_names(owners, item, permissions)
    return AccessFileEntry(name, hashes, names, permissions, expiry.at_s, expiry.text)


def _check_service_names(owners: _Owners, item: ConfigSection, permissions: Iterable[GrantedPermission]) -> None:
    """Reports two long names that have the same abbreviation, because a permission for either would cover both."""
    for permission in permissions:
        if permission.service not in ("", permission.scope):
            other = owners.setdefault(("service", permission.service), permission.scope)
            if other != permission.scope:
                text = f"the services {other} and {permission.scope} are both stored as {permission.service}"
                item.report_error("may", f"{text}; rename one of them")


def _require_pattern_match(pattern: re.Pattern[str], text: str) -> str:
    """Returns `text` if it fully matches the pattern. Raises ValueError otherwise."""
    if not pattern.fullmatch(text):
        raise ValueError
    return text


def _parse_expiry(item: ConfigSection) -> _PermissionExpiry:
    """Parses the `until` key, which sets when a caller's permissions expire. A date expires at the end of that day in
    UTC, and a time without a time zone is UTC."""
    expected = "a date (2027-06-30) or a timestamp (2027-06-30T12:00:00Z)"
    text = item.get_string("until", expected)
    if text is None:
        return _PermissionExpiry()
    try:
        expires_at = datetime.fromisoformat(text)
    except ValueError:
        item.report_error("until", f"expected {expected}, got {quote_value(text)}")
        return _PermissionExpiry()
    if expires_at.tzinfo is None:
        expires_at = expires_at.replace(tzinfo=UTC)
    if _DATE.fullmatch(text):
        expires_at += timedelta(days=1)
    return _PermissionExpiry(text, expires_at.timestamp())
