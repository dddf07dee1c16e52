"""Tests that filtering a batch selects the same records as matching each record individually."""

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante.flows import FlowFilter, FlowRecord, decode_batch, encode_batch, iter_pairs, validate_batch
from rocinante.flows.batch import build_fixed_width_batch, build_variable_length_batch
from rocinante.flows.matching import filter_batch, filter_keys
from tests.unit.flows.strategies import FILTERS, flow_records

pytestmark = pytest.mark.slow


def batch_info(batch: bytes):  # type: ignore[no-untyped-def]
    return validate_batch(batch, records_max=65_536, bytes_max=1 << 23)


@given(st.lists(flow_records(), min_size=1, max_size=30), FILTERS)
def test_batch_filter_agrees_with_per_record_matching(flows: list[FlowRecord], flow_filter: FlowFilter) -> None:
    for batch in encode_batch(flows):
        pairs = list(iter_pairs(batch, batch_info(batch)))
        matches = [flow_filter.matches(bytes(key), bytes(value), "dc1") for key, value in pairs]
        expected = [record for record, is_match in zip(decode_batch(batch), matches, strict=True) if is_match]
        selected = filter_batch(batch, batch_info(batch), flow_filter)
        assert (decode_batch(selected) if selected else []) == expected
        if all(matches):
            assert selected is batch, "a batch that matches completely must not be copied"


@given(st.lists(flow_records(), min_size=1, max_size=30), FILTERS)
def test_key_filter_applies_only_key_conditions(flows: list[FlowRecord], flow_filter: FlowFilter) -> None:
    key_filter = FlowFilter(flow_filter.networks, flow_filter.ports, flow_filter.protocols, zone=flow_filter.zone)
    for width in (16, 40):
        keys = [record.key for record in flows if len(record.key) == width]
        packed = filter_keys(b"".join(keys), width, flow_filter)
        assert packed == b"".join(key for key in keys if key_filter.matches(key, b"", "dc1"))


@given(st.lists(flow_records(), min_size=1, max_size=30))
def test_batch_rebuilds_from_keys_and_values(items: list[FlowRecord]) -> None:
    for batch in encode_batch(items):
        pairs = [(bytes(key), bytes(value)) for key, value in iter_pairs(batch, batch_info(batch))]
        keys, values = (np.array(items, f"V{len(items[0])}") for items in zip(*pairs, strict=True))
        rebuilt = build_variable_length_batch(pairs) if batch[5] == 3 else build_fixed_width_batch(keys, values)
        assert rebuilt == batch
