"""The permissions that callers hold (`GrantedPermission`) and that gRPC methods and REST routes require
(`RequiredPermission`). Every method and route declares one requirement at its definition; one that declares none is not
served.

A requirement with `allows_scoped` also admits a caller whose permission covers only some keys, one flow zone or one
datacenter. One with an `alternative` also admits a caller with that permission for any service. The handler must then
check the request's keys, flows, service or datacenter (`Principal.check_keys` and similar methods, and
`flow_access.py`) before it does anything else.

A permission has the same syntax in the access file, in messages and in the audit log:

    admin                    everything, including the permissions of nodes and links
    peer                     act as a node of this cluster
    link: DATACENTER         act as that datacenter, and receive what this one replicates to it
    flows: read              or `flows: write`, which includes read; `flows: write zone 7` covers one zone
    sessions: write shop     a service's sessions, listings and reports; without a name, those of all services
    backends: write shop     the states of a service's backends. `backends: read` is part of `sessions: read`
    keys: read /config/      or `keys: write …`, which includes read; without a prefix, all keys
    sticks: read             or `sticks: write`, which includes read
    failover                 evacuate and return gateways and directors. It includes `backends: read`
    metrics                  read /metrics
"""

import re
from dataclasses import dataclass, replace
from enum import StrEnum
from string import ascii_letters
from typing import Final, NamedTuple

from rocinante.flows import FlowError
from rocinante.flows.session import SESSION_ZONE, abbreviate_service
from rocinante.identity import is_valid_name


class PermissionKind(StrEnum):
    ADMIN = "admin"
    PEER = "peer"
    LINK = "link"
    FLOWS = "flows"
    SESSIONS = "sessions"
    BACKENDS = "backends"
    KEYS = "keys"
    STICKS = "sticks"
    FAILOVER = "failover"
    METRICS = "metrics"


SERVICE_KINDS: Final = frozenset({PermissionKind.SESSIONS, PermissionKind.BACKENDS})
"""The permission kinds that can be limited to a service. A `flows` permission for the sessions' zone includes them."""
DATA_KINDS: Final = frozenset({PermissionKind.FLOWS, PermissionKind.KEYS, PermissionKind.STICKS, *SERVICE_KINDS})
"""The permission kinds that distinguish read and write access."""
_SYNTAX_ERROR: Final = (
    "expected admin, peer, link: DATACENTER, flows: read, flows: write, sessions: read SERVICE, "
    "sessions: write SERVICE, backends: read SERVICE, backends: write SERVICE, keys: read PREFIX, keys: write PREFIX, "
    "sticks: read, sticks: write, failover or metrics"
)
_ZONE: Final = re.compile(r"zone ([0-9]{1,5})")
_ZONE_MAX: Final = 0xFFFF


class GrantedPermission(NamedTuple):
    """One permission that a caller holds, optionally limited to a key prefix, a zone, a service or a datacenter."""

    kind: PermissionKind
    write: bool = False
    """Whether a permission of the `DATA_KINDS` allows writing. Write access includes read access."""
    scope: str = ""
    """The datacenter, service or key prefix that the permission is limited to, or "" for all."""
    zone: int | None = None
    """The flow zone that the permission is limited to, or None for all zones."""

    @property
    def service(self) -> str:
        """The stored name of the service that the permission is limited to, or "" for all."""
        return abbreviate_service(self.scope) if self.scope and self.kind in SERVICE_KINDS else ""

    def covers_kind(self, kind: PermissionKind, *, write: bool) -> bool:
        """Returns whether the permission includes one of the `SERVICE_KINDS`, for its `service`."""
        if self.kind is PermissionKind.ADMIN:
            return True
        if self.kind is PermissionKind.FLOWS:
            return self.write >= write and self.zone in (None, SESSION_ZONE)
        if self.kind in (PermissionKind.SESSIONS, PermissionKind.FAILOVER) and kind is PermissionKind.BACKENDS:
            return not write
        return self.kind is kind and self.write >= write

    def covers(self, other: GrantedPermission) -> bool:
        if self.kind is PermissionKind.ADMIN:
            return True
        if other.kind in SERVICE_KINDS:
            return self.covers_kind(other.kind, write=other.write) and self.service in ("", other.service)
        if self.kind is not other.kind or other.write > self.write:
            return False
        if self.kind is PermissionKind.LINK:
            return self.scope in ("", other.scope)
        return other.scope.startswith(self.scope) and self.zone in (None, other.zone)

    def __str__(self) -> str:
        if self.kind is PermissionKind.LINK:
            return f"{self.kind}: {self.scope}" if self.scope else self.kind.value
        if self.kind not in DATA_KINDS:
            return self.kind.value
        zone = "" if self.zone is None else f" zone {self.zone}"
        return f"{self.kind}: {'write' if self.write else 'read'}{self.scope and f' {self.scope}'}{zone}"


def parse_permission(text: str) -> GrantedPermission:
    """Parses a permission in access file syntax. Raises ValueError with a message that states what was expected.
    `orders/*` is equivalent to `orders/`, and the colon is optional."""
    text = text.strip()
    rest = text.lstrip(ascii_letters)
    kind_name, rest = text[: len(text) - len(rest)].lower(), rest.lstrip().removeprefix(":").lstrip()
    if kind_name not in set(PermissionKind):
        raise ValueError(_SYNTAX_ERROR)
    kind = PermissionKind(kind_name)
    if kind is PermissionKind.LINK:
        if not is_valid_name(rest):
            raise ValueError("expected link: followed by a datacenter name")
        return GrantedPermission(kind, scope=rest)
    if kind not in DATA_KINDS:
        if rest:
            raise ValueError(f"expected {kind} without arguments")
        return GrantedPermission(kind)
    mode, _, scope = rest.partition(" ")
    mode = mode.lower()
    if mode not in ("read", "write"):
        raise ValueError(f"expected {kind}: read or {kind}: write")
    write, scope = mode == "write", scope.strip()
    if kind is PermissionKind.KEYS:
        return GrantedPermission(kind, write, scope.removesuffix("*"))
    if not scope:
        return GrantedPermission(kind, write)
    if kind in SERVICE_KINDS:
        try:
            abbreviate_service(scope)
        except FlowError:
            raise ValueError(f"expected {kind}: {mode}, optionally followed by the name of one service") from None
        return GrantedPermission(kind, write, scope)
    zone = _ZONE.fullmatch(scope) if kind is PermissionKind.FLOWS else None
    if zone is None or int(zone[1]) > _ZONE_MAX:
        zone_hint = (
            f", optionally followed by `zone` and a number up to {_ZONE_MAX}" if kind is PermissionKind.FLOWS else ""
        )
        raise ValueError(f"expected {kind}: {mode}{zone_hint}")
    return GrantedPermission(kind, write, zone=int(zone[1]))


@dataclass(frozen=True, slots=True, eq=False)
class RequiredPermission:
    """The permission that a gRPC method or REST route requires of its caller."""

    text: str
    """The required permission as it appears in error messages."""
    permission: GrantedPermission | None = None
    allows_scoped: bool = False
    is_write: bool = False
    """Whether the method changes state, in which case its calls are recorded in the audit log."""
    alternative: GrantedPermission | None = None
    """A permission of the `SERVICE_KINDS` that also admits a caller, for whichever service it has it."""

    def is_alternative(self, permission: GrantedPermission) -> bool:
        needed = self.alternative
        return needed is not None and permission.covers_kind(needed.kind, write=needed.write)

    def is_satisfied_by(self, permissions: tuple[GrantedPermission, ...]) -> bool:
        if self is PUBLIC:
            return True
        if self is ANY_PERMISSION:
            return bool(permissions)
        if self is ANY_WRITE_PERMISSION:
            return any(
                permission.kind is PermissionKind.ADMIN or (permission.write and permission.kind in DATA_KINDS)
                for permission in permissions
            )
        assert self.permission is not None
        required = self.permission
        if any(permission.covers(required) or self.is_alternative(permission) for permission in permissions):
            return True
        return self.allows_scoped and any(
            permission.kind is required.kind and permission.write >= required.write for permission in permissions
        )


def _build_requirement(
    permission: GrantedPermission, *, allows_scoped: bool = False, is_write: bool = False
) -> RequiredPermission:
    return RequiredPermission(str(permission), permission, allows_scoped, is_write)


PUBLIC: Final = RequiredPermission("")
"""The requirement for health checks and the login page, which also serve callers without any permission."""
ANY_PERMISSION: Final = RequiredPermission("any")
"""The requirement that any permission satisfies. It guards the cluster status and the node addresses."""
ANY_WRITE_PERMISSION: Final = RequiredPermission(
    "flows: write, sessions: write, backends: write, keys: write or sticks: write"
)
ADMIN: Final = _build_requirement(GrantedPermission(PermissionKind.ADMIN), is_write=True)
ADMIN_READ_ONLY: Final = _build_requirement(GrantedPermission(PermissionKind.ADMIN))
"""The requirement for read-only methods that only administrators may call."""
PEER: Final = _build_requirement(GrantedPermission(PermissionKind.PEER))
LINK: Final = RequiredPermission("link: DATACENTER", GrantedPermission(PermissionKind.LINK), allows_scoped=True)
FAILOVER: Final = _build_requirement(GrantedPermission(PermissionKind.FAILOVER), is_write=True)
METRICS: Final = _build_requirement(GrantedPermission(PermissionKind.METRICS))
READ_FLOWS: Final = _build_requirement(GrantedPermission(PermissionKind.FLOWS), allows_scoped=True)
WRITE_FLOWS: Final = _build_requirement(
    GrantedPermission(PermissionKind.FLOWS, write=True), allows_scoped=True, is_write=True
)
READ_SESSIONS: Final = replace(READ_FLOWS, alternative=GrantedPermission(PermissionKind.SESSIONS))
WRITE_SESSIONS: Final = replace(WRITE_FLOWS, alternative=GrantedPermission(PermissionKind.SESSIONS, write=True))
READ_BACKENDS: Final = replace(READ_FLOWS, alternative=GrantedPermission(PermissionKind.BACKENDS))
WRITE_BACKENDS: Final = replace(WRITE_FLOWS, alternative=GrantedPermission(PermissionKind.BACKENDS, write=True))
READ_KEYS: Final = _build_requirement(GrantedPermission(PermissionKind.KEYS), allows_scoped=True)
WRITE_KEYS: Final = _build_requirement(
    GrantedPermission(PermissionKind.KEYS, write=True), allows_scoped=True, is_write=True
)
TRANSACT: Final = _build_requirement(GrantedPermission(PermissionKind.KEYS), allows_scoped=True, is_write=True)
"""The requirement for transactions. The handler determines which keys a transaction reads and writes."""
READ_ALL_KEYS: Final = _build_requirement(GrantedPermission(PermissionKind.KEYS))
WRITE_ALL_KEYS: Final = _build_requirement(GrantedPermission(PermissionKind.KEYS, write=True), is_write=True)
READ_STICKS: Final = _build_requirement(GrantedPermission(PermissionKind.STICKS))
WRITE_STICKS: Final = _build_requirement(GrantedPermission(PermissionKind.STICKS, write=True), is_write=True)

REQUIRED_PERMISSIONS: Final = tuple(
    value for value in list(globals().values()) if isinstance(value, RequiredPermission)
)
