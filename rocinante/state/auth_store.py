"""The replicated store of etcd-compatible users and roles, which define the keys that each user may read and write.

`AuthStore` is immutable. Each command replaces it with a new instance, so readers need no lock. `server/auth/policy.py`
derives a caller's permissions from it. The log and the state contain only password hashes, which a node computes before
it proposes the command (`server/api/grpc/etcd/auth.py`).

A user's writes are wrapped in AS_OF commands, which are rejected if users or roles changed after the command was
created. A write therefore never takes effect after the entry that revoked its permission."""

import struct
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field, replace
from typing import Any, Final, NamedTuple

from google.protobuf.message import DecodeError, Message

from rocinante import limits
from rocinante.errors import FailedPrecondition, InvalidArgument, ResourceExhausted
from rocinante.pb.etcd import auth_pb2
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.state import constants

ROOT: Final = "root"
"""Name of the user that must exist before authentication can be enabled, and of the role that has all permissions."""
OLD_AUTH_REVISION_ERROR: Final = "etcdserver: revision of auth store is old"


class KeyGrant(NamedTuple):
    """An etcd permission on a key range. `kind` is an `auth_pb2.Permission.Type`."""

    key: bytes
    range_end: bytes
    kind: int


class AuthUser(NamedTuple):
    """The password hash and roles of an etcd user."""

    password_hash: str = ""
    """The password hash. Empty for a user who has no password and authenticates with a certificate."""
    roles: tuple[str, ...] = ()
    """Names of the user's roles, sorted."""


@dataclass(frozen=True, slots=True)
class AuthStore:
    """An immutable set of etcd users and roles, with the auth revision and whether authentication is enabled."""

    enabled: bool = False
    """Whether clients must authenticate to access keys."""
    revision: int = 1
    """The auth revision, which is incremented by every change to users or roles."""
    users: Mapping[str, AuthUser] = field(default_factory=dict)
    roles: Mapping[str, tuple[KeyGrant, ...]] = field(default_factory=dict)

    def get_user(self, name: str) -> AuthUser:
        """Returns the user with this name. Raises FailedPrecondition if it does not exist."""
        if name not in self.users:
            raise FailedPrecondition("etcdserver: user name not found")
        return self.users[name]

    def get_role(self, name: str) -> tuple[KeyGrant, ...]:
        """Returns the key permissions of the named role. Raises FailedPrecondition if the role does not exist."""
        if name not in self.roles:
            raise FailedPrecondition("etcdserver: role name not found")
        return self.roles[name]

    def _with_user(self, name: str, user: AuthUser) -> AuthStore:
        return replace(self, users={**self.users, name: user})

    def _with_role(self, name: str, grants: tuple[KeyGrant, ...]) -> AuthStore:
        return replace(self, roles={**self.roles, name: grants})


def apply_auth_request(auth_store: AuthStore, request: Message) -> AuthStore:
    """Applies an etcd auth request and returns the updated store, or the same object if nothing changed. Raises
    InvalidArgument, FailedPrecondition or ResourceExhausted, with etcd's error messages."""
    updated = _REQUEST_HANDLERS[type(request)](auth_store, request)
    return updated if updated is auth_store else replace(updated, revision=auth_store.revision + 1)


def _enable_auth(auth_store: AuthStore, _: pb.AuthEnableRequest) -> AuthStore:
    if auth_store.enabled:
        return auth_store
    if ROOT not in auth_store.users:
        raise FailedPrecondition("etcdserver: root user does not exist")
    if ROOT not in auth_store.users[ROOT].roles:
        raise FailedPrecondition("etcdserver: root user does not have root role")
    return replace(auth_store, enabled=True)


def _disable_auth(auth_store: AuthStore, _: pb.AuthDisableRequest) -> AuthStore:
    return replace(auth_store, enabled=False) if auth_store.enabled else auth_store


def _add_user(auth_store: AuthStore, request: pb.AuthUserAddRequest) -> AuthStore:
    if not request.name:
        raise InvalidArgument("", "etcdserver: user name is empty")
    if request.name in auth_store.users:
        raise FailedPrecondition("etcdserver: user name already exists")
    _check_account_limits(request.name, len(auth_store.users), constants.USERS_MAX, "users")
    return auth_store._with_user(
        request.name, AuthUser("" if request.options.no_password else _get_password_hash(request))
    )


def _delete_user(auth_store: AuthStore, request: pb.AuthUserDeleteRequest) -> AuthStore:
    _reject_root_removal(auth_store, is_root=request.name == ROOT)
    auth_store.get_user(request.name)
    return replace(auth_store, users={name: user for name, user in auth_store.users.items() if name != request.name})


def _change_password(auth_store: AuthStore, request: pb.AuthUserChangePasswordRequest) -> AuthStore:
    """Replaces a user's password hash. A user who authenticates only by certificate remains without a password."""
    user = auth_store.get_user(request.name)
    return auth_store._with_user(
        request.name, user._replace(password_hash=user.password_hash and _get_password_hash(request))
    )


def _grant_role(auth_store: AuthStore, request: pb.AuthUserGrantRoleRequest) -> AuthStore:
    user = auth_store.get_user(request.user)
    if request.role != ROOT:
        auth_store.get_role(request.role)
    if request.role in user.roles:
        return auth_store
    return auth_store._with_user(request.user, user._replace(roles=tuple(sorted((*user.roles, request.role)))))


def _revoke_role(auth_store: AuthStore, request: pb.AuthUserRevokeRoleRequest) -> AuthStore:
    _reject_root_removal(auth_store, is_root=request.name == request.role == ROOT)
    user = auth_store.get_user(request.name)
    if request.role not in user.roles:
        raise FailedPrecondition("etcdserver: role is not granted to the user")
    return auth_store._with_user(request.name, _without_role(user, request.role))


def _without_role(user: AuthUser, role: str) -> AuthUser:
    return user._replace(roles=tuple(name for name in user.roles if name != role))


def _add_role(auth_store: AuthStore, request: pb.AuthRoleAddRequest) -> AuthStore:
    if not request.name:
        raise InvalidArgument("", "etcdserver: role name is empty")
    if request.name in auth_store.roles:
        raise FailedPrecondition("etcdserver: role name already exists")
    _check_account_limits(request.name, len(auth_store.roles), constants.ROLES_MAX, "roles")
    return auth_store._with_role(request.name, ())


def _delete_role(auth_store: AuthStore, request: pb.AuthRoleDeleteRequest) -> AuthStore:
    """Deletes a role and revokes it from all users, so that they do not inherit a later role with the same name."""
    _reject_root_removal(auth_store, is_root=request.role == ROOT)
    auth_store.get_role(request.role)
    return replace(
        auth_store,
        roles={name: grants for name, grants in auth_store.roles.items() if name != request.role},
        users={name: _without_role(user, request.role) for name, user in auth_store.users.items()},
    )


def _grant_permission(auth_store: AuthStore, request: pb.AuthRoleGrantPermissionRequest) -> AuthStore:
    if not request.HasField("perm"):
        raise InvalidArgument("", "etcdserver: permission not given")
    grants, permission = auth_store.get_role(request.name), request.perm
    if permission.permType not in _PERMISSION_TYPES:
        raise InvalidArgument("permType", f"{permission.permType} is none of READ, WRITE and READWRITE")
    for name, key in (("key", permission.key), ("range_end", permission.range_end)):
        if len(key) > limits.KEY_BYTES_MAX:
            raise InvalidArgument(name, f"{len(key)} bytes; at most {limits.KEY_BYTES_MAX}")
    others = [grant for grant in grants if grant[:2] != (permission.key, permission.range_end)]
    if len(others) >= constants.ROLE_GRANTS_MAX:
        raise ResourceExhausted(f"the role has {constants.ROLE_GRANTS_MAX} ranges already")
    return auth_store._with_role(
        request.name, tuple(sorted((*others, KeyGrant(permission.key, permission.range_end, permission.permType))))
    )


def _revoke_permission(auth_store: AuthStore, request: pb.AuthRoleRevokePermissionRequest) -> AuthStore:
    grants = auth_store.get_role(request.role)
    remaining = tuple(grant for grant in grants if grant[:2] != (request.key, request.range_end))
    if remaining == grants:
        raise FailedPrecondition("etcdserver: permission is not granted to the role")
    return auth_store._with_role(request.role, remaining)


def _reject_root_removal(auth_store: AuthStore, *, is_root: bool) -> None:
    """Rejects removal of the `root` user or role while authentication is enabled, which could lock out all clients."""
    if is_root and auth_store.enabled:
        raise InvalidArgument("", "etcdserver: invalid auth management")


def _check_account_limits(name: str, count: int, count_max: int, plural_noun: str) -> None:
    if len(name.encode()) > constants.ACCOUNT_NAME_BYTES_MAX:
        raise InvalidArgument("name", f"{len(name.encode())} bytes; at most {constants.ACCOUNT_NAME_BYTES_MAX}")
    if count >= count_max:
        raise ResourceExhausted(f"there are {count_max} {plural_noun} already")


def _get_password_hash(request: pb.AuthUserAddRequest | pb.AuthUserChangePasswordRequest) -> str:
    if not 0 < len(request.hashedPassword) <= constants.PASSWORD_HASH_CHARACTERS_MAX or request.password:
        raise InvalidArgument("hashedPassword", "is missing, or a password beside it")
    return request.hashedPassword


_PERMISSION_TYPES: Final = frozenset(auth_pb2.Permission.Type.values())
_REQUEST_HANDLERS: Final[dict[type[Message], Callable[[AuthStore, Any], AuthStore]]] = {
    pb.AuthEnableRequest: _enable_auth,
    pb.AuthDisableRequest: _disable_auth,
    pb.AuthUserAddRequest: _add_user,
    pb.AuthUserDeleteRequest: _delete_user,
    pb.AuthUserChangePasswordRequest: _change_password,
    pb.AuthUserGrantRoleRequest: _grant_role,
    pb.AuthUserRevokeRoleRequest: _revoke_role,
    pb.AuthRoleAddRequest: _add_role,
    pb.AuthRoleDeleteRequest: _delete_role,
    pb.AuthRoleGrantPermissionRequest: _grant_permission,
    pb.AuthRoleRevokePermissionRequest: _revoke_permission,
}


# --- Body of the AUTH command

_REQUEST_TYPES: Final = tuple(_REQUEST_HANDLERS)
"""The auth request types. Log entries identify a type by its position in this tuple, so new types must be appended."""


def encode_auth_request(request: Message) -> bytes:
    """Encodes the body of an AUTH command: `u8 request type | serialized request`."""
    return bytes((_REQUEST_TYPES.index(type(request)),)) + request.SerializeToString()


def decode_auth_request(body: bytes | memoryview) -> Message:
    """Decodes the body of an AUTH command. Raises InvalidArgument."""
    if not body or body[0] >= len(_REQUEST_TYPES):
        raise InvalidArgument("request", "is none about users and roles")
    try:
        return _REQUEST_TYPES[body[0]].FromString(bytes(body[1:]))
    except DecodeError:
        raise InvalidArgument("request", f"is not a {_REQUEST_TYPES[body[0]].DESCRIPTOR.full_name}") from None


# --- Snapshot encoding

_HEADER_LAYOUT: Final = struct.Struct(">?Q")
_RECORD_LAYOUT: Final = struct.Struct(">?I")


def encode_auth_header(auth_store: AuthStore) -> bytes:
    """Encodes the auth store's snapshot header: `u8 enabled | u64 revision`."""
    return _HEADER_LAYOUT.pack(auth_store.enabled, auth_store.revision)


def encode_auth_records(auth_store: AuthStore) -> Iterator[bytes]:
    """Yields a snapshot record for each user and then for each role, sorted by name. The layout is `u8 is_role | u32
    length | authpb.User or authpb.Role`."""
    for name, user in sorted(auth_store.users.items()):
        message: Message = auth_pb2.User(name=name.encode(), password=user.password_hash.encode(), roles=user.roles)
        yield _encode_record(message, is_role=False)
    for name, grants in sorted(auth_store.roles.items()):
        # The enum accepts an int.
        permissions = [auth_pb2.Permission(key=key, range_end=end, permType=kind) for key, end, kind in grants]  # type: ignore[arg-type]
        yield _encode_record(auth_pb2.Role(name=name.encode(), keyPermission=permissions), is_role=True)


def _encode_record(message: Message, *, is_role: bool) -> bytes:
    content = message.SerializeToString()
    return _RECORD_LAYOUT.pack(is_role, len(content)) + content


def decode_auth_header(payload: bytes) -> AuthStore:
    enabled, revision = _HEADER_LAYOUT.unpack(payload)
    return AuthStore(enabled, revision)


def decode_auth_records(auth_store: AuthStore, payload: bytes) -> AuthStore:
    """Decodes the users and roles of one snapshot section, and returns the store with them added. Raises ValueError."""
    users, roles = dict(auth_store.users), dict(auth_store.roles)
    offset = 0
    while offset < len(payload):
        is_role, length = _RECORD_LAYOUT.unpack_from(payload, offset)
        offset += _RECORD_LAYOUT.size
        content = payload[offset : offset + length]
        offset += length
        if is_role:
            role = auth_pb2.Role.FromString(content)
            roles[role.name.decode()] = tuple(
                KeyGrant(permission.key, permission.range_end, permission.permType) for permission in role.keyPermission
            )
        else:
            user = auth_pb2.User.FromString(content)
            users[user.name.decode()] = AuthUser(user.password.decode(), tuple(user.roles))
    if offset != len(payload):
        raise ValueError("a user or role record is truncated")
    return replace(auth_store, users=users, roles=roles)
