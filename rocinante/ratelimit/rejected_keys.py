"""Tracks keys that a rate limit recently rejected, with the limit and the rejecting process. Processes publish them in
a separate stick table for display to operators."""

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

from rocinante.ratelimit import constants
from rocinante.ratelimit.counter_encoding import DIGEST_BYTES, REJECTIONS_TABLE, get_window_end_ms
from rocinante.ratelimit.redaction import redact
from rocinante.stick_tables import StickError, decode_data, encode_data

_RATE_SCALE: Final = 1_000
_RETAINED_LENGTH: Final = 4 * (constants.DISPLAY_CHARACTERS_MAX + 1)
"""Number of bytes or characters retained from a key, whose length the client controls. This is more than is
displayed."""


class Limited(NamedTuple):
    """A key that had requests rejected by a rate limit in the last few seconds."""

    name: str
    """The limit's name."""
    key: str
    """The limited key, with secrets redacted."""
    limit: int
    """Units allowed per window."""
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
class _KeyRejections:
    """The units that this process has rejected for one key in one rate limit window, and their publication state."""

    name: str | bytes
    key: str | bytes
    limit: int
    window: int
    units: int = 0
    published_units: int = 0
    """The value of `units` at the last call of `collect_entries`."""
    needs_retry: bool = False
    """Whether the last publication failed and must be retried."""
    was_retried: bool = False
    display_texts: tuple[str, str] | None = None
    """The redacted limit name and key, as published."""


class RejectionTracker:
    """Tracks the requests that one process has rejected, by window and key. `front_end` is the display name of the
    process.

    Any thread may call `record_rejection`. Only one thread may call `collect_entries`."""

    def __init__(self, identity: bytes, front_end: str) -> None:
        self._identity, self.front_end = identity, front_end
        self._rejections: dict[tuple[int, bytes], _KeyRejections] = {}
        self._last_published: list[_KeyRejections] = []
        """The rejections returned by the last call of `collect_entries`."""

    def __len__(self) -> int:
        return len(self._rejections)

    def record_rejection(
        self, window: int, digest: bytes, name: str | bytes, key: str | bytes, limit: int, units: int
    ) -> bool:
        """Records the units of a rejected request. Returns whether this is the key's first rejection in the window."""
        rejections = self._rejections.get((window, digest))
        if rejections is None:
            if len(self._rejections) >= constants.REJECTED_KEYS_MAX:
                return False
            rejections = self._rejections[window, digest] = _KeyRejections(
                name[:_RETAINED_LENGTH], key[:_RETAINED_LENGTH], limit, window
            )
        rejections.units += units
        return rejections.units == units

    def collect_entries(self, now_ms: int, elapsed_s: float) -> tuple[list[bytes], list[bytes]]:
        """Returns the stick table keys and data for the keys that were rejected since the last call, `elapsed_s`
        seconds ago. If the tracker is full, drops the keys without new rejections."""
        is_full = len(self._rejections) >= constants.REJECTED_KEYS_MAX
        updates: list[tuple[int, bytes, _KeyRejections]] = []
        for (window, digest), rejections in list(self._rejections.items()):
            needs_retry, rejections.needs_retry = rejections.needs_retry, False
            if rejections.units > rejections.published_units:
                updates.append((rejections.units - rejections.published_units, digest, rejections))
                rejections.published_units, rejections.was_retried = rejections.units, False
            elif needs_retry and get_window_end_ms(window) > now_ms:
                updates.append((0, digest, rejections))
                rejections.was_retried = True
            elif is_full or get_window_end_ms(window) <= now_ms:
                del self._rejections[window, digest]
        updates.sort(key=lambda update: -update[0])
        updates = updates[: constants.REJECTED_KEYS_PUBLISHED_MAX]
        rows = [
            self._encode_entry(rejections, digest, units / max(elapsed_s, 0.1)) for units, digest, rejections in updates
        ]
        self._last_published = [rejections for _, _, rejections in updates]
        return [digest + self._identity for _, digest, _ in updates], rows

    def mark_publish_failed(self) -> None:
        """Records that the result of the last `collect_entries` call may not have reached the cluster, so that the next
        call returns it again. Entries are retried only once, because readers treat them as new rejections."""
        for rejections in self._last_published:
            rejections.needs_retry = not rejections.was_retried

    def _encode_entry(self, rejections: _KeyRejections, digest: bytes, per_second: float) -> bytes:
        if rejections.display_texts is None:
            name, key = redact(_decode_text(rejections.name), _decode_text(rejections.key), digest)
            rejections.display_texts = _truncate_for_display(name), _truncate_for_display(key)
        texts = [*rejections.display_texts, _truncate_for_display(self.front_end)]
        window = rejections.window
        numbers = (
            rejections.units,
            rejections.limit,
            window >> 32,
            window & 0xFFFF_FFFF,
            int(per_second * _RATE_SCALE),
        )
        gpc = tuple(min(number, constants.LIMIT_MAX) for number in numbers)
        return encode_data(REJECTIONS_TABLE, {"server_key": json.dumps(texts, ensure_ascii=False), "gpc": gpc})


def decode_rejection(data: bytes, now_ms: int, entry_key: bytes = b"") -> Limited | None:
    """Decodes the data of a rejection entry, or returns None if its format is unknown.

    `now_ms` is the cluster's time. If `entry_key` is given, secrets published by older releases are redacted."""
    try:
        values: Mapping[str, Any] = decode_data(REJECTIONS_TABLE, data)
        name, key, front_end = json.loads(values["server_key"])
        refused, limit, length_s, window_number, scaled_rate = values["gpc"]
    except StickError, ValueError, TypeError:
        return None
    if not length_s:
        return None
    window_end_ms = get_window_end_ms(length_s << 32 | window_number & 0xFFFF_FFFF)
    remaining_ms, per_second = max(0, window_end_ms - now_ms), scaled_rate / _RATE_SCALE
    name, key = redact(str(name), str(key), entry_key[:DIGEST_BYTES]) if entry_key else (str(name), str(key))
    return Limited(
        name, key, limit, length_s, window_end_ms, remaining_ms, refused, per_second, {str(front_end): refused}
    )


def find_rejected_digests(entries: Iterable[tuple[bytes, bytes]], name: str, key: str) -> set[bytes]:
    """Returns the digests of the rejected keys that are displayed with this limit name and key. `entries` holds the
    keys and data of the rejection table."""
    digests = set()
    for entry_key, data in entries:
        rejection = decode_rejection(data, 0)
        if rejection is not None and (rejection.name, rejection.key) == (name, key):
            digests.add(entry_key[:DIGEST_BYTES])
    return digests


@dataclass(slots=True)
class _RejectionTotal:
    """The rejections of one key, summed across all processes."""

    latest: Limited
    rejected_units: int = 0
    per_second: float = 0.0
    front_ends: dict[str, int] = field(default_factory=dict)


def merge_rejections(rejections: Iterable[Limited]) -> list[Limited]:
    """Sums the rate limit rejections of each key across all reporting processes. The result is sorted by rejection
    rate, highest first."""
    totals: dict[tuple[str, str, int], _RejectionTotal] = {}
    for item in rejections:
        total = totals.get((item.name, item.key, item.window_s))
        if total is None or item.ends_ms > total.latest.ends_ms:
            total = totals[item.name, item.key, item.window_s] = _RejectionTotal(item)
        elif item.ends_ms < total.latest.ends_ms:
            continue  # rejected in an earlier window
        total.rejected_units += item.refused
        total.per_second += item.per_second
        for name, units in item.front_ends.items():
            total.front_ends[name] = total.front_ends.get(name, 0) + units
    merged_keys = [
        item.latest._replace(refused=item.rejected_units, per_second=item.per_second, front_ends=item.front_ends)
        for item in totals.values()
    ]
    return sorted(merged_keys, key=lambda item: (-item.per_second, -item.refused, item.name, item.key))


def limited_to_json(limited: Limited) -> dict[str, Any]:
    """Converts a rate-limited key to its JSON representation in the REST API."""
    front_ends = [{"name": name, "refused": refused} for name, refused in sorted(limited.front_ends.items())]
    fields = {name: getattr(limited, name) for name in ("name", "key", "limit", "window_s", "resets_ms", "refused")}
    return fields | {"per_second": round(limited.per_second, 1), "front_ends": front_ends}


def _decode_text(value: str | bytes) -> str:
    return value.decode(errors="backslashreplace") if isinstance(value, bytes) else value


def _truncate_for_display(text: str) -> str:
    text = text.encode(errors="backslashreplace").decode()
    if len(text) > constants.DISPLAY_CHARACTERS_MAX:
        text = text[: constants.DISPLAY_CHARACTERS_MAX] + "…"
    return text
