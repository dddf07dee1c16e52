"""Tests that the C extension and the fallback pack, unpack, validate and reject flow batches identically."""

from __future__ import annotations

from dataclasses import replace
from typing import cast

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante import native
from rocinante.errors import InvalidArgument
from rocinante.flows import FlowError, FlowRecord, FlowTuple, check_records, encode_batch, packed, validate_batch
from rocinante.flows.batch import Buffer, fixed_batch, payload, split
from rocinante.flows.columnar import columns_of, is_packed
from rocinante.flows.ipv4_mapped import widened, with_mapped
from rocinante.flows.key import KEY_V4_BYTES
from rocinante.flows.timeouts import TIMEOUT_NAMES, Timeouts
from rocinante.server.api.handlers.context import Asking
from rocinante.server.api.handlers.flows import prepared
from rocinante.server.auth.principal import ANYBODY
from rocinante.tables.flow_commands import encode_put
from tests.support.native_backends import both
from tests.unit.flows.random_batches import batch_of
from tests.unit.flows.strategies import records

SPANS = st.lists(st.sampled_from([0, 0, 1, 2, 3, 4, 5, 8]), min_size=28, max_size=28)


def contents(batch: bytes) -> tuple[object, ...] | None:
    columns = columns_of(batch)
    if columns is None:
        return None
    values = np.zeros(columns.count, {16: "V74", 40: "V110"}[columns.key_bytes])
    native.compiled.unpack_values(columns.packed, values)
    return columns.has_suspects(), columns.keys().tobytes(), values.tobytes(), bytes(columns.batch())


def strict(batch: bytes) -> None:
    info = validate_batch(batch, records_max=65_536, bytes_max=1 << 23)
    check_records(batch, info, backend_name_bytes_max=255, application_data_bytes_max=1024)


@given(kind=st.sampled_from([1, 2]), count=st.integers(1, 400), spans=SPANS, seed=st.integers(0, 2**32))
def test_numbers_of_any_width(kind: int, count: int, spans: list[int], seed: int) -> None:
    batch = batch_of(kind, count, spans, seed)
    found = both(lambda: bytes(packed(batch)))
    both(lambda: contents(found))


@given(flows=st.lists(records(), min_size=1, max_size=8), data=st.data())
def test_records_with_some_bits_turned(flows: list[FlowRecord], data: st.DataObject) -> None:
    """Flips bits in the records, which may make them invalid, and in the packed batch, which may corrupt its
    columns."""
    for batch in encode_batch(flows * 20):
        changed = bytearray(batch)
        for at in data.draw(st.lists(st.integers(12, len(batch) - 1), max_size=2)):
            changed[at] ^= 1 << data.draw(st.integers(0, 7))
        both(lambda changed=bytes(changed): strict(changed), FlowError)
        found = bytearray(both(lambda changed=bytes(changed): bytes(packed(changed))))
        for at in data.draw(st.lists(st.integers(0, len(found) - 1), max_size=2)):
            found[at] ^= 1 << data.draw(st.integers(0, 7))
        both(lambda found=bytes(found): contents(found), FlowError)


class Accepting:
    """A request context with an unrestricted principal. Also acts as the node, which gives each flow a deadline."""

    by, datacenter = ANYBODY, "dc1"
    timeouts = Timeouts(dict.fromkeys(TIMEOUT_NAMES, 60))

    def __init__(self) -> None:
        self.node = self

    def prepare_flows(self, batch: bytes) -> Buffer:
        return self.timeouts.stamp_any(batch, 1_000, records_max=65_536, bytes_max=1 << 23)


@given(flows=st.lists(records(), min_size=1, max_size=4), is_lasting=st.booleans(), data=st.data())
def test_a_batch_that_needs_nothing_is_accepted_as_it_is(
    flows: list[FlowRecord], is_lasting: bool, data: st.DataObject
) -> None:
    """The fast path agrees with full validation, even after random bit flips."""
    asked = cast("Asking", Accepting())
    lasting = [replace(flow, deadline_ms=flow.deadline_ms or 5, updated_ms=flow.updated_ms or 4) for flow in flows]
    for batch in encode_batch(lasting if is_lasting else flows):
        accepted = both(lambda batch=batch: prepared(asked, batch, "dc1", "batch"))
        assert not native.compiled.is_complete(batch) or accepted == (encode_put("dc1", batch), 0)
        changed = bytearray(batch)
        for at in data.draw(st.lists(st.integers(0, len(batch) - 1), max_size=2)):
            changed[at] ^= 1 << data.draw(st.integers(0, 7))
        both(lambda changed=bytes(changed): prepared(asked, changed, "dc1", "batch"), InvalidArgument)


GOOD = batch_of(1, 64, [0, 0, 0, 2, 4, 2, 1, 3, 2, 0, 1, 1], 3)


def test_what_is_no_batch_is_refused_before_anything_is_written() -> None:
    compiled = native.compiled
    small = compiled.pack(GOOD)
    assert small is not None
    assert is_packed(small)
    for broken in (b"", small[:11], small[:-1], small + b"\0", GOOD, small[:8] + b"\xff" * 4 + small[12:]):
        assert not compiled.is_canonical_packed(broken)
        for ask in (compiled.has_invalid_records, compiled.unpack):
            with pytest.raises(ValueError, match="not a packed batch"):
                ask(broken)
    for broken in (b"", GOOD[:-1], GOOD + b"\0", small):
        for ask in (compiled.pack, compiled.find_invalid_record):
            with pytest.raises(ValueError, match="not a batch of a fixed kind"):
                ask(broken)
    keys = bytearray(64 * 16)
    compiled.unpack_keys(small, keys)
    assert bytes(keys) == b"".join(GOOD[at : at + 16] for at in range(12, len(GOOD), 90))
    with pytest.raises(ValueError, match="size does not match"):
        compiled.unpack_keys(small, bytearray(64 * 16 - 1))
    with pytest.raises((BufferError, TypeError)):
        compiled.unpack_keys(small, bytes(64 * 16))
    with pytest.raises(TypeError, match="arguments"):
        compiled.unpack_keys(small)  # type: ignore[call-arg]


def test_a_quick_look_is_enough_for_ordinary_flows() -> None:
    whole = FlowRecord(FlowTuple.from_text("tcp", "192.0.2.1:1024", "192.0.2.9:443"), deadline_ms=5, updated_ms=4)
    for flow, is_enough in (
        (whole, True),
        (replace(whole, original=FlowTuple.from_text("udp", "[2001:db8::1]:53", "[2001:db8::2]:53")), True),
        (replace(whole, deadline_ms=0), False),
        (replace(whole, updated_ms=0), False),
        (replace(whole, backend_name="web"), False),
    ):
        (batch,) = encode_batch([flow, replace(flow, mark=7)])
        assert native.compiled.is_complete(batch) == is_enough, flow
        assert not native.compiled.is_complete(batch + b"\0")
    assert not native.compiled.is_complete(packed(GOOD))


def test_flows_between_mapped_addresses_are_stored_as_ipv4() -> None:
    flow = FlowTuple.from_text("tcp", "192.0.2.1:1024", "192.0.2.9:443")
    (batch,) = encode_batch([FlowRecord(flow, deadline_ms=5, updated_ms=4)])
    keys, values = split(payload(batch), KEY_V4_BYTES)
    mapped = fixed_batch(with_mapped(keys), widened(values))
    assert both(lambda: prepared(cast("Asking", Accepting()), mapped, "dc1", "batch")) == (encode_put("dc1", batch), 0)
