"""The users and roles that clients make, as in etcd. They say which keys each user may read and write.

An `Accounts` never changes. Each command replaces it by another one, so readers need no lock. `server/auth/policy.py`
derives the rights of a caller from it. The log and the state have only the hash of a password, which a node makes
beforehand (`server/api/grpc/etcd/auth.py`).

A user's writes go into commands of the kind AS_OF. Such a command is refused if users or roles have changed since it
was made. So nothing is written after the entry that took away the right to it.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple

from google.protobuf.message import DecodeError, Message

from rocinante import limits
from rocinante.errors import FailedPrecondition, InvalidArgument, ResourceExhausted
from rocinante.pb.etcd import auth_pb2
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.state import bounds

ROOT: Final = "root"
"""The user that must exist before authentication can be turned on, and the role that may do everything."""
OLD_REVISION: Final = "etcdserver: revision of auth store is old"


class Grant(NamedTuple):
    """The right to a range of keys, as in etcd. `kind` is an `auth_pb2.Permission.Type`."""

    key: bytes
    range_end: bytes
    kind: int


class User(NamedTuple):
    secret: str = ""
    """The hash of the password; "" for a user without one, who presents a certificate."""
    roles: tuple[str, ...] = ()
    """Sorted by name."""


@dataclass(frozen=True, slots=True)
class Accounts:
    """See the module."""

    enabled: bool = False
    """Whether callers must authenticate to use keys."""
    revision: int = 1
    """Grows by one with each change."""
    users: Mapping[str, User] = field(default_factory=dict)
    roles: Mapping[str, tuple[Grant, ...]] = field(default_factory=dict)

    def user(self, name: str) -> User:
        """The user of this name. Raises FailedPrecondition if there is none."""
        if name not in self.users:
            raise FailedPrecondition("etcdserver: user name not found")
        return self.users[name]

    def role(self, name: str) -> tuple[Grant, ...]:
        """The grants of the role of this name. Raises FailedPrecondition if there is none."""
        if name not in self.roles:
            raise FailedPrecondition("etcdserver: role name not found")
        return self.roles[name]

    def _with_user(self, name: str, user: User) -> Accounts:
        return replace(self, users={**self.users, name: user})

    def _with_role(self, name: str, grants: tuple[Grant, ...]) -> Accounts:
        return replace(self, roles={**self.roles, name: grants})


def changed(accounts: Accounts, request: Message) -> Accounts:
    """Applies a request to the users and roles. Returns the same object if nothing changes. Raises InvalidArgument,
    FailedPrecondition, ResourceExhausted, with etcd's texts."""
    made = _CHANGES[type(request)](accounts, request)
    return made if made is accounts else replace(made, revision=accounts.revision + 1)


def _enable(accounts: Accounts, _: pb.AuthEnableRequest) -> Accounts:
    if accounts.enabled:
        return accounts
    if ROOT not in accounts.users:
        raise FailedPrecondition("etcdserver: root user does not exist")
    if ROOT not in accounts.users[ROOT].roles:
        raise FailedPrecondition("etcdserver: root user does not have root role")
    return replace(accounts, enabled=True)


def _disable(accounts: Accounts, _: pb.AuthDisableRequest) -> Accounts:
    return replace(accounts, enabled=False) if accounts.enabled else accounts


def _add_user(accounts: Accounts, request: pb.AuthUserAddRequest) -> Accounts:
    if not request.name:
        raise InvalidArgument("", "etcdserver: user name is empty")
    if request.name in accounts.users:
        raise FailedPrecondition("etcdserver: user name already exists")
    _check_room(request.name, len(accounts.users), bounds.USERS_MAX, "users")
    return accounts._with_user(request.name, User("" if request.options.no_password else _secret(request)))


def _delete_user(accounts: Accounts, request: pb.AuthUserDeleteRequest) -> Accounts:
    _check_root(accounts, is_root=request.name == ROOT)
    accounts.user(request.name)
    return replace(accounts, users={name: user for name, user in accounts.users.items() if name != request.name})


def _change_password(accounts: Accounts, request: pb.AuthUserChangePasswordRequest) -> Accounts:
    """A user without a password, who presents a certificate, does not get one."""
    user = accounts.user(request.name)
    return accounts._with_user(request.name, user._replace(secret=user.secret and _secret(request)))


def _grant_role(accounts: Accounts, request: pb.AuthUserGrantRoleRequest) -> Accounts:
    user = accounts.user(request.user)
    if request.role != ROOT:
        accounts.role(request.role)
    if request.role in user.roles:
        return accounts
    return accounts._with_user(request.user, user._replace(roles=tuple(sorted((*user.roles, request.role)))))


def _revoke_role(accounts: Accounts, request: pb.AuthUserRevokeRoleRequest) -> Accounts:
    _check_root(accounts, is_root=request.name == request.role == ROOT)
    user = accounts.user(request.name)
    if request.role not in user.roles:
        raise FailedPrecondition("etcdserver: role is not granted to the user")
    return accounts._with_user(request.name, _without(user, request.role))


def _without(user: User, role: str) -> User:
    return user._replace(roles=tuple(each for each in user.roles if each != role))


def _add_role(accounts: Accounts, request: pb.AuthRoleAddRequest) -> Accounts:
    if not request.name:
        raise InvalidArgument("", "etcdserver: role name is empty")
    if request.name in accounts.roles:
        raise FailedPrecondition("etcdserver: role name already exists")
    _check_room(request.name, len(accounts.roles), bounds.ROLES_MAX, "roles")
    return accounts._with_role(request.name, ())


def _delete_role(accounts: Accounts, request: pb.AuthRoleDeleteRequest) -> Accounts:
    """The role's users lose it, too. A later role with the same name is not theirs."""
    _check_root(accounts, is_root=request.role == ROOT)
    accounts.role(request.role)
    return replace(
        accounts,
        roles={name: grants for name, grants in accounts.roles.items() if name != request.role},
        users={name: _without(user, request.role) for name, user in accounts.users.items()},
    )


def _grant(accounts: Accounts, request: pb.AuthRoleGrantPermissionRequest) -> Accounts:
    if not request.HasField("perm"):
        raise InvalidArgument("", "etcdserver: permission not given")
    grants, asked = accounts.role(request.name), request.perm
    if asked.permType not in _KINDS:
        raise InvalidArgument("permType", f"{asked.permType} is none of READ, WRITE and READWRITE")
    for name, key in (("key", asked.key), ("range_end", asked.range_end)):
        if len(key) > limits.KEY_BYTES_MAX:
            raise InvalidArgument(name, f"{len(key)} bytes; at most {limits.KEY_BYTES_MAX}")
    others = [grant for grant in grants if grant[:2] != (asked.key, asked.range_end)]
    if len(others) >= bounds.ROLE_GRANTS_MAX:
        raise ResourceExhausted(f"the role has {bounds.ROLE_GRANTS_MAX} ranges already")
    return accounts._with_role(
        request.name, tuple(sorted((*others, Grant(asked.key, asked.range_end, asked.permType))))
    )


def _revoke(accounts: Accounts, request: pb.AuthRoleRevokePermissionRequest) -> Accounts:
    grants = accounts.role(request.role)
    left = tuple(grant for grant in grants if grant[:2] != (request.key, request.range_end))
    if left == grants:
        raise FailedPrecondition("etcdserver: permission is not granted to the role")
    return accounts._with_role(request.role, left)


def _check_root(accounts: Accounts, *, is_root: bool) -> None:
    """Keeps `root` and its role while authentication is on, so that nobody can lock everybody out."""
    if is_root and accounts.enabled:
        raise InvalidArgument("", "etcdserver: invalid auth management")


def _check_room(name: str, count: int, most: int, what: str) -> None:
    if len(name.encode()) > bounds.ACCOUNT_NAME_BYTES_MAX:
        raise InvalidArgument("name", f"{len(name.encode())} bytes; at most {bounds.ACCOUNT_NAME_BYTES_MAX}")
    if count >= most:
        raise ResourceExhausted(f"there are {most} {what} already")


def _secret(request: pb.AuthUserAddRequest | pb.AuthUserChangePasswordRequest) -> str:
    if not 0 < len(request.hashedPassword) <= bounds.SECRET_CHARACTERS_MAX or request.password:
        raise InvalidArgument("hashedPassword", "is missing, or a password beside it")
    return request.hashedPassword


_KINDS: Final = frozenset(auth_pb2.Permission.Type.values())
_CHANGES: Final[dict[type[Message], Callable[[Accounts, Any], Accounts]]] = {
    pb.AuthEnableRequest: _enable,
    pb.AuthDisableRequest: _disable,
    pb.AuthUserAddRequest: _add_user,
    pb.AuthUserDeleteRequest: _delete_user,
    pb.AuthUserChangePasswordRequest: _change_password,
    pb.AuthUserGrantRoleRequest: _grant_role,
    pb.AuthUserRevokeRoleRequest: _revoke_role,
    pb.AuthRoleAddRequest: _add_role,
    pb.AuthRoleDeleteRequest: _delete_role,
    pb.AuthRoleGrantPermissionRequest: _grant,
    pb.AuthRoleRevokePermissionRequest: _revoke,
}


# --- the body of the command AUTH

_REQUESTS: Final = tuple(_CHANGES)
"""The log has the position of a request's type in this tuple, so new types may only be appended."""


def encode_change(request: Message) -> bytes:
    """The body of an AUTH command: u8 number of the request's type | the request."""
    return bytes((_REQUESTS.index(type(request)),)) + request.SerializeToString()


def read_change(body: bytes | memoryview) -> Message:
    """Decodes the body of an AUTH command. Raises InvalidArgument."""
    if not body or body[0] >= len(_REQUESTS):
        raise InvalidArgument("request", "is none about users and roles")
    try:
        return _REQUESTS[body[0]].FromString(bytes(body[1:]))
    except DecodeError:
        raise InvalidArgument("request", f"is not a {_REQUESTS[body[0]].DESCRIPTOR.full_name}") from None


# --- snapshots

_HEAD: Final = struct.Struct(">?Q")
_ITEM: Final = struct.Struct(">?I")


def encode_head(accounts: Accounts) -> bytes:
    """u8 enabled | u64 revision"""
    return _HEAD.pack(accounts.enabled, accounts.revision)


def account_items(accounts: Accounts) -> Iterator[bytes]:
    """u8 is a role | u32 length | authpb.User or authpb.Role: users, then roles, in order of their names."""
    for name, user in sorted(accounts.users.items()):
        message: Message = auth_pb2.User(name=name.encode(), password=user.secret.encode(), roles=user.roles)
        yield _item(message, is_role=False)
    for name, grants in sorted(accounts.roles.items()):
        permissions = [auth_pb2.Permission(key=key, range_end=end, permType=kind) for key, end, kind in grants]  # type: ignore[arg-type]  # a number is one
        yield _item(auth_pb2.Role(name=name.encode(), keyPermission=permissions), is_role=True)


def _item(message: Message, *, is_role: bool) -> bytes:
    content = message.SerializeToString()
    return _ITEM.pack(is_role, len(content)) + content


def read_head(payload: bytes) -> Accounts:
    enabled, revision = _HEAD.unpack(payload)
    return Accounts(enabled, revision)


def read_items(accounts: Accounts, payload: bytes) -> Accounts:
    """Returns the accounts with the users and roles of one more section. Raises ValueError."""
    users, roles = dict(accounts.users), dict(accounts.roles)
    at = 0
    while at < len(payload):
        is_role, length = _ITEM.unpack_from(payload, at)
        at += _ITEM.size
        content = payload[at : at + length]
        at += length
        if is_role:
            role = auth_pb2.Role.FromString(content)
            roles[role.name.decode()] = tuple(
                Grant(each.key, each.range_end, each.permType) for each in role.keyPermission
            )
        else:
            user = auth_pb2.User.FromString(content)
            users[user.name.decode()] = User(user.password.decode(), tuple(user.roles))
    if at != len(payload):
        raise ValueError("a user or a role is cut off")
    return replace(accounts, users=users, roles=roles)
