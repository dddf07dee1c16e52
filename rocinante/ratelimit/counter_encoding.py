"""Definitions and entry encoding of the stick tables in which processes publish their rate limit counts.

These are ordinary stick tables, so every node stores them, replicates them to other datacenters, and removes expired
entries.

    rocinante/limits    key: u32 window length in seconds | u32 window number since 1970 | digest | identity
                        gpc0: units allowed       gpc1: how many times the key had been cleared at that point
    rocinante/limited   key: digest | identity    recently rejected keys, for display (`rejected_keys.py`)

The *digest* is a hash of a limit's name and a key of any length. The *identity* is a random ID that each process
generates at startup. No two processes therefore write the same entry, and the counts of an exited process remain until
their window ends. An entry with the identity `CLEAR_MARKER_IDENTITY` has no units, and tells all processes that the key
was cleared.

`rocinante limit list` displays a key as a limit name and a key string, which `find_digests_for_text` converts back to
digests. A client application chooses both. The agent for Envoy and nginx derives them from a request's descriptor
entries: for `user=ann` in the domain `shop`, it displays `shop.user` and `user=ann`, and counts under the name
`shop/user` and the key `ann`."""

from collections.abc import Iterator, Sequence
from hashlib import blake2b
from itertools import islice, product
from typing import Final

from rocinante.ratelimit import constants
from rocinante.ratelimit.redaction import extract_placeholder_digests
from rocinante.stick_tables import TYPES, Column, KeyType, StickTable, read_varint, varint

WINDOW_ID_BYTES: Final = 8
DIGEST_BYTES: Final = 16
IDENTITY_BYTES: Final = 8
_IDENTITY_OFFSET: Final = WINDOW_ID_BYTES + DIGEST_BYTES
ENTRY_KEY_BYTES: Final = _IDENTITY_OFFSET + IDENTITY_BYTES
CLEAR_MARKER_IDENTITY: Final = bytes(IDENTITY_BYTES)
_SIGN_BIT: Final = 1 << 63

COUNTS_TABLE: Final = StickTable(
    "rocinante/limits",
    KeyType.BINARY,
    ENTRY_KEY_BYTES,
    constants.ENTRY_TTL_MS_MAX,
    (Column(TYPES[2]), Column(TYPES[17])),
)
REJECTIONS_TABLE: Final = StickTable(
    "rocinante/limited",
    KeyType.BINARY,
    DIGEST_BYTES + IDENTITY_BYTES,
    constants.REJECTION_TTL_MS,
    (Column(TYPES[19]), Column(TYPES[23], items=5)),
)


def compute_key_digest(name: bytes, key: bytes) -> bytes:
    """Returns the hash of a limit's name and a key. The name is length-prefixed, so different pairs never have the same
    hash input."""
    return blake2b(b"%d:%b%b" % (len(name), name, key), digest_size=DIGEST_BYTES).digest()


def get_window_id(length_s: int, now_ms: int) -> int:
    """Returns the ID of the window of this length that contains the given time."""
    return length_s << 32 | now_ms // 1000 // length_s


def get_window_end_ms(window: int) -> int:
    """Returns the end of a window as Unix time in milliseconds."""
    return (window >> 32) * ((window & 0xFFFF_FFFF) + 1) * 1000


def make_entry_key(window: int, digest: bytes, identity: bytes) -> bytes:
    """Returns the stick table key of one process's counter entry. `window` is an ID from `get_window_id`."""
    return window.to_bytes(WINDOW_ID_BYTES) + digest + identity


def split_entry_key(key: bytes) -> tuple[int, bytes, bytes]:
    """Splits the key of a rate limit counter entry into its time window, key hash and the ID of the publishing
    process."""
    return int.from_bytes(key[:WINDOW_ID_BYTES]), key[WINDOW_ID_BYTES:_IDENTITY_OFFSET], key[_IDENTITY_OFFSET:]


def encode_count(count: int, clears: int) -> bytes:
    """Encodes the data of a counter entry. `count` is negative if this process has refunded units that another process
    counted."""
    return varint(count % (2 * _SIGN_BIT)) + varint(clears)


def make_clear_entry(window: int, digest: bytes, clears: int, now_ms: int) -> tuple[bytes, bytes, int]:
    """Returns the key, data and TTL of a marker entry that resets a key's count in all processes. `clears` is the
    number of earlier clears."""
    ttl_ms = min(get_window_end_ms(window) + constants.WINDOW_RETENTION_MS - now_ms, constants.ENTRY_TTL_MS_MAX)
    return make_entry_key(window, digest, CLEAR_MARKER_IDENTITY), encode_count(0, clears + 1), max(0, ttl_ms)


def decode_count(data: bytes) -> tuple[int, int]:
    """Decodes a rate limit counter entry's data into its count and the number of times the key was reset. Raises
    StickError."""
    if len(data) == 2:  # fast path for two one-byte numbers
        return data[0], data[1]
    count, offset = read_varint(data, 0)
    return (count ^ _SIGN_BIT) - _SIGN_BIT, read_varint(data, offset)[0]


DescriptorEntry = tuple[bytes, bytes]
"""One key-value entry of a rate limit request's descriptor."""
_PARSES_MAX: Final = 256
"""Maximum number of candidate parses tried when splitting a key string into descriptor entries. Parsing is ambiguous,
because a value may contain text that looks like more entries."""


def compute_descriptor_digest(domain: bytes, entries: Sequence[DescriptorEntry]) -> bytes:
    """Returns the hash that identifies the counter of an Envoy rate limit request with these descriptor entries. An
    application can share that counter with `client.limits.take("shop/user", "ann", …)`."""
    name = b"/".join([domain, *(key for key, _ in entries)])
    values = [value for _, value in entries]
    return compute_key_digest(name, values[0] if len(values) == 1 else b"".join(b"%d:%b" % (len(v), v) for v in values))


def format_descriptor(entries: Sequence[DescriptorEntry]) -> bytes:
    """Formats the entries of an Envoy rate limit descriptor for display, for example `route=/cart, user=ann`."""
    return b", ".join([b"%b=%b" % entry for entry in entries])


def find_digests_for_text(name: str, key: str) -> set[bytes]:
    """Returns the counter hashes that a limit name and key, as displayed to operators, may refer to.

    There can be several, because the name does not show where its domain ends. None of them matches if the text was
    truncated or contained invalid UTF-8."""
    digests = {compute_key_digest(name.encode(errors="replace"), key.encode(errors="replace"))}
    if _is_name_or_key_too_long(name, key):
        return digests
    return (
        digests
        | extract_placeholder_digests(key)
        | {compute_descriptor_digest(*descriptor) for descriptor in parse_descriptors(name, key)}
    )


def _is_name_or_key_too_long(name: str, key: str) -> bool:
    return len(name) > constants.DISPLAY_CHARACTERS_MAX or len(key) > constants.CLEAR_KEY_CHARACTERS_MAX


def parse_descriptors(name: str, key: str) -> Iterator[tuple[bytes, list[DescriptorEntry]]]:
    """Parses a displayed limit name and key, and yields the domain and descriptor entries of each Envoy rate limit
    request that they may represent."""
    if _is_name_or_key_too_long(name, key):
        return
    limit_name, text = name.encode(errors="replace"), key.encode(errors="replace")
    for entries in islice(_iter_entry_parses(text), _PARSES_MAX if len(key) <= constants.DISPLAY_CHARACTERS_MAX else 1):
        first_key = entries[0][0]
        offset = limit_name.find(b"." + first_key)
        while offset >= 0:
            yield limit_name[:offset], entries
            offset = limit_name.find(b"." + first_key, offset + 1)


def _iter_entry_parses(text: bytes) -> Iterator[list[DescriptorEntry]]:
    """Yields the possible parses of a string from `format_descriptor` into descriptor entries, most likely first."""
    first, *parts = text.split(b", ")
    for boundaries in product(*((True, False) if b"=" in part else (False,) for part in parts)):
        texts = [first]
        for part, starts_entry in zip(parts, boundaries, strict=True):
            if starts_entry:
                texts.append(part)
            else:
                texts[-1] += b", " + part
        yield [(key, value) for key, _, value in (entry_text.partition(b"=") for entry_text in texts)]
