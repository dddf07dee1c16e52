"""Tests that `iter_json_array` agrees with `json.loads` and rejects oversized input before parsing all of it."""

import json
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rocinante.errors import InvalidArgument
from rocinante.server.api.rest.http import iter_json_array

VALUES = st.recursive(
    st.none()
    | st.booleans()
    | st.integers()
    | st.text('a"\\,[]{}é\n')
    | st.floats(allow_nan=False, allow_infinity=False),
    lambda inner: st.lists(inner) | st.dictionaries(st.text('"\\,[]{}'), inner),
    max_leaves=10,
)


def parse_array(body: bytes, items_max: int = 1000) -> list[Any]:
    return list(iter_json_array(body, items_max, "items"))


@pytest.mark.slow
@settings(deadline=None)
@given(st.lists(VALUES, min_size=1, max_size=5), st.sampled_from([None, 2]), st.booleans())
def test_array_parsing_matches_json_loads(items: list[Any], indent: int | None, ascii_only: bool) -> None:
    assert parse_array(json.dumps(items, indent=indent, ensure_ascii=ascii_only).encode()) == items


@settings(deadline=None)
@given(st.text('[]{},:"\\1 n').map(lambda text: f"[{text}]"))
def test_invalid_array_is_rejected(text: str) -> None:
    try:
        expected = json.loads(text)
    except ValueError:
        expected = None
    if expected:
        assert parse_array(text.encode()) == expected
    else:
        with pytest.raises(InvalidArgument, match=r"^(body|items\[\d+\]): "):
            parse_array(text.encode())


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "utf-16-be", "utf-32"])
def test_utf8_utf16_and_utf32_are_accepted(encoding: str) -> None:
    assert parse_array('[{"name": "é, ü"}, 2]'.encode(encoding)) == [{"name": "é, ü"}, 2]


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        (b"", "body: is not valid JSON: Expecting value"),
        (b"{}", "body: must be a list of items"),
        (b" [ ] ", "body: must not be an empty list"),
        (b"[1,2", "body: is not valid JSON: Expecting ',' delimiter"),
        (
            b'[1,\n "\xc3\xa9",\n {"a" 1}]',
            "body: is not valid JSON: Expecting ':' delimiter: line 3 column 7 (char 16)",
        ),
        (b"[1,]", "body: is not valid JSON: "),
        (b"[NaN]", "body: is not valid JSON: NaN"),
        (b'["\xff"]', "body: is not valid JSON: 'utf-8' codec"),
    ],
)
def test_error_reports_cause_and_position(body: bytes, expected: str) -> None:
    with pytest.raises(InvalidArgument) as raised:
        parse_array(body)
    assert raised.value.message.startswith(expected)


def test_array_spanning_many_chunks_is_parsed_completely() -> None:
    items = [{"number": number, "text": "é" * (number % 5000)} for number in range(400)]
    assert parse_array(json.dumps(items, ensure_ascii=False, indent=1).encode()) == items


OVERSIZED_BODIES = {
    "empty objects": (b"[" + b"{}," * 2_796_000 + b"{}]", "body: has more than 1000 items"),
    "commas": (b"[" + b"," * 8_000_000 + b"]", "body: is not valid JSON"),
    "one element": (b'[{"mark":[' + b"0," * 4_000_000 + b"0]}]", "items[0]: is larger than 65536 characters"),
    "long string": (b'[{},"' + b"\\\\" * 4_000_000 + b'"]', "items[1]: is larger than 65536 characters"),
    "brackets": (b"[" * 4_000_000 + b"]" * 4_000_000, "body: is not valid JSON: nested too deeply"),
}


@pytest.mark.parametrize(("body", "expected"), OVERSIZED_BODIES.values(), ids=OVERSIZED_BODIES)
def test_oversized_input_is_rejected_early(body: bytes, expected: str) -> None:
    with pytest.raises(InvalidArgument) as raised:
        parse_array(body)
    assert raised.value.message.startswith(expected)
