"""The authenticated caller (`Principal`) and its permission checks.

A method's required permission (see `permissions.py`) is looked up in a set that is computed once per principal.
Permissions limited to some keys or flows are checked on every request. Key permissions are stored as merged, disjoint
ranges (`KeyRanges`)."""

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
"""The range end that selects all keys from the start of the range onward, as in etcd."""
_BEHIND_ALL: Final = b"\xff" * (limits.KEY_BYTES_MAX + 1)


class KeyRanges:
    """An immutable set of keys, stored as sorted, disjoint ranges."""

    __slots__ = ("_ends", "_starts")

    def __init__(self, ranges: Iterable[tuple[bytes, bytes]] = ()) -> None:
        """Builds the set from (key, exclusive end) pairs. An empty end selects only that key."""
        self._starts: list[bytes] = []
        self._ends: list[bytes] = []
        for start, end in sorted((key, _end(key, range_end)) for key, range_end in ranges):
            if end <= start:
                continue
            if self._ends and start <= self._ends[-1]:  # merge them, so that `contains_range` needs to check only one range
                self._ends[-1] = max(self._ends[-1], end)
            else:
                self._starts.append(start)
                self._ends.append(end)

    def __bool__(self) -> bool:
        return bool(self._starts)

    def holds(self, key: bytes, range_end: bytes = b"") -> bool:
        """Returns whether the set contains every key in a range. This is always true for an empty range."""
        if b"\0" < range_end <= key:
            return True
        at = bisect_right(self._starts, key) - 1
        return at >= 0 and _end(key, range_end) <= self._ends[at]


def with_prefix(prefix: bytes) -> tuple[bytes, bytes]:
    """Returns the key range that covers all keys with the given prefix."""
    trimmed = prefix.rstrip(b"\xff")
    return prefix, trimmed[:-1] + bytes([trimmed[-1] + 1]) if trimmed else ALL_FROM


def _end(key: bytes, range_end: bytes) -> bytes:
    if range_end == ALL_FROM:
        return _BEHIND_ALL
    return range_end or key + b"\0"


DENIED: Final = "etcdserver: permission denied"
"""The exact text of etcd's permission error, which etcd clients match on."""


class OfUser(NamedTuple):
    """The key permissions of an etcd user, derived from the user's roles."""

    revision: int
    """The auth store revision that the permissions derive from. Commands with an older revision are rejected."""
    roles: tuple[str, ...]
    read: KeyRanges
    write: KeyRanges

    @property
    def met(self) -> frozenset[Need]:
        """The required permissions that this user satisfies. Those of methods on specific keys are always included, so
        that the handler rejects the request and can name the keys."""
        found = {EVERYBODY, KNOWN, READ_KEYS, WRITE_KEYS, TRANSACT}
        if self.write:
            found.add(WRITER)
        if self.read.holds(*_ALL_KEYS):
            found |= {READ_ALL_KEYS, WRITE_ALL_KEYS} if self.write.holds(*_ALL_KEYS) else {READ_ALL_KEYS}
        return frozenset(found)


_ALL_KEYS: Final = (b"\0", ALL_FROM)


@dataclass(frozen=True, slots=True, eq=False)
class Holder:
    """The identity of a caller and its permissions."""
    name: str
    """The caller's name, for messages and the audit log. It is never a token."""
    how: str
    """How the caller was authenticated: by token, by certificate, or not at all."""
    rights: tuple[Right, ...] = ()
    expires_s: float = 0.0
    """Unix time at which the permissions expire, or 0 if they never do."""
    refusal: str = ""
    """Why authentication failed, or "" if the caller is authenticated."""
    user: OfUser | None = None
    """The caller's etcd user permissions, or None if it is not an etcd user."""
    met: frozenset[Need] = field(init=False)
    """The required permissions that this caller satisfies."""
    is_admin: bool = field(init=False)
    _keys: tuple[KeyRanges, KeyRanges] = field(init=False)
    """The key ranges that the caller may read and write, in that order."""

    def __post_init__(self) -> None:
        met = frozenset(need for need in NEEDS if need.is_met_by(self.rights))
        object.__setattr__(self, "satisfied", met | self.user.met if self.user else met)
        object.__setattr__(self, "is_admin", any(right.kind is Kind.ADMIN for right in self.rights))
        of_keys = [right for right in self.rights if right.kind is Kind.KEYS]
        keys = tuple(
            KeyRanges(with_prefix(right.part.encode()) for right in of_keys if right.write >= write)
            for write in (False, True)
        )
        object.__setattr__(self, "_keys", (self.user.read, self.user.write) if self.user else keys)

    @property
    def revision(self) -> int:
        """The auth store revision that the permissions derive from, or 0 if they come from the access file."""
        return self.user.revision if self.user else 0

    @property
    def described(self) -> list[str]:
        """The caller's permissions, or its etcd roles, as human-readable strings."""
        return [f"role {role}" for role in self.user.roles] if self.user else [*map(str, self.rights)]

    def lasts_s(self, now_s: float) -> float:
        """Returns the seconds until the permissions expire, or infinity if they never do."""
        return max(0.0, self.expires_s - now_s) if self.expires_s else inf

    def check(self, need: Need) -> None:
        """Checks that the caller has the required permission. Raises PermissionDenied, or Unauthenticated if presenting
        a valid token might help."""
        if need not in self.met:
            raise self.lacks(need.text)

    def lacks(self, right: str) -> RocinanteError:
        """Returns the error to raise when the caller lacks the given permission."""
        if self.refusal:
            return Unauthenticated(self.refusal)
        if self.user:
            return PermissionDenied(DENIED)
        return PermissionDenied(f"{self.name} lacks the required permission `{right}`")

    def right_for(self, need: Need) -> str:
        """Formats the permissions that allow the caller to call a method, for the audit log."""
        if self.user:
            return ", ".join(self.described)
        wanted = need.right
        if wanted is None:
            return ""
        wanted = wanted._replace(write=need.changes and wanted.kind in OF_DATA)
        fitting = (each for each in self.rights if each.kind is wanted.kind and each.write >= wanted.write)
        return Kind.ADMIN if self.is_admin else ", ".join(map(str, fitting))

    def check_keys(self, key: bytes, end: bytes = b"", *, write: bool = False) -> None:
        """Checks that the caller may access all keys from `key` up to, but not including, `end`. An empty `end` selects
        only `key`. Raises the same errors as `check`."""
        if self.is_admin or self._keys[write].holds(key, end):
            return
        raise self.lacks(str(Right(Kind.KEYS, write, _shown(_common(key, end) if end else key))))

    def check_zone(self, zone: int | None, *, write: bool = False) -> None:
        """Checks that the caller may access the flows in `zone`, or in all zones if it is None. Raises the same errors
        as `check`."""
        if not self.is_admin and not self._has_zone(zone, write):
            raise self.lacks(str(Right(Kind.FLOWS, write, zone=zone)))

    def check_zones(self, zones: Callable[[], Iterable[int]], *, write: bool = False) -> None:
        """Checks that the caller may access the flows in several zones. `zones` is called only if the caller's
        permissions are limited by zone. Raises the same errors as `check`."""
        if self.is_admin or self._has_zone(None, write):
            return
        for zone in zones():
            self.check_zone(zone, write=write)

    def check_link(self, datacenter: str) -> None:
        """Checks that the caller may act as the given datacenter on a link. Raises the same errors as `check`."""
        right = Right(Kind.LINK, part=datacenter)
        if not any(own.covers(right) for own in self.rights):
            raise self.lacks(f"{Kind.LINK}: {datacenter[: bounds.SHOWN_CHARACTERS_MAX]}")

    def _has_zone(self, zone: int | None, write: bool) -> bool:
        return any(
            right.kind is Kind.FLOWS and right.write >= write and right.zone in (None, zone) for right in self.rights
        )


def _common(key: bytes, end: bytes) -> bytes:
    """Returns the longest prefix that all keys in a range share."""
    for length in range(len(key), 0, -1):
        if KeyRanges([with_prefix(key[:length])]).holds(key, end):
            return key[:length]
    return b""


def _shown(key: bytes) -> str:
    text = key[: bounds.SHOWN_CHARACTERS_MAX].decode(errors="backslashreplace")
    return "".join(char if char.isprintable() else f"\\x{ord(char):02x}" for char in text)


ANYBODY: Final = Holder("anybody", "not asked", (Right(Kind.ADMIN),))
"""The principal of every caller on a node that requires no credentials."""
assert EVERYBODY in ANYBODY.met
