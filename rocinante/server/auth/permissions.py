"""The rights of callers, and the need of a method of gRPC or a route of REST: the right that it asks of its caller.
Each states one need beside its own definition; one that states none is not served.

A need with `part` lets in a caller that has the right for some keys, one zone of flows or one datacenter. The handler
then checks the keys, the zone or the datacenter of the request (`Holder.check_keys` and the like) before it does
anything.

A right is one thing that a caller may do. It has the same form in the access file, in messages and in the audit log:

admin                    everything, the rights of nodes and links too
peer                     be a node of this cluster
link: DATACENTER         be that datacenter, and take what this one gives it
flows: read              or `flows: write`, which reads too; `flows: write zone 7` of one zone alone
keys: read /config/      or `keys: write …`, which reads too; without a prefix all keys
sticks: read             or `sticks: write`, which reads too
metrics                  /metrics
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from enum import StrEnum
from string import ascii_letters
from typing import Final, NamedTuple

from rocinante.identity import is_name


class Kind(StrEnum):
    ADMIN = "admin"
    PEER = "peer"
    LINK = "link"
    FLOWS = "flows"
    KEYS = "keys"
    STICKS = "sticks"
    METRICS = "metrics"


OF_DATA: Final = frozenset({Kind.FLOWS, Kind.KEYS, Kind.STICKS})
"""Kinds with a right to read and a right to write."""
_EXPECTED: Final = (
    "expected admin, peer, link: DATACENTER, flows: read, flows: write, keys: read PREFIX, keys: write PREFIX, "
    "sticks: read, sticks: write or metrics"
)
_ZONE: Final = re.compile(r"zone ([0-9]{1,5})")
_ZONE_MAX: Final = 0xFFFF


class Right(NamedTuple):
    kind: Kind
    write: bool = False
    """For flows, keys and sticks. The right to write includes the right to read."""
    part: str = ""
    """The datacenter, or the prefix of the keys; "": all."""
    zone: int | None = None
    """The zone of flows; None: all zones."""

    @property
    def is_whole(self) -> bool:
        """Whether the right covers everything of its kind."""
        return not self.part and self.zone is None

    def covers(self, other: Right) -> bool:
        if self.kind is Kind.ADMIN:
            return True
        if self.kind is not other.kind or other.write > self.write:
            return False
        if self.kind is Kind.LINK:
            return self.part in ("", other.part)
        return other.part.startswith(self.part) and self.zone in (None, other.zone)

    def __str__(self) -> str:
        if self.kind is Kind.LINK:
            return f"{self.kind}: {self.part}" if self.part else self.kind.value
        if self.kind not in OF_DATA:
            return self.kind.value
        zone = "" if self.zone is None else f" zone {self.zone}"
        return f"{self.kind}: {'write' if self.write else 'read'}{self.part and f' {self.part}'}{zone}"


def parse_right(text: str) -> Right:
    """Reads a right. Raises ValueError with a text that says what was expected. `orders/*` means the same as `orders/`,
    and the colon may be left out."""
    text = text.strip()
    rest = text.lstrip(ascii_letters)
    word, rest = text[: len(text) - len(rest)].lower(), rest.lstrip().removeprefix(":").lstrip()
    if word not in set(Kind):
        raise ValueError(_EXPECTED)
    kind = Kind(word)
    if kind is Kind.LINK:
        if not is_name(rest):
            raise ValueError("expected link: and the name of a datacenter")
        return Right(kind, part=rest)
    if kind not in OF_DATA:
        if rest:
            raise ValueError(f"expected {kind} alone")
        return Right(kind)
    mode, _, part = rest.partition(" ")
    mode = mode.lower()
    if mode not in ("read", "write"):
        raise ValueError(f"expected {kind}: read or {kind}: write")
    write, part = mode == "write", part.strip()
    if kind is Kind.KEYS:
        return Right(kind, write, part.removesuffix("*"))
    if not part:
        return Right(kind, write)
    zone = _ZONE.fullmatch(part) if kind is Kind.FLOWS else None
    if zone is None or int(zone[1]) > _ZONE_MAX:
        more = f", perhaps with `zone` and a number up to {_ZONE_MAX}" if kind is Kind.FLOWS else ""
        raise ValueError(f"expected {kind}: {mode}{more}")
    return Right(kind, write, zone=int(zone[1]))


@dataclass(frozen=True, slots=True, eq=False)
class Need:
    text: str
    """The right that a caller lacks, for people."""
    right: Right | None = None
    part: bool = False
    changes: bool = False
    """The method changes something: its calls are in the audit log."""

    def is_met_by(self, rights: tuple[Right, ...]) -> bool:
        if self is EVERYBODY:
            return True
        if self is KNOWN:
            return bool(rights)
        if self is WRITER:
            return any(right.kind is Kind.ADMIN or (right.write and right.kind in OF_DATA) for right in rights)
        assert self.right is not None
        wanted = self.right
        if any(right.covers(wanted) for right in rights):
            return True
        return self.part and any(right.kind is wanted.kind and right.write >= wanted.write for right in rights)


def _need(right: Right, *, part: bool = False, changes: bool = False) -> Need:
    return Need(str(right), right, part, changes)


EVERYBODY: Final = Need("")
"""For health and the login page: callers without any right are served, too."""
KNOWN: Final = Need("any")
"""For callers with any right: the state of the cluster, and the addresses of its nodes."""
WRITER: Final = Need("flows: write, keys: write or sticks: write")
ADMIN: Final = _need(Right(Kind.ADMIN), changes=True)
INSPECT: Final = _need(Right(Kind.ADMIN))
"""For methods that only administrators may call, and that change nothing."""
PEER: Final = _need(Right(Kind.PEER))
LINK: Final = Need("link: DATACENTER", Right(Kind.LINK), part=True)
METRICS: Final = _need(Right(Kind.METRICS))
READ_FLOWS: Final = _need(Right(Kind.FLOWS), part=True)
WRITE_FLOWS: Final = _need(Right(Kind.FLOWS, write=True), part=True, changes=True)
READ_KEYS: Final = _need(Right(Kind.KEYS), part=True)
WRITE_KEYS: Final = _need(Right(Kind.KEYS, write=True), part=True, changes=True)
TRANSACT: Final = _need(Right(Kind.KEYS), part=True, changes=True)
"""The handler finds out which keys a transaction reads and writes."""
READ_ALL_KEYS: Final = _need(Right(Kind.KEYS))
WRITE_ALL_KEYS: Final = _need(Right(Kind.KEYS, write=True), changes=True)
READ_STICKS: Final = _need(Right(Kind.STICKS))
WRITE_STICKS: Final = _need(Right(Kind.STICKS, write=True), changes=True)

NEEDS: Final = tuple(each for each in list(globals().values()) if isinstance(each, Need))
