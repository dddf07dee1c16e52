"""Tests of limit files in envoyproxy/ratelimit format: descriptor matching, error messages and change detection."""

import errno
import os
import re
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante.agents.ratelimit.config import list_limit_files, load_rules
from rocinante.agents.ratelimit.rules import LimitDefinition, LimitRules, RuleMatch, RuleNode, TimeUnit, ValuePattern
from rocinante.errors import ConfigError
from tests.integration.agents.ratelimit.sample_rules import SHOP_RULES


@pytest.fixture
def rules(tmp_path: Path) -> LimitRules:
    (tmp_path / "shop.yaml").write_text(SHOP_RULES)
    (tmp_path / "more.yml").write_text(
        "domain: shop\ndescriptors: [{key: x, rate_limit: {unit: day, requests_per_unit: 5}}]"
    )
    (tmp_path / "empty.yaml").write_text("domain: empty")
    (tmp_path / ".hidden.yaml").write_text("%")
    return load_rules([tmp_path])


def find_match(rules: LimitRules, *entries: str, domain: bytes = b"shop") -> RuleMatch | None:
    return rules.find_match(
        domain, [(key.encode(), value.encode()) for key, _, value in (e.partition("=") for e in entries)]
    )


def test_most_specific_limit_applies(rules: LimitRules) -> None:
    assert set(rules.domains) == {b"shop", b"empty"}
    assert rules.count == 8
    for entries, rule, requests, unit in (
        (["user=bob"], "user", 100, TimeUnit.MINUTE),
        (["user=ann"], "user_ann", 7, TimeUnit.HOUR),
        (["route=/api/7"], "route_/api/7", 2, TimeUnit.WEEK),
        (["route=/api/v1/x/pay", "method=GET"], "route_/api/*/pay.method_GET", 1, TimeUnit.SECOND),
        (["phone=5"], "phone_5", 3, TimeUnit.MONTH),
        (["code=404"], "code_404", 4, TimeUnit.YEAR),
        (["x=1"], "x", 5, TimeUnit.DAY),
    ):
        match = find_match(rules, *entries)
        assert match is not None, entries
        assert (match.rule, match.limit.requests, match.limit.unit) == (rule, requests, unit)
    for entries in (["user=ann", "x=1"], ["nobody=1"], ["open=1"], ["route=/api/v1/pay"], ["code=405"], []):
        assert find_match(rules, *entries) is None, "a limit applies only to descriptors of the same depth"
    assert find_match(rules, "user=ann", domain=b"other") is None


def test_wildcard_values_share_counter_only_with_share_threshold(rules: LimitRules) -> None:
    shared = [find_match(rules, f"route=/api/{version}/pay", "method=GET") for version in (1, 2)]
    assert shared[0] == shared[1]
    separate = [find_match(rules, f"route=/api/{version}") for version in (1, 2)]
    assert separate[0] is not None
    assert separate[1] is not None
    assert separate[0].counter_key != separate[1].counter_key
    assert separate[0].limit.is_shadow
    free = find_match(rules, "free=1")
    assert free is not None
    assert free.limit == LimitDefinition(0, is_unlimited=True, replaces=("anns",))


def test_loader_accepts_yaml_with_explicit_go_zero_values(tmp_path: Path) -> None:
    path = tmp_path / "limits.yaml"
    path.write_text("""\
domain: shop
descriptors:
  - key: user
    value: ""
    rate_limit: {requests_per_unit: 10_000, unit: minute, unlimited: false, name: "", replaces: []}
    descriptors: []
  - key: staff
    rate_limit: {requests_per_unit: 0, unit: "", unlimited: true, name: "", replaces: []}
---
""")
    limits = [descriptor.node.limit for descriptor in load_rules([path]).iter_descriptors()]
    assert limits == [LimitDefinition(10_000, TimeUnit.MINUTE), LimitDefinition(0, is_unlimited=True)]


def test_loader_accepts_common_yaml_idioms(tmp_path: Path) -> None:
    path = tmp_path / "limits.yaml"
    text = r"""
    domain: shop
    descriptors:
      - key: user
        value:
        shadow_mode:
        descriptors:
        rate_limit: &few {unit: minute, requests_per_unit: 5, name: few}
      - key: code
        value: 404
        rate_limit:
          <<: *few
          requests_per_unit: 6
          name:
      - key: flag
        value: yes
        rate_limit: {<<: [{unit: day}, *few]}
      - {"key": "smile", "value": "\U0001F600", "rate_limit": *few}
      - key: open
        rate_limit:
      - key: free
        rate_limit: {unlimited: true, requests_per_unit: 0}
      - key: model
        quota_mode: true
        rate_limit: *few
        metadata: {any: [thing, 1.5]}
    """
    path.write_bytes(b"\xef\xbb\xbf" + text.replace("\n", "\r\n").encode())
    rules = load_rules([path])
    base_limit = LimitDefinition(5, TimeUnit.MINUTE, name="few")
    for entry, limit in (
        ("user=ann", base_limit),
        ("code=404", LimitDefinition(6, TimeUnit.MINUTE)),
        ("flag=yes", LimitDefinition(5, TimeUnit.DAY, name="few")),
        ("smile=😀", base_limit),
        ("free=1", LimitDefinition(0, is_unlimited=True)),
        ("model=1", LimitDefinition(5, TimeUnit.MINUTE, is_quota=True, name="few")),
    ):
        match = find_match(rules, entry)
        assert match is not None, entry
        assert match.limit == limit
    assert find_match(rules, "open=1") is None
    path.write_text("domain: shop\ndescriptors:")
    assert load_rules([path]).count == 0


@given(st.text("ab*", max_size=8), st.text("ab", max_size=12))
def test_wildcard_matches_any_substring(pattern: str, value: str) -> None:
    parts = tuple(part.encode() for part in pattern.split("*"))
    if len(parts) > 1:
        expected = re.fullmatch(pattern.replace("*", ".*"), value) is not None
        assert ValuePattern(pattern.encode(), parts, RuleNode()).matches(value.encode()) == expected


def test_wildcard_matching_avoids_catastrophic_backtracking() -> None:
    """Clients control the path. A regular expression would take hours to reject this one."""
    parts = (b"/", b"/a/", b"/a/", b"/a/", b"/end")
    assert not ValuePattern(b"*".join(parts), parts, RuleNode()).matches(b"/" + b"/a/" * 20_000)


@pytest.mark.parametrize(
    ("text", "problems"),
    [
        ("", ["1: expected a mapping with domain and descriptors, got an empty file"]),
        ("- x", ["1: expected a mapping with domain and descriptors, got a list"]),
        ("domain: a\ndescriptors:\n\t- x", ["3: invalid YAML: "]),
        ("descriptors: []", ["1: domain: missing, expected the name of a domain"]),
        ("domain: a\ndescriptor: []", ["2: descriptor: unknown key (did you mean descriptors?)"]),
        (
            "domain: a\ndescriptors:\n  - value: x\n  - key: b\n    rate_limit: {unit: minutes, requests_per_unit: -1}",
            [
                "3: descriptors[0].key: missing, expected the descriptor's key",
                "5: descriptors[1].rate_limit.unit: expected one of second, minute, hour, day, week, month, year, got"
                " 'minutes' (did you mean minute?)",
                "5: descriptors[1].rate_limit.requests_per_unit: expected a number from 0 to 4294967295, got -1",
            ],
        ),
        (
            "domain: a\ndescriptors:\n  - key: b\n    value: c\n    share_threshold: true\n  - key: b\n    value: c",
            [
                "5: descriptors[0].share_threshold: requires a value that contains *, got 'c'",
                "6: descriptors[1].key: duplicate descriptor 'b' with the value 'c'",
            ],
        ),
        (
            "domain: a\ndescriptors:\n  - key: b\n    rate_limit: {unlimited: true, unit: day}",
            ["4: descriptors[0].rate_limit.unit: cannot be combined with unlimited"],
        ),
        (
            "domain: a\ndescriptors:\n  - key: b\n"
            "    rate_limit: {unit: day, requests_per_unit: 1, name: n, replaces: [{name: n}]}",
            ["4: descriptors[0].rate_limit.replaces[0].name: limit 'n' cannot replace itself"],
        ),
        ("domain: a\ndescriptors:\n  - {key: b, <<: c}", ["3: descriptors[0].<<: unknown key"]),
        ("domain: a\ndescriptors:\n  - {key: b, ? [c] : }", ["3: descriptors[0]: a key must be a string"]),
        (
            'domain: a\ndescriptors:\n  - {key: "\\ud83d"}',
            ["3: invalid YAML: while parsing a quoted scalar, found invalid"],
        ),
        ("domain: a\ndescriptors: &all\n  - key: b\n    descriptors: *all", ["3: ", "nested deeper than 16 levels"]),
    ],
)
def test_config_error_names_line_and_key(text: str, problems: list[str], tmp_path: Path) -> None:
    path = tmp_path / "limits.yaml"
    path.write_text(text)
    with pytest.raises(ConfigError) as error:
        load_rules([path])
    messages = "\n".join(error.value.problems)
    for problem in problems:
        assert problem in messages
    assert messages.startswith(f"{path}:")


def test_missing_files_raise_config_error(tmp_path: Path) -> None:
    long_path = tmp_path / ("x" * 300)
    assert list_limit_files([long_path])
    for path, problem in (
        (tmp_path / "none.yaml", "No such file"),
        (tmp_path, "no *.yaml files found"),
        (long_path, "File name too long"),
    ):
        with pytest.raises(ConfigError, match=problem.replace("*", r"\*")):
            load_rules([path])


def test_unreadable_directory_raises_config_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def raise_permission_error(path: Path) -> None:
        raise PermissionError(errno.EACCES, "Permission denied", str(path))

    (tmp_path / "shop.yaml").write_text(SHOP_RULES)
    before = list_limit_files([tmp_path])
    monkeypatch.setattr(os, "scandir", raise_permission_error)
    assert list_limit_files([tmp_path]) != before, "a running agent must notice the change"
    with pytest.raises(ConfigError, match="cannot be read: Permission denied"):
        load_rules([tmp_path])


def test_directories_load_recursively_through_symlinks(tmp_path: Path) -> None:
    """A Kubernetes volume exposes `payments/limits.yaml` of a ConfigMap through a symlink to a directory."""
    text = "domain: %s\ndescriptors: [{key: user, rate_limit: {unit: day, requests_per_unit: 3}}]"
    link_target = tmp_path / "..2026" / "payments"
    link_target.mkdir(parents=True)
    (link_target / "limits.yaml").write_text(text % "payments")
    (tmp_path / "payments").symlink_to("..2026/payments")
    (tmp_path / "teams" / "a" / "b").mkdir(parents=True)
    (tmp_path / "teams" / "a" / "b" / "limits.yml").write_text(text % "b")
    (tmp_path / "teams" / "round").symlink_to(tmp_path)
    before = list_limit_files([tmp_path])
    assert set(load_rules([tmp_path]).domains) == {b"payments", b"b"}
    (tmp_path / "teams" / "c").mkdir()
    (tmp_path / "teams" / "c" / "limits.yaml").write_text(text % "c")
    assert list_limit_files([tmp_path]) != before
