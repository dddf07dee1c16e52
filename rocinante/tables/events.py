"""Change events of the flow tables, consumed by watchers and datacenter links."""

import struct
from collections.abc import Iterator, Sequence
from enum import IntEnum
from itertools import pairwise
from typing import Final, NamedTuple, overload

from rocinante.flows import unpacked
from rocinante.flows.batch import PAIRS, Buffer, build_batch, payload, peek_header


class FlowChangeKind(IntEnum):
    PUT = 0
    DELETE = 1
    EXPIRE = 2


class FlowKeyBuffer(Sequence[bytes]):
    """A sequence of equal-length keys stored in one buffer. Keys are split only on access, because a million flows may
    end in one second and there is usually no watcher."""

    __slots__ = ("key_bytes", "packed")

    def __init__(self, packed: bytes = b"", key_bytes: int = 16) -> None:
        self.packed = packed
        self.key_bytes = key_bytes

    def __len__(self) -> int:
        return len(self.packed) // self.key_bytes

    @overload
    def __getitem__(self, index: int) -> bytes: ...
    @overload
    def __getitem__(self, index: slice) -> tuple[bytes, ...]: ...
    def __getitem__(self, index: int | slice) -> bytes | tuple[bytes, ...]:
        if isinstance(index, slice):
            return tuple(self)[index]
        if not -len(self) <= index < len(self):
            raise IndexError(index)
        offset = index % len(self) * self.key_bytes
        return self.packed[offset : offset + self.key_bytes]

    def __iter__(self) -> Iterator[bytes]:
        return (key for (key,) in struct.iter_unpack(f"{self.key_bytes}s", self.packed))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Sequence) and tuple(self) == tuple(other)

    __hash__ = None  # type: ignore[assignment]  # compares equal to a tuple, whose hash differs

    def __repr__(self) -> str:
        return f"FlowKeyBuffer({list(self)!r})"


NO_KEYS: Final = FlowKeyBuffer()


class FlowChangeEvent(NamedTuple):
    """A change to one datacenter's flow table: a written batch (PUT) or the keys of removed flows."""

    kind: FlowChangeKind
    origin: str
    raw_batch: Buffer = b""
    """The batch as written. A packed batch is a view into its log entry, not a copy."""
    keys: FlowKeyBuffer = NO_KEYS
    removal_times: bytes = b""
    """Timestamp of each removal as a big-endian u64, at least the record's `updated_ms`. For EXPIRE events it is set
    only if datacenters are linked."""
    superseded_times: bytes = b""
    """For flows of a linked origin that ended or were taken over in another datacenter: one big-endian u64 timestamp
    per flow. Older records of the flow are superseded in all datacenters."""
    is_recovered: bool = False
    """Whether the change was recovered from another datacenter's replica (`state/datacenter_links/recovery.py`) rather
    than newly written."""
    reassigned: bytes | None = None
    """For a PUT, a batch with the record that reads now return for each live flow whose assignment the write changed
    (`reassignments.py`), or b"" if there is none. None means unknown (`StateMachine.track_reassignments`). Not
    replicated."""
    write_starts: bytes = b""
    """If the batch combines several commands (`state/flow_write_runs.py`): the offset of each one's records in its
    payload, as a u32 in host byte order."""
    is_expired: bool = False
    """For a DELETE, whether an expiry has caused it (`expiries.py`)."""
    holders: bytes = b""
    """For a DELETE, the mask of each flow (`holders.py`) as a u64 in host byte order, or b"" if they are unknown. Not
    replicated."""
    authors: bytes = b""
    """With `holders`, in the same form: a session that has requested the deletion of each flow by its key, or 0."""

    def split_writes(self) -> list[FlowChangeEvent]:
        """Returns one change per command that wrote records. Nodes combine commands differently, but a client that
        resumes within a log entry counts the batches that it has received."""
        starts = memoryview(self.write_starts).cast("I")
        if len(starts) <= 1:
            return [self]
        kind = peek_header(self.raw_batch).kind
        records = payload(self.raw_batch)
        parts = [records[start:end] for start, end in pairwise([*starts, len(records)]) if end > start]
        batches = [build_batch(kind, len(part) // PAIRS[kind].size, (part,)) for part in parts]
        return [FlowChangeEvent(self.kind, self.origin, batch) for batch in batches]

    @property
    def batch(self) -> bytes:
        """The written flows in the form sent to watchers. A columnar batch is converted to fixed-size records on
        access, because most batches have no watcher."""
        return bytes(unpacked(self.raw_batch))
