"""The commands of the state machine, their outcomes, and their encoding in Raft log entries.

The data of an entry is a sequence of frames, `u32 length | command`, so the driver can batch all pending commands into
one entry without decoding them. The proposing node encodes and frames a command once, and the same bytes go to the log,
the peers and the state machine.

    command = u8 kind | u64 session | u64 seq | u64 ack | body          (big endian, header 25 bytes)

`session` and `seq` identify the request (Raft dissertation, section 6.3). Each command of a session is applied at most
once, and a retry receives the cached result. `ack` confirms that the client has received the results of all lower
sequence numbers, which can then be discarded. Session 0 marks internal commands (expiry, clock), which are idempotent.
Each node has its own *node session* for commands that arrive without a client session, so it can safely propose them
again after a leader change.

The outcome of a command, a result or an error, is also encoded. Sessions cache it for retries, and snapshots contain
it.

    u8 tag | content     tags 0 None, 1 int (u64), 2.. a response (protobuf), 64.. an error (u16 length | field | text)

The response messages contain no maps, so they serialize identically on all nodes. Results are cached as bytes, so a
caller that modifies the returned object cannot alter the cache."""

import struct
from collections.abc import Iterable, Iterator
from enum import IntEnum
from typing import Any, Final, NamedTuple

from google.protobuf.message import Message

from rocinante import errors
from rocinante.errors import InvalidArgument, RocinanteError
from rocinante.pb.etcd import rpc_pb2
from rocinante.pb.v1 import flow_pb2
from rocinante.state.events import AppliedEvents

_HEADER: Final = struct.Struct(">BQQQ")
_LENGTH: Final = struct.Struct(">I")
_FRAME_HEADER: Final = struct.Struct(">IBQQQ")
_AUTH_REVISION_LAYOUT: Final = struct.Struct(">QB")
new_tuple: Final[Any] = tuple.__new__
"""Creates named tuples without running Python code for each instance."""
HEADER_BYTES: Final = _HEADER.size
FRAME_OVERHEAD_BYTES: Final = _LENGTH.size + HEADER_BYTES
"""Size of the length prefix and header that precede a command's body."""


class CommandKind(IntEnum):
    """The types of state machine commands. Each member's docstring gives the layout of the command body or its
    effect."""

    KV_PUT = 1
    """Writes a key. Body: `etcdserverpb.PutRequest`."""
    KV_DELETE = 2
    """Deletes a key range. Body: `etcdserverpb.DeleteRangeRequest`."""
    KV_TXN = 3
    """Executes a transaction. Body: `etcdserverpb.TxnRequest`."""
    KV_COMPACT = 4
    """Compacts the key history. Body: `etcdserverpb.CompactionRequest`."""
    KV_REFUSED = 5
    """Replaces a KV_DELETE or KV_TXN whose previous values (`prev_kv`) are too large for a response, so that no other
    attempt of the same request is executed later. The body is empty. Requires cluster version 3."""
    FLOW_PUT = 16
    """Writes a batch of flows. Body: `u8 length | origin | flow batch` (`flows/batch.py`). From cluster version 7,
    `0xff | u32 length | deadline sources` may precede it (`tables/explicit_deadlines.py`)."""
    FLOW_DELETE = 17
    """Deletes flows by key, from all origins if the origin is empty. Body: `u8 length | origin | u32 count | (u8 length
    | key)…`."""
    FLOW_EXPIRE = 18
    """Removes the flows in a row range whose deadline is at or before `now`. Body: `u64 now (unix ms) | u8 key width |
    u32 first row | u32 end row (exclusive) | u8 length | origin`. From cluster version 6, the byte 1 follows while a
    link is not live."""
    FLOW_DELETE_WHERE = 19
    """Deletes the flows in a row range that match a filter (`flows/filter.py`). Body: `u8 key width | u32 first row |
    u32 end row (exclusive) | u8 length | origin | filter`."""
    FLOW_END = 20
    """Ends flows in all linked datacenters. Body: `u64 now (unix ms) | FLOW_DELETE body`. Requires cluster version
    5."""
    FLOW_UPDATE = 21
    """Writes flows conditionally or partially. Body: `options | FLOW_PUT body` (`flow_update.py`). Requires cluster
    version 5."""
    FLOW_END_WHERE = 22
    """Deletes like FLOW_DELETE_WHERE, and also ends the earlier writes of these flows in all linked datacenters. Body:
    `u64 now (unix ms) | FLOW_DELETE_WHERE body`. Requires cluster version 6."""
    FLOW_RELEASE = 23
    """Deletes the flows that have not been written since a decision. With an empty origin, ends them in all linked
    datacenters. Body: `decisions | FLOW_DELETE body` (`flow_decisions.py`). Requires cluster version 7."""
    FLOW_PUT_IF = 24
    """Writes a batch of flows, or nothing unless some flows have the expected application data. Body: `precondition |
    FLOW_PUT body` (`flow_preconditions.py`). Requires cluster version 8."""
    FLOW_RELEASE_ANY = 25
    """Like FLOW_RELEASE, but a flow without a record gets a tombstone under the given origin. Body: `u8 length |
    origin | FLOW_RELEASE body`. Requires cluster version 9."""
    SESSION_OPEN = 32
    """Opens the client session named in the command header, unless it is already open. The body is empty."""
    SESSION_CLOSE = 33
    """Closes the client session named in the command header. The body is empty."""
    CLOCK = 34
    """Advances the cluster time. In cluster versions 1 and 2 it also expires idle sessions. Body: `u64 now (unix
    ms)`."""
    CLOCK_SET = 35
    """Corrects the cluster time (`time_correction.py`). Body: `u64 previous corrections | u64 wrong time | u64 correct
    time`. Requires cluster version 5."""
    CLOCK_FENCE = 36
    """Executes the wrapped command unless the cluster time was corrected again after the command was created. Body:
    `u64 corrections | u8 kind | body`."""
    LINK_INCARNATION = 48
    """Sets the incarnation, the ID by which other datacenters identify this cluster. The LINK_* commands require
    cluster version 2, and `datacenter_links/commands.py` defines their bodies."""
    LINK_IMPORT = 49
    """Applies changes from a linked origin and advances the link's position."""
    LINK_SWEEP = 50
    """Deletes the flows in a row range that were missing from the source's last full sync."""
    LINK_SET = 51
    """Pauses, resumes, resyncs or removes a link."""
    LINK_TAKE = 52
    """Takes over another origin's flows in a row range by moving them to the local origin."""
    LINK_KEYS = 53
    """Sets the prefixes of the keys that are replicated to other datacenters."""
    LINK_TIME = 54
    """Sets the write time with which the following commands of the log entry stamp replicated keys."""
    LINK_EPOCH = 55
    """Starts a log epoch (`tables/replication_history.py`). Body: `u64 id`. LINK_EPOCH, LINK_REWIND and LINK_RECOVER
    require cluster version 5."""
    LINK_REWIND = 56
    """Assigns a new incarnation to a cluster whose log was rewound. `datacenter_links/recovery.py` defines the body."""
    LINK_RECOVER = 57
    """Merges part of another datacenter's replica of this cluster's flows into the local table.
    `datacenter_links/recovery.py` defines the body."""
    LINK_DROP = 63
    """Deletes part of a retired datacenter's replica, and the records that it had replaced. Body: a row range. Requires
    cluster version 6."""
    STICK_PUT = 64
    """Writes stick table entries. The STICK_* commands require cluster version 2, and `stick_tables/commands.py`
    defines their bodies."""
    STICK_CLEAR = 65
    """Clears entire stick tables or selected keys."""
    STICK_EXPIRE = 66
    """Removes the expired stick table entries in a row range."""
    LINK_EXPIRE_KEYS = 72
    """Deletes replicated keys whose leases belong to an absent datacenter. Requires cluster version 6."""
    LEASE_GRANT = 80
    """Creates a lease. The LEASE_* commands require cluster version 2, and `leases.py` defines their bodies."""
    LEASE_REVOKE = 81
    """Revokes a lease and deletes its keys. Body: `etcdserverpb.LeaseRevokeRequest`."""
    LEASE_KEEP = 82
    """Renews leases for their full TTL."""
    LEASE_EXPIRE = 83
    """Revokes the listed leases if they have expired. UPTIME replaces this command from cluster version 3."""
    UPTIME = 84
    """Advances the cluster uptime: the total time with a leader, measured by the leader's clock. Leases and sessions
    expire by it. Requires cluster version 3."""
    AUTH = 96
    """Modifies users and roles. `auth_store.py` defines the body. AUTH and AS_OF require cluster version 2."""
    AS_OF = 97
    """Executes the wrapped command unless users or roles have changed since the specified auth revision. Body: `u64
    auth revision | u8 kind | body`."""
    ETCD_ALARM = 98
    """Activates or deactivates an etcd alarm (`etcd_alarms.py`). Body: `u8 activate | u64 member | u8 alarm type`.
    Requires cluster version 5."""


TIMESTAMPED_KINDS: Final = frozenset(
    {
        CommandKind.FLOW_PUT,
        CommandKind.FLOW_END,
        CommandKind.FLOW_UPDATE,
        CommandKind.FLOW_END_WHERE,
        CommandKind.FLOW_RELEASE,
        CommandKind.FLOW_RELEASE_ANY,
        CommandKind.FLOW_PUT_IF,
        CommandKind.LINK_TAKE,
        CommandKind.STICK_PUT,
        CommandKind.STICK_CLEAR,
    }
)
"""The requests whose deadlines or timestamps come from the cluster time of the node that receives them."""
_USER_COMMAND_KINDS: Final = frozenset(
    {
        CommandKind.KV_PUT,
        CommandKind.KV_DELETE,
        CommandKind.KV_TXN,
        CommandKind.KV_COMPACT,
        CommandKind.LEASE_GRANT,
        CommandKind.LEASE_REVOKE,
        CommandKind.AUTH,
    }
)


class LogCommand(NamedTuple):
    """A state machine command decoded from a log entry."""

    kind: int
    session: int
    seq: int
    ack: int
    body: memoryview
    """The command body, as a view into the log entry. It is not copied because a flow batch can be several
    megabytes."""


SessionCommand = tuple[int, int, int, int, bytes]
"""A command to propose, with the fields of `LogCommand`."""


class CommandError(ValueError):
    """Raised when bytes cannot be decoded as a command."""


def encode_command(kind: CommandKind, session: int, seq: int, ack: int, body: bytes | memoryview) -> bytes:
    return b"".join((_HEADER.pack(kind, session, seq, ack), body))


def encode_framed_command(kind: int, session: int, seq: int, ack: int, body: bytes | memoryview) -> bytes:
    """Encodes a command with its length prefix. The data of a log entry is a sequence of such frames."""
    return _FRAME_HEADER.pack(HEADER_BYTES + len(body), kind, session, seq, ack) + body


def strip_length_prefix(frame: bytes) -> memoryview:
    """Returns the encoded command in a frame, without the length prefix."""
    return memoryview(frame)[_LENGTH.size :]


def decode_command(data: bytes) -> LogCommand:
    """Decodes a command without a length prefix. Raises `CommandError` if `data` is shorter than the header."""
    if len(data) < HEADER_BYTES:
        raise CommandError(f"a command needs at least {HEADER_BYTES} bytes, got {len(data)}")
    kind, session, seq, ack = _HEADER.unpack_from(data)
    return LogCommand(kind, session, seq, ack, memoryview(data)[HEADER_BYTES:])


def pack_commands(commands: Iterable[bytes]) -> bytes:
    """Frames and concatenates encoded commands into the data of one log entry."""
    parts: list[bytes] = []
    for command in commands:
        parts.append(_LENGTH.pack(len(command)))
        parts.append(command)
    return b"".join(parts)


def wrap_with_auth_revision(revision: int, kind: CommandKind, body: bytes) -> tuple[CommandKind, bytes]:
    """Wraps a user's command in an AS_OF command with the auth revision at which its permissions were checked. Revision
    0 means that the permissions do not depend on users and roles, and leaves the command unwrapped."""
    return (
        (CommandKind.AS_OF, _AUTH_REVISION_LAYOUT.pack(revision, kind) + body)
        if revision and kind in _USER_COMMAND_KINDS
        else (kind, body)
    )


def unwrap_auth_revision(body: bytes | memoryview) -> tuple[int, int, memoryview]:
    """Decodes an AS_OF body into (auth revision, inner kind, inner body). Raises `CommandError`."""
    if len(body) < _AUTH_REVISION_LAYOUT.size:
        raise CommandError("an authenticated command is truncated")
    revision, kind = _AUTH_REVISION_LAYOUT.unpack_from(body)
    return revision, kind, memoryview(body)[_AUTH_REVISION_LAYOUT.size :]


def iter_command_kinds(data: bytes, offset: int = 0) -> Iterator[int]:
    """Yields the kind of each command in a log entry, starting at `offset` and stopping when no further frame can be
    read."""
    end = len(data) - _LENGTH.size
    while offset < end:
        yield data[offset + _LENGTH.size]
        offset += _LENGTH.size + _LENGTH.unpack_from(data, offset)[0]


def unpack_commands(data: bytes, offset: int = 0) -> Iterator[LogCommand]:
    """Yields the commands of a log entry in order, starting at `offset`. Raises `CommandError` if the frames do not
    fill `data` exactly."""
    end = len(data)
    view = memoryview(data)
    unpack_header = _FRAME_HEADER.unpack_from
    while (body_start := offset + FRAME_OVERHEAD_BYTES) <= end:
        length, kind, session, seq, ack = unpack_header(data, offset)
        body_end = offset + 4 + length
        if not body_start <= body_end <= end:
            break
        yield new_tuple(LogCommand, (kind, session, seq, ack, view[body_start:body_end]))
        offset = body_end
    if offset + 4 <= end:
        raise CommandError(f"a frame of {_LENGTH.unpack_from(data, offset)[0]} bytes does not fit the entry")
    if offset < end:
        raise CommandError("a frame's length is truncated")


CommandValue = (
    rpc_pb2.PutResponse
    | rpc_pb2.DeleteRangeResponse
    | rpc_pb2.TxnResponse
    | rpc_pb2.CompactionResponse
    | flow_pb2.UpdateFlowsResponse
    | int
    | None
)
"""The value that a successful command returns.

- KV_*: the etcd response, with only `revision` set in its header.
- FLOW_UPDATE: its response message.
- Other commands that modify flows, stick entries or several leases: the number affected.
- LINK_INCARNATION, LINK_IMPORT, LINK_SET and LINK_KEYS: 1 if the command had an effect, otherwise 0.
- All others: None.
"""

CommandResult = CommandValue | RocinanteError | bytes
"""The outcome of a command: its value, its error, or the encoded form of either."""

_ENCODED_NONE: Final = b"\x00"
_INT_LAYOUT: Final = struct.Struct(">BQ")
_INT_TAG: Final = 1
_MESSAGE_TAGS: Final[dict[type[Message], bytes]] = {
    rpc_pb2.PutResponse: b"\x02",
    rpc_pb2.DeleteRangeResponse: b"\x03",
    rpc_pb2.TxnResponse: b"\x04",
    rpc_pb2.CompactionResponse: b"\x05",
    flow_pb2.UpdateFlowsResponse: b"\x06",
}
UPDATE_OUTCOME_TAG: Final = _MESSAGE_TAGS[flow_pb2.UpdateFlowsResponse][0]
_MESSAGES_BY_TAG: Final = {tag[0]: message for message, tag in _MESSAGE_TAGS.items()}
_ERROR_TAGS: Final[dict[type[RocinanteError], int]] = {
    errors.InvalidArgument: 64,
    errors.OutOfRange: 65,
    errors.NotFound: 66,
    errors.AlreadyExists: 67,
    errors.FailedPrecondition: 68,
    errors.ResourceExhausted: 69,
    errors.SessionExpired: 70,
    errors.Internal: 71,
    errors.DataLoss: 72,
}
_ERRORS_BY_TAG: Final = {tag: error for error, tag in _ERROR_TAGS.items()}
_FIELD_LENGTH: Final = struct.Struct(">H")


def encode_outcome(outcome: CommandValue | RocinanteError) -> bytes:
    """Encodes a command's result or error for the session cache."""
    if isinstance(outcome, Message):
        return _MESSAGE_TAGS[type(outcome)] + outcome.SerializeToString()
    if outcome is None:
        return _ENCODED_NONE
    if isinstance(outcome, int):
        return _INT_LAYOUT.pack(_INT_TAG, outcome)
    tag = _ERROR_TAGS.get(type(outcome), _ERROR_TAGS[errors.Internal])
    field = outcome.field.encode() if isinstance(outcome, InvalidArgument) else b""
    text = outcome.message.encode(errors="replace")
    if field:
        text = text[len(field) + 2 :]
    return bytes((tag,)) + _FIELD_LENGTH.pack(len(field)) + field + text


def decode_outcome_if_encoded(outcome: CommandResult) -> CommandValue | RocinanteError:
    """Returns a command's result or error, decoding it first if it is encoded."""
    return decode_outcome(outcome) if isinstance(outcome, bytes) else outcome


def serialize_kv_response(outcome: CommandResult) -> CommandResult:
    """Converts the outcome of a key-value command to a serialized etcd response, or returns its error."""
    if isinstance(outcome, bytes) and outcome[0] in _MESSAGES_BY_TAG:
        return outcome[1:]
    return outcome.SerializeToString() if isinstance(outcome, Message) else decode_outcome_if_encoded(outcome)


def decode_outcome(data: bytes) -> CommandValue | RocinanteError:
    """Decodes a cached result or error. Raises ValueError if the data is invalid."""
    if not data:
        raise ValueError("the encoded outcome is empty")
    tag, content = data[0], data[1:]
    if data == _ENCODED_NONE:
        return None
    if tag == _INT_TAG and len(data) == _INT_LAYOUT.size:
        number: int = _INT_LAYOUT.unpack(data)[1]
        return number
    if tag in _MESSAGES_BY_TAG:
        # The tag table contains only `CommandValue` types.
        return _MESSAGES_BY_TAG[tag].FromString(content)  # type: ignore[return-value]
    if tag in _ERRORS_BY_TAG and len(content) >= _FIELD_LENGTH.size:
        (length,) = _FIELD_LENGTH.unpack_from(content)
        field, text = content[2 : 2 + length].decode(), content[2 + length :].decode()
        error = _ERRORS_BY_TAG[tag]
        return InvalidArgument(field, text) if error is InvalidArgument else error(text)
    raise ValueError(f"invalid encoded outcome: tag {tag}, {len(data)} bytes")


class CommandOutcome(NamedTuple):
    """The outcome of one command, with its session and sequence number. Both are 0 if the log entry could not be
    parsed."""

    session: int
    seq: int
    raw_result: CommandResult
    """The outcome, possibly still encoded (`encode_outcome`), because most nodes never read it."""

    @property
    def result(self) -> CommandValue | RocinanteError:
        return decode_outcome_if_encoded(self.raw_result)


class AppliedEntry(NamedTuple):
    """The result of applying one log entry: the outcomes of its commands in order, and its change events (None if
    nothing changed)."""

    index: int  # type: ignore[assignment]  # shadows tuple.index, which is not used
    outcomes: list[CommandOutcome]
    events: AppliedEvents | None
