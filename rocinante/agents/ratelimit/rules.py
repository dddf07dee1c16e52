"""Rate limit rules and the matching of requests against them.

A request has a domain and descriptors, each a list of key-value pairs. The rules of a domain form a tree whose first
level matches the first pair, and so on. At each level, an exact value takes precedence over a wildcard pattern, and a
pattern over a rule without a value. A limit applies only to descriptors with exactly as many pairs as its depth. This
is the behavior of envoyproxy/ratelimit, whose file format the rules use."""

from collections.abc import Container, Iterator, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Final, NamedTuple

from rocinante.agents.ratelimit import constants
from rocinante.ratelimit import compute_key_digest
from rocinante.ratelimit.redaction import is_secret, make_placeholder

DescriptorEntry = tuple[bytes, bytes]
"""One key-value pair of a request descriptor."""


class TimeUnit(IntEnum):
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
        return _UNIT_LENGTHS_S[self]


_DAY_S: Final = 86_400
_UNIT_LENGTHS_S: Final = {
    TimeUnit.SECOND: 1,
    TimeUnit.MINUTE: 60,
    TimeUnit.HOUR: 3_600,
    TimeUnit.DAY: _DAY_S,
    TimeUnit.WEEK: 7 * _DAY_S,
    TimeUnit.MONTH: 30 * _DAY_S,
    TimeUnit.YEAR: 365 * _DAY_S,
}


@dataclass(frozen=True, slots=True)
class LimitDefinition:
    """A `rate_limit` block of a limit file."""

    requests: int
    unit: TimeUnit = TimeUnit.SECOND
    is_unlimited: bool = False
    is_shadow: bool = False
    """Whether requests over the limit are recorded as such but still allowed."""
    is_quota: bool = False
    """Whether the limit is a quota. A request with several quotas is rejected only if all of them are exhausted."""
    name: str = ""
    replaces: tuple[str, ...] = ()
    """Names of the limits that are ignored for a request if this one applies."""
    has_detailed_metric: bool = False
    """Whether each descriptor value has its own metrics."""


@dataclass(slots=True)
class RuleNode:
    """Node of the rule tree: a descriptor from a limit file, together with its nested descriptors."""

    limit: LimitDefinition | None = None
    value_to_metric: bool = False
    """Whether metrics are broken down by the request's value (`value_to_metric` in the limit file)."""
    shares_threshold: bool = False
    """Whether all values that match the pattern share one counter (`share_threshold` in the limit file)."""
    exact_children: dict[DescriptorEntry, RuleNode] = field(default_factory=dict)
    pattern_children: dict[bytes, dict[bytes, ValuePattern]] = field(default_factory=dict)
    """Maps a key and a wildcard value to its pattern, in file order."""
    any_value_children: dict[bytes, RuleNode] = field(default_factory=dict)

    def add_child(self, key: bytes, value: bytes, node: RuleNode) -> bool:
        """Adds a nested descriptor. Returns False if one with the same key and value already exists."""
        if b"*" in value:
            pattern_children = self.pattern_children.setdefault(key, {})
            return pattern_children.setdefault(value, ValuePattern(value, tuple(value.split(b"*")), node)).node is node
        if value:
            return self.exact_children.setdefault((key, value), node) is node
        return self.any_value_children.setdefault(key, node) is node

    def iter_children(self) -> Iterator[tuple[bytes, bytes, RuleNode]]:
        """Yields the key, value and node of each nested descriptor. The nodes may be freed during the iteration."""
        for (key, value), node in list(self.exact_children.items()):
            yield key, value, node
        for key, pattern_children in list(self.pattern_children.items()):
            for value, pattern in list(pattern_children.items()):
                yield key, value, pattern.node
        for key, node in list(self.any_value_children.items()):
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
        first, *middle_parts, last = self.parts
        offset, end = len(first), len(value) - len(last)
        if end < offset or not (value.startswith(first) and value.endswith(last)):
            return False
        for part in middle_parts:
            offset = value.find(part, offset, end)
            if offset < 0:
                return False
            offset += len(part)
        return True


class RuleMatch(NamedTuple):
    """The limit that applies to a request descriptor, with its rule name and counter key."""

    limit: LimitDefinition
    rule: str
    """Rule name used for display and in metrics, such as `message_type_marketing.to_number`."""
    counter_key: tuple[DescriptorEntry, ...]
    """Key of the counter: the request's keys and values, with the pattern in place of values that share a limit."""


_NAME_DIGEST_BYTES: Final = 6
_NO_PATTERNS: Final[dict[bytes, ValuePattern]] = {}

DomainRoot = RuleNode
"""Root of a domain's rule tree, which is a node without a limit."""


class RuleDescriptor(NamedTuple):
    """A descriptor from a limit file, with its position in the rule tree."""

    depth: int
    """Nesting level of the descriptor, where 1 is the top level of the domain."""
    domain: bytes
    key: bytes
    value: bytes
    node: RuleNode
    names: tuple[bytes, ...]
    """Components of the rule name, one per level."""
    has_per_value_metrics: bool
    """Whether the rule's metrics are broken down by values that are known only from requests."""

    @property
    def rule(self) -> str:
        """Name of the rule, as in `RuleMatch.rule`, or only its prefix if `has_per_value_metrics` is set."""
        return decode_for_display(b".".join(self.names))


class LimitRules:
    """The rate limit rule trees of all domains."""

    def __init__(self, domains: dict[bytes, DomainRoot]) -> None:
        self.domains = domains
        self.count = sum(descriptor.node.limit is not None for descriptor in self.iter_descriptors())
        """Total number of limits."""

    def iter_descriptors(self) -> Iterator[RuleDescriptor]:
        """Yields all descriptors in depth-first order, parents before their children."""
        for domain, node in self.domains.items():
            yield from _walk_descriptors(domain, node, (), is_variable=False, is_value_in_metrics=False)

    def free_incrementally(self) -> Iterator[None]:
        """Frees the rules incrementally, yielding after each small step. Call it only when no thread is reading
        them."""
        stack, self.domains = list(self.domains.values()), {}
        while stack:
            node = stack.pop()
            yield
            for children in (node.exact_children, node.any_value_children):
                while children:
                    stack.append(children.popitem()[1])
                    yield
            for pattern_children in node.pattern_children.values():
                while pattern_children:
                    stack.append(pattern_children.popitem()[1].node)
                    yield

    def find_match(
        self, domain: bytes, entries: Sequence[DescriptorEntry], secret_keys: Container[bytes] = ()
    ) -> RuleMatch | None:
        """Returns the limit that matches a request descriptor, or None if none applies. `secret_keys` are the keys
        whose values are known to be secret."""
        node = self.domains.get(domain)
        names: list[bytes] = []
        counter_key: list[DescriptorEntry] = []
        for key, value in entries:
            if node is None:
                return None
            node, name_part, counted_value = _match_descriptor_entry(node, key, value, secret_keys)
            names.append(name_part)
            counter_key.append((key, counted_value))
        if node is None or node.limit is None:
            return None
        if node.limit.has_detailed_metric:
            names = [
                _format_rule_name_part(key, value, secret_keys)
                if counted_value == value
                else _format_wildcard_name_part(key, counted_value)
                for (key, value), (_, counted_value) in zip(entries, counter_key, strict=True)
            ]
        return RuleMatch(node.limit, decode_for_display(b".".join(names)), tuple(counter_key))


def decode_for_display(value: bytes) -> str:
    """Decodes a name or key for display, truncated to `DISPLAY_BYTES_MAX` bytes."""
    return value[: constants.DISPLAY_BYTES_MAX].decode(errors="backslashreplace")


def _match_descriptor_entry(
    node: RuleNode, key: bytes, value: bytes, secret_keys: Container[bytes]
) -> tuple[RuleNode | None, bytes, bytes]:
    """Matches one key-value pair against a node's children. Returns the child, its part of the rule name, and the value
    to count."""
    if (child := node.exact_children.get((key, value))) is not None:
        return child, _format_rule_name_part(key, value, secret_keys), value
    for pattern in node.pattern_children.get(key, _NO_PATTERNS).values():
        if pattern.matches(value):
            counted_value = pattern.value if pattern.node.shares_threshold else value
            if pattern.node.value_to_metric and not pattern.node.shares_threshold:
                return pattern.node, _format_rule_name_part(key, value, secret_keys), counted_value
            return pattern.node, _format_wildcard_name_part(key, pattern.value), counted_value
    child = node.any_value_children.get(key)
    return (
        child,
        _format_rule_name_part(key, value if child is not None and child.value_to_metric else b"", secret_keys),
        value,
    )


def _format_rule_name_part(key: bytes, value: bytes, secret_keys: Container[bytes] = ()) -> bytes:
    """Formats one level of a rule name. Secret values are replaced with a short hash, because rule names appear in
    metrics."""
    if value and (key in secret_keys or is_secret(key, value)):
        value = make_placeholder(compute_key_digest(key, value)[:_NAME_DIGEST_BYTES]).encode()
    return b"%b_%b" % (key, value) if value else key


def _format_wildcard_name_part(key: bytes, pattern: bytes) -> bytes:
    return b"%b_%b" % (key, pattern)


def _walk_descriptors(
    domain: bytes, parent: RuleNode, names: tuple[bytes, ...], *, is_variable: bool, is_value_in_metrics: bool
) -> Iterator[RuleDescriptor]:
    """Yields the descriptors below `parent` recursively.

    `is_variable` means that an ancestor matches several values that are counted separately. `is_value_in_metrics` means
    that metrics are broken down by such a value."""
    for key, value, node in parent.iter_children():
        child_names = (
            *names,
            _format_wildcard_name_part(key, value) if b"*" in value else _format_rule_name_part(key, value),
        )
        matches_many = not node.shares_threshold and (not value or b"*" in value)
        is_child_variable = is_variable or matches_many
        is_child_value_in_metrics = is_value_in_metrics or (matches_many and node.value_to_metric)
        has_per_value_metrics = is_child_value_in_metrics or (
            is_child_variable and node.limit is not None and node.limit.has_detailed_metric
        )
        yield RuleDescriptor(len(child_names), domain, key, value, node, child_names, has_per_value_metrics)
        yield from _walk_descriptors(
            domain, node, child_names, is_variable=is_child_variable, is_value_in_metrics=is_child_value_in_metrics
        )
