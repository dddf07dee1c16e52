"""Tests that filtering a batch selects the same records as matching each record individually."""

from __future__ import annotations

import numpy as np
from hypothesis import given
from hypothesis import strategies as st

from rocinante.flows import FlowFilter, FlowRecord, decode_batch, encode_batch, iter_pairs, validate_batch
from rocinante.flows.batch import fixed_batch, variable_batch
from rocinante.flows.matching import select_batch, select_keys
from tests.unit.flows.strategies import FILTERS, records


def info_of(batch: bytes):  # type: ignore[no-untyped-def]
    return validate_batch(batch, records_max=65_536, bytes_max=1 << 23)


@given(st.lists(records(), min_size=1, max_size=30), FILTERS)
def test_as_one_by_one(some: list[FlowRecord], asked: FlowFilter) -> None:
    for batch in encode_batch(some):
        pairs = list(iter_pairs(batch, info_of(batch)))
        wanted = [asked.matches(bytes(key), bytes(value), "dc1") for key, value in pairs]
        expected = [record for record, is_wanted in zip(decode_batch(batch), wanted, strict=True) if is_wanted]
        selected = select_batch(batch, info_of(batch), asked)
        assert (decode_batch(selected) if selected else []) == expected
        if all(wanted):
            assert selected is batch, "a batch that matches completely must not be copied"


@given(st.lists(records(), min_size=1, max_size=30), FILTERS)
def test_keys_by_what_they_say(some: list[FlowRecord], asked: FlowFilter) -> None:
    by_key_alone = FlowFilter(asked.networks, asked.ports, asked.protocols, zone=asked.zone)
    for width in (16, 40):
        keys = [record.key for record in some if len(record.key) == width]
        packed = select_keys(b"".join(keys), width, asked)
        assert packed == b"".join(key for key in keys if by_key_alone.matches(key, b"", "dc1"))


@given(st.lists(records(), min_size=1, max_size=30))
def test_batches_from_what_a_table_has(some: list[FlowRecord]) -> None:
    for batch in encode_batch(some):
        pairs = [(bytes(key), bytes(value)) for key, value in iter_pairs(batch, info_of(batch))]
        keys, values = (np.array(some, f"V{len(some[0])}") for some in zip(*pairs, strict=True))
        made = variable_batch(pairs) if batch[5] == 3 else fixed_batch(keys, values)
        assert made == batch
