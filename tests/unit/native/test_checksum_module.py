"""Compares functions of `native.compiled` with reference implementations: key search and single flow keys."""

from __future__ import annotations

from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante import native
from rocinante.client.flow_messages import pack_flow_key
from rocinante.errors import InvalidArgument
from rocinante.flows import FlowTuple
from rocinante.flows.key import fast_ipv4_key
from tests.support.native_backends import compare_backends

pytestmark = pytest.mark.usefixtures("each_backend")


@given(st.integers(0, 2**32), st.sampled_from((8, 16, 24, 40)), st.integers(0, 5))
def test_search_returns_matching_rows(seed: int, key_bytes: int, patterns: int) -> None:
    rng = np.random.default_rng(seed)
    keys = rng.integers(0, 3, (300, key_bytes), np.uint8)
    pattern_keys = rng.integers(0, 3, (patterns, key_bytes), np.uint8)
    masks = rng.choice(np.array([0, 0, 0, 0, 0, 1, 255], np.uint8), (patterns, key_bytes))
    first, stop = sorted(rng.integers(0, 301, 2).tolist())
    matches = (((keys[:, None] ^ pattern_keys) & masks) == 0).all(axis=2).any(axis=1)
    rows = np.full(stop - first, -1, np.int64)
    match_count = native.compiled.search(keys, key_bytes, first, stop, np.hstack((pattern_keys, masks)).tobytes(), rows)
    assert rows[:match_count].tolist() == (np.flatnonzero(matches[first:stop]) + first).tolist()


@pytest.mark.parametrize(
    ("key_bytes", "first", "stop", "patterns", "output_rows"),
    [
        (0, 0, 1, 32, 1),
        (12, 0, 1, 24, 1),
        (16, 0, 1, 31, 1),
        (16, 2, 1, 32, 9),
        (16, 0, 11, 32, 11),
        (16, 0, 10, 32, 9),
    ],
)
def test_search_rejects_out_of_bounds_arguments(
    each_backend: str, key_bytes: int, first: int, stop: int, patterns: int, output_rows: int
) -> None:
    if each_backend == "compiled":
        with pytest.raises((ValueError, IndexError)):
            native.compiled.search(bytes(160), key_bytes, first, stop, bytes(patterns), np.zeros(output_rows, np.int64))


ADDRESSES = st.one_of(st.binary(min_size=4, max_size=4), st.sampled_from([b"\n\0\0\1", b"\n\0\0\2", bytes(16), b""]))
PORTS = st.one_of(st.integers(0, 65_535), st.sampled_from([443, -1, 65_536, 1 << 80]))
TUPLES = st.builds(
    FlowTuple, PORTS, st.one_of(st.sampled_from([1, 6, 58, 256, -1])), ADDRESSES, PORTS, ADDRESSES, PORTS
)
WEB = FlowTuple.from_text("tcp", "10.0.0.1:7", "10.0.0.2:443")


def lookup_key(flow: Any) -> bytes:
    """Computes the key of a flow in the same way as a mirror's `get`."""
    return fast_ipv4_key(flow) or pack_flow_key(flow)


@given(TUPLES)
def test_fast_key_matches_general_encoding(flow: FlowTuple) -> None:
    def key_or_error() -> bytes | str:
        try:
            return pack_flow_key(flow)
        except InvalidArgument as error:
            return str(error)

    result = compare_backends(lambda: lookup_key(flow), InvalidArgument)
    assert key_or_error() == (result if isinstance(result, bytes) else result[1])


@pytest.mark.parametrize(
    "invalid",
    [
        pytest.param(WEB._replace(source_port=True), id="bool port"),
        pytest.param(WEB._replace(source_port=7.0), id="float port"),
        pytest.param(WEB._replace(source="10.0"), id="string address"),
        pytest.param(WEB._replace(source=None), id="missing address"),
        pytest.param(tuple(WEB), id="plain tuple"),
        pytest.param(WEB.key(), id="packed key"),
    ],
)
def test_backends_agree_on_wrongly_typed_flows(invalid: Any) -> None:
    compare_backends(lambda: lookup_key(invalid), InvalidArgument)


def test_flow_key_returns_none_for_other_types() -> None:
    for invalid in ((), (1, 2, 3), (0, 6, 1, 2, 3, 4), [*WEB], None):
        assert native.compiled.flow_key(invalid) is None  # type: ignore[arg-type]
