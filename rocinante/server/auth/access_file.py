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

from __future__ import annotations

import os
import re
import stat
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Final, NamedTuple, TypeAlias

import yaml

from rocinante.config import check_named_file, check_token_file
from rocinante.config.load import compose, place_of
from rocinante.config.model import NO_FILE, AuthOptions, ClusterConfig
from rocinante.config.parsers import Problems, Section, shown
from rocinante.identity import is_loopback
from rocinante.net.tokens import ANONYMOUS, Tokens, read_tokens
from rocinante.server.auth import bounds
from rocinante.server.auth.permissions import Kind, parse_right
from rocinante.server.auth.policy import Listed

_Uses: TypeAlias = dict[tuple[str, str], str]
"""Maps each name, token and certificate in the access file to the caller entry that uses it."""
_KEYS: Final = ("name", "token", "certificate", "may", "until")
_HASH: Final = re.compile(r"[0-9a-f]{64}")
_HOST: Final = re.compile(r"[^\s/]{1,253}")
_DAY: Final = re.compile(r"\d{4}-\d\d-\d\d")
_A_HASH: Final = "a token hash, as printed by `rocinante access token NAME`"


class Access(NamedTuple):
    """The contents of the token file and the access file."""
    tokens: Tokens
    callers: tuple[Listed, ...]


def read_access(options: AuthOptions) -> Access:
    """Reads the token file, whose tokens grant all permissions, and the access file. If neither is configured, every
    caller is allowed. Raises ConfigError."""
    has_callers = options.access_file != NO_FILE
    callers = read_callers(options.access_file) if has_callers else ()
    if options.token_file != NO_FILE:
        return Access(read_tokens(options.token_file), callers)
    return Access(Tokens(anonymous=not has_callers), callers)


class _End(NamedTuple):
    text: str = ""
    at_s: float = 0.0


def read_callers(path: Path) -> tuple[Listed, ...]:
    """Reads the caller entries from the access file. Raises ConfigError with one line per error. Errors never quote
    text that could be a token."""
    problems = Problems(str(path))
    try:
        if path.stat().st_mode & stat.S_IWOTH:
            problems.add(0, "", f"is world-writable; run chmod o-w {path}")
    except OSError as error:
        problems.add(0, "", f"cannot be read: {os.strerror(error.errno or 0)}")
    problems.stop_if_any()
    root = compose(path, problems)
    problems.stop_if_any()
    if not isinstance(root, yaml.MappingNode):
        problems.add(1, "callers", "expected a mapping with the key callers")
        problems.stop_if_any()
    assert root is not None
    top = Section(root, "", problems)
    top.only(("callers",))
    items = top.items("callers", minimum=0, maximum=bounds.CALLERS_MAX)
    if top.value("callers") is None:
        top.complain("callers", "missing, expected a list")
    uses: _Uses = {}
    found = [_caller(item, uses) for item in items if item.is_mapping(", ".join(_KEYS))]
    problems.stop_if_any()
    return tuple(found)


def _claim(uses: _Uses, item: Section, key: str, text: str) -> None:
    """Records that an entry uses a name, token or certificate, and reports an error if another entry already does."""
    other = uses.setdefault((key, text), item.path)
    if other != item.path:
        item.complain(key, f"is already used by {other}, expected a unique value")


def _caller(item: Section, uses: _Uses) -> Listed:
    item.only(_KEYS)
    name = item.name("name") or ""
    if name:
        _claim(uses, item, "name", name)
    most = bounds.TOKENS_PER_CALLER_MAX
    hashes = item.several("token", _A_HASH, lambda text: _matched(_HASH, text.lower()), most=most, secret=True)
    names = item.several("certificate", "a certificate name", lambda text: _matched(_HOST, text), most=most)
    for key, texts in (("token", hashes), ("certificate", names)):
        for text in texts:
            _claim(uses, item, key, text)
    shows = {"token", "certificate"} & set(item.keys())
    if name == ANONYMOUS and shows:
        item.complain(min(shows), f"the caller {ANONYMOUS} cannot have credentials")
    elif name != ANONYMOUS and not shows:
        item.complain("token", f"missing, expected {_A_HASH}, or a certificate")
    if item.value("may") is None:
        item.complain("may", "missing, expected a list of permissions, such as `flows: read`")
    end = _end(item)
    if name == ANONYMOUS and end.text:
        item.complain("until", f"the caller {ANONYMOUS} cannot expire; remove it from the file when its access should end")
    rights = item.several("may", "a permission", parse_right, least=0, most=bounds.RIGHTS_PER_CALLER_MAX)
    return Listed(name, hashes, names, rights, end.at_s, end.text)


def _matched(pattern: re.Pattern[str], text: str) -> str:
    """Returns `text` if it fully matches the pattern. Raises ValueError otherwise."""
    if not pattern.fullmatch(text):
        raise ValueError
    return text


def _end(item: Section) -> _End:
    """Parses the `until` key, which sets when a caller's permissions expire. A date expires at the end of that day in
    UTC, and a time without a time zone is UTC."""
    expected = "a date (2027-06-30) or a timestamp (2027-06-30T12:00:00Z)"
    text = item.text("until", expected)
    if text is None:
        return _End()
    try:
        at = datetime.fromisoformat(text)
    except ValueError:
        item.complain("until", f"expected {expected}, got {shown(text)}")
        return _End()
    if at.tzinfo is None:
        at = at.replace(tzinfo=UTC)
    if _DAY.fullmatch(text):
        at += timedelta(days=1)
    return _End(text, at.timestamp())


# --- checks


def check_access(path: Path, config: ClusterConfig) -> list[str]:
    """Validates the files in the `auth` section and returns warnings, including one if the nodes require no
    credentials. Raises ConfigError if a node would fail to start on this host."""
    auth = config.auth
    found = check_token_file(path, config)
    if auth.access_file != NO_FILE:
        found += check_named_file(path, config, "accessFile", auth.access_file, read_callers)
    if found:
        return found  # a file that is unreadable on this host cannot be checked further
    return [*_warn_open(path, config), *_warn_apart(path, config)]


def _warn_open(path: Path, config: ClusterConfig) -> list[str]:
    """Returns a warning if other hosts can reach a node that requires no credentials, because they would have full
    access."""
    auth = config.auth
    lets_in_everybody = auth.token_file == NO_FILE or read_tokens(auth.token_file).anonymous
    reached = [each.address for each in config.controllers if not is_loopback(each.address)]
    if not reached or not lets_in_everybody or auth.access_file != NO_FILE:
        return []
    text = f"any client that can reach {reached[0]} has full access; restrict it with auth.tokenFile or auth.accessFile"
    return [f"{place_of(path, 'controllers')}: {text}"]


def _warn_apart(path: Path, config: ClusterConfig) -> list[str]:
    """Returns a warning if the nodes have no credentials for authenticating to each other. A node presents the first
    token in its token file, or a certificate."""
    auth = config.auth
    if auth.access_file == NO_FILE or auth.token_file != NO_FILE or len(config.controllers) == 1:
        return []
    for each in read_callers(auth.access_file):
        is_peer = any(right.kind in (Kind.PEER, Kind.ADMIN) for right in each.rights)
        if is_peer and (each.certificates or each.name == ANONYMOUS):
            return []
    return [f"{place_of(path, 'auth')}: the nodes have no credentials for each other; set auth.tokenFile to give them a token"]
