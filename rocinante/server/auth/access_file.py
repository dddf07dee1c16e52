"""Reads the access file, which lists callers and their rights, and checks it for `rocinante config check`. Errors name
line and key, as for the cluster's YAML.

callers:
  - name: balancer
    token: 9f0c…                        # of `rocinante access token balancer`: a hash, never the token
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
"""The caller that has a name, token or certificate."""
_KEYS: Final = ("name", "token", "certificate", "may", "until")
_HASH: Final = re.compile(r"[0-9a-f]{64}")
_HOST: Final = re.compile(r"[^\s/]{1,253}")
_DAY: Final = re.compile(r"\d{4}-\d\d-\d\d")
_A_HASH: Final = "the hash of a token, which `rocinante access token NAME` prints"


class Access(NamedTuple):
    tokens: Tokens
    callers: tuple[Listed, ...]


def read_access(options: AuthOptions) -> Access:
    """Reads the token file, whose tokens give all rights, and the access file. Without any file, every caller is let
    in. Raises ConfigError."""
    has_callers = options.access_file != NO_FILE
    callers = read_callers(options.access_file) if has_callers else ()
    if options.token_file != NO_FILE:
        return Access(read_tokens(options.token_file), callers)
    return Access(Tokens(anonymous=not has_callers), callers)


class _End(NamedTuple):
    text: str = ""
    at_s: float = 0.0


def read_callers(path: Path) -> tuple[Listed, ...]:
    """Reads the callers. Raises ConfigError with one line for each mistake. No line quotes text that may be a token."""
    problems = Problems(str(path))
    try:
        if path.stat().st_mode & stat.S_IWOTH:
            problems.add(0, "", f"everybody on this host may write it: chmod o-w {path}")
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
    """Refuses a token, certificate or name that another caller has."""
    other = uses.setdefault((key, text), item.path)
    if other != item.path:
        item.complain(key, f"is already that of {other}, expected one of its own")


def _caller(item: Section, uses: _Uses) -> Listed:
    item.only(_KEYS)
    name = item.name("name") or ""
    if name:
        _claim(uses, item, "name", name)
    most = bounds.TOKENS_PER_CALLER_MAX
    hashes = item.several("token", _A_HASH, lambda text: _matched(_HASH, text.lower()), most=most, secret=True)
    names = item.several("certificate", "a name in a certificate", lambda text: _matched(_HOST, text), most=most)
    for key, texts in (("token", hashes), ("certificate", names)):
        for text in texts:
            _claim(uses, item, key, text)
    shows = {"token", "certificate"} & set(item.keys())
    if name == ANONYMOUS and shows:
        item.complain(min(shows), f"{ANONYMOUS} is who shows nothing")
    elif name != ANONYMOUS and not shows:
        item.complain("token", f"missing, expected {_A_HASH}, or a certificate")
    if item.value("may") is None:
        item.complain("may", "missing, expected a list of rights, such as `flows: read`")
    end = _end(item)
    if name == ANONYMOUS and end.text:
        item.complain("until", f"{ANONYMOUS} has no end: take it out of the file when the day has come")
    rights = item.several("may", "a right", parse_right, least=0, most=bounds.RIGHTS_PER_CALLER_MAX)
    return Listed(name, hashes, names, rights, end.at_s, end.text)


def _matched(pattern: re.Pattern[str], text: str) -> str:
    """Returns the text if the whole of it matches. Raises ValueError."""
    if not pattern.fullmatch(text):
        raise ValueError
    return text


def _end(item: Section) -> _End:
    """Reads when the rights end. A day ends at midnight UTC. A time without a zone is in UTC."""
    expected = "a day (2027-06-30) or a time (2027-06-30T12:00:00Z)"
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
    """Checks the files of `auth`. Returns warnings, also for nodes that ask for no credentials. Raises ConfigError if a
    node would not start on this host."""
    auth = config.auth
    found = check_token_file(path, config)
    if auth.access_file != NO_FILE:
        found += check_named_file(path, config, "accessFile", auth.access_file, read_callers)
    if found:
        return found  # a file that could not be read here cannot be checked further
    return [*_warn_open(path, config), *_warn_apart(path, config)]


def _warn_open(path: Path, config: ClusterConfig) -> list[str]:
    """Warns if other hosts can reach a node that asks for no credentials: each of them may do everything there."""
    auth = config.auth
    lets_in_everybody = auth.token_file == NO_FILE or read_tokens(auth.token_file).anonymous
    reached = [each.address for each in config.controllers if not is_loopback(each.address)]
    if not reached or not lets_in_everybody or auth.access_file != NO_FILE:
        return []
    text = f"whoever reaches {reached[0]} may do everything there: name who may, by auth.tokenFile or auth.accessFile"
    return [f"{place_of(path, 'controllers')}: {text}"]


def _warn_apart(path: Path, config: ClusterConfig) -> list[str]:
    """Warns if the nodes have no credentials for each other. They present the first token of their token file, or a
    certificate."""
    auth = config.auth
    if auth.access_file == NO_FILE or auth.token_file != NO_FILE or len(config.controllers) == 1:
        return []
    for each in read_callers(auth.access_file):
        is_peer = any(right.kind in (Kind.PEER, Kind.ADMIN) for right in each.rights)
        if is_peer and (each.certificates or each.name == ANONYMOUS):
            return []
    return [f"{place_of(path, 'auth')}: the nodes have nothing to show each other: give them a token by tokenFile"]
