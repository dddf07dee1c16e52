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
from rocinante.raft.types import Change, ChangeKind, ConfigChange, Entry, EntryKind, Message, MessageType
from rocinante.server.peers import MalformedMessage, decode_message, encode_message
from rocinante.server.peers.codec import batch_of, decode_batch, encode_forward, encode_frame
from tests.support.native_backends import both, way

NUMBERS = st.one_of(st.integers(0, 300), st.sampled_from([0, 1, 127, 128, 2**32, 2**63, 2**64 - 1]))
ODD = st.one_of(NUMBERS, st.sampled_from([-1, 2**64]))
DATA = st.one_of(st.binary(max_size=200), st.sampled_from([bytes(130_000), bytes(40_000), bytes(16_384)]))
CHANGE = encode_change(ConfigChange((Change(ChangeKind.ADD_LEARNER, 7),)))


@st.composite
def messages(draw: st.DrawFn, numbers: st.SearchStrategy[int] = NUMBERS) -> Message:
    """Generates Raft messages whose entries are usually contiguous."""
    start, term = draw(NUMBERS), draw(NUMBERS)
    entries = []
    for at in range(draw(st.one_of(st.integers(0, 4), st.sampled_from([64, 65])))):
        index = min(start + 1 + at, 2**64 - 1) if draw(st.integers(0, 30)) else draw(numbers)
        kind = draw(st.sampled_from([EntryKind.NORMAL] * 9 + [EntryKind.CONFIG, EntryKind.RULES]))
        entries.append(Entry(index, term, kind, CHANGE if kind is EntryKind.CONFIG else draw(DATA)))
    fields = [draw(numbers) for _ in range(5)]
    log_term = draw(st.sampled_from([0, term]))
    flags = draw(st.booleans()), draw(st.booleans())
    kind = draw(st.sampled_from(MessageType))
    return Message(
        kind, fields[0], fields[1], term, start, log_term, tuple(entries), fields[2], flags[0], *fields[3:], 0, flags[1]
    )


def bytes_of(*sent: Message) -> bytes:
    return b"".join(batch_of(map(encode_message, sent)))


def read_by_protobuf(raw: bytes) -> Any:
    """Returns the decoded Raft messages, the type of the decoding error, or None if the batch contains other frames."""
    try:
        batch = pb.PeerBatch.FromString(raw)
        if batch.HasField("hello") or any(frame.WhichOneof("message") != "raft" for frame in batch.messages):
            return None
        return [decode_message(frame.raft) for frame in batch.messages]
    except (DecodeError, MalformedMessage) as error:
        return type(error)


@given(st.lists(messages(), max_size=3))
def test_the_same_bytes_and_messages(sent: list[Message]) -> None:
    raw = both(lambda: bytes_of(*sent))
    read, expected = decode_batch(raw), read_by_protobuf(raw)
    assert read is None or read == expected
    if isinstance(expected, list) and all(
        len(message.entries) <= 64 and all(entry.kind is not EntryKind.CONFIG for entry in message.entries)
        for message in expected
    ):
        assert read == expected, "common messages must be decoded in C"


@given(messages(ODD))
def test_numbers_that_protobuf_refuses(sent: Message) -> None:
    both(lambda: bytes_of(sent), ValueError)


@given(messages(), st.integers(0, 120), st.binary(max_size=3), st.integers(0, 3))
def test_what_was_changed_on_the_way(sent: Message, at: int, instead: bytes, cut: int) -> None:
    raw = bytes_of(sent)
    raw = raw[:at] + instead + raw[at + cut :]
    read = decode_batch(raw)
    assert read is None or read == read_by_protobuf(raw)


@given(st.binary(max_size=60))
def test_any_bytes(raw: bytes) -> None:
    for each in (raw, b"\x12" + bytes((len(raw) + 2,)) + b"\x0a" + bytes((len(raw),)) + raw):
        read = decode_batch(each)
        assert read is None or read == read_by_protobuf(each)


def test_what_is_left_to_protobuf() -> None:
    """These are snapshots and membership changes, whose content must be validated, and all frames that are not Raft
    messages."""
    change = Entry(8, 3, EntryKind.CONFIG, CHANGE)
    assert decode_batch(bytes_of(Message(MessageType.APPEND, 1, 2, 3, 7, 2, (change,)))) is None
    assert decode_batch(bytes_of(Message(MessageType.SNAPSHOT, 1, 2, 3))) is None
    info = b"".join(batch_of([encode_frame(pb.PeerMessage(read=pb.ReadRequest(context=5)))]))
    assert decode_batch(info) is None
    assert decode_batch(pb.PeerBatch(hello=pb.Hello(sender=1)).SerializeToString()) is None
    with way("fallback"):
        assert decode_batch(bytes_of(Message(MessageType.HEARTBEAT, 1, 2, 3))) is None


def test_arguments_of_other_types() -> None:
    compiled: Any = native.compiled
    fields = [5, 1, 2, 3, 7, 2, (), 0, False, 0, 0, 0, False]
    assert compiled.encode_message(*fields) is not None
    for at in range(len(fields)):
        for odd in (None, "1", 1.0, [1], (1, 2), ((1, 2, 3, 4),), ((1, 2, 3, b""), None)):
            assert compiled.encode_message(*fields[:at], odd, *fields[at + 1 :]) is None
    with pytest.raises(TypeError):
        compiled.encode_message(*fields[1:])
    raw = bytes_of(Message(MessageType.APPEND, 1, 2, 3, 7, 2, (Entry(8, 3, EntryKind.NORMAL, b"x"),)))
    types = (None,) * 5 + (MessageType.APPEND,)
    for classes in ((), (Message, int, types, (0,)), (Message, Entry, [], (0,)), (1, Entry, types, (0,)), None):
        with pytest.raises((TypeError, SystemError)):
            compiled.decode_batch(raw, classes)


@given(st.lists(DATA, min_size=1, max_size=4), NUMBERS.filter(bool))
def test_a_forward_has_the_bytes_that_protobuf_makes(commands: list[bytes], number: int) -> None:
    frame = pb.PeerMessage(forward=pb.Forward(commands=commands, number=number))
    assert encode_forward(map(memoryview, commands), number) == encode_frame(frame)
