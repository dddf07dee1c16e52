"""A caller and its rights.

The need of a method (`permissions.py`) is looked up in a set that is made once for each caller. Rights to some of the keys or
flows are compared for each request. Rights to keys are kept as ranges that do not touch each other (`KeyRanges`).
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from math import inf
from typing import Final, NamedTuple

from rocinante import limits
from rocinante.errors import PermissionDenied, RocinanteError, Unauthenticated
from rocinante.server.auth import bounds
from rocinante.server.auth.permissions import (
    EVERYBODY,
    KNOWN,
    NEEDS,
    OF_DATA,
    READ_ALL_KEYS,
    READ_KEYS,
    TRANSACT,
    WRITE_ALL_KEYS,
    WRITE_KEYS,
    WRITER,
    Kind,
    Need,
    Right,
)

ALL_FROM: Final = b"\0"
"""As the end of a range, this includes all keys from the range's beginning on, as in etcd."""
_BEHIND_ALL: Final = b"\xff" * (limits.KEY_BYTES_MAX + 1)


class KeyRanges:
    """A set of keys that never changes."""

    __slots__ = ("_ends", "_starts")

    def __init__(self, ranges: Iterable[tuple[bytes, bytes]] = ()) -> None:
        """Each range is a key and an end, which is not included. An empty end means the key alone."""
        self._starts: list[bytes] = []
        self._ends: list[bytes] = []
        for start, end in sorted((key, _end(key, range_end)) for key, range_end in ranges):
            if end <= start:
                continue
            if self._ends and start <= self._ends[-1]:  # merged, so that `holds` has to look at one range only
                self._ends[-1] = max(self._ends[-1], end)
            else:
                self._starts.append(start)
                self._ends.append(end)

    def __bool__(self) -> bool:
        return bool(self._starts)

    def holds(self, key: bytes, range_end: bytes = b"") -> bool:
        """Whether the set has all keys of a range. It has all keys of an empty range."""
        if b"\0" < range_end <= key:
            return True
        at = bisect_right(self._starts, key) - 1
        return at >= 0 and _end(key, range_end) <= self._ends[at]


def with_prefix(prefix: bytes) -> tuple[bytes, bytes]:
    """The range of all keys that begin with the prefix."""
    trimmed = prefix.rstrip(b"\xff")
    return prefix, trimmed[:-1] + bytes([trimmed[-1] + 1]) if trimmed else ALL_FROM


def _end(key: bytes, range_end: bytes) -> bytes:
    if range_end == ALL_FROM:
        return _BEHIND_ALL
    return range_end or key + b"\0"


DENIED: Final = "etcdserver: permission denied"
"""The exact text of etcd's error: its clients recognise the error by it."""


class OfUser(NamedTuple):
    """The rights of one of etcd's users, by the roles of that user."""

    revision: int
    """The revision of all users and roles. Commands by an older one are refused."""
    roles: tuple[str, ...]
    read: KeyRanges
    write: KeyRanges

    @property
    def met(self) -> frozenset[Need]:
        """The needs that the user meets. Methods for some keys are always among them: the handler refuses, and names
        the keys."""
        found = {EVERYBODY, KNOWN, READ_KEYS, WRITE_KEYS, TRANSACT}
        if self.write:
            found.add(WRITER)
        if self.read.holds(*_ALL_KEYS):
            found |= {READ_ALL_KEYS, WRITE_ALL_KEYS} if self.write.holds(*_ALL_KEYS) else {READ_ALL_KEYS}
        return frozenset(found)


_ALL_KEYS: Final = (b"\0", ALL_FROM)


@dataclass(frozen=True, slots=True, eq=False)
class Holder:
    name: str
    """The caller's name, for people and the audit log. It is never a token."""
    how: str
    """The way in which the caller was known: by a token, by a certificate, or not at all."""
    rights: tuple[Right, ...] = ()
    expires_s: float = 0.0
    """When the rights end, in seconds since 1970; 0: never."""
    refusal: str = ""
    """Why the caller is not known; "": it is known."""
    user: OfUser | None = None
    """None: the caller is none of etcd's users."""
    met: frozenset[Need] = field(init=False)
    """The needs that the caller meets."""
    is_admin: bool = field(init=False)
    _keys: tuple[KeyRanges, KeyRanges] = field(init=False)
    """The keys that the caller may read, and those that it may write."""

    def __post_init__(self) -> None:
        met = frozenset(need for need in NEEDS if need.is_met_by(self.rights))
        object.__setattr__(self, "met", met | self.user.met if self.user else met)
        object.__setattr__(self, "is_admin", any(right.kind is Kind.ADMIN for right in self.rights))
        of_keys = [right for right in self.rights if right.kind is Kind.KEYS]
        keys = tuple(
            KeyRanges(with_prefix(right.part.encode()) for right in of_keys if right.write >= write)
            for write in (False, True)
        )
        object.__setattr__(self, "_keys", (self.user.read, self.user.write) if self.user else keys)

    @property
    def revision(self) -> int:
        """The revision of users and roles that gives the rights; 0: they come from the access file."""
        return self.user.revision if self.user else 0

    @property
    def described(self) -> list[str]:
        """The rights, for people."""
        return [f"role {role}" for role in self.user.roles] if self.user else [*map(str, self.rights)]

    def lasts_s(self, now_s: float) -> float:
        """How long the rights last; infinite where nothing ends them."""
        return max(0.0, self.expires_s - now_s) if self.expires_s else inf

    def check(self, need: Need) -> None:
        """Raises PermissionDenied if the caller does not meet the need, or Unauthenticated if a token, or a different
        one, might help."""
        if need not in self.met:
            raise self.lacks(need.text)

    def lacks(self, right: str) -> RocinanteError:
        """The error for a caller without this right."""
        if self.refusal:
            return Unauthenticated(self.refusal)
        if self.user:
            return PermissionDenied(DENIED)
        return PermissionDenied(f"{self.name} has no right to this: it needs `{right}`")

    def right_for(self, need: Need) -> str:
        """The rights by which the caller may call a method, for the audit log."""
        if self.user:
            return ", ".join(self.described)
        wanted = need.right
        if wanted is None:
            return ""
        wanted = wanted._replace(write=need.changes and wanted.kind in OF_DATA)
        fitting = (each for each in self.rights if each.kind is wanted.kind and each.write >= wanted.write)
        return Kind.ADMIN if self.is_admin else ", ".join(map(str, fitting))

    def check_keys(self, key: bytes, end: bytes = b"", *, write: bool = False) -> None:
        """Checks the right to all keys from `key` up to `end`, which is not included. An empty `end` means `key` alone.
        Raises the same errors as `check`."""
        if self.is_admin or self._keys[write].holds(key, end):
            return
        raise self.lacks(str(Right(Kind.KEYS, write, _shown(_common(key, end) if end else key))))

    def check_zone(self, zone: int | None, *, write: bool = False) -> None:
        """Checks the right to flows of this zone; None: of any zone. Raises the same errors as `check`."""
        if not self.is_admin and not self._has_zone(zone, write):
            raise self.lacks(str(Right(Kind.FLOWS, write, zone=zone)))

    def check_zones(self, zones: Callable[[], Iterable[int]], *, write: bool = False) -> None:
        """Checks the right to flows of these zones. `zones` is called only if the caller's rights depend on the zone.
        Raises the same errors as `check`."""
        if self.is_admin or self._has_zone(None, write):
            return
        for zone in zones():
            self.check_zone(zone, write=write)

    def check_link(self, datacenter: str) -> None:
        """Checks that the caller is that datacenter. Raises the same errors as `check`."""
        right = Right(Kind.LINK, part=datacenter)
        if not any(own.covers(right) for own in self.rights):
            raise self.lacks(f"{Kind.LINK}: {datacenter[: bounds.SHOWN_CHARACTERS_MAX]}")

    def _has_zone(self, zone: int | None, write: bool) -> bool:
        return any(
            right.kind is Kind.FLOWS and right.write >= write and right.zone in (None, zone) for right in self.rights
        )


def _common(key: bytes, end: bytes) -> bytes:
    """The longest prefix that all keys of a range have."""
    for length in range(len(key), 0, -1):
        if KeyRanges([with_prefix(key[:length])]).holds(key, end):
            return key[:length]
    return b""


def _shown(key: bytes) -> str:
    text = key[: bounds.SHOWN_CHARACTERS_MAX].decode(errors="backslashreplace")
    return "".join(char if char.isprintable() else f"\\x{ord(char):02x}" for char in text)


ANYBODY: Final = Holder("anybody", "not asked", (Right(Kind.ADMIN),))
"""Every caller, where no credentials are asked for."""
assert EVERYBODY in ANYBODY.met
