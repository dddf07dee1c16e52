"""Definitions and entry encoding of the stick tables in which processes publish their rate limit counts.

These are ordinary stick tables, so every node stores them, replicates them to other datacenters, and removes expired
entries.

    rocinante/limits    key: u32 window length in seconds | u32 window number since 1970 | digest | identity
                        gpc0: units allowed       gpc1: how many times the key had been cleared at that point
    rocinante/limited   key: digest | identity    recently rejected keys, for display (`rejections.py`)

The *digest* is a hash of a limit's name and a key of any length. The *identity* is a random ID that each process
generates at startup. No two processes therefore write the same entry, and the counts of an exited process remain until
their window ends. An entry with the identity `CLEAR_MARKER_IDENTITY` has no units, and tells all processes that the key
was cleared.

`rocinante limit list` displays a key as a limit name and a key string, which `find_digests_for_text` converts back to
digests. A client application chooses both. The agent for Envoy and nginx derives them from a request's descriptor
entries: for `user=ann` in the domain `shop`, it displays `shop.user` and `user=ann`, and counts under the name
`shop/user` and the key `ann`."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from hashlib import blake2b
from itertools import islice, product
from typing import Final

from rocinante.ratelimit import bounds
from rocinante.ratelimit.redaction import placeholder_digests
from rocinante.sticks import TYPES, Column, KeyType, StickTable, read_varint, varint

HEAD_BYTES: Final = 8
DIGEST_BYTES: Final = 16
IDENTITY_BYTES: Final = 8
_IDENTITY_AT: Final = HEAD_BYTES + DIGEST_BYTES
KEY_BYTES: Final = _IDENTITY_AT + IDENTITY_BYTES
NOBODY: Final = bytes(IDENTITY_BYTES)
_SIGN: Final = 1 << 63

COUNTS: Final = StickTable(
    "rocinante/limits", KeyType.BINARY, KEY_BYTES, bounds.LIFE_MS_MAX, (Column(TYPES[2]), Column(TYPES[17]))
)
REFUSALS: Final = StickTable(
    "rocinante/limited",
    KeyType.BINARY,
    DIGEST_BYTES + IDENTITY_BYTES,
    bounds.REFUSED_MS,
    (Column(TYPES[19]), Column(TYPES[23], items=5)),
)


def digest_of(name: bytes, key: bytes) -> bytes:
    """Returns the hash of a limit's name and a key. The name is length-prefixed, so different pairs never have the same
    hash input."""
    return blake2b(b"%d:%b%b" % (len(name), name, key), digest_size=DIGEST_BYTES).digest()


def window_at(length_s: int, now_ms: int) -> int:
    """Returns the ID of the window of this length that contains the given time."""
    return length_s << 32 | now_ms // 1000 // length_s


def ends_ms(window: int) -> int:
    """Returns the end of a window as Unix time in milliseconds."""
    return (window >> 32) * ((window & 0xFFFF_FFFF) + 1) * 1000


def entry_key(window: int, digest: bytes, identity: bytes) -> bytes:
    """Returns the stick table key of one process's counter entry. `window` is an ID from `get_window_id`."""
    return window.to_bytes(HEAD_BYTES) + digest + identity


def split_key(key: bytes) -> tuple[int, bytes, bytes]:
    """Splits a counter entry's key into window, digest and identity."""
    return int.from_bytes(key[:HEAD_BYTES]), key[HEAD_BYTES:_IDENTITY_AT], key[_IDENTITY_AT:]


def encode_count(count: int, clears: int) -> bytes:
    """Encodes the data of a counter entry. `count` is negative if this process has refunded units that another process
    counted."""
    return varint(count % (2 * _SIGN)) + varint(clears)


def clear_entry(window: int, digest: bytes, clears: int, now_ms: int) -> tuple[bytes, bytes, int]:
    """Returns the key, data and TTL of a marker entry that resets a key's count in all processes. `clears` is the
    number of earlier clears."""
    left_ms = min(ends_ms(window) + bounds.KEPT_MS - now_ms, bounds.LIFE_MS_MAX)
    return entry_key(window, digest, NOBODY), encode_count(0, clears + 1), max(0, left_ms)


def read_count(data: bytes) -> tuple[int, int]:
    """Decodes a counter entry's data into its count and clear count. Raises StickError."""
    if len(data) == 2:  # fast path for two one-byte numbers
        return data[0], data[1]
    count, at = read_varint(data, 0)
    return (count ^ _SIGN) - _SIGN, read_varint(data, at)[0]


Entry = tuple[bytes, bytes]
"""One key-value entry of a rate limit request's descriptor."""
_READINGS_MAX: Final = 256
"""Maximum number of candidate parses tried when splitting a key string into descriptor entries. Parsing is ambiguous,
because a value may contain text that looks like more entries."""


def digest_of_entries(domain: bytes, entries: Sequence[Entry]) -> bytes:
    """Returns the digest under which the agent counts a request with these descriptor entries. An application can share
    that counter with `client.limits.take("shop/user", "ann", …)`."""
    name = b"/".join([domain, *(key for key, _ in entries)])
    values = [value for _, value in entries]
    return digest_of(name, values[0] if len(values) == 1 else b"".join(b"%d:%b" % (len(v), v) for v in values))


def text_of_entries(entries: Sequence[Entry]) -> bytes:
    """Formats descriptor entries for display, for example `route=/cart, user=ann`."""
    return b", ".join([b"%b=%b" % entry for entry in entries])


def digests_of_text(name: str, key: str) -> set[bytes]:
    """Returns the digests that a displayed limit name and key may refer to.

    There can be several, because the name does not show where its domain ends. None of them matches if the text was
    truncated or contained invalid UTF-8."""
    found = {digest_of(name.encode(errors="replace"), key.encode(errors="replace"))}
    if _is_too_long(name, key):
        return found
    return found | placeholder_digests(key) | {digest_of_entries(*each) for each in descriptors_of_text(name, key)}


def _is_too_long(name: str, key: str) -> bool:
    return len(name) > bounds.TEXT_CHARACTERS_MAX or len(key) > bounds.CLEARED_CHARACTERS_MAX


def descriptors_of_text(name: str, key: str) -> Iterator[tuple[bytes, list[Entry]]]:
    """Yields the domain and descriptor entries of each request that the agent could display with this name and key."""
    if _is_too_long(name, key):
        return
    limit, text = name.encode(errors="replace"), key.encode(errors="replace")
    for entries in islice(_entries_in(text), _READINGS_MAX if len(key) <= bounds.TEXT_CHARACTERS_MAX else 1):
        first = entries[0][0]
        at = limit.find(b"." + first)
        while at >= 0:
            yield limit[:at], entries
            at = limit.find(b"." + first, at + 1)


def _entries_in(text: bytes) -> Iterator[list[Entry]]:
    """Yields the possible parses of a string from `format_descriptor` into descriptor entries, most likely first."""
    first, *parts = text.split(b", ")
    for begins in product(*((True, False) if b"=" in part else (False,) for part in parts)):
        texts = [first]
        for part, begins_entry in zip(parts, begins, strict=True):
            if begins_entry:
                texts.append(part)
            else:
                texts[-1] += b", " + part
        yield [(key, value) for key, _, value in (each.partition(b"=") for each in texts)]
