"""Compares functions of `native.compiled` with reference implementations: checksums, key search, single flow keys and
WAL frames."""

from __future__ import annotations

import random
import zlib
from typing import Any

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante import native
from rocinante.client.flow_messages import key_of
from rocinante.errors import InvalidArgument
from rocinante.flows import FlowTuple
from rocinante.flows.key import single_key
from rocinante.raft.types import Entry, EntryKind, HardState, SnapshotMeta
from rocinante.storage import wal_format
from rocinante.storage.wal_format import State
from tests.support.native_backends import both, way

pytestmark = pytest.mark.usefixtures("each_way")


@given(st.binary(max_size=400), st.integers(0, 40), st.integers(0, 2**32 - 1))
def test_a_checksum_is_zlibs(data: bytes, first: int, before: int) -> None:
    """Covers all lengths, start offsets and initial values."""
    part = memoryview(data)[first:]
    assert native.crc32(part, before) == zlib.crc32(part, before)
    assert native.crc32(part) == zlib.crc32(part)


def test_a_long_checksum_is_zlibs() -> None:
    data = np.random.default_rng(7).bytes(1_000_003)
    assert native.crc32(data) == zlib.crc32(data)
    assert native.crc32(data[500_001:], native.crc32(data[:500_001])) == zlib.crc32(data)


def crc32c(data: bytes, piece_bytes: int) -> int:
    made = 0
    for at in range(0, len(data), piece_bytes):
        made = native.compiled.crc32c(data[at : at + piece_bytes], made)
    return made


def slowly(data: bytes) -> int:
    register = 0xFFFFFFFF
    for byte in data:
        register ^= byte
        for _ in range(8):
            register = register >> 1 ^ (0x82F63B78 if register & 1 else 0)
    return register ^ 0xFFFFFFFF


def test_known_values() -> None:
    """The vectors are from RFC 3720, appendix B.4."""
    assert crc32c(b"", 1) == 0
    assert crc32c(b"123456789", 4) == 0xE3069283
    assert crc32c(bytes(32), 32) == 0x8A9136AA
    assert crc32c(b"\xff" * 32, 5) == 0x62A8AB43


@pytest.mark.parametrize("size", [1023, 1024, 1025, 20_000])
def test_pieces_are_put_together(size: int) -> None:
    data = random.Random(size).randbytes(size)
    assert crc32c(data, 777) == crc32c(data, 5_000) == slowly(data)


@given(st.integers(0, 2**32), st.sampled_from((8, 16, 24, 40)), st.integers(0, 5))
def test_a_search_finds_what_fits(seed: int, key_bytes: int, patterns: int) -> None:
    some = np.random.default_rng(seed)
    keys = some.integers(0, 3, (300, key_bytes), np.uint8)
    wanted = some.integers(0, 3, (patterns, key_bytes), np.uint8)
    masks = some.choice(np.array([0, 0, 0, 0, 0, 1, 255], np.uint8), (patterns, key_bytes))
    first, stop = sorted(some.integers(0, 301, 2).tolist())
    fits = (((keys[:, None] ^ wanted) & masks) == 0).all(axis=2).any(axis=1)
    rows = np.full(stop - first, -1, np.int64)
    found = native.compiled.search(keys, key_bytes, first, stop, np.hstack((wanted, masks)).tobytes(), rows)
    assert rows[:found].tolist() == (np.flatnonzero(fits[first:stop]) + first).tolist()


@pytest.mark.parametrize(
    ("key_bytes", "first", "stop", "patterns", "room"),
    [
        (0, 0, 1, 32, 1),
        (12, 0, 1, 24, 1),
        (16, 0, 1, 31, 1),
        (16, 2, 1, 32, 9),
        (16, 0, 11, 32, 11),
        (16, 0, 10, 32, 9),
    ],
)
def test_a_search_looks_nowhere_else(
    each_way: str, key_bytes: int, first: int, stop: int, patterns: int, room: int
) -> None:
    if each_way == "compiled":
        with pytest.raises((ValueError, IndexError)):
            native.compiled.search(bytes(160), key_bytes, first, stop, bytes(patterns), np.zeros(room, np.int64))


ADDRESSES = st.one_of(st.binary(min_size=4, max_size=4), st.sampled_from([b"\n\0\0\1", b"\n\0\0\2", bytes(16), b""]))
PORTS = st.one_of(st.integers(0, 65_535), st.sampled_from([443, -1, 65_536, 1 << 80]))
TUPLES = st.builds(
    FlowTuple, PORTS, st.one_of(st.sampled_from([1, 6, 58, 256, -1])), ADDRESSES, PORTS, ADDRESSES, PORTS
)
WEB = FlowTuple.from_text("tcp", "10.0.0.1:7", "10.0.0.2:443")


def asked_key(flow: Any) -> bytes:
    """Computes the key of a flow in the same way as a mirror's `get`."""
    return single_key(flow) or key_of(flow)


@given(TUPLES)
def test_tuples(flow: FlowTuple) -> None:
    def refused_or_not() -> bytes | str:
        try:
            return key_of(flow)
        except InvalidArgument as error:
            return str(error)

    found = both(lambda: asked_key(flow), InvalidArgument)
    assert refused_or_not() == (found if isinstance(found, bytes) else found[1])


@pytest.mark.parametrize(
    "odd",
    [
        pytest.param(WEB._replace(source_port=True), id="bool port"),
        pytest.param(WEB._replace(source_port=7.0), id="float port"),
        pytest.param(WEB._replace(source="10.0"), id="string address"),
        pytest.param(WEB._replace(source=None), id="missing address"),
        pytest.param(tuple(WEB), id="plain tuple"),
        pytest.param(WEB.key(), id="packed key"),
    ],
)
def test_what_is_no_tuple_of_a_flow(odd: Any) -> None:
    both(lambda: asked_key(odd), InvalidArgument)


def test_other_tuples_are_left_alone() -> None:
    for odd in ((), (1, 2, 3), (0, 6, 1, 2, 3, 4), [*WEB], None):
        assert native.compiled.flow_key(odd) is None  # type: ignore[arg-type]


numbers = st.integers(0, 2**64 - 1)
entries = st.lists(
    st.builds(Entry, numbers, numbers, st.sampled_from(EntryKind), st.binary(max_size=300)), max_size=5
).map(tuple)
states = st.builds(
    State, st.integers(0, 2**32 - 1), numbers, numbers, numbers, st.builds(HardState, numbers, numbers, numbers)
)


@given(numbers, numbers, states, st.binary(max_size=100), entries)
def test_a_frame_has_the_same_bytes(
    use: int, sequence: int, state: State, meta: bytes, written: tuple[Entry, ...]
) -> None:
    made = wal_format.encode_frame(use, sequence, state, meta, written)
    with way("fallback"):
        expected = wal_format.encode_frame(use, sequence, state, meta, written)
    assert b"".join(made) == b"".join(expected)
    assert len(made[0]) == wal_format.frame_bytes(meta, written)


def test_a_large_frame_is_left_to_python() -> None:
    entry = Entry(1, 1, EntryKind.NORMAL, bytes(128 * 1024))
    state = State(4, snapshot=SnapshotMeta())
    assert native.compiled.encode_frame(1, 1, state, b"", (entry,)) is None
