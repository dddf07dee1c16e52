"""Tests that the other descriptions of flows, which are enums and NumPy's dtypes, agree with the layout."""

import pytest

from rocinante.flows import FlowFlag, TcpState, layout
from rocinante.flows.dtypes import KEY_DTYPES, SLOT_BYTES, VALUE_DTYPES
from rocinante.flows.record import LAYOUT_FLAGS


def test_layout_counts_all_states_and_flags() -> None:
    assert list(TcpState) == list(range(layout.STATE_COUNT))
    assert sum(FlowFlag) == layout.KNOWN_FLAGS
    assert sum(FlowFlag) - LAYOUT_FLAGS == layout.USER_FLAGS


@pytest.mark.parametrize(
    ("key_bytes", "value_bytes"), [(layout.KEY_V4_BYTES, layout.NARROW_BYTES), (layout.KEY_V6_BYTES, layout.WIDE_BYTES)]
)
def test_dtypes_have_sizes_and_offsets_of_layout(key_bytes: int, value_bytes: int) -> None:
    assert SLOT_BYTES[key_bytes] == value_bytes
    fields = {**KEY_DTYPES[key_bytes].fields, **VALUE_DTYPES[value_bytes].fields}
    expected = {
        "family": layout.FAMILY_OFFSET,
        "protocol": layout.PROTOCOL_OFFSET,
        "a": layout.ADDRESS_OFFSET,
        "updated_ms": layout.UPDATED_OFFSET,
        "flags": layout.FLAGS_OFFSET,
        "tcp_state": layout.STATE_OFFSET,
        "backend": layout.BACKEND_OFFSET,
    }
    assert {name: fields[name][1] for name in expected} == expected
