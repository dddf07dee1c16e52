"""The replicated store of etcd-compatible users and roles, which define the keys that each user may read and write.

`AuthStore` is immutable. Each command replaces it with a new instance, so readers need no lock. `server/auth/policy.py`
derives a caller's permissions from it. The log and the state contain only password hashes, which a node computes before
it proposes the command (`server/api/grpc/etcd/auth.py`).

A user's writes are wrapped in AS_OF commands, which are rejected if users or roles changed after the command was
created. A write therefore never takes effect after the entry that revoked its permission."""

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
"""Name of the user that must exist before authentication can be enabled, and of the role that has all permissions."""
OLD_REVISION: Final = "etcdserver: revision of auth store is old"


class Grant(NamedTuple):
    """An etcd permission on a key range. `kind` is an `auth_pb2.Permission.Type`."""

    key: bytes
    range_end: bytes
    kind: int


class User(NamedTuple):
    """The password hash and roles of an etcd user."""
    secret: str = ""
    """The password hash. Empty for a user who has no password and authenticates with a certificate."""
    roles: tuple[str, ...] = ()
    """Names of the user's roles, sorted."""


@dataclass(frozen=True, slots=True)
class Accounts:
    """An immutable set of etcd users and roles, with the auth revision and whether authentication is enabled."""

    enabled: bool = False
    """Whether clients must authenticate to access keys."""
    revision: int = 1
    """The auth revision, which is incremented by every change to users or roles."""
    users: Mapping[str, User] = field(default_factory=dict)
    roles: Mapping[str, tuple[Grant, ...]] = field(default_factory=dict)

    def user(self, name: str) -> User:
        """Returns the user with this name. Raises FailedPrecondition if it does not exist."""
        if name not in self.users:
            raise FailedPrecondition("etcdserver: user name not found")
        return self.users[name]

    def role(self, name: str) -> tuple[Grant, ...]:
        """Returns the key permissions of the named role. Raises FailedPrecondition if the role does not exist."""
        if name not in self.roles:
            raise FailedPrecondition("etcdserver: role name not found")
        return self.roles[name]

    def _with_user(self, name: str, user: User) -> Accounts:
        return replace(self, users={**self.users, name: user})

    def _with_role(self, name: str, grants: tuple[Grant, ...]) -> Accounts:
        return replace(self, roles={**self.roles, name: grants})


def changed(accounts: Accounts, request: Message) -> Accounts:
    """Applies an etcd auth request and returns the updated store, or the same object if nothing changed. Raises
    InvalidArgument, FailedPrecondition or ResourceExhausted, with etcd's error messages."""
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
    """Replaces a user's password hash. A user who authenticates only by certificate remains without a password."""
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
    """Deletes a role and revokes it from all users, so that they do not inherit a later role with the same name."""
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
    """Rejects removal of the `root` user or role while authentication is enabled, which could lock out all clients."""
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


# --- Body of the AUTH command

_REQUESTS: Final = tuple(_CHANGES)
"""The auth request types. Log entries identify a type by its position in this tuple, so new types must be appended."""


def encode_change(request: Message) -> bytes:
    """Encodes the body of an AUTH command: `u8 request type | serialized request`."""
    return bytes((_REQUESTS.index(type(request)),)) + request.SerializeToString()


def read_change(body: bytes | memoryview) -> Message:
    """Decodes the body of an AUTH command. Raises InvalidArgument."""
    if not body or body[0] >= len(_REQUESTS):
        raise InvalidArgument("request", "is none about users and roles")
    try:
        return _REQUESTS[body[0]].FromString(bytes(body[1:]))
    except DecodeError:
        raise InvalidArgument("request", f"is not a {_REQUESTS[body[0]].DESCRIPTOR.full_name}") from None


# --- Snapshot encoding

_HEAD: Final = struct.Struct(">?Q")
_ITEM: Final = struct.Struct(">?I")


def encode_head(accounts: Accounts) -> bytes:
    """Encodes the auth store's snapshot header: `u8 enabled | u64 revision`."""
    return _HEAD.pack(accounts.enabled, accounts.revision)


def account_items(accounts: Accounts) -> Iterator[bytes]:
    """Yields a snapshot record for each user and then for each role, sorted by name. The layout is `u8 is_role | u32
    length | authpb.User or authpb.Role`."""
    for name, user in sorted(accounts.users.items()):
        message: Message = auth_pb2.User(name=name.encode(), password=user.secret.encode(), roles=user.roles)
        yield _item(message, is_role=False)
    for name, grants in sorted(accounts.roles.items()):
        permissions = [auth_pb2.Permission(key=key, range_end=end, permType=kind) for key, end, kind in grants]  # type: ignore[arg-type]  # the enum accepts an int
        yield _item(auth_pb2.Role(name=name.encode(), keyPermission=permissions), is_role=True)


def _item(message: Message, *, is_role: bool) -> bytes:
    content = message.SerializeToString()
    return _ITEM.pack(is_role, len(content)) + content


def read_head(payload: bytes) -> Accounts:
    enabled, revision = _HEAD.unpack(payload)
    return Accounts(enabled, revision)


def read_items(accounts: Accounts, payload: bytes) -> Accounts:
    """Decodes the users and roles of one snapshot section, and returns the store with them added. Raises ValueError."""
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
        raise ValueError("a user or role record is truncated")
    return replace(accounts, users=users, roles=roles)
