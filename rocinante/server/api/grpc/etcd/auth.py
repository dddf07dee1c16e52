"""The etcdserverpb.Auth service, which manages users and roles (`state/auth_store.py`) and exchanges passwords for
tokens.

The node that receives a password derives both the secret that the cluster stores and the token that the user gets. The
password itself never leaves that node.

The token is the salted scrypt hash of the password, and the secret is a fast hash of the token. A stolen secret cannot
be presented as a token, and guessing passwords against it is slow. Every node can verify a token locally, and changing
the password invalidates the token.

A client may also send an access token from the access file as its password, with any user name. It gets the same token
back."""

import asyncio
import secrets
from base64 import urlsafe_b64encode
from collections.abc import Awaitable, Callable
from functools import partial
from hashlib import scrypt
from typing import Any, Final

from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from rocinante.errors import FailedPrecondition, InvalidArgument, RocinanteError
from rocinante.pb.etcd import auth_pb2
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.grpc.call import GrpcContext, GrpcSharedResources, RpcMethod
from rocinante.server.api.grpc.etcd.service import EtcdService, to_etcd_auth_error
from rocinante.server.auth.permissions import ADMIN, ADMIN_READ_ONLY, ANY_PERMISSION, PUBLIC
from rocinante.server.auth.policy import hash_token
from rocinante.server.auth.principal import Principal
from rocinante.state.auth_store import ROOT, AuthUser, encode_auth_request
from rocinante.state.command import CommandKind

_ALL_KEYS_PERMISSION: Final = auth_pb2.Permission(permType=auth_pb2.Permission.READWRITE, range_end=b"\0")
_MUTATING_METHODS: Final = (
    "AuthEnable", "AuthDisable", "UserAdd", "UserDelete", "UserChangePassword", "UserGrantRole", "UserRevokeRole",
    "RoleAdd", "RoleDelete", "RoleGrantPermission", "RoleRevokePermission",
)  # fmt: skip
_AUTH_NOT_ENABLED: Final = "etcdserver: authentication is not enabled"
_AUTH_FAILED: Final = "etcdserver: authentication failed, invalid user ID or password"
_KDF_NAME: Final = "scrypt-14-8-1"
"""Identifies the key derivation parameters of a token: scrypt with n = 2**14, r = 8, p = 1, which takes about 40 ms."""
_SALT_BYTES: Final = 16
_TOKEN_BYTES: Final = 32
_DUMMY_SECRET: Final = f"{_KDF_NAME}:{'00' * _SALT_BYTES}:"


class AuthService(EtcdService):
    descriptor = pb.DESCRIPTOR.services_by_name["Auth"]

    def __init__(self, shared: GrpcSharedResources) -> None:
        super().__init__(shared)
        self._password_check_slot = asyncio.Semaphore()
        """Limits password checks to one at a time, so that a client that tries many passwords cannot occupy all
        workers."""

    def methods(self) -> dict[str, RpcMethod]:
        mutating = {
            name: self._wrap_write_handler(ADMIN, self._make_auth_change_handler(name)) for name in _MUTATING_METHODS
        }
        return mutating | {
            "Authenticate": self._wrap_read_handler(PUBLIC, self.authenticate),
            "AuthStatus": self._wrap_read_handler(ADMIN_READ_ONLY, self.status),
            "UserList": self._wrap_read_handler(ADMIN_READ_ONLY, self.list_users),
            "RoleList": self._wrap_read_handler(ADMIN_READ_ONLY, self.list_roles),
            "UserGet": self._wrap_read_handler(ANY_PERMISSION, self.get_user),
            "RoleGet": self._wrap_read_handler(ANY_PERMISSION, self.get_role),
        }

    async def authenticate(self, ctx: GrpcContext, request: pb.AuthenticateRequest) -> pb.AuthenticateResponse:
        """Returns the token for a user name and password.

        Raises InvalidArgument if they are wrong, and FailedPrecondition if authentication is disabled. Both use etcd's
        texts (api/v3rpc/rpctypes/error.go), by which etcd clients tell them apart. After the second error, they
        continue without a token."""
        policy_store = self._shared.policy_store
        token = (
            request.password
            if policy_store.policy.is_valid_token(request.password)
            else await self._verify_credentials(ctx, request)
        )
        if not token:
            if policy_store.policy.is_open:
                raise FailedPrecondition(_AUTH_NOT_ENABLED)
            policy_store.rejected_count += 1
            raise InvalidArgument("", _AUTH_FAILED)
        return pb.AuthenticateResponse(header=self._build_header(), token=token)

    async def _verify_credentials(self, ctx: GrpcContext, request: pb.AuthenticateRequest) -> str:
        """Returns the user's token, or "" if no user has this name and password. The read is linearizable, because the
        user may just have been added through another node."""
        await ctx.read(linearizable=True)
        accounts = self._state.auth_store
        if not accounts.enabled:
            return ""
        secret = accounts.users.get(request.name, AuthUser()).password_hash
        async with self._password_check_slot:
            return await ctx.offload(partial(verify_password, secret, request.password))

    def _make_auth_change_handler(self, name: str) -> Callable[[GrpcContext, Any], Awaitable[Message]]:
        """Returns the handler for the method `name`, which modifies users or roles."""
        response_type: Any = GetMessageClass(self.descriptor.methods_by_name[name].output_type)

        async def handle_auth_change(ctx: GrpcContext, request: Any) -> Message:
            sanitized = type(request)()
            sanitized.CopyFrom(request)
            if "password" in sanitized.DESCRIPTOR.fields_by_name:
                sanitized.password = ""
                is_passwordless = "options" in sanitized.DESCRIPTOR.fields_by_name and sanitized.options.no_password
                sanitized.hashedPassword = (
                    "" if is_passwordless else await ctx.offload(partial(derive_password_secret, request.password))
                )
            await ctx.propose(CommandKind.AUTH, encode_auth_request(sanitized))
            message: Message = response_type(header=self._build_header())
            return message

        return handle_auth_change

    async def status(self, ctx: GrpcContext, _request: pb.AuthStatusRequest) -> pb.AuthStatusResponse:
        await ctx.read(linearizable=True)
        accounts = self._state.auth_store
        return pb.AuthStatusResponse(
            header=self._build_header(), enabled=accounts.enabled, authRevision=accounts.revision
        )

    async def list_users(self, ctx: GrpcContext, _request: pb.AuthUserListRequest) -> pb.AuthUserListResponse:
        await ctx.read(linearizable=True)
        return pb.AuthUserListResponse(header=self._build_header(), users=sorted(self._state.auth_store.users))

    async def list_roles(self, ctx: GrpcContext, _request: pb.AuthRoleListRequest) -> pb.AuthRoleListResponse:
        await ctx.read(linearizable=True)
        return pb.AuthRoleListResponse(header=self._build_header(), roles=sorted(self._state.auth_store.roles))

    def _check_admin(self, principal: Principal) -> None:
        try:
            principal.check(ADMIN_READ_ONLY)
        except RocinanteError as error:
            raise to_etcd_auth_error(error) if self._shared.policy_store.policy.users else error from None

    async def get_user(self, ctx: GrpcContext, request: pb.AuthUserGetRequest) -> pb.AuthUserGetResponse:
        """Returns the roles of a user. Only administrators may query users other than themselves."""
        await ctx.read(linearizable=True)
        principal = ctx.current_principal()
        if principal.user is None or principal.name != request.name:
            self._check_admin(principal)
        return pb.AuthUserGetResponse(
            header=self._build_header(), roles=self._state.auth_store.get_user(request.name).roles
        )

    async def get_role(self, ctx: GrpcContext, request: pb.AuthRoleGetRequest) -> pb.AuthRoleGetResponse:
        """Returns the permissions of a role. Only administrators may query roles that they do not have."""
        await ctx.read(linearizable=True)
        principal = ctx.current_principal()
        if principal.user is None or request.role not in principal.user.roles:
            self._check_admin(principal)
        grants = self._state.auth_store.get_role(request.role)
        # Enum as int.
        permissions = [auth_pb2.Permission(key=key, range_end=end, permType=kind) for key, end, kind in grants]  # type: ignore[arg-type]
        return pb.AuthRoleGetResponse(
            header=self._build_header(), perm=[_ALL_KEYS_PERMISSION] if request.role == ROOT else permissions
        )


def derive_password_secret(password: str) -> str:
    """Derives the secret that is stored for a password. Each call uses a new random salt."""
    salt = secrets.token_hex(_SALT_BYTES)
    return f"{_KDF_NAME}:{salt}:{hash_token(_derive_token(salt, password))}"


def verify_password(secret: str, password: str) -> str:
    """Verifies a password against a secret. Returns its token, or "" if the password is wrong. A wrong password or a
    missing secret takes as long as a correct password."""
    kdf_name, salt, token_hash = (secret or _DUMMY_SECRET).split(":")
    if kdf_name != _KDF_NAME:
        raise ValueError(f"a password was stored by a newer version in the unsupported format {kdf_name}")
    token = _derive_token(salt, password)
    return token if hash_token(token) == token_hash else ""


def _derive_token(salt: str, password: str) -> str:
    digest = scrypt(password.encode(), salt=bytes.fromhex(salt), n=2**14, r=8, p=1, dklen=_TOKEN_BYTES)
    return f"rocu_{urlsafe_b64encode(digest).decode().rstrip('=')}"
