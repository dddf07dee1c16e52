"""Tracks recently rejected keys, with the limit and the front end that rejected them. Processes publish them in a
separate stick table for display to operators."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from rocinante.ratelimit import bounds
from rocinante.ratelimit.entries import DIGEST_BYTES, REFUSALS, ends_ms
from rocinante.ratelimit.redaction import redact
from rocinante.sticks import StickError, decode_data, encode_data

_MILLE: Final = 1_000
_KEPT: Final = 4 * (bounds.TEXT_CHARACTERS_MAX + 1)
"""Number of bytes or characters retained from a key, whose length the client controls. This is more than is
displayed."""


class Limited(NamedTuple):
    """A key that had requests rejected by a rate limit in the last few seconds."""

    name: str
    """The limit's name."""
    key: str
    limit: int
    window_s: int
    ends_ms: int
    """End of the window, as Unix time in milliseconds on the cluster's clock."""
    resets_ms: int
    """Time remaining until the window ends."""
    refused: int
    """Number of units rejected in this window."""
    per_second: float
    """Number of units rejected per second."""
    front_ends: Mapping[str, int]
    """Maps each front end to the number of units that it rejected."""


@dataclass(slots=True)
class _Refused:
    name: str | bytes
    key: str | bytes
    limit: int
    window: int
    units: int = 0
    before: int = 0
    """The value of `units` at the last call of `collect_entries`."""
    is_lost: bool = False
    """Whether the last publication failed and must be retried."""
    was_repeated: bool = False
    texts: tuple[str, str] | None = None
    """The redacted limit name and key, as published."""


class Refusals:
    """Tracks the requests that one process has rejected, by window and key. `front_end` is the display name of the
    process.

    Any thread may call `record_rejection`. Only one thread may call `collect_entries`."""

    def __init__(self, identity: bytes, front_end: str) -> None:
        self._identity, self.front_end = identity, front_end
        self._refused: dict[tuple[int, bytes], _Refused] = {}
        self._told: list[_Refused] = []
        """The rejections returned by the last call of `collect_entries`."""

    def __len__(self) -> int:
        return len(self._refused)

    def note(self, window: int, digest: bytes, name: str | bytes, key: str | bytes, limit: int, units: int) -> bool:
        """Records the units of a rejected request. Returns whether this is the key's first rejection in the window."""
        found = self._refused.get((window, digest))
        if found is None:
            if len(self._refused) >= bounds.REFUSED_KEYS_MAX:
                return False
            found = self._refused[window, digest] = _Refused(name[:_KEPT], key[:_KEPT], limit, window)
        found.units += units
        return found.units == units

    def entries(self, now_ms: int, passed_s: float) -> tuple[list[bytes], list[bytes]]:
        """Returns the stick table keys and data for the keys that were rejected since the last call, `elapsed_s`
        seconds ago. If the tracker is full, drops the keys without new rejections."""
        is_full = len(self._refused) >= bounds.REFUSED_KEYS_MAX
        news: list[tuple[int, bytes, _Refused]] = []
        for (window, digest), refused in list(self._refused.items()):
            is_lost, refused.is_lost = refused.is_lost, False
            if refused.units > refused.before:
                news.append((refused.units - refused.before, digest, refused))
                refused.before, refused.was_repeated = refused.units, False
            elif is_lost and ends_ms(window) > now_ms:
                news.append((0, digest, refused))
                refused.was_repeated = True
            elif is_full or ends_ms(window) <= now_ms:
                del self._refused[window, digest]
        news.sort(key=lambda each: -each[0])
        news = news[: bounds.REFUSED_SHOWN_MAX]
        rows = [self._encoded(refused, digest, units / max(passed_s, 0.1)) for units, digest, refused in news]
        self._told = [refused for _, _, refused in news]
        return [digest + self._identity for _, digest, _ in news], rows

    def lost(self) -> None:
        """Records that the result of the last `collect_entries` call may not have reached the cluster, so that the next
        call returns it again. Entries are retried only once, because readers treat them as new rejections."""
        for refused in self._told:
            refused.is_lost = not refused.was_repeated

    def _encoded(self, refused: _Refused, digest: bytes, per_second: float) -> bytes:
        if refused.texts is None:
            name, key = redact(_decoded(refused.name), _decoded(refused.key), digest)
            refused.texts = _text(name), _text(key)
        texts = [*refused.texts, _text(self.front_end)]
        window = refused.window
        numbers = (refused.units, refused.limit, window >> 32, window & 0xFFFF_FFFF, int(per_second * _MILLE))
        gpc = tuple(min(number, bounds.LIMIT_MAX) for number in numbers)
        return encode_data(REFUSALS, {"server_key": json.dumps(texts, ensure_ascii=False), "gpc": gpc})


def limited_of(data: bytes, now_ms: int, entry_key: bytes = b"") -> Limited | None:
    """Decodes the data of a rejection entry, or returns None if its format is unknown.

    `now_ms` is the cluster's time. If `entry_key` is given, secrets published by older releases are redacted."""
    try:
        values: Mapping[str, Any] = decode_data(REFUSALS, data)
        name, key, front_end = json.loads(values["server_key"])
        refused, limit, length_s, number, per_mille = values["gpc"]
    except (StickError, ValueError, TypeError):
        return None
    if not length_s:
        return None
    ends = ends_ms(length_s << 32 | number & 0xFFFF_FFFF)
    left_ms, per_second = max(0, ends - now_ms), per_mille / _MILLE
    name, key = redact(str(name), str(key), entry_key[:DIGEST_BYTES]) if entry_key else (str(name), str(key))
    return Limited(name, key, limit, length_s, ends, left_ms, refused, per_second, {str(front_end): refused})


def refused_digests(entries: Iterable[tuple[bytes, bytes]], name: str, key: str) -> set[bytes]:
    """Returns the digests of the rejected keys that are displayed with this limit name and key. `entries` holds the
    keys and data of the rejection table."""
    found = set()
    for digest, data in entries:
        refused = limited_of(data, 0)
        if refused is not None and (refused.name, refused.key) == (name, key):
            found.add(digest[:DIGEST_BYTES])
    return found


@dataclass(slots=True)
class _Sum:
    one: Limited
    refused: int = 0
    per_second: float = 0.0
    front_ends: dict[str, int] = field(default_factory=dict)


def merged(found: Iterable[Limited]) -> list[Limited]:
    """Sums the rejections of each key across front ends. The result is sorted by rejection rate, highest first."""
    sums: dict[tuple[str, str, int], _Sum] = {}
    for each in found:
        known = sums.get((each.name, each.key, each.window_s))
        if known is None or each.ends_ms > known.one.ends_ms:
            known = sums[each.name, each.key, each.window_s] = _Sum(each)
        elif each.ends_ms < known.one.ends_ms:
            continue  # rejected in an earlier window
        known.refused += each.refused
        known.per_second += each.per_second
        for name, refused in each.front_ends.items():
            known.front_ends[name] = known.front_ends.get(name, 0) + refused
    made = [
        each.one._replace(refused=each.refused, per_second=each.per_second, front_ends=each.front_ends)
        for each in sums.values()
    ]
    return sorted(made, key=lambda each: (-each.per_second, -each.refused, each.name, each.key))


def limited_json(each: Limited) -> dict[str, Any]:
    """Converts a rate-limited key to its JSON representation in the REST API."""
    front_ends = [{"name": name, "refused": refused} for name, refused in sorted(each.front_ends.items())]
    shown = {name: getattr(each, name) for name in ("name", "key", "limit", "window_s", "resets_ms", "refused")}
    return shown | {"per_second": round(each.per_second, 1), "front_ends": front_ends}


def _decoded(given: str | bytes) -> str:
    return given.decode(errors="backslashreplace") if isinstance(given, bytes) else given


def _text(text: str) -> str:
    text = text.encode(errors="backslashreplace").decode()
    if len(text) > bounds.TEXT_CHARACTERS_MAX:
        text = text[: bounds.TEXT_CHARACTERS_MAX] + "…"
    return text
