"""The permissions that callers hold (`GrantedPermission`) and that gRPC methods and REST routes require
(`RequiredPermission`). Every method and route declares one requirement at its definition; one that declares none is not
served.

A requirement with `allows_scoped` also admits a caller whose permission covers only some keys, one flow zone or one
datacenter. The handler must then check the request's keys, zone or datacenter (`Principal.check_keys` and similar
methods) before it does anything else.

A permission has the same syntax in the access file, in messages and in the audit log:

    admin                    everything, including the permissions of nodes and links
    peer                     act as a node of this cluster
    link: DATACENTER         act as that datacenter, and receive what this one replicates to it
    flows: read              or `flows: write`, which includes read; `flows: write zone 7` covers one zone
    keys: read /config/      or `keys: write …`, which includes read; without a prefix, all keys
    sticks: read             or `sticks: write`, which includes read
    metrics                  read /metrics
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
"""The permission kinds that distinguish read and write access."""
_EXPECTED: Final = (
    "expected admin, peer, link: DATACENTER, flows: read, flows: write, keys: read PREFIX, keys: write PREFIX, "
    "sticks: read, sticks: write or metrics"
)
_ZONE: Final = re.compile(r"zone ([0-9]{1,5})")
_ZONE_MAX: Final = 0xFFFF


class Right(NamedTuple):
    """One permission that a caller holds, optionally limited to a key prefix, a flow zone or a datacenter."""
    kind: Kind
    write: bool = False
    """Whether a flows, keys or sticks permission allows writing. Write access includes read access."""
    part: str = ""
    """The datacenter or key prefix that the permission is limited to, or "" for all."""
    zone: int | None = None
    """The flow zone that the permission is limited to, or None for all zones."""

    @property
    def is_whole(self) -> bool:
        """Whether the permission covers all resources of its kind."""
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
    """Parses a permission in access file syntax. Raises ValueError with a message that states what was expected.
    `orders/*` is equivalent to `orders/`, and the colon is optional."""
    text = text.strip()
    rest = text.lstrip(ascii_letters)
    word, rest = text[: len(text) - len(rest)].lower(), rest.lstrip().removeprefix(":").lstrip()
    if word not in set(Kind):
        raise ValueError(_EXPECTED)
    kind = Kind(word)
    if kind is Kind.LINK:
        if not is_name(rest):
            raise ValueError("expected link: followed by a datacenter name")
        return Right(kind, part=rest)
    if kind not in OF_DATA:
        if rest:
            raise ValueError(f"expected {kind} without arguments")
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
        more = f", optionally followed by `zone` and a number up to {_ZONE_MAX}" if kind is Kind.FLOWS else ""
        raise ValueError(f"expected {kind}: {mode}{more}")
    return Right(kind, write, zone=int(zone[1]))


@dataclass(frozen=True, slots=True, eq=False)
class Need:
    """The permission that a gRPC method or REST route requires of its caller."""
    text: str
    """The required permission as it appears in error messages."""
    right: Right | None = None
    part: bool = False
    changes: bool = False
    """Whether the method changes state, in which case its calls are recorded in the audit log."""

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
"""The requirement for health checks and the login page, which also serve callers without any permission."""
KNOWN: Final = Need("any")
"""The requirement that any permission satisfies. It guards the cluster status and the node addresses."""
WRITER: Final = Need("flows: write, keys: write or sticks: write")
ADMIN: Final = _need(Right(Kind.ADMIN), changes=True)
INSPECT: Final = _need(Right(Kind.ADMIN))
"""The requirement for read-only methods that only administrators may call."""
PEER: Final = _need(Right(Kind.PEER))
LINK: Final = Need("link: DATACENTER", Right(Kind.LINK), part=True)
METRICS: Final = _need(Right(Kind.METRICS))
READ_FLOWS: Final = _need(Right(Kind.FLOWS), part=True)
WRITE_FLOWS: Final = _need(Right(Kind.FLOWS, write=True), part=True, changes=True)
READ_KEYS: Final = _need(Right(Kind.KEYS), part=True)
WRITE_KEYS: Final = _need(Right(Kind.KEYS, write=True), part=True, changes=True)
TRANSACT: Final = _need(Right(Kind.KEYS), part=True, changes=True)
"""The requirement for transactions. The handler determines which keys a transaction reads and writes."""
READ_ALL_KEYS: Final = _need(Right(Kind.KEYS))
WRITE_ALL_KEYS: Final = _need(Right(Kind.KEYS, write=True), changes=True)
READ_STICKS: Final = _need(Right(Kind.STICKS))
WRITE_STICKS: Final = _need(Right(Kind.STICKS, write=True), changes=True)

NEEDS: Final = tuple(each for each in list(globals().values()) if isinstance(each, Need))
