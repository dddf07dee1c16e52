"""Redacts credentials from the displayed names and keys of rate limits.

Counts are stored under a digest, so a key can leak only through human-readable text: the list of rejected keys, and
metric labels. There, a secret is replaced with a *placeholder*: `hidden:` followed by the digest of its counter. All
front ends therefore display the same text for a key, and `limit clear` accepts that text.

A value is a secret if its name indicates one (`authorization`, `api_key`) or if it looks like a credential. Writers
redact before publishing. Readers redact again, because entries that 0.4.0 stored have keys in plaintext."""

import re
from collections.abc import Container, Sequence
from functools import lru_cache
from ipaddress import ip_address
from itertools import islice
from typing import Final

from rocinante.ratelimit import constants

_PLACEHOLDER_PREFIX: Final = "hidden"
_PLACEHOLDER: Final = re.compile(rf"{_PLACEHOLDER_PREFIX}:([0-9a-f]{{32}})")
_SECRET_WORDS: Final = (
    rb"(?:authorization|cookie|token|secret|passw(?:or)?d|sess(?:ion)?|jwt|bearer|credentials?|signature"
    rb"|(?:api|access|app|auth|client|license|private|secret|session|subscription)[-_]?key|(?<![a-z])(?:auth|sid))"
    rb"(?:[-_]?(?:id|header|value))?"
)
_SECRET_NAME: Final = re.compile(_SECRET_WORDS + rb"$|^cookie", re.IGNORECASE)
_CREDENTIAL: Final = re.compile(rb"^(?i:bearer|basic|digest|negotiate|token|apikey) +\S|\beyJ[\w-]{8}")
"""Matches an HTTP authentication scheme or a JWT."""
_SECRET_PARAMETER: Final = re.compile(_SECRET_WORDS + rb"=.", re.IGNORECASE)
"""Matches a secret in a cookie header or a query string."""
_UUID: Final = re.compile(rb"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
_LONG_WORD: Final = re.compile(rb"[\w+/-]{20,}")
_CHARACTER_CLASS_TRANSITION: Final = re.compile(rb"[a-z](?=[A-Z0-9])|[A-Z](?=[0-9])|[0-9](?=[A-Za-z])")
_RANDOM_TRANSITIONS_MIN: Final = 5
"""A long word with at least this many transitions between digits, lowercase and uppercase letters is treated as a
random token."""


@lru_cache(1_024)
def _matches_secret_name(name: bytes) -> bool:
    return _SECRET_NAME.search(name) is not None


def is_secret_name(name: bytes) -> bool:
    """Returns whether a header, a descriptor key or a limit with this name holds credentials."""
    return _matches_secret_name(name[-constants.DISPLAY_CHARACTERS_MAX :])


def is_secret(name: bytes, value: bytes) -> bool:
    """Returns whether a value must be redacted. A UUID usually identifies a user, so it is redacted only if its name
    indicates a secret."""
    value = value[: constants.SECRET_SCAN_BYTES_MAX]
    if is_secret_name(name):
        return bool(value) and not _is_ip_address(value)
    if _CREDENTIAL.search(value) or (b"=" in value and _SECRET_PARAMETER.search(value)):
        return True
    if value.startswith(b"/"):  # slashes separate words in a path, but not in base64
        value = value.replace(b"/", b" ")
    return any(map(_looks_random, _LONG_WORD.findall(_UUID.sub(b" ", value))))


def _looks_random(word: bytes) -> bool:
    return (
        len(list(islice(_CHARACTER_CLASS_TRANSITION.finditer(word), _RANDOM_TRANSITIONS_MIN)))
        == _RANDOM_TRANSITIONS_MIN
    )


def _is_ip_address(value: bytes) -> bool:
    try:
        ip_address(value.decode())
    except ValueError:
        return False
    return True


def make_placeholder(digest: bytes) -> str:
    """Returns the placeholder that is displayed instead of a secret."""
    return f"{_PLACEHOLDER_PREFIX}:{digest.hex()}" if digest else _PLACEHOLDER_PREFIX


def extract_placeholder_digests(key: str) -> set[bytes]:
    """Returns the counter hashes contained in the placeholders that replace secrets in a displayed key."""
    return {bytes.fromhex(hex_digest) for hex_digest in _PLACEHOLDER.findall(key)}


def redact_entries(
    entries: Sequence[tuple[bytes, bytes]], digest: bytes, secret_keys: Container[bytes] = ()
) -> list[tuple[bytes, bytes]]:
    """Replaces the secret values of an Envoy rate limit descriptor with placeholders. `digest` is the hash of its
    counter, and `secret_keys` lists descriptor keys whose values are known to be secret."""
    return [
        (key, make_placeholder(digest).encode() if key in secret_keys or is_secret(key, value) else value)
        for key, value in entries
    ]


def redact(name: str, key: str, digest: bytes = b"") -> tuple[str, str]:
    """Returns a limit's name and key with secrets redacted.

    Everything after the start of a secret is dropped, because a value may contain commas. Without `digest`, the result
    is suitable only for messages."""
    replacement = make_placeholder(digest)
    if _is_redacted(key, digest):
        return name, key
    parts = key.split(", ")
    if "=" not in parts[0] or f".{parts[0].partition('=')[0]}" not in name:  # a `client.limits.take` key
        return name, replacement if is_secret(_encode_text(name), _encode_text(key)) else key
    for index, part in enumerate(parts):
        entry_key, _, value = part.partition("=")
        if is_secret(b"", _encode_text(entry_key)):
            return name, ", ".join([*parts[:index], replacement])
        if is_secret(_encode_text(entry_key), _encode_text(value)):
            # With Envoy's `detailed_metric`, the limit name also contains the value.
            name_prefix, separator, _ = name.partition(f".{entry_key}_{value[:8]}")
            redacted_name = f"{name_prefix}.{entry_key}_{_PLACEHOLDER_PREFIX}" if separator else name
            return redacted_name, ", ".join([*parts[:index], f"{entry_key}={replacement}"])
    return name, key


def _is_redacted(key: str, digest: bytes) -> bool:
    """Returns whether a key already contains its own placeholder. A client cannot forge the placeholder, because the
    digest depends on the key."""
    if not digest:
        return _PLACEHOLDER.search(key) is not None
    return make_placeholder(digest) in key


def _encode_text(text: str) -> bytes:
    return text.encode(errors="replace")
