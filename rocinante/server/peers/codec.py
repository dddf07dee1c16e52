"""Encodes and decodes Raft messages in the wire format of `proto/rocinante/v1/peer.proto`.

Entry data is encoded once, when it is proposed, and is transmitted unchanged. `decode_message` raises
`MalformedPeerMessage` and names the invalid field, so the core sees only well-formed messages.

Entries can be several megabytes in size. Their data is never stored in a protobuf object, which would copy it three
times per peer. Instead, `encode_message` and `encode_batch` return the bytes in chunks."""

from collections.abc import Iterable
from typing import Final, NamedTuple

from rocinante.formats.protobuf_wire import encode_tag, encode_varint
from rocinante.limits import KIB
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.membership import MEMBERS_MAX, check_config, decode_change
from rocinante.raft.types import EntryKind, InvalidChange, MembershipConfig, Message, MessageType, RaftEntry

_ENTRY_KINDS: Final = {int(kind): kind for kind in EntryKind}
_MESSAGE_TYPES: Final = {int(kind): kind for kind in MessageType}
_MESSAGES_TAG, _RAFT_TAG = encode_tag(pb.PeerBatch, "messages"), encode_tag(pb.PeerMessage, "raft")
_ENTRIES_TAG, _DATA_TAG = encode_tag(pb.RaftMessage, "entries"), encode_tag(pb.LogEntryFrame, "data")
_FORWARD_TAG, _COMMANDS_TAG = encode_tag(pb.PeerMessage, "forward"), encode_tag(pb.Forward, "commands")
_NUMBER_TAG: Final = encode_varint(pb.Forward.NUMBER_FIELD_NUMBER << 3)
_ZERO_COPY_BYTES_MIN: Final = 16 * KIB


class MalformedPeerMessage(ValueError):
    """A peer sent a message that violates the peer protocol. The error text names the invalid field."""


class EncodedMessage(NamedTuple):
    """A message encoded as a field of a `PeerBatch`. It is split into parts to avoid copying the data of large
    entries."""

    parts: tuple[bytes, ...]
    size: int


def encode_message(message: Message) -> EncodedMessage:
    frame = pb.RaftMessage(type=message.type, to=message.to, sender=message.sender, term=message.term)
    # Each field that is set costs time, and most messages have few.
    if message.log_index or message.log_term:
        frame.log_index, frame.log_term = message.log_index, message.log_term
    if message.commit:
        frame.commit = message.commit
    if message.context:
        frame.context = message.context
    if message.reject or message.force or message.hint_index or message.hint_term:
        frame.reject, frame.force = message.reject, message.force
        frame.hint_index, frame.hint_term = message.hint_index, message.hint_term
    header = frame.SerializeToString()
    parts: list[bytes] = [b"", header]
    size = len(header)
    for entry in message.entries:
        entry_header = pb.LogEntryFrame(index=entry.index, term=entry.term, kind=entry.kind).SerializeToString()
        if entry.data:
            entry_header += _DATA_TAG + encode_varint(len(entry.data))
        prefix = _ENTRIES_TAG + encode_varint(len(entry_header) + len(entry.data)) + entry_header
        parts += (prefix, entry.data)
        size += len(prefix) + len(entry.data)
    raft_prefix = _RAFT_TAG + encode_varint(size)
    parts[0] = _MESSAGES_TAG + encode_varint(len(raft_prefix) + size) + raft_prefix
    return EncodedMessage(tuple(parts), size + len(parts[0]))


def encode_frame(frame: pb.PeerMessage) -> EncodedMessage:
    """Encodes a peer message that does not come from the Raft core, such as a read index or node information."""
    encoded = frame.SerializeToString()
    encoded = _MESSAGES_TAG + encode_varint(len(encoded)) + encoded
    return EncodedMessage((encoded,), len(encoded))


def encode_forwarded_commands(commands: Iterable[bytes | memoryview], number: int) -> EncodedMessage:
    """Encodes client commands as a `Forward` message from a follower to the leader, copying them only once."""
    parts: list[bytes | memoryview] = []
    for command in commands:
        parts += (_COMMANDS_TAG, encode_varint(len(command)), command)
    parts += (_NUMBER_TAG, encode_varint(number))
    size = sum(map(len, parts))
    forward_prefix = _FORWARD_TAG + encode_varint(size)
    encoded = b"".join([_MESSAGES_TAG, encode_varint(len(forward_prefix) + size), forward_prefix, *parts])
    return EncodedMessage((encoded,), len(encoded))


def encode_batch(messages: Iterable[EncodedMessage]) -> list[bytes]:
    """Encodes messages as a `PeerBatch` and returns it as a list of chunks. Only small parts are copied."""
    chunks: list[bytes] = []
    small_parts: list[bytes] = []
    for message in messages:
        for part in message.parts:
            if len(part) < _ZERO_COPY_BYTES_MIN:
                small_parts.append(part)
            else:
                chunks += (b"".join(small_parts), part)
                small_parts = []
    return [*chunks, b"".join(small_parts)]


def decode_message(frame: pb.RaftMessage) -> Message:
    """Validates and decodes a Raft message. Raises `MalformedPeerMessage` if it is invalid."""
    if (kind := _MESSAGE_TYPES.get(frame.type)) is None:
        raise MalformedPeerMessage(f"type: unknown message type {frame.type}")
    if kind is MessageType.SNAPSHOT:
        raise MalformedPeerMessage("type: snapshots must be sent with InstallSnapshot, not Exchange")
    message = Message(
        kind,
        frame.to,
        frame.sender,
        frame.term,
        frame.log_index,
        frame.log_term,
        (),
        frame.commit,
        frame.reject,
        frame.hint_index,
        frame.hint_term,
        frame.context,
        frame.force,
    )
    if not (message.sender and message.to):
        raise MalformedPeerMessage("sender, to: must not be 0")
    if entry_frames := frame.entries:
        message.entries = _decode_entries(message, entry_frames)
    return message


def _decode_entries(message: Message, frames: Iterable[pb.LogEntryFrame]) -> tuple[RaftEntry, ...]:
    entries = []
    index, previous_term = message.log_index, message.log_term
    for frame in frames:
        index += 1
        term, kind = frame.term, _ENTRY_KINDS.get(frame.kind)
        if frame.index != index:
            raise MalformedPeerMessage(f"entries: expected index {index}, got {frame.index}")
        if not previous_term <= term <= message.term:
            raise MalformedPeerMessage(
                f"entries: term {term} of entry {index} is outside the range {previous_term}..{message.term}"
            )
        if kind is None:
            raise MalformedPeerMessage(f"entries: unknown entry kind {frame.kind}")
        if kind is EntryKind.CONFIG:
            _validate_config_change(index, frame.data)
        entries.append(RaftEntry(index, term, kind, frame.data))
        previous_term = term
    return tuple(entries)


def _validate_config_change(index: int, data: bytes) -> None:
    """Rejects a membership change that cannot be decoded. In the log, it would crash every node that applies it."""
    try:
        decode_change(data)
    except InvalidChange as error:
        raise MalformedPeerMessage(f"entries: cannot decode the membership change at index {index}: {error}") from None


def encode_config(config: MembershipConfig) -> pb.ConfigFrame:
    return pb.ConfigFrame(
        voters=sorted(config.voters),
        voters_outgoing=sorted(config.voters_outgoing),
        learners=sorted(config.learners),
        learners_next=sorted(config.learners_next),
        auto_leave=config.auto_leave,
    )


def decode_config(frame: pb.ConfigFrame) -> MembershipConfig:
    """Decodes a cluster configuration. Raises `MalformedPeerMessage` if it is invalid."""
    config = MembershipConfig(
        voters=frozenset(frame.voters),
        voters_outgoing=frozenset(frame.voters_outgoing),
        learners=frozenset(frame.learners),
        learners_next=frozenset(frame.learners_next),
        auto_leave=frame.auto_leave,
    )
    if len(config.members) > MEMBERS_MAX:
        raise MalformedPeerMessage(f"config: {len(config.members)} members exceed the limit of {MEMBERS_MAX}")
    try:
        return check_config(config)
    except InvalidChange as error:
        raise MalformedPeerMessage(f"config: {error}") from None
