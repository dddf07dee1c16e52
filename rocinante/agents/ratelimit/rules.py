"""The limits, and the selection of those that apply to a request.

A request has a domain and descriptors, which are lists of keys and values. The rules of a domain are a tree: the first
level matches the first key and value, and so on. At each level an exact value counts before a pattern, and a pattern
before a rule without a value. A limit applies only to descriptors with exactly as many keys as its depth.
envoyproxy/ratelimit, whose files these rules use, does the same.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final, NamedTuple

from rocinante.agents.ratelimit import bounds
from rocinante.ratelimit import digest_of
from rocinante.ratelimit.redaction import is_secret, placeholder

Entry = tuple[bytes, bytes]
"""An entry of a request's descriptor: a key and its value."""


class Unit(IntEnum):
    """The time units, with their numbers in Envoy's protocol."""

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
    """A `rate_limit` of a file with limits."""

    requests: int
    unit: Unit = Unit.SECOND
    is_unlimited: bool = False
    is_shadow: bool = False
    """Whether requests beyond the limit are counted as such, but pass."""
    is_quota: bool = False
    """Whether it is a quota. A request with several quotas is rejected only when all of them are used up."""
    name: str = ""
    replaces: tuple[str, ...] = ()
    """Names of limits that do not count for a request if this one applies."""
    is_detailed: bool = False
    """Whether each value has its own figures."""


@dataclass(slots=True)
class RuleNode:
    """A descriptor of a file with limits, with the descriptors below it."""

    limit: Limit | None = None
    shows_value: bool = False
    """`value_to_metric`: the figures are divided by the request's value."""
    shares: bool = False
    """`share_threshold`: all values that match the pattern count together."""
    exact: dict[Entry, RuleNode] = field(default_factory=dict)
    patterns: dict[bytes, dict[bytes, ValuePattern]] = field(default_factory=dict)
    """Key → value → pattern, in the order of the file."""
    any_value: dict[bytes, RuleNode] = field(default_factory=dict)

    def put(self, key: bytes, value: bytes, node: RuleNode) -> bool:
        """Adds a descriptor below this one. Returns False if an equal one exists."""
        if b"*" in value:
            patterns = self.patterns.setdefault(key, {})
            return patterns.setdefault(value, ValuePattern(value, tuple(value.split(b"*")), node)).node is node
        if value:
            return self.exact.setdefault((key, value), node) is node
        return self.any_value.setdefault(key, node) is node

    def below(self) -> Iterator[tuple[bytes, bytes, RuleNode]]:
        """Yields key, value and node of the descriptors below this one. They may be freed during the iteration."""
        for (key, value), node in list(self.exact.items()):
            yield key, value, node
        for key, patterns in list(self.patterns.items()):
            for value, pattern in list(patterns.items()):
                yield key, value, pattern.node
        for key, node in list(self.any_value.items()):
            yield key, b"", node


class ValuePattern(NamedTuple):
    """A value with stars, each of which matches any text."""

    value: bytes
    parts: tuple[bytes, ...]
    """The texts before, between and after the stars."""
    node: RuleNode

    def matches(self, value: bytes) -> bool:
        """Whether a value matches the pattern. Clients choose the values, so the time grows only linearly with the
        value's length."""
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
    """The limit that applies to a descriptor."""

    limit: Limit
    rule: str
    """The rule's name for people and figures: `message_type_marketing.to_number`."""
    counted: tuple[Entry, ...]
    """The key of the count: the request's keys and values, or the pattern if its values share a limit."""


_NAME_DIGEST_BYTES: Final = 6
_NO_PATTERNS: Final[dict[bytes, ValuePattern]] = {}

Domain = RuleNode
"""The rules of a domain are a node without a limit."""


class Descriptor(NamedTuple):
    """A descriptor of the file, and its place in the file."""

    depth: int
    """The level of the descriptor; 1: the top level of the domain."""
    domain: bytes
    key: bytes
    value: bytes
    node: RuleNode
    names: tuple[bytes, ...]
    """The parts of the rule's name."""
    is_divided: bool
    """Whether its figures are divided by values that only requests contain."""

    @property
    def rule(self) -> str:
        """The name of the rule, as in `Match.rule`, or its beginning if `is_divided`."""
        return text_of(b".".join(self.names))


class LimitRules:
    """The rules of all domains."""

    def __init__(self, domains: dict[bytes, Domain]) -> None:
        self.domains = domains
        self.count = sum(each.node.limit is not None for each in self.descriptors())
        """The number of limits."""

    def descriptors(self) -> Iterator[Descriptor]:
        """Yields all descriptors, each one before those below it."""
        for domain, node in self.domains.items():
            yield from _descriptors(domain, node, (), is_open=False, shows_open=False)

    def freed(self) -> Iterator[None]:
        """Frees the rules in small steps. Call it when no thread reads them."""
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
        """Returns the limit for a descriptor, or None if it has no limit. `secret_keys`: keys whose values are known to
        be secret."""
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
    """Returns the beginning of a name or a key, for people."""
    return value[: bounds.TEXT_BYTES_MAX].decode(errors="backslashreplace")


def _step(
    node: RuleNode, key: bytes, value: bytes, secret_keys: Container[bytes]
) -> tuple[RuleNode | None, bytes, bytes]:
    """Returns the node of the next level, the name of this level, and the counted value."""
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
    """Returns one level of a rule's name. A secret is replaced by a short hash, because names appear in metrics."""
    if value and (key in secret_keys or is_secret(key, value)):
        value = placeholder(digest_of(key, value)[:_NAME_DIGEST_BYTES]).encode()
    return b"%b_%b" % (key, value) if value else key


def _named_pattern(key: bytes, pattern: bytes) -> bytes:
    return b"%b_%b" % (key, pattern)


def _descriptors(
    domain: bytes, above: RuleNode, names: tuple[bytes, ...], *, is_open: bool, shows_open: bool
) -> Iterator[Descriptor]:
    """Yields the descriptors below `above`. `is_open`: a descriptor above matches several values, which are counted
    separately. `shows_open`: the figures are divided by such a value."""
    for key, value, node in above.below():
        named = (*names, _named_pattern(key, value) if b"*" in value else _named(key, value))
        opens = not node.shares and (not value or b"*" in value)
        is_open_here, shows_here = is_open or opens, shows_open or (opens and node.shows_value)
        is_divided = shows_here or (is_open_here and node.limit is not None and node.limit.is_detailed)
        yield Descriptor(len(named), domain, key, value, node, named, is_divided)
        yield from _descriptors(domain, node, named, is_open=is_open_here, shows_open=shows_here)
