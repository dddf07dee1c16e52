"""The stick tables in which processes publish their counts, and the bytes of their entries. These are ordinary stick
tables, so every node stores them, copies them to other datacenters, and removes expired entries.

    rocinante/limits    key: u32 length of the window in s | u32 its number since 1970 | digest | identity
                        gpc0: units let through   gpc1: the number of clears of the key at that time
    rocinante/limited   key: digest | identity    recently rejected keys, for people (`rejections.py`)

The *digest* is a hash of a limit's name and a key of any length. The *identity* is a random number that each process
draws at its start. So no two processes write the same entry, and the counts of an earlier process remain until their
window ends. An entry with the identity NOBODY has no units. It reports to all processes that the key was cleared.

`rocinante limit list` shows a key by the limit's name and a text, which `digests_of_text` turns back into digests. A
program chooses both. The agent for Envoy and nginx derives them from the entries of a request. For `user=ann` in the
domain `shop` it shows `shop.user` and `user=ann`, and counts under the name `shop/user` and the key `ann`."""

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
    """Returns the hash of a limit's name and a key. The name's length is part of the input, so different pairs have
    different inputs."""
    return blake2b(b"%d:%b%b" % (len(name), name, key), digest_size=DIGEST_BYTES).digest()


def window_at(length_s: int, now_ms: int) -> int:
    """Returns the window of this length that contains this time."""
    return length_s << 32 | now_ms // 1000 // length_s


def ends_ms(window: int) -> int:
    """Returns the end of a window, in unix ms."""
    return (window >> 32) * ((window & 0xFFFF_FFFF) + 1) * 1000


def entry_key(window: int, digest: bytes, identity: bytes) -> bytes:
    """Returns the key of one process's entry. `window` is a result of `window_at`."""
    return window.to_bytes(HEAD_BYTES) + digest + identity


def split_key(key: bytes) -> tuple[int, bytes, bytes]:
    """Splits an entry's key into window, digest and identity."""
    return int.from_bytes(key[:HEAD_BYTES]), key[HEAD_BYTES:_IDENTITY_AT], key[_IDENTITY_AT:]


def encode_count(count: int, clears: int) -> bytes:
    """Returns the data of an entry. `count` is negative if this process has subtracted units that another process had
    counted."""
    return varint(count % (2 * _SIGN)) + varint(clears)


def clear_entry(window: int, digest: bytes, clears: int, now_ms: int) -> tuple[bytes, bytes, int]:
    """Returns key, data and lifetime of an entry that makes all processes count a key from zero. `clears` is the number
    of earlier clears."""
    left_ms = min(ends_ms(window) + bounds.KEPT_MS - now_ms, bounds.LIFE_MS_MAX)
    return entry_key(window, digest, NOBODY), encode_count(0, clears + 1), max(0, left_ms)


def read_count(data: bytes) -> tuple[int, int]:
    """Decodes the data of an entry into the arguments of `encode_count`. Raises StickError."""
    if len(data) == 2:  # two small numbers, the usual case
        return data[0], data[1]
    count, at = read_varint(data, 0)
    return (count ^ _SIGN) - _SIGN, read_varint(data, at)[0]


Entry = tuple[bytes, bytes]
"""An entry of a request's descriptor: a key and its value."""
_READINGS_MAX: Final = 256
"""The number of ways that are tried to split a key's text into entries. A value may contain text that looks like
further entries."""


def digest_of_entries(domain: bytes, entries: Sequence[Entry]) -> bytes:
    """Returns the digest under which the agent counts a request with these entries. A program uses the same count with
    `client.limits.take("shop/user", "ann", …)`."""
    name = b"/".join([domain, *(key for key, _ in entries)])
    values = [value for _, value in entries]
    return digest_of(name, values[0] if len(values) == 1 else b"".join(b"%d:%b" % (len(v), v) for v in values))


def text_of_entries(entries: Sequence[Entry]) -> bytes:
    """Returns the entries as a text for people: `route=/cart, user=ann`."""
    return b", ".join([b"%b=%b" % entry for entry in entries])


def digests_of_text(name: str, key: str) -> set[bytes]:
    """Returns the digests that this name and key can mean. There can be several, because a name does not show where its
    domain ends. For a text that was shortened, or had bytes that are not UTF-8, there is none."""
    found = {digest_of(name.encode(errors="replace"), key.encode(errors="replace"))}
    if _is_too_long(name, key):
        return found
    return found | placeholder_digests(key) | {digest_of_entries(*each) for each in descriptors_of_text(name, key)}


def _is_too_long(name: str, key: str) -> bool:
    return len(name) > bounds.TEXT_CHARACTERS_MAX or len(key) > bounds.CLEARED_CHARACTERS_MAX


def descriptors_of_text(name: str, key: str) -> Iterator[tuple[bytes, list[Entry]]]:
    """Yields the domain and the entries of each request that the agent may show with this name and key."""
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
    """Yields the possible entries behind a text of `text_of_entries`, the most likely ones first."""
    first, *parts = text.split(b", ")
    for begins in product(*((True, False) if b"=" in part else (False,) for part in parts)):
        texts = [first]
        for part, begins_entry in zip(parts, begins, strict=True):
            if begins_entry:
                texts.append(part)
            else:
                texts[-1] += b", " + part
        yield [(key, value) for key, _, value in (each.partition(b"=") for each in texts)]
