"""Tests the codec for HAProxy's updates on valid and on damaged input."""

import struct
from random import Random

import pytest

from rocinante.agents.haproxy import constants
from rocinante.agents.haproxy.entry_codec import ServerNameDecoder, ServerNameEncoder, StickEntryFormat
from rocinante.agents.haproxy.packed_entries import DecodedUpdates
from rocinante.agents.haproxy.protocol import StickFrameType, encode_frame
from rocinante.agents.haproxy.update_codec import decode_updates, encode_updates
from rocinante.stick_tables import varint
from tests.fuzz.targets import FuzzTarget, haproxy

pytestmark = pytest.mark.kernel
COUNTER = StickEntryFormat(4, False, b"n")
NAMES = StickEntryFormat(4, True, b"n")


def damage(data: bytes, rng: Random) -> bytes:
    damaged = bytearray(data)
    for _ in range(rng.randint(1, 3)):
        start = rng.randrange(len(damaged) + 1)
        replacement = rng.choice((b"", b"\0", b"\xf0", b"\xff" * 9, rng.randbytes(1), rng.randbytes(1)))
        damaged[start : start + rng.choice((0, 1, len(replacement)))] = replacement
    return bytes(damaged)


@pytest.mark.parametrize("target", haproxy.TARGETS, ids=lambda target: target.name)
def test_codec_handles_truncated_and_damaged_input(target: FuzzTarget) -> None:
    rng = Random(1)
    for seed in target.seeds():
        for length in range(min(len(seed), 100)):
            target.run_input(seed[:length])
        for _ in range(100):
            target.run_input(damage(seed, rng))


def decode(frames: bytes, entry_format: StickEntryFormat = COUNTER) -> DecodedUpdates:
    return decode_updates(frames, 0, entry_format, 2**32 - 1, ServerNameDecoder())


def untimed(body: bytes) -> bytes:
    return encode_frame(StickFrameType.INCREMENTAL_UPDATE, body)


def timed(update_id: int, ttl_ms: int, body: bytes) -> bytes:
    return encode_frame(StickFrameType.TIMED_UPDATE, update_id.to_bytes(4) + ttl_ms.to_bytes(4) + body)


def test_decoder_tracks_ids_and_ttls_of_mixed_updates() -> None:
    frames = untimed(b"key1\1") + timed(7, 900, b"key2\2") + timed(20, 800, b"key3\3") + untimed(b"key3\4")
    updates = decode(frames + frames[:5])
    assert updates.stop == len(frames)
    assert updates.first_explicit_id == 7
    assert updates.last_id == 21
    assert list(updates.keys) == [b"key1", b"key2", b"key3", b"key3"]
    assert list(updates.data) == [b"\1", b"\2", b"\3", b"\4"]
    assert updates.ttls_ms == {b"key2": 900}


@pytest.mark.parametrize("number", [239, 240, 2**63, 2**64 - 1])
def test_decoder_copies_number(number: int) -> None:
    assert list(decode(untimed(b"key1" + varint(number))).data) == [varint(number)]


def test_decoder_wraps_id_around() -> None:
    updates = decode(untimed(b"key1\1"))
    assert updates.last_id == 0
    assert updates.first_explicit_id is None


@pytest.mark.parametrize(
    ("limit", "value", "count"),
    [("FRAME_BYTES_MAX", 4, 0), ("FRAME_BYTES_MAX", 5, 4), ("BATCH_ENTRIES_MAX", 2, 2), ("BATCH_BYTES_MAX", 11, 3)],
)
def test_decoder_stops_at_limit(monkeypatch: pytest.MonkeyPatch, limit: str, value: int, count: int) -> None:
    monkeypatch.setattr(constants, limit, value)
    frame = untimed(b"key1\1")
    assert decode(frame * 4).stop == count * len(frame)


@pytest.mark.parametrize(
    ("body", "message"),
    [
        (b"\3abc", "truncated update"),
        (b"\4abcd\1", "invalid key b'abcd'"),
        (b"\2a\0\1", "invalid key"),
        (b"\1a" + varint(2**64), "more than 64 bits"),
        (b"\1a\xf0" + b"\x80" * 9 + b"\0", "more than 64 bits"),
    ],
)
def test_decoder_rejects_invalid_update(body: bytes, message: str) -> None:
    with pytest.raises(ValueError, match=message):
        decode(untimed(body) + untimed(b"\1b\1"), NAMES)


def test_decoder_rejects_data_that_outgrows_its_length_field() -> None:
    server = b"\1" + varint(65_500) + bytes(65_500)
    frames = untimed(b"key1" + varint(len(server)) + server + bytes(20)) + untimed(b"key2\1\1" + varint(2**40) * 20)
    with pytest.raises(ValueError, match="entry is too large"):
        decode(frames, StickEntryFormat(4, False, b"s" + b"n" * 20))


def slot(deadline_ms: int, data: bytes | None) -> bytes:
    return struct.pack(">Q12xH16s", deadline_ms, 0xFFFF if data is None else len(data), data or b"")


@pytest.mark.parametrize(
    ("entry", "ttl_ms", "data"),
    [
        pytest.param(slot(9_500, b"\5\2s1"), 1_000, b"\5\4\1\2s1", id="deadline in the future"),
        pytest.param(slot(8_901, b"\5\0"), 901, b"\5\0", id="young rate"),
        pytest.param(slot(8_900, b"\5\0"), 900, varint(105) + b"\0", id="aged rate"),
        pytest.param(slot(8_900, varint(2**32 - 1) + b"\0"), 900, varint(99) + b"\0", id="age wraps around"),
        pytest.param(slot(7_000, b"\5\0"), 0, varint(2_005) + b"\0", id="expired"),
        pytest.param(slot(8_000, None), 1, b"\0\2\1\0", id="cleared"),
    ],
)
def test_encoder_adjusts_ttl_and_rates_for_age(entry: bytes, ttl_ms: int, data: bytes) -> None:
    entry_format = StickEntryFormat(8, True, b"rs")
    frames = encode_updates(b"key\0\0\0\0\0", entry, 1, entry_format, 7, ServerNameEncoder(), 9_000, 1_000, 100)
    assert frames == timed(7, ttl_ms, b"\3key" + data)
