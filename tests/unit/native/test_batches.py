"""Tests that the C extension and the fallback pack, unpack, validate and reject flow batches identically."""

from __future__ import annotations

from dataclasses import replace
from types import SimpleNamespace
from typing import cast

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante import native
from rocinante.errors import InvalidArgument
from rocinante.flows import FlowError, FlowRecord, FlowTuple, check_records, encode_batch, packed, validate_batch
from rocinante.flows.batch import Buffer, build_fixed_width_batch, payload, split_payload
from rocinante.flows.columnar import is_columnar, parse_columnar_batch
from rocinante.flows.ipv4_mapped import to_mapped_keys, widen_values
from rocinante.flows.key import KEY_V4_BYTES
from rocinante.flows.timeouts import TIMEOUT_NAMES, TimeoutTable
from rocinante.server.api.handlers.context import RequestContext
from rocinante.server.api.handlers.flows import build_put_body
from rocinante.server.auth.principal import UNRESTRICTED_PRINCIPAL
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION
from rocinante.tables.explicit_deadlines import ALL_EXPLICIT
from rocinante.tables.flow_commands import encode_deadline_sources, encode_put
from tests.support.native_backends import compare_backends
from tests.unit.flows.random_batches import random_batch
from tests.unit.flows.strategies import flow_records

SPANS = st.lists(st.sampled_from([0, 0, 1, 2, 3, 4, 5, 8]), min_size=28, max_size=28)


def unpack_all(batch: bytes) -> tuple[object, ...] | None:
    columns = parse_columnar_batch(batch)
    if columns is None:
        return None
    values = np.zeros(columns.count, {16: "V74", 40: "V110"}[columns.key_bytes])
    native.compiled.unpack_values(columns.packed, values)
    return columns.has_invalid_records(), columns.unpack_keys().tobytes(), values.tobytes(), bytes(columns.unpack())


def validate_strictly(batch: bytes) -> None:
    info = validate_batch(batch, records_max=65_536, bytes_max=1 << 23)
    check_records(batch, info, backend_name_bytes_max=255, application_data_bytes_max=1024)


@given(kind=st.sampled_from([1, 2]), count=st.integers(1, 400), spans=SPANS, seed=st.integers(0, 2**32))
def test_backends_agree_on_all_column_widths(kind: int, count: int, spans: list[int], seed: int) -> None:
    batch = random_batch(kind, count, spans, seed)
    packed_batch = compare_backends(lambda: bytes(packed(batch)))
    compare_backends(lambda: unpack_all(packed_batch))


@pytest.mark.slow
@given(flows=st.lists(flow_records(), min_size=1, max_size=8), data=st.data())
def test_backends_agree_after_bit_flips(flows: list[FlowRecord], data: st.DataObject) -> None:
    """Flips bits in the records, which may make them invalid, and in the packed batch, which may corrupt its
    columns."""
    for batch in encode_batch(flows * 20):
        mutated = bytearray(batch)
        for offset in data.draw(st.lists(st.integers(12, len(batch) - 1), max_size=2)):
            mutated[offset] ^= 1 << data.draw(st.integers(0, 7))
        compare_backends(lambda mutated=bytes(mutated): validate_strictly(mutated), FlowError)
        packed_batch = bytearray(compare_backends(lambda mutated=bytes(mutated): bytes(packed(mutated))))
        for offset in data.draw(st.lists(st.integers(0, len(packed_batch) - 1), max_size=2)):
            packed_batch[offset] ^= 1 << data.draw(st.integers(0, 7))
        compare_backends(lambda packed_batch=bytes(packed_batch): unpack_all(packed_batch), FlowError)


class FakeRequestContext:
    """A request context with an unrestricted principal. Also acts as the node, which gives each flow a deadline."""

    principal, datacenter = UNRESTRICTED_PRINCIPAL, "dc1"
    timeouts = TimeoutTable(dict.fromkeys(TIMEOUT_NAMES, 60))
    state = SimpleNamespace(cluster_version=LATEST_CLUSTER_VERSION)

    def __init__(self) -> None:
        self.node = self

    def prepare_flows(self, batch: bytes) -> Buffer:
        return self.timeouts.fill_times_any_encoding(batch, 1_000, records_max=65_536, bytes_max=1 << 23)


def encode_explicit_put(batch: bytes) -> bytes:
    return encode_deadline_sources(ALL_EXPLICIT) + encode_put("dc1", batch)


@pytest.mark.slow
@given(flows=st.lists(flow_records(), min_size=1, max_size=4), has_times=st.booleans(), data=st.data())
def test_complete_batch_is_accepted_unchanged(flows: list[FlowRecord], has_times: bool, data: st.DataObject) -> None:
    """The fast path agrees with full validation, even after random bit flips."""
    ctx = cast("RequestContext", FakeRequestContext())
    with_times = [replace(flow, deadline_ms=flow.deadline_ms or 5, updated_ms=flow.updated_ms or 4) for flow in flows]
    for batch in encode_batch(with_times if has_times else flows):
        accepted = compare_backends(lambda batch=batch: build_put_body(ctx, batch, "dc1", "batch"))
        assert not (has_times and native.compiled.is_valid_fixed(batch)) or accepted == (encode_explicit_put(batch), 0)
        mutated = bytearray(batch)
        for offset in data.draw(st.lists(st.integers(0, len(batch) - 1), max_size=2)):
            mutated[offset] ^= 1 << data.draw(st.integers(0, 7))
        compare_backends(lambda mutated=bytes(mutated): build_put_body(ctx, mutated, "dc1", "batch"), InvalidArgument)


UNPACKED = random_batch(1, 64, [0, 0, 0, 2, 4, 2, 1, 3, 2, 0, 1, 1], 3)


@pytest.mark.usefixtures("compiled")
def test_malformed_batch_is_rejected_before_writing() -> None:
    compiled = native.compiled
    packed_batch = compiled.pack(UNPACKED)
    assert packed_batch is not None
    assert is_columnar(packed_batch)
    for malformed in (
        b"",
        packed_batch[:11],
        packed_batch[:-1],
        packed_batch + b"\0",
        UNPACKED,
        packed_batch[:8] + b"\xff" * 4 + packed_batch[12:],
    ):
        assert not compiled.is_canonical_packed(malformed)
        for function in (compiled.has_invalid_records, compiled.unpack):
            with pytest.raises(ValueError, match="not a packed batch"):
                function(malformed)
    for malformed in (b"", UNPACKED[:-1], UNPACKED + b"\0", packed_batch):
        for function in (compiled.pack, compiled.find_invalid_record):
            with pytest.raises(ValueError, match="not a batch of a fixed kind"):
                function(malformed)
    keys = bytearray(64 * 16)
    compiled.unpack_keys(packed_batch, keys)
    assert bytes(keys) == b"".join(UNPACKED[offset : offset + 16] for offset in range(12, len(UNPACKED), 90))
    with pytest.raises(ValueError, match="size does not match"):
        compiled.unpack_keys(packed_batch, bytearray(64 * 16 - 1))
    with pytest.raises((BufferError, TypeError)):
        compiled.unpack_keys(packed_batch, bytes(64 * 16))
    with pytest.raises(TypeError, match="arguments"):
        compiled.unpack_keys(packed_batch)  # type: ignore[call-arg]


@pytest.mark.usefixtures("compiled")
def test_fast_path_applies_to_ordinary_flows() -> None:
    complete_flow = FlowRecord(
        FlowTuple.from_text("tcp", "192.0.2.1:1024", "192.0.2.9:443"), deadline_ms=5, updated_ms=4
    )
    for flow, expected in (
        (complete_flow, True),
        (replace(complete_flow, original=FlowTuple.from_text("udp", "[2001:db8::1]:53", "[2001:db8::2]:53")), True),
        (replace(complete_flow, deadline_ms=0), True),
        (replace(complete_flow, updated_ms=0), True),
        (replace(complete_flow, backend_name="web"), False),
    ):
        (batch,) = encode_batch([flow, replace(flow, mark=7)])
        assert native.compiled.is_valid_fixed(batch) == expected, flow
        assert not native.compiled.is_valid_fixed(batch + b"\0")
    assert not native.compiled.is_valid_fixed(packed(UNPACKED))


def test_mapped_flows_are_stored_as_ipv4() -> None:
    flow = FlowTuple.from_text("tcp", "192.0.2.1:1024", "192.0.2.9:443")
    (batch,) = encode_batch([FlowRecord(flow, deadline_ms=5, updated_ms=4)])
    keys, values = split_payload(payload(batch), KEY_V4_BYTES)
    mapped = build_fixed_width_batch(to_mapped_keys(keys), widen_values(values))
    assert compare_backends(
        lambda: build_put_body(cast("RequestContext", FakeRequestContext()), mapped, "dc1", "batch")
    ) == (encode_explicit_put(batch), 0)
