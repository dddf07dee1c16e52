"""Encodes and decodes Raft messages in the wire format of `proto/rocinante/v1/peer.proto`.

Entry data is encoded once, when it is proposed, and is transmitted unchanged. `decode_message` raises
`MalformedPeerMessage` and names the invalid field, so the core sees only well-formed messages.

Entries can be several megabytes in size. Their data is never stored in a protobuf object, which would copy it three
times per peer. Instead, `encode_message` and `encode_batch` return the bytes in chunks."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from rocinante.formats.protobuf_wire import encode_tag, encode_varint
from rocinante.limits import KIB
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.membership import MEMBERS_MAX, check_config, decode_change
from rocinante.raft.types import EntryKind, InvalidChange, MembershipConfig, Message, MessageType, RaftEntry

_ENTRY_KINDS: Final = frozenset(EntryKind)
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
    header = pb.RaftMessage(
        type=int(message.type),
        to=message.to,
        sender=message.sender,
        term=message.term,
        log_index=message.log_index,
        log_term=message.log_term,
        commit=message.commit,
        reject=message.reject,
        hint_index=message.hint_index,
        hint_term=message.hint_term,
        context=message.context,
        force=message.force,
    ).SerializeToString()
    parts: list[bytes] = [b"", header]
    size = len(header)
    for entry in message.entries:
        entry_header = pb.LogEntryFrame(index=entry.index, term=entry.term, kind=int(entry.kind)).SerializeToString()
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
    try:
        kind = MessageType(frame.type)
    except ValueError:
        raise MalformedPeerMessage(f"type: unknown message type {frame.type}") from None
    if kind is MessageType.SNAPSHOT:
        raise MalformedPeerMessage("type: snapshots must be sent with InstallSnapshot, not Exchange")
    if frame.sender == 0 or frame.to == 0:
        raise MalformedPeerMessage("sender, to: must not be 0")
    return Message(
        type=kind,
        to=frame.to,
        sender=frame.sender,
        term=frame.term,
        log_index=frame.log_index,
        log_term=frame.log_term,
        entries=_decode_entries(frame),
        commit=frame.commit,
        reject=frame.reject,
        hint_index=frame.hint_index,
        hint_term=frame.hint_term,
        context=frame.context,
        force=frame.force,
    )


def _decode_entries(frame: pb.RaftMessage) -> tuple[RaftEntry, ...]:
    entries = []
    expected_index, term = frame.log_index + 1, frame.log_term
    for entry_frame in frame.entries:
        if entry_frame.index != expected_index:
            raise MalformedPeerMessage(f"entries: expected index {expected_index}, got {entry_frame.index}")
        if entry_frame.term < term or entry_frame.term > frame.term:
            raise MalformedPeerMessage(
                f"entries: term {entry_frame.term} of entry {entry_frame.index} is outside the range "
                f"{term}..{frame.term}"
            )
        if entry_frame.kind not in _ENTRY_KINDS:
            raise MalformedPeerMessage(f"entries: unknown entry kind {entry_frame.kind}")
        if entry_frame.kind == EntryKind.CONFIG:
            _validate_config_change(entry_frame.index, entry_frame.data)
        entries.append(RaftEntry(entry_frame.index, entry_frame.term, EntryKind(entry_frame.kind), entry_frame.data))
        expected_index, term = expected_index + 1, entry_frame.term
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
