"""Compares the C extension's codec for HAProxy's updates with the Python fallback, on valid and on damaged input."""

from __future__ import annotations

import sys
from collections.abc import Callable
from random import Random
from typing import Any

import pytest

from rocinante import native
from rocinante.agents.haproxy.entry_codec import ServerNameDecoder, ServerNameEncoder, StickEntryFormat
from rocinante.agents.haproxy.protocol import StickFrameType, encode_frame
from rocinante.stick_tables import varint
from tests.fuzz.targets import FuzzTarget, haproxy
from tests.support.native_backends import compare_backends

pytestmark = pytest.mark.usefixtures("compiled")
COUNTER = StickEntryFormat(4, False, b"n")
LIMITS = (65_536, 1_000, 1 << 20)


def damage(data: bytes, rng: Random) -> bytes:
    damaged = bytearray(data)
    for _ in range(rng.randint(1, 3)):
        start = rng.randrange(len(damaged) + 1)
        replacement = rng.choice((b"", b"\0", b"\xf0", b"\xff" * 9, rng.randbytes(1), rng.randbytes(1)))
        damaged[start : start + rng.choice((0, 1, len(replacement)))] = replacement
    return bytes(damaged)


@pytest.mark.parametrize("target", haproxy.TARGETS, ids=lambda target: target.name)
def test_backends_agree_on_truncated_and_damaged_input(target: FuzzTarget) -> None:
    rng = Random(1)
    for seed in target.seeds():
        for length in range(min(len(seed), 100)):
            target.run_input(seed[:length])
        for _ in range(100):
            target.run_input(damage(seed, rng))


def decode(frames: bytes, entry_format: StickEntryFormat = COUNTER, limits: tuple[int, int, int] = LIMITS) -> Any:
    return compare_backends(
        lambda: native.compiled.decode_stick_updates(frames, 0, limits, entry_format, 2**32 - 1, ServerNameDecoder()),
        ValueError,
    )


def test_decoder_tracks_ids_and_ttls_of_mixed_updates() -> None:
    frames = (
        encode_frame(StickFrameType.INCREMENTAL_UPDATE, b"key1\1")
        + encode_frame(StickFrameType.TIMED_UPDATE, (7).to_bytes(4) + (900).to_bytes(4) + b"key2\2")
        + encode_frame(StickFrameType.INCREMENTAL_UPDATE, b"key3\3")
    )
    offset, update_id, first_explicit_id, (_, keys, _, data, ttls_ms) = decode(frames + frames[:5])
    assert (offset, update_id, first_explicit_id, keys, data) == (len(frames), 8, 7, b"key1key2key3", b"\1\2\3")
    assert memoryview(ttls_ms).cast("q").tolist() == [-1, 900, -1]
    assert decode(frames[:8])[1:3] == (0, -1), "the ID wraps around"


@pytest.mark.parametrize(("limits", "count"), [((4, 9, 99), 0), ((5, 2, 99), 2), ((5, 9, 11), 3), ((5, 9, 99), 4)])
def test_decoder_stops_at_limits(limits: tuple[int, int, int], count: int) -> None:
    frame = encode_frame(StickFrameType.INCREMENTAL_UPDATE, b"key1\1")
    assert decode(frame * 4, limits=limits)[0] == count * len(frame)


def test_decoder_rejects_data_that_outgrows_its_length_field() -> None:
    server = b"\1" + varint(65_500) + bytes(65_500)
    frames = encode_frame(StickFrameType.INCREMENTAL_UPDATE, b"key1" + varint(len(server)) + server + bytes(20))
    frames += encode_frame(StickFrameType.INCREMENTAL_UPDATE, b"key2\1\1" + varint(2**40) * 20)
    assert decode(frames, StickEntryFormat(4, False, b"s" + b"n" * 20)) == (ValueError, "entry is too large")


@pytest.mark.parametrize("seed", [0, 1, 2**64 - 1])
def test_one_duplicate_is_found_among_many_keys(seed: int) -> None:
    keys = [b"client-%d" % number for number in range(5_000)]
    for items, expected in ((keys, False), ([*keys, keys[17]], True), ([], False), ([b"", b"\0", b""], True)):
        lengths = b"".join(len(item).to_bytes(2, sys.byteorder) for item in items)
        assert native.compiled.has_duplicates(lengths, b"".join(items), seed) is expected


@pytest.mark.parametrize(
    "call",
    [
        lambda c: c.decode_stick_updates(b"abc", 4, LIMITS, COUNTER, 0, {}),
        lambda c: c.decode_stick_updates(b"abc", -1, LIMITS, COUNTER, 0, {}),
        lambda c: c.decode_stick_updates(b"abc", 0, LIMITS, None, 0, {}),
        lambda c: c.encode_stick_updates(bytes(8), bytes(23), 0, COUNTER, 1, ServerNameEncoder(), 0, 0, 0),
        lambda c: c.encode_stick_updates(bytes(8), bytes(23), -1, COUNTER, 1, ServerNameEncoder(), 0, 0, 0),
        lambda c: c.encode_stick_updates(bytes(8), bytes(21), 1, COUNTER, 1, ServerNameEncoder(), 0, 0, 0),
        lambda c: c.encode_stick_updates(bytes(3), bytes(23), 1, COUNTER, 1, ServerNameEncoder(), 0, 0, 0),
        lambda c: c.find_invalid_stick_data(b"\2\2", b"abc", COUNTER),
        lambda c: c.has_duplicates(b"\2\2", b"abc", 1),
        lambda c: c.has_duplicates(bytes(2 * 65_537), b"", 1),
    ],
)
def test_extension_rejects_inconsistent_arguments(call: Callable[[Any], object]) -> None:
    with pytest.raises(ValueError, match=r"range|expected|exceed|tuple"):
        call(native.compiled)
