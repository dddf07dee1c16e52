"""The authenticated caller (`Principal`) and its permission checks.

A method's required permission (see `permissions.py`) is looked up in a set that is computed once per principal.
Permissions limited to some keys or flows are checked on every request. Key permissions are stored as merged, disjoint
ranges (`KeyRanges`)."""

from bisect import bisect_right
from collections.abc import Iterable
from dataclasses import dataclass, field
from math import inf
from typing import Final, NamedTuple

from rocinante import limits
from rocinante.errors import PermissionDenied, RocinanteError, Unauthenticated
from rocinante.flows.session import abbreviate_service
from rocinante.server.auth import constants
from rocinante.server.auth.permissions import (
    ANY_PERMISSION,
    ANY_WRITE_PERMISSION,
    DATA_KINDS,
    PUBLIC,
    READ_ALL_KEYS,
    READ_KEYS,
    REQUIRED_PERMISSIONS,
    SERVICE_KINDS,
    TRANSACT,
    WRITE_ALL_KEYS,
    WRITE_KEYS,
    GrantedPermission,
    PermissionKind,
    RequiredPermission,
)
from rocinante.server.auth.session_matcher import SessionMatcher, build_session_matcher

OPEN_RANGE_END: Final = b"\0"
"""The range end that selects all keys from the start of the range onward, as in etcd."""
_AFTER_ALL_KEYS: Final = b"\xff" * (limits.KEY_BYTES_MAX + 1)


class KeyRanges:
    """An immutable set of keys, stored as sorted, disjoint ranges."""

    __slots__ = ("_ends", "_starts")

    def __init__(self, ranges: Iterable[tuple[bytes, bytes]] = ()) -> None:
        """Builds the set from (key, exclusive end) pairs. An empty end selects only that key."""
        self._starts: list[bytes] = []
        self._ends: list[bytes] = []
        for start, end in sorted((key, _exclusive_end(key, range_end)) for key, range_end in ranges):
            if end <= start:
                continue
            # Merge them, so that `contains_range` needs to check only one range.
            if self._ends and start <= self._ends[-1]:
                self._ends[-1] = max(self._ends[-1], end)
            else:
                self._starts.append(start)
                self._ends.append(end)

    def __bool__(self) -> bool:
        return bool(self._starts)

    def contains_range(self, key: bytes, range_end: bytes = b"") -> bool:
        """Returns whether the set contains every key in a range. This is always true for an empty range."""
        if b"\0" < range_end <= key:
            return True
        position = bisect_right(self._starts, key) - 1
        return position >= 0 and _exclusive_end(key, range_end) <= self._ends[position]


def prefix_range(prefix: bytes) -> tuple[bytes, bytes]:
    """Returns the key range that covers all keys with the given prefix."""
    trimmed = prefix.rstrip(b"\xff")
    return prefix, trimmed[:-1] + bytes([trimmed[-1] + 1]) if trimmed else OPEN_RANGE_END


def _exclusive_end(key: bytes, range_end: bytes) -> bytes:
    if range_end == OPEN_RANGE_END:
        return _AFTER_ALL_KEYS
    return range_end or key + b"\0"


ETCD_PERMISSION_DENIED: Final = "etcdserver: permission denied"
"""The exact text of etcd's permission error, which etcd clients match on."""


class EtcdUserPermissions(NamedTuple):
    """The key permissions of an etcd user, derived from the user's roles."""

    revision: int
    """The auth store revision that the permissions derive from. Commands with an older revision are rejected."""
    roles: tuple[str, ...]
    read: KeyRanges
    write: KeyRanges

    @property
    def satisfied_requirements(self) -> frozenset[RequiredPermission]:
        """The required permissions that this user satisfies. The requirements of key-value methods are always included,
        so that the handler checks the keys itself and can name them in its rejection."""
        satisfied = {PUBLIC, ANY_PERMISSION, READ_KEYS, WRITE_KEYS, TRANSACT}
        if self.write:
            satisfied.add(ANY_WRITE_PERMISSION)
        if self.read.contains_range(*_ALL_KEYS):
            satisfied |= {READ_ALL_KEYS, WRITE_ALL_KEYS} if self.write.contains_range(*_ALL_KEYS) else {READ_ALL_KEYS}
        return frozenset(satisfied)


_ALL_KEYS: Final = (b"\0", OPEN_RANGE_END)


@dataclass(frozen=True, slots=True, eq=False)
class Principal:
    """The identity of a caller and its permissions."""

    name: str
    """The caller's name, for messages and the audit log. It is never a token."""
    auth_method: str
    """How the caller was authenticated: by token, by certificate, or not at all."""
    permissions: tuple[GrantedPermission, ...] = ()
    expires_s: float = 0.0
    """Unix time at which the permissions expire, or 0 if they never do."""
    auth_failure: str = ""
    """Why authentication failed, or "" if the caller is authenticated."""
    user: EtcdUserPermissions | None = None
    """The caller's etcd user permissions, or None if it is not an etcd user."""
    satisfied: frozenset[RequiredPermission] = field(init=False)
    """The required permissions that this caller satisfies."""
    is_admin: bool = field(init=False)
    _keys: tuple[KeyRanges, KeyRanges] = field(init=False)
    """The key ranges that the caller may read and write, in that order."""
    _zones: tuple[frozenset[int | None], frozenset[int | None]] = field(init=False)
    """The same for flow zones. None stands for all."""
    _services: dict[tuple[PermissionKind, bool], frozenset[str] | None] = field(init=False)
    """The results of `get_services`."""
    _matchers: list[SessionMatcher | None] = field(init=False, default_factory=lambda: [None, None])
    """The results of `session_matcher`, which are built on first use."""

    def __post_init__(self) -> None:
        satisfied = frozenset(
            required for required in REQUIRED_PERMISSIONS if required.is_satisfied_by(self.permissions)
        )
        object.__setattr__(self, "satisfied", satisfied | self.user.satisfied_requirements if self.user else satisfied)
        object.__setattr__(
            self, "is_admin", any(permission.kind is PermissionKind.ADMIN for permission in self.permissions)
        )
        key_permissions = [permission for permission in self.permissions if permission.kind is PermissionKind.KEYS]
        keys = tuple(
            KeyRanges(
                prefix_range(permission.scope.encode()) for permission in key_permissions if permission.write >= write
            )
            for write in (False, True)
        )
        object.__setattr__(self, "_keys", (self.user.read, self.user.write) if self.user else keys)
        object.__setattr__(self, "_zones", tuple(_collect_zones(self.permissions, write) for write in (False, True)))
        services = {
            (kind, write): _collect_services(self.permissions, kind, write)
            for kind in SERVICE_KINDS
            for write in (False, True)
        }
        object.__setattr__(self, "_services", services)

    @property
    def revision(self) -> int:
        """The auth store revision that the permissions derive from, or 0 if they come from the access file."""
        return self.user.revision if self.user else 0

    @property
    def permission_labels(self) -> list[str]:
        """The caller's permissions, or its etcd roles, as human-readable strings."""
        return [f"role {role}" for role in self.user.roles] if self.user else [*map(str, self.permissions)]

    def retains(self, earlier: Principal) -> bool:
        """Returns whether the caller still has all the permissions of `earlier`, and for as long."""
        return self is earlier or (
            self.remaining_s(0.0) >= earlier.remaining_s(0.0)
            and all(any(granted.covers(needed) for granted in self.permissions) for needed in earlier.permissions)
        )

    def remaining_s(self, now_s: float) -> float:
        """Returns the seconds until the permissions expire, or infinity if they never do."""
        return max(0.0, self.expires_s - now_s) if self.expires_s else inf

    def check(self, required: RequiredPermission) -> None:
        """Checks that the caller has the required permission. Raises PermissionDenied, or Unauthenticated if presenting
        a valid token might help."""
        if required not in self.satisfied:
            raise self.requirement_error(required)

    def requirement_error(self, required: RequiredPermission) -> RocinanteError:
        return self.permission_error(required.text, f"{required.alternative} SERVICE" if required.alternative else "")

    def permission_error(self, permission: str, alternative: str = "") -> RocinanteError:
        """Returns the error to raise when the caller lacks the given permission."""
        if self.auth_failure:
            return Unauthenticated(self.auth_failure)
        if self.user:
            return PermissionDenied(ETCD_PERMISSION_DENIED)
        suffix = alternative and f" or `{alternative}`"
        return PermissionDenied(f"{self.name} lacks the required permission `{permission}`{suffix}")

    def format_granting_permissions(self, required: RequiredPermission) -> str:
        """Formats the permissions that allow the caller to call a method, for the audit log."""
        if self.user:
            return ", ".join(self.permission_labels)
        needed = required.permission
        if needed is None:
            return ""
        needed = needed._replace(write=required.is_write and needed.kind in DATA_KINDS)
        matching = (
            permission
            for permission in self.permissions
            if (permission.kind is needed.kind and permission.write >= needed.write)
            or required.is_alternative(permission)
        )
        return PermissionKind.ADMIN if self.is_admin else ", ".join(map(str, matching))

    def check_keys(self, key: bytes, end: bytes = b"", *, write: bool = False) -> None:
        """Checks that the caller may access all keys from `key` up to, but not including, `end`. An empty `end` selects
        only `key`. Raises the same errors as `check`."""
        if self.is_admin or self._keys[write].contains_range(key, end):
            return
        raise self.permission_error(
            str(GrantedPermission(PermissionKind.KEYS, write, _format_key(_common_prefix(key, end) if end else key)))
        )

    def has_zone(self, zone: int | None, *, write: bool = False) -> bool:
        """Returns whether the caller may access the flows in `zone`, or in all zones if it is None."""
        zones = self._zones[write]
        return None in zones or zone in zones

    def zone_error(self, zone: int | None, *, write: bool) -> RocinanteError:
        return self.permission_error(str(GrantedPermission(PermissionKind.FLOWS, write, zone=zone)))

    def check_zone(self, zone: int | None, *, write: bool = False) -> None:
        """Checks that the caller may access the flows in `zone`, or in all zones if it is None. Raises the same errors
        as `check`."""
        if not self.has_zone(zone, write=write):
            raise self.zone_error(zone, write=write)

    def get_services(self, kind: PermissionKind, *, write: bool = False) -> frozenset[str] | None:
        """Returns the stored names of the services for which the caller has one of the `SERVICE_KINDS`, or None for all
        services."""
        return self._services[kind, write]

    def check_service(self, kind: PermissionKind, service: str, *, write: bool = False) -> None:
        """Checks that the caller has one of the `SERVICE_KINDS` for a service. Raises the same errors as `check`, and
        FlowError for an invalid name."""
        stored_name = abbreviate_service(service)
        if (services := self._services[kind, write]) is not None and stored_name not in services:
            raise self.permission_error(str(GrantedPermission(kind, write, service)))

    def session_matcher(self, *, write: bool) -> SessionMatcher:
        if (matcher := self._matchers[write]) is None:
            matcher = self._matchers[write] = build_session_matcher(self._services[PermissionKind.SESSIONS, write])
        return matcher

    @property
    def is_limited_to_services(self) -> bool:
        """Whether all of the caller's permissions are of the `SERVICE_KINDS`. Any other one includes the status of all
        agents."""
        return self.user is None and all(permission.kind in SERVICE_KINDS for permission in self.permissions)

    @property
    def may_report_any_agent(self) -> bool:
        """Whether the caller has a write permission that is not of the `SERVICE_KINDS`."""
        others = tuple(permission for permission in self.permissions if permission.kind not in SERVICE_KINDS)
        return bool(self.user and self.user.write) or ANY_WRITE_PERMISSION.is_satisfied_by(others)

    def check_replication_access(self, datacenter: str) -> None:
        """Checks that the caller may replicate from this cluster on behalf of the given datacenter. Raises the same
        errors as `check`."""
        permission = GrantedPermission(PermissionKind.LINK, scope=datacenter)
        if not any(granted.covers(permission) for granted in self.permissions):
            raise self.permission_error(f"{PermissionKind.LINK}: {datacenter[: constants.QUOTED_CHARACTERS_MAX]}")


def _collect_zones(permissions: Iterable[GrantedPermission], write: bool) -> frozenset[int | None]:
    return frozenset(
        permission.zone
        for permission in permissions
        if permission.kind is PermissionKind.ADMIN
        or (permission.kind is PermissionKind.FLOWS and permission.write >= write)
    )


def _collect_services(
    permissions: Iterable[GrantedPermission], kind: PermissionKind, write: bool
) -> frozenset[str] | None:
    services = frozenset(permission.service for permission in permissions if permission.covers_kind(kind, write=write))
    return None if "" in services else services


def _common_prefix(key: bytes, end: bytes) -> bytes:
    """Returns the longest prefix that all keys in a range share."""
    for length in range(len(key), 0, -1):
        if KeyRanges([prefix_range(key[:length])]).contains_range(key, end):
            return key[:length]
    return b""


def _format_key(key: bytes) -> str:
    text = key[: constants.QUOTED_CHARACTERS_MAX].decode(errors="backslashreplace")
    return "".join(char if char.isprintable() else f"\\x{ord(char):02x}" for char in text)


UNRESTRICTED_PRINCIPAL: Final = Principal("anybody", "not asked", (GrantedPermission(PermissionKind.ADMIN),))
"""The principal of every caller on a node that requires no credentials."""
assert PUBLIC in UNRESTRICTED_PRINCIPAL.satisfied
