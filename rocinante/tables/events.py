"""Describes changes to the flow tables, for watchers and links."""

from __future__ import annotations

import struct
from collections.abc import Iterator, Sequence
from enum import IntEnum
from typing import Final, NamedTuple, overload

from rocinante.flows import unpacked
from rocinante.flows.batch import Buffer


class FlowChange(IntEnum):
    PUT = 0
    DELETE = 1
    EXPIRE = 2


class PackedKeys(Sequence[bytes]):
    """Keys of the same length, stored one after the other. They are split only when somebody reads them: a million
    flows may end in one second, and mostly nobody watches."""

    __slots__ = ("key_bytes", "packed")

    def __init__(self, packed: bytes = b"", key_bytes: int = 16) -> None:
        self.packed = packed
        self.key_bytes = key_bytes

    def __len__(self) -> int:
        return len(self.packed) // self.key_bytes

    @overload
    def __getitem__(self, number: int) -> bytes: ...
    @overload
    def __getitem__(self, number: slice) -> tuple[bytes, ...]: ...
    def __getitem__(self, number: int | slice) -> bytes | tuple[bytes, ...]:
        if isinstance(number, slice):
            return tuple(self)[number]
        if not -len(self) <= number < len(self):
            raise IndexError(number)
        at = number % len(self) * self.key_bytes
        return self.packed[at : at + self.key_bytes]

    def __iter__(self) -> Iterator[bytes]:
        return (key for (key,) in struct.iter_unpack(f"{self.key_bytes}s", self.packed))

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Sequence) and tuple(self) == tuple(other)

    __hash__ = None  # type: ignore[assignment]  # equal to a tuple, which has another hash

    def __repr__(self) -> str:
        return f"PackedKeys({list(self)!r})"


NO_KEYS: Final = PackedKeys()


class FlowChanges(NamedTuple):
    """A batch as it was written (PUT), or the keys of the flows that were removed."""

    kind: FlowChange
    origin: str
    written: Buffer = b""
    """The batch. A packed one is a view into its entry, not a copy."""
    keys: PackedKeys = NO_KEYS
    updated: bytes = b""
    """The timestamp of each removal, at least the record's `updated_ms`; 8 bytes each, big endian. For expired flows
    (EXPIRE) it is set only if datacenters are linked."""
    over: bytes = b""
    """Set for flows of a linked origin that have ended elsewhere, or were taken over: 8 bytes for each, big endian.
    Their records from before this time are over, in all datacenters."""
    is_recovered: bool = False
    """The change repeats one from another datacenter's copy (`state/links/recovery.py`), and is no new write."""

    @property
    def batch(self) -> bytes:
        """The batch as watchers get it: a packed one is converted to the fixed kind. That happens only at the access,
        because most batches are watched by nobody."""
        return bytes(unpacked(self.written))
