"""Looks up a key's usage of a rate limit, and builds the error for a limit or key that has no counter.

The cluster stores counters under a hash of the limit and the key. It knows a limit's name and size only while that
limit is rejecting requests. Otherwise they come from the agent's rules, if they are available on this host."""

from collections.abc import Iterator, Sequence
from difflib import get_close_matches
from pathlib import Path
from shlex import join
from typing import Any, NamedTuple

from rocinante.errors import NotFound
from rocinante.ratelimit import get_window_end_ms, get_window_id, redact
from rocinante.ratelimit.counter_encoding import format_descriptor, parse_descriptors
lazy from rocinante.agents.ratelimit.config import load_rules
lazy from rocinante.client import Client


class _MatchedRateLimitRule(NamedTuple):
    window_s: int
    limit: int
    key: str
    """The key under which the agent counts requests. With `share_threshold`, it contains the pattern."""


def fetch_usage(client: Client, name: str, key: str, files: Sequence[Path]) -> list[dict[str, Any]]:
    """Returns a JSON document with a key's rate limit usage in each current time window. `files` are the rate limit
    agent's rule files. Raises NotFound or ConfigError."""
    rule = _find_rate_limit_rule(name, key, files)
    used = {entry.window_s: entry.used for entry in client.limits.usage(name, rule.key if rule else key)}
    rejected = [entry for entry in client.limits.limited() if entry.name == name]
    limits = {entry.window_s: entry.limit for entry in rejected}
    if rule is not None:
        limits[rule.window_s] = rule.limit
        used.setdefault(rule.window_s, 0)
    for entry in rejected:
        if entry.key == key:  # callers can set a different limit for each key
            limits[entry.window_s] = entry.limit
            used.setdefault(entry.window_s, 0)
    if not used:
        raise build_no_usage_error(client, "get", name, key)
    now_ms = client.limits.now_ms()
    return [
        {
            "name": name,
            "key": redact(name, key)[1],
            "window_s": window_s,
            "used": units,
            "limit": limits.get(window_s),
            "left": max(0, limits[window_s] - units) if window_s in limits else None,
            "resets_ms": get_window_end_ms(get_window_id(window_s, now_ms)) - now_ms,
        }
        for window_s, units in sorted(used.items())
    ]


def _find_rate_limit_rule(name: str, key: str, files: Sequence[Path]) -> _MatchedRateLimitRule | None:
    if not files:
        return None
    rules = load_rules(files)
    for domain, entries in parse_descriptors(name, key):
        if (match := rules.find_match(domain, entries)) is not None and not match.limit.is_unlimited:
            counter_key = format_descriptor(match.counter_key).decode(errors="replace")
            return _MatchedRateLimitRule(match.limit.unit.length_s, match.limit.requests, counter_key)
    return None


def build_no_usage_error(client: Client, command: str, name: str, key: str) -> NotFound:
    """Returns the NotFound error for a key that has no rate limit counter. The message suggests a similar limit name
    and key that have a counter."""
    rejected = {(entry.name, entry.key) for entry in client.limits.limited()}
    names = sorted({known for known, _ in rejected})
    message = f"no usage recorded for {redact(name, key)[1]!r} under limit {name!r}"
    for other_name, other_key in _suggest_corrections(name, key, names):
        if (other_name, other_key) in rejected or client.limits.usage(other_name, other_key):
            message = message if other_name == name else f"unknown limit {name!r}"
            suggestion = join(["rocinante", "limit", command, other_name, redact(other_name, other_key)[1]])
            return NotFound(f"{message}; did you mean `{suggestion}`?")
    if name in names:
        return NotFound(message)
    active = f"; limits currently rejecting requests: {', '.join(names)}" if names else ""
    return NotFound(f"{message}: the limit is unknown, or the key has not used it in this window{active}")


def _suggest_corrections(name: str, key: str, known_names: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Yields (limit, key) pairs that the user may have meant. For example, the agent's limit `shop.user` has keys such
    as `user=ann`."""
    domain, _, _ = name.rpartition(".")
    entry_key, is_entry, _ = key.partition("=")
    derived = [f"{domain or name}.{entry_key}"] if is_entry else []
    for candidate in dict.fromkeys([name, *get_close_matches(name, known_names), *derived]):
        if candidate != name:
            yield candidate, key
        if "." in candidate:
            yield candidate, f"{candidate.rpartition('.')[2]}={key}"
