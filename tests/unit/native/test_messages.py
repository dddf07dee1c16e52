"""Tests that the C extension and protobuf encode and decode peer messages identically."""

from __future__ import annotations

from typing import Any

import pytest
from google.protobuf.message import DecodeError
from hypothesis import given
from hypothesis import strategies as st

from rocinante import native
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.membership import encode_change
from rocinante.raft.types import (
    ConfigChange,
    ConfigChangeKind,
    EntryKind,
    Message,
    MessageType,
    RaftEntry,
    SingleConfigChange,
)
from rocinante.server.peers import MalformedPeerMessage, decode_message, encode_message
from rocinante.server.peers.codec import decode_batch, encode_batch, encode_forwarded_commands, encode_frame
from tests.support.native_backends import compare_backends, use_backend

NUMBERS = st.one_of(st.integers(0, 300), st.sampled_from([0, 1, 127, 128, 2**32, 2**63, 2**64 - 1]))
NUMBERS_WITH_INVALID = st.one_of(NUMBERS, st.sampled_from([-1, 2**64]))
DATA = st.one_of(st.binary(max_size=200), st.sampled_from([bytes(130_000), bytes(40_000), bytes(16_384)]))
CHANGE = encode_change(ConfigChange((SingleConfigChange(ConfigChangeKind.ADD_LEARNER, 7),)))


@st.composite
def messages(draw: st.DrawFn, numbers: st.SearchStrategy[int] = NUMBERS) -> Message:
    """Generates Raft messages whose entries are usually contiguous."""
    start, term = draw(NUMBERS), draw(NUMBERS)
    entries = []
    for at in range(draw(st.one_of(st.integers(0, 4), st.sampled_from([64, 65])))):
        index = min(start + 1 + at, 2**64 - 1) if draw(st.integers(0, 30)) else draw(numbers)
        kind = draw(st.sampled_from([EntryKind.NORMAL] * 9 + [EntryKind.CONFIG, EntryKind.RULES]))
        entries.append(RaftEntry(index, term, kind, CHANGE if kind is EntryKind.CONFIG else draw(DATA)))
    fields = [draw(numbers) for _ in range(5)]
    log_term = draw(st.sampled_from([0, term]))
    flags = draw(st.booleans()), draw(st.booleans())
    kind = draw(st.sampled_from(MessageType))
    return Message(
        kind, fields[0], fields[1], term, start, log_term, tuple(entries), fields[2], flags[0], *fields[3:], 0, flags[1]
    )


def encode_messages(*sent: Message) -> bytes:
    return b"".join(encode_batch(map(encode_message, sent)))


def decode_with_protobuf(raw: bytes) -> Any:
    """Returns the decoded Raft messages, the type of the decoding error, or None if the batch contains other frames."""
    try:
        batch = pb.PeerBatch.FromString(raw)
        if batch.HasField("hello") or any(frame.WhichOneof("message") != "raft" for frame in batch.messages):
            return None
        return [decode_message(frame.raft) for frame in batch.messages]
    except (DecodeError, MalformedPeerMessage) as error:
        return type(error)


@pytest.mark.slow
@given(st.lists(messages(), max_size=3))
def test_message_codec_matches_protobuf(sent: list[Message]) -> None:
    raw = compare_backends(lambda: encode_messages(*sent))
    decoded, expected = decode_batch(raw), decode_with_protobuf(raw)
    assert decoded is None or decoded == expected
    if isinstance(expected, list) and all(
        len(message.entries) <= 64 and all(entry.kind is not EntryKind.CONFIG for entry in message.entries)
        for message in expected
    ):
        assert decoded == expected, "common messages must be decoded in C"


@pytest.mark.slow
@given(messages(NUMBERS_WITH_INVALID))
def test_backends_agree_on_out_of_range_integers(sent: Message) -> None:
    compare_backends(lambda: encode_messages(sent), ValueError)


@pytest.mark.slow
@given(messages(), st.integers(0, 120), st.binary(max_size=3), st.integers(0, 3))
def test_corrupt_message_decoding_matches_protobuf(
    sent: Message, offset: int, replacement: bytes, removed_bytes: int
) -> None:
    raw = encode_messages(sent)
    raw = raw[:offset] + replacement + raw[offset + removed_bytes :]
    decoded = decode_batch(raw)
    assert decoded is None or decoded == decode_with_protobuf(raw)


@given(st.binary(max_size=60))
def test_random_bytes_decoding_matches_protobuf(raw: bytes) -> None:
    for candidate in (raw, b"\x12" + bytes((len(raw) + 2,)) + b"\x0a" + bytes((len(raw),)) + raw):
        decoded = decode_batch(candidate)
        assert decoded is None or decoded == decode_with_protobuf(candidate)


def test_uncommon_messages_fall_back_to_protobuf() -> None:
    """These are snapshots and membership changes, whose content must be validated, and all frames that are not Raft
    messages."""
    change = RaftEntry(8, 3, EntryKind.CONFIG, CHANGE)
    assert decode_batch(encode_messages(Message(MessageType.APPEND, 1, 2, 3, 7, 2, (change,)))) is None
    assert decode_batch(encode_messages(Message(MessageType.SNAPSHOT, 1, 2, 3))) is None
    info = b"".join(encode_batch([encode_frame(pb.PeerMessage(read=pb.ReadRequest(context=5)))]))
    assert decode_batch(info) is None
    assert decode_batch(pb.PeerBatch(hello=pb.Hello(sender=1)).SerializeToString()) is None
    with use_backend("fallback"):
        assert decode_batch(encode_messages(Message(MessageType.HEARTBEAT, 1, 2, 3))) is None


@pytest.mark.usefixtures("compiled")
def test_codec_handles_wrong_argument_types() -> None:
    compiled: Any = native.compiled
    fields = [5, 1, 2, 3, 7, 2, (), 0, False, 0, 0, 0, False]
    assert compiled.encode_message(*fields) is not None
    for position in range(len(fields)):
        for invalid in (None, "1", 1.0, [1], (1, 2), ((1, 2, 3, 4),), ((1, 2, 3, b""), None)):
            assert compiled.encode_message(*fields[:position], invalid, *fields[position + 1 :]) is None
    with pytest.raises(TypeError):
        compiled.encode_message(*fields[1:])
    raw = encode_messages(Message(MessageType.APPEND, 1, 2, 3, 7, 2, (RaftEntry(8, 3, EntryKind.NORMAL, b"x"),)))
    types = (None,) * 5 + (MessageType.APPEND,)
    for classes in ((), (Message, int, types, (0,)), (Message, RaftEntry, [], (0,)), (1, RaftEntry, types, (0,)), None):
        with pytest.raises((TypeError, SystemError)):
            compiled.decode_batch(raw, classes)


@given(st.lists(DATA, min_size=1, max_size=4), NUMBERS.filter(bool))
def test_forward_encoding_matches_protobuf(commands: list[bytes], number: int) -> None:
    frame = pb.PeerMessage(forward=pb.Forward(commands=commands, number=number))
    assert encode_forwarded_commands(map(memoryview, commands), number) == encode_frame(frame)
