"""Tests that the peer codec, which avoids copying entries, produces the messages of `peer.proto`."""

from hypothesis import given
from hypothesis import strategies as st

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
from rocinante.server.peers import decode_message, encode_message
from rocinante.server.peers.codec import encode_batch, encode_forwarded_commands, encode_frame

NUMBERS = st.one_of(st.integers(0, 300), st.sampled_from([0, 1, 127, 128, 2**32, 2**63, 2**64 - 1]))
DATA = st.one_of(st.binary(max_size=200), st.sampled_from([bytes(130_000), bytes(40_000), bytes(16_384)]))
CHANGE = encode_change(ConfigChange((SingleConfigChange(ConfigChangeKind.ADD_LEARNER, 7),)))


@st.composite
def messages(draw: st.DrawFn) -> Message:
    """Generates valid Raft messages."""
    start, term = min(draw(NUMBERS), 2**63), draw(NUMBERS)
    kinds = draw(st.lists(st.sampled_from(EntryKind), max_size=4))
    entries = tuple(
        RaftEntry(index, term, kind, CHANGE if kind is EntryKind.CONFIG else draw(DATA))
        for index, kind in enumerate(kinds, start + 1)
    )
    to, sender = draw(NUMBERS.filter(bool)), draw(NUMBERS.filter(bool))
    commit, hint_index, hint_term, context = (draw(NUMBERS) for _ in range(4))
    log_term, reject, force = draw(st.sampled_from([0, term])), draw(st.booleans()), draw(st.booleans())
    kind = draw(st.sampled_from([kind for kind in MessageType if kind is not MessageType.SNAPSHOT]))
    return Message(
        kind, to, sender, term, start, log_term, entries, commit, reject, hint_index, hint_term, context, force
    )


@given(st.lists(messages(), max_size=3))
def test_messages_survive_round_trip(sent: list[Message]) -> None:
    encoded = list(map(encode_message, sent))
    raw = b"".join(encode_batch(encoded))
    assert sum(message.size for message in encoded) == len(raw)
    assert [decode_message(frame.raft) for frame in pb.PeerBatch.FromString(raw).messages] == sent


@given(st.lists(DATA, min_size=1, max_size=4), NUMBERS.filter(bool))
def test_forward_encoding_matches_protobuf(commands: list[bytes], number: int) -> None:
    frame = pb.PeerMessage(forward=pb.Forward(commands=commands, number=number))
    assert encode_forwarded_commands(map(memoryview, commands), number) == encode_frame(frame)
