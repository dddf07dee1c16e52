"""Tests the parsing of the access file and its error messages."""

from pathlib import Path

import pytest

from rocinante.errors import ConfigError
from rocinante.net.tokens import TokenSet
from rocinante.server.auth.access_file import read_caller_entries
from rocinante.server.auth.permissions import GrantedPermission, PermissionKind, parse_permission
from rocinante.server.auth.policy import UNKNOWN_TOKEN, AccessPolicy, hash_token
from tests.support.policy_stores import NEW_TOKEN, OLD_TOKEN

TOKEN_HASH = hash_token(OLD_TOKEN)


def load_policy(tmp_path: Path, text: str) -> AccessPolicy:
    path = tmp_path / "access.yaml"
    path.write_text(text)
    path.chmod(0o640)
    return AccessPolicy(TokenSet(anonymous=False), read_caller_entries(path))


def test_access_file_grants_permissions_to_callers(tmp_path: Path) -> None:
    policy = load_policy(
        tmp_path,
        f"""\
callers:
  - name: balancer
    token: [{TOKEN_HASH}, {hash_token(NEW_TOKEN).upper()}]
    certificate: lb.example.net
    may: [flows: write, "keys: read /config/*", link dc2]
  - name: scraper
    certificate: [a.example.net, b.example.net]
    may: metrics
    until: 2999-01-01
  - {{name: anonymous, may: ["flows: read zone 7"]}}
""",
    )
    permissions = (
        GrantedPermission(PermissionKind.FLOWS, True),
        GrantedPermission(PermissionKind.KEYS, scope="/config/"),
        GrantedPermission(PermissionKind.LINK, scope="dc2"),
    )
    for token in (OLD_TOKEN, NEW_TOKEN):
        assert (policy.authenticate(token).name, policy.authenticate(token).permissions) == ("balancer", permissions)
    assert policy.authenticate("", ["x", "lb.example.net"]).permissions == permissions
    assert policy.authenticate("no-such-token-at-all", ["b.example.net"]).name == "scraper"
    assert policy.authenticate("").permissions == (GrantedPermission(PermissionKind.FLOWS, zone=7),)
    assert policy.authenticate("no-such-token-at-all").auth_failure == UNKNOWN_TOKEN
    assert OLD_TOKEN not in policy.summary


@pytest.mark.parametrize(
    "text",
    ["admin", "peer", "link: dc2", "metrics", "flows: read", "flows: write zone 7", "keys: read", "keys: write /a b/"],
)
def test_permission_text_round_trips(text: str) -> None:
    assert str(parse_permission(text)) == text


def test_permission_parser_accepts_loose_syntax() -> None:
    for text in ("keys:write /a:b", "keys write /a:b", " Keys : Write /a:b* "):
        assert str(parse_permission(text)) == "keys: write /a:b"


@pytest.mark.parametrize("text", ["", "# - name: app\n", "callers:\n", "callers: []\n"])
def test_empty_file_has_no_callers(tmp_path, text: str) -> None:
    (path := tmp_path / "access.yaml").write_text(text)
    assert read_caller_entries(path) == ()


INVALID_FILES = [
    # file content, expected error
    ("text", "1: callers: expected a list of callers"),
    ("callers: 1", "1: callers: expected a list of 0 to"),
    ("others: []", "1: others: unknown key"),
    (f"callers: [{{name: a, token: {TOKEN_HASH}}}]", "1: callers[0].may: missing, expected a list of permissions"),
    ("callers: [{name: a, may: admin}]", "1: callers[0].token: missing, expected a token hash"),
    (f"callers: [{{name: a, token: {OLD_TOKEN}, may: admin}}]", "1: callers[0].token: expected a token hash"),
    (
        f"callers: [{{name: a b, token: {TOKEN_HASH}, may: admin}}]",
        "1: callers[0].name: 'a b' is not a name consisting of",
    ),
    (
        f"callers: [{{name: a, token: {TOKEN_HASH}, may: root}}]",
        "1: callers[0].may: expected admin, peer, link: DATACENTER",
    ),
    (
        f"callers: [{{name: a, token: {TOKEN_HASH}, may: [peer, 'flows: all']}}]",
        "callers[0].may[1]: expected flows: read or",
    ),
    (
        f"callers: [{{name: a, token: {TOKEN_HASH}, may: 'flows: read zone 65536'}}]",
        "a number up to 65535, got 'flows: read",
    ),
    (
        f"callers: [{{name: a, token: {TOKEN_HASH}, may: peer, until: soon}}]",
        "callers[0].until: expected a date (2027-06-30)",
    ),
    (
        f"callers:\n- {{name: a, token: {TOKEN_HASH}, may: peer}}\n- {{name: b, token: {TOKEN_HASH}, may: peer}}",
        "3: callers[1].token: is already used by callers[0]",
    ),
    ("callers: [{name: anonymous, may: metrics, until: 2999-01-01}]", "until: the caller anonymous cannot expire"),
    (
        f"callers: [{{name: anonymous, token: {TOKEN_HASH}, may: peer}}]",
        "token: the caller anonymous cannot have credentials",
    ),
]


@pytest.mark.parametrize(("text", "problem"), INVALID_FILES, ids=[problem for _, problem in INVALID_FILES])
def test_config_error_locates_problem_without_leaking_token(text: str, problem: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as caught:
        load_policy(tmp_path, text)
    assert problem in str(caught.value)
    assert OLD_TOKEN not in str(caught.value)
    assert TOKEN_HASH not in str(caught.value)


def test_world_writable_access_file_is_rejected(tmp_path: Path) -> None:
    path = tmp_path / "access.yaml"
    path.write_text("callers: []")
    path.chmod(0o646)
    with pytest.raises(ConfigError, match="is world-writable; run chmod o-w"):
        read_caller_entries(path)


def test_expired_caller_is_rejected(tmp_path: Path) -> None:
    policy = load_policy(tmp_path, f"callers: [{{name: a, token: {TOKEN_HASH}, may: admin, until: 2020-02-29}}]")
    assert policy.authenticate(OLD_TOKEN).auth_failure == "access for a expired: it was valid until 2020-02-29"
    assert not policy.is_valid_token(OLD_TOKEN)


@pytest.mark.parametrize(
    ("before", "after", "is_revoked"),
    [
        ("flows: read", "flows: write", False),
        ("flows: write", "flows: read", True),
        ("keys: read", "keys: read /a/", True),
        ("keys: read /a/", "keys: read /", False),
        ("flows: read zone 7", "flows: read", False),
        ("flows: read", "flows: read zone 7", True),
        ("flows: read", "admin", False),
        ("link: dc2", "link: dc3", True),
    ],
)
def test_policy_change_detects_revoked_access(before: str, after: str, is_revoked: bool, tmp_path: Path) -> None:
    policies = [
        load_policy(tmp_path, f"callers: [{{name: a, token: {TOKEN_HASH}, may: '{permission}'}}]")
        for permission in (before, after)
    ]
    assert policies[1].revokes_access_from(policies[0]) == is_revoked
    empty_policy = load_policy(tmp_path, "callers: []")
    assert empty_policy.revokes_access_from(policies[0])
    assert not policies[0].revokes_access_from(empty_policy)
