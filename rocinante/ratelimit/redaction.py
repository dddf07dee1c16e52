"""Keeps credentials out of the texts that describe a limit's key.

Counts are stored under a digest, so only the texts for people can reveal a key: those of rejected keys, and the labels
of metrics. In them a secret is replaced by a *placeholder*, `hidden:` and the digest of its count. All front ends thus
show the same text for a key, and `limit clear` accepts that text.

A value is a secret by its name (`authorization`, `api_key`), or if it looks like a credential. Writers redact
before they publish. Readers redact again, because processes up to version 0.4.0 publish keys in clear."""

from __future__ import annotations

import re
from collections.abc import Container, Sequence
from functools import lru_cache
from ipaddress import ip_address
from itertools import islice
from typing import Final

from rocinante.ratelimit import bounds

_HIDDEN: Final = "hidden"
_PLACEHOLDER: Final = re.compile(rf"{_HIDDEN}:([0-9a-f]{{32}})")
_SECRET_WORDS: Final = (
    rb"(?:authorization|cookie|token|secret|passw(?:or)?d|sess(?:ion)?|jwt|bearer|credentials?|signature"
    rb"|(?:api|access|app|auth|client|license|private|secret|session|subscription)[-_]?key|(?<![a-z])(?:auth|sid))"
    rb"(?:[-_]?(?:id|header|value))?"
)
_SECRET_NAME: Final = re.compile(_SECRET_WORDS + rb"$|^cookie", re.IGNORECASE)
_CREDENTIAL: Final = re.compile(rb"^(?i:bearer|basic|digest|negotiate|token|apikey) +\S|\beyJ[\w-]{8}")
"""An authentication scheme of HTTP, or a JWT."""
_SECRET_PARAMETER: Final = re.compile(_SECRET_WORDS + rb"=.", re.IGNORECASE)
"""A secret among cookies or in a query string."""
_UUID: Final = re.compile(rb"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}", re.IGNORECASE)
_LONG_WORD: Final = re.compile(rb"[\w+/-]{20,}")
_CLASS_CHANGE: Final = re.compile(rb"[a-z](?=[A-Z0-9])|[A-Z](?=[0-9])|[0-9](?=[A-Za-z])")
_RANDOM_CHANGES_MIN: Final = 5
"""A long word with this many changes between digits, lower case and upper case is taken for a random token."""


@lru_cache(1_024)
def _is_secret_name(name: bytes) -> bool:
    return _SECRET_NAME.search(name) is not None


def is_secret_name(name: bytes) -> bool:
    """Returns whether a header, a descriptor key or a limit with this name holds credentials."""
    return _is_secret_name(name[-bounds.TEXT_CHARACTERS_MAX :])


def is_secret(name: bytes, value: bytes) -> bool:
    """Returns whether a value must not be displayed. UUIDs usually identify users, so only their name hides them."""
    value = value[: bounds.SCANNED_BYTES_MAX]
    if is_secret_name(name):
        return bool(value) and not _is_address(value)
    if _CREDENTIAL.search(value) or (b"=" in value and _SECRET_PARAMETER.search(value)):
        return True
    if value.startswith(b"/"):  # a path, in which a slash separates words; in base64 it does not
        value = value.replace(b"/", b" ")
    return any(map(_is_random, _LONG_WORD.findall(_UUID.sub(b" ", value))))


def _is_random(word: bytes) -> bool:
    return len(list(islice(_CLASS_CHANGE.finditer(word), _RANDOM_CHANGES_MIN))) == _RANDOM_CHANGES_MIN


def _is_address(value: bytes) -> bool:
    try:
        ip_address(value.decode())
    except ValueError:
        return False
    return True


def placeholder(digest: bytes) -> str:
    """Returns the text that is displayed instead of a secret."""
    return f"{_HIDDEN}:{digest.hex()}" if digest else _HIDDEN


def placeholder_digests(key: str) -> set[bytes]:
    """Returns the digests of the placeholders in a key's text."""
    return {bytes.fromhex(found) for found in _PLACEHOLDER.findall(key)}


def redact_entries(
    entries: Sequence[tuple[bytes, bytes]], digest: bytes, secret_keys: Container[bytes] = ()
) -> list[tuple[bytes, bytes]]:
    """Replaces the secret values of a descriptor that is counted under `digest`. `secret_keys`: keys whose values are
    known to be secret."""
    return [
        (key, placeholder(digest).encode() if key in secret_keys or is_secret(key, value) else value)
        for key, value in entries
    ]


def redact(name: str, key: str, digest: bytes = b"") -> tuple[str, str]:
    """Returns the texts of a limit's name and key without secrets. A value may contain commas, so everything after the
    start of a secret is dropped. Without `digest` the result only serves messages."""
    hidden = placeholder(digest)
    if _is_redacted(key, digest):
        return name, key
    parts = key.split(", ")
    if "=" not in parts[0] or f".{parts[0].partition('=')[0]}" not in name:  # a key of `client.limits.take`
        return name, hidden if is_secret(_encoded(name), _encoded(key)) else key
    for index, part in enumerate(parts):
        entry_key, _, value = part.partition("=")
        if is_secret(b"", _encoded(entry_key)):
            return name, ", ".join([*parts[:index], hidden])
        if is_secret(_encoded(entry_key), _encoded(value)):
            # With `detailed_metric` the name of the limit contains the value, too.
            before, found, _ = name.partition(f".{entry_key}_{value[:8]}")
            shown = f"{before}.{entry_key}_{_HIDDEN}" if found else name
            return shown, ", ".join([*parts[:index], f"{entry_key}={hidden}"])
    return name, key


def _is_redacted(key: str, digest: bytes) -> bool:
    """Whether the key contains its own placeholder. A client cannot forge it: the digest depends on the key."""
    if not digest:
        return _PLACEHOLDER.search(key) is not None
    return placeholder(digest) in key


def _encoded(text: str) -> bytes:
    return text.encode(errors="replace")
