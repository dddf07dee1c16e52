"""Tests the parsing of the access file and its error messages."""

from __future__ import annotations

from pathlib import Path

import pytest

from rocinante.errors import ConfigError
from rocinante.net.tokens import Tokens
from rocinante.server.auth.access_file import read_callers
from rocinante.server.auth.permissions import Kind, Right, parse_right
from rocinante.server.auth.policy import UNKNOWN_TOKEN, Policy, hash_of
from tests.support.policy_stores import NEW, OLD

HASH = hash_of(OLD)


def read(tmp_path: Path, text: str) -> Policy:
    path = tmp_path / "access.yaml"
    path.write_text(text)
    path.chmod(0o640)
    return Policy(Tokens(anonymous=False), read_callers(path))


def test_what_it_says(tmp_path: Path) -> None:
    policy = read(
        tmp_path,
        f"""\
callers:
  - name: balancer
    token: [{HASH}, {hash_of(NEW).upper()}]
    certificate: lb.example.net
    may: [flows: write, "keys: read /config/*", link dc2]
  - name: scraper
    certificate: [a.example.net, b.example.net]
    may: metrics
    until: 2999-01-01
  - {{name: anonymous, may: ["flows: read zone 7"]}}
""",
    )
    rights = (Right(Kind.FLOWS, True), Right(Kind.KEYS, part="/config/"), Right(Kind.LINK, part="dc2"))
    for token in (OLD, NEW):
        assert (policy.holder(token).name, policy.holder(token).rights) == ("balancer", rights)
    assert policy.holder("", ["x", "lb.example.net"]).rights == rights
    assert policy.holder("no-such-token-at-all", ["b.example.net"]).name == "scraper"
    assert policy.holder("").rights == (Right(Kind.FLOWS, zone=7),)
    assert policy.holder("no-such-token-at-all").refusal == UNKNOWN_TOKEN
    assert OLD not in policy.described


@pytest.mark.parametrize(
    "text",
    ["admin", "peer", "link: dc2", "metrics", "flows: read", "flows: write zone 7", "keys: read", "keys: write /a b/"],
)
def test_a_right_is_written_as_it_is_read(text: str) -> None:
    assert str(parse_right(text)) == text


def test_a_right_as_people_write_it() -> None:
    for text in ("keys:write /a:b", "keys write /a:b", " Keys : Write /a:b* "):
        assert str(parse_right(text)) == "keys: write /a:b"


MISTAKES = [
    # file content, expected error
    ("", "1: callers: expected a mapping"),
    ("callers: 1", "1: callers: expected a list of 0 to"),
    ("others: []", "1: others: unknown key"),
    (f"callers: [{{name: a, token: {HASH}}}]", "1: callers[0].may: missing, expected a list of permissions"),
    ("callers: [{name: a, may: admin}]", "1: callers[0].token: missing, expected a token hash"),
    (f"callers: [{{name: a, token: {OLD}, may: admin}}]", "1: callers[0].token: expected a token hash"),
    (f"callers: [{{name: a b, token: {HASH}, may: admin}}]", "1: callers[0].name: 'a b' is not a name consisting of"),
    (f"callers: [{{name: a, token: {HASH}, may: root}}]", "1: callers[0].may: expected admin, peer, link: DATACENTER"),
    (f"callers: [{{name: a, token: {HASH}, may: [peer, 'flows: all']}}]", "callers[0].may[1]: expected flows: read or"),
    (f"callers: [{{name: a, token: {HASH}, may: 'flows: read zone 65536'}}]", "a number up to 65535, got 'flows: read"),
    (f"callers: [{{name: a, token: {HASH}, may: peer, until: soon}}]", "callers[0].until: expected a date (2027-06-30)"),
    (
        f"callers:\n- {{name: a, token: {HASH}, may: peer}}\n- {{name: b, token: {HASH}, may: peer}}",
        "3: callers[1].token: is already used by callers[0]",
    ),
    ("callers: [{name: anonymous, may: metrics, until: 2999-01-01}]", "until: the caller anonymous cannot expire"),
    (f"callers: [{{name: anonymous, token: {HASH}, may: peer}}]", "token: the caller anonymous cannot have credentials"),
]


@pytest.mark.parametrize(("text", "problem"), MISTAKES, ids=[problem for _, problem in MISTAKES])
def test_a_mistake_is_said_with_line_and_key_and_without_the_token(text: str, problem: str, tmp_path: Path) -> None:
    with pytest.raises(ConfigError) as refused:
        read(tmp_path, text)
    assert problem in str(refused.value)
    assert OLD not in str(refused.value)
    assert HASH not in str(refused.value)


def test_who_may_write_the_file_may_do_all(tmp_path: Path) -> None:
    path = tmp_path / "access.yaml"
    path.write_text("callers: []")
    path.chmod(0o646)
    with pytest.raises(ConfigError, match="is world-writable; run chmod o-w"):
        read_callers(path)


def test_rights_that_have_ended(tmp_path: Path) -> None:
    policy = read(tmp_path, f"callers: [{{name: a, token: {HASH}, may: admin, until: 2020-02-29}}]")
    assert policy.holder(OLD).refusal == "access for a expired: it was valid until 2020-02-29"
    assert not policy.knows(OLD)


@pytest.mark.parametrize(
    ("before", "after", "fewer"),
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
def test_who_may_do_less_than_before(before: str, after: str, fewer: bool, tmp_path: Path) -> None:
    policies = [read(tmp_path, f"callers: [{{name: a, token: {HASH}, may: '{may}'}}]") for may in (before, after)]
    assert policies[1].lets_in_fewer_than(policies[0]) == fewer
    nobody = read(tmp_path, "callers: []")
    assert nobody.lets_in_fewer_than(policies[0])
    assert not policies[0].lets_in_fewer_than(nobody)
