"""The commands of the state machine with their outcomes, and the format in which a log entry carries them.

An entry's data is a sequence of frames, `u32 length | command`, so that the driver can put all waiting commands into
one entry without decoding them. A command is encoded once, with its frame, by the node that proposes it; the same bytes
go to the log, to the peers and here.

    command = u8 kind | u64 session | u64 seq | u64 ack | body          (big endian, header 25 bytes)

`session` and `seq` name the request (dissertation, section 6.3). Every command of a session is applied at most once,
and a retry gets the cached result. `ack` says that the client has received the results of all lower seqs, so that they
can be forgotten. `session` 0 marks the commands of the system itself (expiry, clock), which are idempotent. Each node
has a session of its own, the *gateway session*, for commands that arrive without a client session. So it may safely
propose them again after a change of leader.

The result or the error of a command has an encoding, too. Sessions keep it for a retry, and snapshots contain it.

    u8 tag | content     tags 0 None, 1 int (u64), 2.. a response (protobuf), 64.. an error (u16 length | field | text)

These messages have no maps, so their bytes are the same on all nodes. A result is kept as bytes, so that a caller
who changes the object that it got does not change the kept result.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from enum import IntEnum
from typing import Final, NamedTuple

from google.protobuf.message import Message

from rocinante import errors
from rocinante.errors import InvalidArgument, RocinanteError
from rocinante.pb.etcd import rpc_pb2
from rocinante.pb.v1 import flow_pb2
from rocinante.state.events import AppliedEvents

_HEADER: Final = struct.Struct(">BQQQ")
_LENGTH: Final = struct.Struct(">I")
_AS_OF: Final = struct.Struct(">QB")
HEADER_BYTES: Final = _HEADER.size
FRAME_BYTES: Final = _LENGTH.size + HEADER_BYTES
"""The bytes of a frame before the body of its command."""


class Kind(IntEnum):
    """The kinds of commands. The text under each is the layout of its `body`, or its effect."""

    KV_PUT = 1
    """etcdserverpb.PutRequest"""
    KV_DELETE = 2
    """etcdserverpb.DeleteRangeRequest"""
    KV_TXN = 3
    """etcdserverpb.TxnRequest"""
    KV_COMPACT = 4
    """etcdserverpb.CompactionRequest"""
    KV_REFUSED = 5
    """Empty. From rules 3 on, it takes the place of a KV_DELETE or KV_TXN whose deleted values (`prev_kv`) are too
    large for an answer. So no other try of the same request is carried out later."""
    FLOW_PUT = 16
    """u8 length | origin | flow batch (flows/batch.py)"""
    FLOW_DELETE = 17
    """u8 length | origin | u32 count | (u8 length | key)…  ; origin "" deletes under every origin"""
    FLOW_EXPIRE = 18
    """u64 now (unix ms) | u8 key width | u32 first row | u32 row after the last | u8 length | origin : drops the flows
    in these rows whose deadline is <= now"""
    FLOW_DELETE_WHERE = 19
    """u8 key width | u32 first row | u32 row after the last | u8 length | origin | filter (flows/filter.py):
    deletes the flows in these rows that match the filter"""
    FLOW_END = 20
    """u64 now (unix ms) | body of a FLOW_DELETE : from rules 5 on, ends flows in all linked datacenters"""
    FLOW_UPDATE = 21
    """options (flow_update.py) | body of a FLOW_PUT : from rules 5 on, a conditional or partial write"""
    SESSION_OPEN = 32
    """empty; opens `session`. Opening it again has no effect."""
    SESSION_CLOSE = 33
    """empty; closes `session`"""
    CLOCK = 34
    """u64 now (unix ms): moves the cluster's time forward. By rules 1 and 2, sessions that have been idle for too long
    end."""
    CLOCK_SET = 35
    """u64 earlier corrections | u64 wrong time | u64 correct time : from rules 5 on, corrects the cluster's time
    (time_correction.py)"""
    CLOCK_FENCE = 36
    """u64 corrections | u8 kind | body : runs the inner command, unless the time has been corrected again since"""
    LINK_INCARNATION = 48
    """Gives this cluster the number by which other datacenters know it. The LINK_* commands exist from rules 2 on;
    links/commands.py has their bodies."""
    LINK_IMPORT = 49
    """applies changes of a linked origin, and records how far they were taken over"""
    LINK_SWEEP = 50
    """deletes those of these rows that were missing in the whole table from the source"""
    LINK_SET = 51
    """pauses or resumes a link, begins it anew, or forgets it"""
    LINK_TAKE = 52
    """moves the flows of another origin in these rows to this cluster's own origin"""
    LINK_KEYS = 53
    """sets the prefixes of the keys that are linked to other datacenters"""
    LINK_TIME = 54
    """the time at which the later commands of this entry were written, for the stamps of linked keys"""
    LINK_EPOCH = 55
    """u64 id : starts an epoch of the log (tables/link_history.py). This one and the next two exist from rules 5 on."""
    LINK_REWIND = 56
    """gives a cluster whose log was rewound a new incarnation; links/recovery.py has this body and the next"""
    LINK_RECOVER = 57
    """merges a part of another datacenter's copy of this cluster's flows into the own table"""
    STICK_PUT = 64
    """Writes entries of a stick table. The STICK_* commands exist from rules 2 on; sticks/commands.py has their
    bodies."""
    STICK_CLEAR = 65
    """clears stick tables, or some keys of them"""
    STICK_EXPIRE = 66
    """drops those of these rows whose deadline has passed"""
    LEASE_GRANT = 80
    """Creates a lease. The LEASE_* commands exist from rules 2 on; leases.py has their bodies."""
    LEASE_REVOKE = 81
    """etcdserverpb.LeaseRevokeRequest"""
    LEASE_KEEP = 82
    """renews leases for their whole time to live"""
    LEASE_EXPIRE = 83
    """ends those of these leases that have expired; from rules 3 on, UPTIME does so"""
    UPTIME = 84
    """From rules 3 on: the time for which the cluster has had a leader, by the clock of that leader. Leases and
    sessions end by it."""
    AUTH = 96
    """Changes users and roles. AUTH and AS_OF exist from rules 2 on; auth_store.py has the body of AUTH."""
    AS_OF = 97
    """u64 revision of users and roles | u8 kind | body : carries out the inner command, unless users or roles have
    changed since that revision"""
    ETCD_ALARM = 98
    """u8 activate | u64 member | u8 alarm type : from rules 5 on, changes one of etcd's alarms (etcd_alarms.py)"""


_OF_USERS: Final = frozenset(
    {Kind.KV_PUT, Kind.KV_DELETE, Kind.KV_TXN, Kind.KV_COMPACT, Kind.LEASE_GRANT, Kind.LEASE_REVOKE, Kind.AUTH}
)


class Command(NamedTuple):
    kind: int
    session: int
    seq: int
    ack: int
    body: memoryview
    """A view into the entry, not a copy, because a batch of flows may have megabytes."""


class CommandError(ValueError):
    """The bytes are not a command."""


def encode(kind: Kind, session: int, seq: int, ack: int, body: bytes | memoryview) -> bytes:
    return b"".join((_HEADER.pack(kind, session, seq, ack), body))


def framed(kind: Kind, session: int, seq: int, ack: int, body: bytes | memoryview) -> bytes:
    """The command as an entry has it. The data of an entry is a sequence of such frames."""
    return b"".join((_LENGTH.pack(HEADER_BYTES + len(body)), _HEADER.pack(kind, session, seq, ack), body))


def unframed(frame: bytes) -> memoryview:
    """The command in a frame that `framed` made."""
    return memoryview(frame)[_LENGTH.size :]


def decode(data: bytes) -> Command:
    """Raises CommandError when `data` is shorter than a header."""
    if len(data) < HEADER_BYTES:
        raise CommandError(f"a command has at least {HEADER_BYTES} bytes, this one {len(data)}")
    kind, session, seq, ack = _HEADER.unpack_from(data)
    return Command(kind, session, seq, ack, memoryview(data)[HEADER_BYTES:])


def pack(commands: Iterable[bytes]) -> bytes:
    """Joins encoded commands to the data of one entry."""
    parts: list[bytes] = []
    for command in commands:
        parts.append(_LENGTH.pack(len(command)))
        parts.append(command)
    return b"".join(parts)


def as_of(revision: int, kind: Kind, body: bytes) -> tuple[Kind, bytes]:
    """Wraps a command of a user, whose rights were checked at this revision of users and roles. With revision 0, the
    rights do not depend on users and roles, and the command stays as it is."""
    return (Kind.AS_OF, _AS_OF.pack(revision, kind) + body) if revision and kind in _OF_USERS else (kind, body)


def read_as_of(body: bytes | memoryview) -> tuple[int, int, memoryview]:
    """(revision, kind, body). Raises CommandError."""
    if len(body) < _AS_OF.size:
        raise CommandError("a command of a user is cut off")
    revision, kind = _AS_OF.unpack_from(body)
    return revision, kind, memoryview(body)[_AS_OF.size :]


def kinds(data: bytes, at: int = 0) -> Iterator[int]:
    """The kinds of the commands in one entry from this place on, in order, as far as its frames can be read."""
    end = len(data) - _LENGTH.size
    while at < end:
        yield data[at + _LENGTH.size]
        at += _LENGTH.size + _LENGTH.unpack_from(data, at)[0]


def unpack(data: bytes, at: int = 0) -> Iterator[Command]:
    """The commands of one entry from this place on, in order. Raises CommandError if the frames do not fill `data`
    exactly."""
    end = len(data)
    view = memoryview(data)
    while at < end:
        if at + 4 > end:
            raise CommandError("a frame's length is cut off")
        (length,) = _LENGTH.unpack_from(data, at)
        at += 4
        if length < HEADER_BYTES or at + length > end:
            raise CommandError(f"a frame of {length} bytes does not fit the entry")
        kind, session, seq, ack = _HEADER.unpack_from(data, at)
        yield Command(kind, session, seq, ack, view[at + HEADER_BYTES : at + length])
        at += length


Result = (
    rpc_pb2.PutResponse
    | rpc_pb2.DeleteRangeResponse
    | rpc_pb2.TxnResponse
    | rpc_pb2.CompactionResponse
    | flow_pb2.UpdateFlowsResponse
    | int
    | None
)
"""The result of a command. KV_*: etcd's response, whose header has only `revision`. FLOW_UPDATE: its response. Other
commands that change flows, stick entries or several leases: how many of them. LINK_INCARNATION, LINK_IMPORT, LINK_SET
and LINK_KEYS: 1 if the command had an effect, otherwise 0. All others: None."""

Made = Result | RocinanteError | bytes
"""An outcome, or its bytes."""

_NONE: Final = b"\x00"
_INT: Final = struct.Struct(">BQ")
_INT_TAG: Final = 1
_MESSAGE_TAGS: Final[dict[type[Message], bytes]] = {
    rpc_pb2.PutResponse: b"\x02",
    rpc_pb2.DeleteRangeResponse: b"\x03",
    rpc_pb2.TxnResponse: b"\x04",
    rpc_pb2.CompactionResponse: b"\x05",
    flow_pb2.UpdateFlowsResponse: b"\x06",
}
_MESSAGES: Final = {tag[0]: message for message, tag in _MESSAGE_TAGS.items()}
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
_ERRORS: Final = {tag: error for error, tag in _ERROR_TAGS.items()}
_FIELD: Final = struct.Struct(">H")


def encode_outcome(outcome: Result | RocinanteError) -> bytes:
    """Encodes a result, or one of the errors of the state machine."""
    if isinstance(outcome, Message):
        return _MESSAGE_TAGS[type(outcome)] + outcome.SerializeToString()
    if outcome is None:
        return _NONE
    if isinstance(outcome, int):
        return _INT.pack(_INT_TAG, outcome)
    tag = _ERROR_TAGS.get(type(outcome), _ERROR_TAGS[errors.Internal])
    field = outcome.field.encode() if isinstance(outcome, InvalidArgument) else b""
    text = outcome.message.encode(errors="replace")
    if field:
        text = text[len(field) + 2 :]
    return bytes((tag,)) + _FIELD.pack(len(field)) + field + text


def decoded(made: Made) -> Result | RocinanteError:
    """The outcome, whether it is encoded or not."""
    return decode_outcome(made) if isinstance(made, bytes) else made


def encoded_answer(made: Made) -> Made:
    """The outcome of a request for keys: etcd's encoded response, or an error."""
    if isinstance(made, bytes) and made[0] in _MESSAGES:
        return made[1:]
    return made.SerializeToString() if isinstance(made, Message) else decoded(made)


def decode_outcome(data: bytes) -> Result | RocinanteError:
    """Decodes an outcome. Raises ValueError for invalid bytes."""
    if not data:
        raise ValueError("an outcome has at least one byte")
    tag, content = data[0], data[1:]
    if data == _NONE:
        return None
    if tag == _INT_TAG and len(data) == _INT.size:
        number: int = _INT.unpack(data)[1]
        return number
    if tag in _MESSAGES:
        return _MESSAGES[tag].FromString(content)  # type: ignore[return-value]  # one of Result's, by the table
    if tag in _ERRORS and len(content) >= _FIELD.size:
        (length,) = _FIELD.unpack_from(content)
        field, text = content[2 : 2 + length].decode(), content[2 + length :].decode()
        error = _ERRORS[tag]
        return InvalidArgument(field, text) if error is InvalidArgument else error(text)
    raise ValueError(f"an outcome with tag {tag} and {len(data)} bytes is not known")


class CommandOutcome(NamedTuple):
    """The outcome of one command. `session` and `seq` are the command's, or 0 and 0 if the entry could not be read."""

    session: int
    seq: int
    made: Made
    """The result, or its bytes (`encode_outcome`). On most nodes nobody wants to see it."""

    @property
    def result(self) -> Result | RocinanteError:
        return decoded(self.made)


class Applied(NamedTuple):
    """The effect of one entry: the outcomes of its commands, in order, and the events of its changes (None: it changed
    nothing)."""

    index: int  # type: ignore[assignment]  # hides tuple.index, which nobody needs here
    outcomes: list[CommandOutcome]
    events: AppliedEvents | None
