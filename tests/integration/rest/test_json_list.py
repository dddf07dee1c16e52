"""Tests that `iter_json_array` agrees with `json.loads` and rejects oversized input before parsing all of it."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rocinante.errors import InvalidArgument
from rocinante.server.api.rest.http import read_list

VALUES = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.text('a"\\,[]{}é\n')
    | st.floats(allow_nan=False, allow_infinity=False),
    lambda inner: st.lists(inner) | st.dictionaries(st.text('"\\,[]{}'), inner),
    max_leaves=10,
)


def read(body: bytes, most: int = 1000) -> list[Any]:
    return list(read_list(body, most, "items"))


@settings(deadline=None)
@given(st.lists(VALUES, min_size=1, max_size=5), st.sampled_from([None, 2]), st.booleans())
def test_a_list_is_read_as_json_loads_reads_it(items: list[Any], indent: int | None, ascii_only: bool) -> None:
    assert read(json.dumps(items, indent=indent, ensure_ascii=ascii_only).encode()) == items


@settings(deadline=None)
@given(st.text('[]{},:"\\1 n').map(lambda text: f"[{text}]"))
def test_what_is_no_json_list_is_refused(text: str) -> None:
    try:
        expected = json.loads(text)
    except ValueError:
        expected = None
    if expected:
        assert read(text.encode()) == expected
    else:
        with pytest.raises(InvalidArgument, match=r"^(body|items\[\d+\]): "):
            read(text.encode())


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_encodings_that_json_may_come_in(encoding: str) -> None:
    assert read('[{"name": "é, ü"}, 2]'.encode(encoding)) == [{"name": "é, ü"}, 2]


@pytest.mark.parametrize(
    ("body", "says"),
    [
        (b"", "body: is not valid JSON: Expecting value"),
        (b"{}", "body: must be a list of items"),
        (b" [ ] ", "body: must not be an empty list"),
        (b"[1,2", "body: is not valid JSON: Expecting ',' delimiter"),
        (b'[1,\n "\xc3\xa9",\n {"a" 1}]', "body: is not valid JSON: Expecting ':' delimiter: line 3 column 7 (char 16)"),
        (b"[1,]", "body: is not valid JSON: "),
        (b"[NaN]", "body: is not valid JSON: NaN"),
        (b'["\xff"]', "body: is not valid JSON: 'utf-8' codec"),
        (b"[" * 30_000 + b"]" * 30_000, "body: is not valid JSON: nested too deeply"),
    ],
)
def test_the_refusal_says_what_is_wrong_and_where(body: bytes, says: str) -> None:
    with pytest.raises(InvalidArgument) as refusal:
        read(body)
    assert refusal.value.message.startswith(says)


def test_a_list_of_many_parts_is_read_as_a_whole() -> None:
    items = [{"number": number, "text": "é" * (number % 5000)} for number in range(400)]
    assert read(json.dumps(items, ensure_ascii=False, indent=1).encode()) == items


TOO_MUCH = {
    "empty objects": (b"[" + b"{}," * 2_796_000 + b"{}]", "body: has more than 1000 items"),
    "commas": (b"[" + b"," * 8_000_000 + b"]", "body: is not valid JSON"),
    "one element": (b'[{"mark":[' + b"0," * 4_000_000 + b"0]}]", "items[0]: is larger than 65536 characters"),
    "long string": (b'[{},"' + b"\\\\" * 4_000_000 + b'"]', "items[1]: is larger than 65536 characters"),
    "brackets": (b"[" * 4_000_000 + b"]" * 4_000_000, "body: is not valid JSON: nested too deeply"),
}


@pytest.mark.parametrize(("body", "says"), TOO_MUCH.values(), ids=TOO_MUCH)
def test_what_is_too_much_is_refused_before_it_is_parsed_as_a_whole(body: bytes, says: str) -> None:
    with pytest.raises(InvalidArgument) as refusal:
        read(body)
    assert refusal.value.message.startswith(says)
