"""Tests of parsing and formatting stick table keys as text."""

import re

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante.cli.output import escape_unprintable
from rocinante.stick_tables import KeyType, StickError, StickTable

USERS = StickTable("users", KeyType.STRING, 41, 0, ())
V6 = bytes.fromhex("20010db8000000000000000000000001")
MAPPED = bytes.fromhex("00000000000000000000ffffc0000207")


def make_table(kind: KeyType, size: int) -> StickTable:
    return StickTable("t", kind, size, 0, ())


@pytest.mark.parametrize(
    ("kind", "size", "text", "key"),
    [
        (KeyType.INT, 4, "258", b"\0\0\1\2"),
        (KeyType.IPV4, 4, "192.0.2.1", b"\xc0\0\2\1"),
        (KeyType.IPV6, 16, "2001:db8::1", V6),
        (KeyType.IPV6, 16, "::ffff:192.0.2.7", MAPPED),
        (KeyType.STRING, 33, "größe", "größe".encode()),
        (KeyType.BINARY, 2, "00ff", b"\0\xff"),
    ],
)
def test_key_text_round_trip(kind: KeyType, size: int, text: str, key: bytes) -> None:
    typed_table = make_table(kind, size)
    assert (typed_table.key(text), typed_table.key_text(key)) == (key, text)
    with pytest.raises(StickError, match="key: "):
        typed_table.key("x" * 40 + "\0")


@pytest.mark.parametrize(
    ("kind", "key", "texts"),
    [
        (
            KeyType.IPV6,
            V6,
            ["2001:DB8::1", "[2001:db8::1]", "2001:0db8:0000:0000:0000:0000:0000:0001", " 2001:db8::1 "],
        ),
        (KeyType.IPV6, MAPPED, ["192.0.2.7", "::FFFF:192.0.2.7", "::ffff:c000:207", "[::ffff:192.0.2.7]"]),
        (KeyType.IPV4, MAPPED[12:], ["::ffff:192.0.2.7", "[::ffff:c000:207]", " 192.0.2.7"]),
        (KeyType.BINARY, b"\0\xff\xab", ["00FFAB", "00 ff ab"]),
    ],
)
def test_alternative_key_notations_are_accepted(kind: KeyType, key: bytes, texts: list[str]) -> None:
    assert [make_table(kind, len(key)).keys(text) for text in texts] == [[key]] * len(texts)


@pytest.mark.parametrize(
    ("kind", "text"),
    [(KeyType.IPV4, "2001:db8::1"), (KeyType.IPV4, "192.0.2"), (KeyType.IPV6, "here"), (KeyType.INT, "-1")],
)
def test_invalid_key_text_is_rejected(kind: KeyType, text: str) -> None:
    with pytest.raises(StickError, match="expected a"):
        make_table(kind, 16 if kind is KeyType.IPV6 else 4).keys(text)


KEYS = st.one_of(
    st.binary(max_size=40),
    st.text(max_size=10).map(lambda text: text.encode(errors="replace")),
    st.lists(st.sampled_from([b"\\", b"x", b"e9", b"\xe9", b"\xc2\xa0", b"\t", b" ", b"="]), max_size=8).map(b"".join),
).filter(lambda key: 0 not in key and len(key) <= 40)


@given(KEYS)
def test_string_key_is_found_by_displayed_text(key: bytes) -> None:
    """Covers the text as it appears in JSON, on a terminal and in HAProxy."""
    text = USERS.key_text(key)
    is_plain, looks_escaped = text == key.decode(errors="replace"), re.search(rb"\\[xuUtnr]", key)
    if is_plain or not looks_escaped:  # a key with both invalid bytes and literal escape sequences is ambiguous
        assert key in USERS.keys(text)
    if is_plain and not looks_escaped:
        assert key in USERS.keys(escape_unprintable(text))


def test_haproxy_key_escapes_are_parsed() -> None:
    assert "two words=\\é\x1b".encode() in USERS.keys(r"two\ words\=\\\xC3\xA9\e")


def test_literal_key_takes_precedence_over_unescaped() -> None:
    assert USERS.key(r"C:\x86") == rb"C:\x86"
    assert USERS.keys(r"C:\x86") == [rb"C:\x86", b"C:\x86", "C:\x86".encode()]
    assert USERS.keys(r"caf\xe9") == [rb"caf\xe9", b"caf\xe9"], "é is never displayed as an escape sequence"
    assert USERS.key("caf\udce9") == b"caf\xe9"
    assert b"\\x00\x80" in USERS.keys(r"\x00\x80"), (
        "keys contain no zero bytes, so this escape sequence must be literal"
    )
    assert USERS.keys(r"\ud800\U00ffffff") == [rb"\ud800\U00ffffff"]
    full = b"\xe9" * 40
    assert USERS.keys(USERS.key_text(full)) == [full]
    with pytest.raises(StickError, match="has 160 bytes, more than 40"):
        USERS.keys("xxxx" * 40)
