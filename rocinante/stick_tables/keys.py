"""Converts stick table keys between their binary and text forms.

A string key may contain any byte except zero. Both Rocinante and HAProxy (`show table`) display invalid UTF-8 and
unprintable characters as escape sequences, and `parse_key_candidates` accepts all of these forms. A key may also
contain text that looks like an escape sequence, so `parse_key_candidates` returns every key that would be displayed as
the given text."""

import re
import sys
from enum import IntEnum
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import Final


class KeyType(IntEnum):
    """Stick table key types, with their numeric codes in the HAProxy peers protocol."""

    INT = 2
    IPV4 = 4
    IPV6 = 5
    STRING = 6
    BINARY = 7


EXPECTED_KEY_FORMATS: Final = {
    KeyType.INT: "a number from 0 to 4294967295",
    KeyType.IPV4: "an IPv4 address",
    KeyType.IPV6: "an IPv6 address, or an IPv4 address",
    KeyType.STRING: "a text",
    KeyType.BINARY: "hex digits",
}
"""Description of the expected format of each key type, for error messages."""
_IPV4_MAPPED_PREFIX: Final = bytes(10) + b"\xff\xff"
"""Prefix of an IPv4-mapped address in a table with IPv6 keys."""
_PYTHON_ESCAPE: Final = re.compile(r"\\(?:x([0-9a-f]{2})|u([0-9a-f]{4})|U([0-9a-f]{8})|([tnr]))")
"""Matches Python-style escape sequences. Any other backslash is literal."""
_HAPROXY_ESCAPE: Final = re.compile(r"\\(?:x([0-9A-F]{2})|()()([tnre\\ =]))")
_LETTER_ESCAPES: Final = {"t": "\t", "n": "\n", "r": "\r", "e": "\x1b"}


def format_stick_key(key_type: KeyType, key: bytes) -> str:
    """Formats a binary stick table key as a string for display and JSON."""
    if key_type is KeyType.INT:
        return str(int.from_bytes(key))
    if key_type is KeyType.IPV4:
        return str(IPv4Address(key))
    if key_type is KeyType.IPV6:
        return str(IPv6Address(key))
    return key.hex() if key_type is KeyType.BINARY else key.decode(errors="backslashreplace")


def parse_key_candidates(key_type: KeyType, text: str) -> list[bytes]:
    """Returns all binary keys that a string may represent, starting with its literal interpretation. Raises
    ValueError."""
    if key_type is KeyType.STRING:
        forms = [text]
        if "\\" in text:
            forms += (
                _PYTHON_ESCAPE.sub(_unescape_as_byte, text),
                _PYTHON_ESCAPE.sub(_unescape_as_character, text),
                _HAPROXY_ESCAPE.sub(_unescape_as_byte, text),
            )
        return list(dict.fromkeys([form.encode(errors="surrogateescape") for form in forms]))
    if key_type is KeyType.INT:
        return [int(text).to_bytes(4)]
    return [bytes.fromhex(text) if key_type is KeyType.BINARY else _parse_address(key_type, text.strip())]


def escape_cli_argument(text: str) -> str:
    """Converts a command-line argument to the form in which keys are displayed. Python passes invalid UTF-8 bytes as
    surrogates, which are turned into escape sequences."""
    return text.encode(errors="surrogateescape").decode(errors="backslashreplace")


def _parse_address(key_type: KeyType, text: str) -> bytes:
    address = ip_address(text[1:-1] if text.startswith("[") and text.endswith("]") else text)
    packed = address.packed
    if key_type is KeyType.IPV6:
        return packed if len(packed) == 16 else _IPV4_MAPPED_PREFIX + packed
    if len(packed) == 16 and not packed.startswith(_IPV4_MAPPED_PREFIX):
        raise ValueError(text)
    return packed[-4:]


def _unescape_as_byte(escape: re.Match[str]) -> str:
    r"""Decodes an escape sequence such as `\xe9` as a raw byte, which is not valid UTF-8 on its own."""
    code = int(escape[1] or "0", 16)
    return chr(0xDC00 + code) if code >= 0x80 else _unescape_as_character(escape)


def _unescape_as_character(escape: re.Match[str]) -> str:
    r"""Decodes an escape sequence such as `\xa0` as a Unicode code point. Leaves it unchanged if it denotes a printable
    character or zero, because the former is never escaped and the latter never occurs in a key."""
    if letter := escape[4]:
        return _LETTER_ESCAPES.get(letter, letter)
    code = int(escape[1] or escape[2] or escape[3], 16)
    is_escaped_character = 0 < code <= sys.maxunicode and not 0xD800 <= code < 0xE000 and not chr(code).isprintable()
    return chr(code) if is_escaped_character else escape[0]
