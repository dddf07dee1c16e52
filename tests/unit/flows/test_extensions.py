"""Tests of flow extensions, which store additional connection attributes in the application data of a record."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as some

from rocinante.flows import FlowRecord, FlowTuple, decode_batch, encode_batch, iter_pairs, validate_batch
from rocinante.flows.extensions import MAGIC, Extra, extras_of, pack_extras, unpack_extras

FACTS = some.dictionaries(some.integers(0, 255), some.binary(max_size=255), max_size=4)


@given(FACTS)
def test_what_is_packed_comes_back(facts: dict[int, bytes]) -> None:
    assert unpack_extras(pack_extras(facts)) == facts


def test_the_bytes_are_those_of_the_documentation() -> None:
    data = pack_extras({Extra.TIMEOUT: (60).to_bytes(4), Extra.CUT_OFF: b""})
    assert data == b"RFX1\x02\x00\x03\x04\x00\x00\x00\x3c"


def test_no_facts_take_no_bytes() -> None:
    assert pack_extras({}) == b""


def test_a_fact_that_is_too_long_is_refused() -> None:
    with pytest.raises(ValueError, match="256 bytes; the maximum is 255"):
        pack_extras({200: bytes(256)})


@pytest.mark.parametrize("data", [b"", b"RF", b"a session", MAGIC + b"\x01", MAGIC + b"\x01\x05abcd"])
def test_the_data_of_other_programs_hold_no_facts(data: bytes) -> None:
    assert unpack_extras(data) == {}


@given(some.binary(max_size=64))
def test_whatever_stands_there_is_read(data: bytes) -> None:
    unpack_extras(MAGIC + data)


def test_facts_travel_in_a_flow() -> None:
    facts = {Extra.CUT_OFF: b"", 77: b"of a later version"}
    original = FlowTuple.from_text("tcp", "192.0.2.7:41000", "203.0.113.9:443")
    (batch,) = encode_batch([FlowRecord(original, application_data=pack_extras(facts))])
    ((_, value),) = iter_pairs(batch, validate_batch(batch, records_max=1, bytes_max=len(batch)))
    assert extras_of(value) == facts
    assert decode_batch(batch)[0].application_data == pack_extras(facts)
    assert extras_of(value[:110]) == {}
