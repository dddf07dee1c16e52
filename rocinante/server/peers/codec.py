"""Encodes and decodes Raft messages in the wire format of `proto/rocinante/v1/peer.proto`.

Entry data is encoded once, when it is proposed, and is transmitted unchanged. The C extension (`native/messages.c`)
handles the common messages if it is available. All other messages go through protobuf, including invalid ones, for
which `decode_message` raises `MalformedPeerMessage` and names the invalid field. The core therefore sees only
well-formed messages.

Entries can be several megabytes in size. Their data is never stored in a protobuf object, which would copy it three
times per peer. Instead, `encode_message` and `encode_batch` return the bytes in chunks."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final, NamedTuple

from rocinante import native
from rocinante.formats.protobuf_wire import tag, varint
from rocinante.limits import KIB
from rocinante.pb.v1 import peer_pb2 as pb
from rocinante.raft.membership import MEMBERS_MAX, check_config, decode_change
from rocinante.raft.types import Config, Entry, EntryKind, InvalidChange, Message, MessageType

_ENTRY_KINDS: Final = frozenset(EntryKind)
_MESSAGES_TAG, _RAFT_TAG = tag(pb.PeerBatch, "messages"), tag(pb.PeerMessage, "raft")
_ENTRIES_TAG, _DATA_TAG = tag(pb.RaftMessage, "entries"), tag(pb.LogEntryFrame, "data")
_FORWARD_TAG, _COMMANDS_TAG = tag(pb.PeerMessage, "forward"), tag(pb.Forward, "commands")
_NUMBER_TAG: Final = varint(pb.Forward.NUMBER_FIELD_NUMBER << 3)
_PIECE_BYTES_MIN: Final = 16 * KIB
_CLASSES: Final = (
    Message,
    Entry,
    tuple({kind.value: kind for kind in MessageType if kind is not MessageType.SNAPSHOT}.get(n) for n in range(16)),
    (EntryKind.NORMAL, None, EntryKind.RULES),
)
"""The types from which `native.compiled.decode_batch` builds messages. Snapshots and membership changes map to None, so
that they go through protobuf and their content is validated."""


class MalformedMessage(ValueError):
    """A peer sent a message that violates the peer protocol. The error text names the invalid field."""


class Encoded(NamedTuple):
    """A message encoded as a field of a `PeerBatch`. It is split into parts to avoid copying the data of large
    entries."""

    parts: tuple[bytes, ...]
    size: int


def encode_message(message: Message) -> Encoded:
    small = native.compiled.encode_message(
        message.type,
        message.to,
        message.sender,
        message.term,
        message.log_index,
        message.log_term,
        message.entries,
        message.commit,
        message.reject,
        message.hint_index,
        message.hint_term,
        message.context,
        message.force,
    )
    return _encode_in_pieces(message) if small is None else Encoded((small,), len(small))


def _encode_in_pieces(message: Message) -> Encoded:
    head = pb.RaftMessage(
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
    parts: list[bytes] = [b"", head]
    size = len(head)
    for entry in message.entries:
        inner = pb.LogEntryFrame(index=entry.index, term=entry.term, kind=int(entry.kind)).SerializeToString()
        if entry.data:
            inner += _DATA_TAG + varint(len(entry.data))
        before = _ENTRIES_TAG + varint(len(inner) + len(entry.data)) + inner
        parts += (before, entry.data)
        size += len(before) + len(entry.data)
    raft = _RAFT_TAG + varint(size)
    parts[0] = _MESSAGES_TAG + varint(len(raft) + size) + raft
    return Encoded(tuple(parts), size + len(parts[0]))


def encode_frame(frame: pb.PeerMessage) -> Encoded:
    """Encodes a peer message that does not come from the Raft core, such as a read index or node information."""
    encoded = frame.SerializeToString()
    encoded = _MESSAGES_TAG + varint(len(encoded)) + encoded
    return Encoded((encoded,), len(encoded))


def encode_forward(commands: Iterable[bytes | memoryview], number: int) -> Encoded:
    """Encodes commands as a `Forward` message, copying them only once."""
    parts: list[bytes | memoryview] = []
    for command in commands:
        parts += (_COMMANDS_TAG, varint(len(command)), command)
    parts += (_NUMBER_TAG, varint(number))
    size = sum(map(len, parts))
    forward = _FORWARD_TAG + varint(size)
    encoded = b"".join([_MESSAGES_TAG, varint(len(forward) + size), forward, *parts])
    return Encoded((encoded,), len(encoded))


def batch_of(messages: Iterable[Encoded]) -> list[bytes]:
    """Encodes messages as a `PeerBatch` and returns it as a list of chunks. Only small parts are copied."""
    pieces: list[bytes] = []
    small: list[bytes] = []
    for message in messages:
        for part in message.parts:
            if len(part) < _PIECE_BYTES_MIN:
                small.append(part)
            else:
                pieces += (b"".join(small), part)
                small = []
    return [*pieces, b"".join(small)]


def decode_batch(batch: bytes) -> list[Message] | None:
    """Decodes a `PeerBatch` on the fast path, if it contains only common Raft messages.

    Returns None for any other batch, or if a message is invalid. The caller must then parse the batch with protobuf and
    use `decode_message`, which reports the error."""
    return native.compiled.decode_batch(batch, _CLASSES)


def decode_message(frame: pb.RaftMessage) -> Message:
    """Validates and decodes a Raft message. Raises `MalformedPeerMessage` if it is invalid."""
    try:
        kind = MessageType(frame.type)
    except ValueError:
        raise MalformedMessage(f"type: unknown message type {frame.type}") from None
    if kind is MessageType.SNAPSHOT:
        raise MalformedMessage("type: snapshots must be sent with InstallSnapshot, not Exchange")
    if frame.sender == 0 or frame.to == 0:
        raise MalformedMessage("sender, to: must not be 0")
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


def _decode_entries(frame: pb.RaftMessage) -> tuple[Entry, ...]:
    entries = []
    expected, term = frame.log_index + 1, frame.log_term
    for item in frame.entries:
        if item.index != expected:
            raise MalformedMessage(f"entries: expected index {expected}, got {item.index}")
        if item.term < term or item.term > frame.term:
            raise MalformedMessage(f"entries: term {item.term} of entry {item.index} is outside the range {term}..{frame.term}")
        if item.kind not in _ENTRY_KINDS:
            raise MalformedMessage(f"entries: unknown entry kind {item.kind}")
        if item.kind == EntryKind.CONFIG:
            _check_change(item.index, item.data)
        entries.append(Entry(item.index, item.term, EntryKind(item.kind), item.data))
        expected, term = expected + 1, item.term
    return tuple(entries)


def _check_change(index: int, data: bytes) -> None:
    """Rejects a membership change that cannot be decoded. In the log, it would crash every node that applies it."""
    try:
        decode_change(data)
    except InvalidChange as error:
        raise MalformedMessage(f"entries: cannot decode the membership change at index {index}: {error}") from None


def encode_config(config: Config) -> pb.ConfigFrame:
    return pb.ConfigFrame(
        voters=sorted(config.voters),
        voters_outgoing=sorted(config.voters_outgoing),
        learners=sorted(config.learners),
        learners_next=sorted(config.learners_next),
        auto_leave=config.auto_leave,
    )


def decode_config(frame: pb.ConfigFrame) -> Config:
    """Decodes a cluster configuration. Raises `MalformedPeerMessage` if it is invalid."""
    config = Config(
        voters=frozenset(frame.voters),
        voters_outgoing=frozenset(frame.voters_outgoing),
        learners=frozenset(frame.learners),
        learners_next=frozenset(frame.learners_next),
        auto_leave=frame.auto_leave,
    )
    if len(config.members) > MEMBERS_MAX:
        raise MalformedMessage(f"config: {len(config.members)} members exceed the limit of {MEMBERS_MAX}")
    try:
        return check_config(config)
    except InvalidChange as error:
        raise MalformedMessage(f"config: {error}") from None
