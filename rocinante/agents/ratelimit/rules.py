"""Rate limit rules and the matching of requests against them.

A request has a domain and descriptors, each a list of key-value pairs. The rules of a domain form a tree whose first
level matches the first pair, and so on. At each level, an exact value takes precedence over a wildcard pattern, and a
pattern over a rule without a value. A limit applies only to descriptors with exactly as many pairs as its depth. This
is the behavior of envoyproxy/ratelimit, whose file format the rules use."""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final, NamedTuple

from rocinante.agents.ratelimit import bounds
from rocinante.ratelimit import digest_of
from rocinante.ratelimit.redaction import is_secret, placeholder

Entry = tuple[bytes, bytes]
"""One key-value pair of a request descriptor."""


class Unit(IntEnum):
    """Time unit of a rate limit, numbered as in Envoy's protocol."""

    SECOND = 1
    MINUTE = 2
    HOUR = 3
    DAY = 4
    MONTH = 5
    YEAR = 6
    WEEK = 7

    @property
    def length_s(self) -> int:
        return _LENGTHS_S[self]


_DAY_S: Final = 86_400
_LENGTHS_S: Final = {
    Unit.SECOND: 1,
    Unit.MINUTE: 60,
    Unit.HOUR: 3_600,
    Unit.DAY: _DAY_S,
    Unit.WEEK: 7 * _DAY_S,
    Unit.MONTH: 30 * _DAY_S,
    Unit.YEAR: 365 * _DAY_S,
}


@dataclass(frozen=True, slots=True)
class Limit:
    """A `rate_limit` block of a limit file."""

    requests: int
    unit: Unit = Unit.SECOND
    is_unlimited: bool = False
    is_shadow: bool = False
    """Whether requests over the limit are recorded as such but still allowed."""
    is_quota: bool = False
    """Whether the limit is a quota. A request with several quotas is rejected only if all of them are exhausted."""
    name: str = ""
    replaces: tuple[str, ...] = ()
    """Names of the limits that are ignored for a request if this one applies."""
    is_detailed: bool = False
    """Whether each descriptor value has its own metrics."""


@dataclass(slots=True)
class RuleNode:
    """Node of the rule tree: a descriptor from a limit file, together with its nested descriptors."""

    limit: Limit | None = None
    shows_value: bool = False
    """Whether metrics are broken down by the request's value (`value_to_metric` in the limit file)."""
    shares: bool = False
    """Whether all values that match the pattern share one counter (`share_threshold` in the limit file)."""
    exact: dict[Entry, RuleNode] = field(default_factory=dict)
    patterns: dict[bytes, dict[bytes, ValuePattern]] = field(default_factory=dict)
    """Maps a key and a wildcard value to its pattern, in file order."""
    any_value: dict[bytes, RuleNode] = field(default_factory=dict)

    def put(self, key: bytes, value: bytes, node: RuleNode) -> bool:
        """Adds a nested descriptor. Returns False if one with the same key and value already exists."""
        if b"*" in value:
            patterns = self.patterns.setdefault(key, {})
            return patterns.setdefault(value, ValuePattern(value, tuple(value.split(b"*")), node)).node is node
        if value:
            return self.exact.setdefault((key, value), node) is node
        return self.any_value.setdefault(key, node) is node

    def below(self) -> Iterator[tuple[bytes, bytes, RuleNode]]:
        """Yields the key, value and node of each nested descriptor. The nodes may be freed during the iteration."""
        for (key, value), node in list(self.exact.items()):
            yield key, value, node
        for key, patterns in list(self.patterns.items()):
            for value, pattern in list(patterns.items()):
                yield key, value, pattern.node
        for key, node in list(self.any_value.items()):
            yield key, b"", node


class ValuePattern(NamedTuple):
    """A descriptor value with `*` wildcards, each of which matches any string."""

    value: bytes
    parts: tuple[bytes, ...]
    """Literal parts before, between and after the wildcards."""
    node: RuleNode

    def matches(self, value: bytes) -> bool:
        """Returns whether a value matches the pattern. Runs in time linear in the value's length, because clients
        choose the values."""
        first, *between, last = self.parts
        at, stop = len(first), len(value) - len(last)
        if stop < at or not (value.startswith(first) and value.endswith(last)):
            return False
        for part in between:
            at = value.find(part, at, stop)
            if at < 0:
                return False
            at += len(part)
        return True


class Match(NamedTuple):
    """The limit that applies to a request descriptor, with its rule name and counter key."""

    limit: Limit
    rule: str
    """Rule name used for display and in metrics, such as `message_type_marketing.to_number`."""
    counted: tuple[Entry, ...]
    """Key of the counter: the request's keys and values, with the pattern in place of values that share a limit."""


_NAME_DIGEST_BYTES: Final = 6
_NO_PATTERNS: Final[dict[bytes, ValuePattern]] = {}

Domain = RuleNode
"""Root of a domain's rule tree, which is a node without a limit."""


class Descriptor(NamedTuple):
    """A descriptor from a limit file, with its position in the rule tree."""

    depth: int
    """Nesting level of the descriptor, where 1 is the top level of the domain."""
    domain: bytes
    key: bytes
    value: bytes
    node: RuleNode
    names: tuple[bytes, ...]
    """Components of the rule name, one per level."""
    is_divided: bool
    """Whether the rule's metrics are broken down by values that are known only from requests."""

    @property
    def rule(self) -> str:
        """Name of the rule, as in `RuleMatch.rule`, or only its prefix if `has_per_value_metrics` is set."""
        return text_of(b".".join(self.names))


class LimitRules:
    """The rate limit rule trees of all domains."""

    def __init__(self, domains: dict[bytes, Domain]) -> None:
        self.domains = domains
        self.count = sum(each.node.limit is not None for each in self.descriptors())
        """Total number of limits."""

    def descriptors(self) -> Iterator[Descriptor]:
        """Yields all descriptors in depth-first order, parents before their children."""
        for domain, node in self.domains.items():
            yield from _descriptors(domain, node, (), is_open=False, shows_open=False)

    def freed(self) -> Iterator[None]:
        """Frees the rules incrementally, yielding after each small step. Call it only when no thread is reading
        them."""
        waiting, self.domains = list(self.domains.values()), {}
        while waiting:
            node = waiting.pop()
            yield
            for below in (node.exact, node.any_value):
                while below:
                    waiting.append(below.popitem()[1])
                    yield
            for patterns in node.patterns.values():
                while patterns:
                    waiting.append(patterns.popitem()[1].node)
                    yield

    def find(self, domain: bytes, entries: Sequence[Entry], secret_keys: Container[bytes] = ()) -> Match | None:
        """Returns the limit that matches a request descriptor, or None if none applies. `secret_keys` are the keys
        whose values are known to be secret."""
        node = self.domains.get(domain)
        names: list[bytes] = []
        counted: list[Entry] = []
        for key, value in entries:
            if node is None:
                return None
            node, shown, meant = _step(node, key, value, secret_keys)
            names.append(shown)
            counted.append((key, meant))
        if node is None or node.limit is None:
            return None
        if node.limit.is_detailed:
            names = [
                _named(key, value, secret_keys) if meant == value else _named_pattern(key, meant)
                for (key, value), (_, meant) in zip(entries, counted, strict=True)
            ]
        return Match(node.limit, text_of(b".".join(names)), tuple(counted))


def text_of(value: bytes) -> str:
    """Decodes a name or key for display, truncated to `DISPLAY_BYTES_MAX` bytes."""
    return value[: bounds.TEXT_BYTES_MAX].decode(errors="backslashreplace")


def _step(
    node: RuleNode, key: bytes, value: bytes, secret_keys: Container[bytes]
) -> tuple[RuleNode | None, bytes, bytes]:
    """Matches one key-value pair against a node's children. Returns the child, its part of the rule name, and the value
    to count."""
    if (found := node.exact.get((key, value))) is not None:
        return found, _named(key, value, secret_keys), value
    for pattern in node.patterns.get(key, _NO_PATTERNS).values():
        if pattern.matches(value):
            meant = pattern.value if pattern.node.shares else value
            if pattern.node.shows_value and not pattern.node.shares:
                return pattern.node, _named(key, value, secret_keys), meant
            return pattern.node, _named_pattern(key, pattern.value), meant
    found = node.any_value.get(key)
    return found, _named(key, value if found is not None and found.shows_value else b"", secret_keys), value


def _named(key: bytes, value: bytes, secret_keys: Container[bytes] = ()) -> bytes:
    """Formats one level of a rule name. Secret values are replaced with a short hash, because rule names appear in
    metrics."""
    if value and (key in secret_keys or is_secret(key, value)):
        value = placeholder(digest_of(key, value)[:_NAME_DIGEST_BYTES]).encode()
    return b"%b_%b" % (key, value) if value else key


def _named_pattern(key: bytes, pattern: bytes) -> bytes:
    return b"%b_%b" % (key, pattern)


def _descriptors(
    domain: bytes, above: RuleNode, names: tuple[bytes, ...], *, is_open: bool, shows_open: bool
) -> Iterator[Descriptor]:
    """Yields the descriptors below `parent` recursively.

    `is_variable` means that an ancestor matches several values that are counted separately. `is_value_in_metrics` means
    that metrics are broken down by such a value."""
    for key, value, node in above.below():
        named = (*names, _named_pattern(key, value) if b"*" in value else _named(key, value))
        opens = not node.shares and (not value or b"*" in value)
        is_open_here, shows_here = is_open or opens, shows_open or (opens and node.shows_value)
        is_divided = shows_here or (is_open_here and node.limit is not None and node.limit.is_detailed)
        yield Descriptor(len(named), domain, key, value, node, named, is_divided)
        yield from _descriptors(domain, node, named, is_open=is_open_here, shows_open=shows_here)
