"""The etcdserverpb.Auth service, which manages users and roles (`state/auth_store.py`) and exchanges passwords for
tokens.

The node that receives a password derives both the secret that the cluster stores and the token that the user gets. The
password itself never leaves that node.

The token is the salted scrypt hash of the password, and the secret is a fast hash of the token. A stolen secret cannot
be presented as a token, and guessing passwords against it is slow. Every node can verify a token locally, and changing
the password invalidates the token.

A client may also send an access token from the access file as its password, with any user name. It gets the same token
back."""

from __future__ import annotations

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
from rocinante.server.api.grpc.call import Call, Calls, Method
from rocinante.server.api.grpc.etcd.service import EtcdService, in_words_of_etcd
from rocinante.server.api.handlers.context import until_known
from rocinante.server.auth.permissions import ADMIN, EVERYBODY, INSPECT, KNOWN
from rocinante.server.auth.policy import hash_of
from rocinante.server.auth.principal import Holder
from rocinante.state.auth_store import ROOT, User, encode_change
from rocinante.state.command import Kind

_ALL_KEYS: Final = auth_pb2.Permission(permType=auth_pb2.Permission.READWRITE, range_end=b"\0")
_CHANGES: Final = (
    "AuthEnable", "AuthDisable", "UserAdd", "UserDelete", "UserChangePassword", "UserGrantRole", "UserRevokeRole",
    "RoleAdd", "RoleDelete", "RoleGrantPermission", "RoleRevokePermission",
)  # fmt: skip
_NOT_ENABLED: Final = "etcdserver: authentication is not enabled"
_FAILED: Final = "etcdserver: authentication failed, invalid user ID or password"
_RULES: Final = 2
"""The minimum cluster version (`state/versions.py`) that supports users and roles."""
_KIND: Final = "scrypt-14-8-1"
"""Identifies the key derivation parameters of a token: scrypt with n = 2**14, r = 8, p = 1, which takes about 40 ms."""
_SALT_BYTES: Final = 16
_TOKEN_BYTES: Final = 32
_OF_NOBODY: Final = f"{_KIND}:{'00' * _SALT_BYTES}:"


class AuthService(EtcdService):
    contract = pb.DESCRIPTOR.services_by_name["Auth"]

    def __init__(self, calls: Calls) -> None:
        super().__init__(calls)
        self._one = asyncio.Semaphore()
        """Limits password checks to one at a time, so that a client that tries many passwords cannot occupy all
        workers."""

    def methods(self) -> dict[str, Method]:
        found = {name: self._writes(ADMIN, self._changing(name)) for name in _CHANGES}
        return found | {
            "Authenticate": self._reads(EVERYBODY, self.authenticate),
            "AuthStatus": self._reads(INSPECT, self.status),
            "UserList": self._reads(INSPECT, self.list_users),
            "RoleList": self._reads(INSPECT, self.list_roles),
            "UserGet": self._reads(KNOWN, self.get_user),
            "RoleGet": self._reads(KNOWN, self.get_role),
        }

    async def authenticate(self, call: Call, request: pb.AuthenticateRequest) -> pb.AuthenticateResponse:
        """Returns the token for a user name and password.

        Raises InvalidArgument if they are wrong, and FailedPrecondition if authentication is disabled. Both use etcd's
        texts (api/v3rpc/rpctypes/error.go), by which etcd clients tell them apart. After the second error, they
        continue without a token."""
        keyring = self._calls.keyring
        token = request.password if keyring.policy.knows(request.password) else await self._token_of(call, request)
        if not token:
            if keyring.policy.is_open:
                raise FailedPrecondition(_NOT_ENABLED)
            keyring.refused += 1
            raise InvalidArgument("", _FAILED)
        return pb.AuthenticateResponse(header=self._header(), token=token)

    async def _token_of(self, call: Call, request: pb.AuthenticateRequest) -> str:
        """Returns the user's token, or "" if no user has this name and password. The read is linearizable, because the
        user may just have been added through another node."""
        await call.read(linearizable=True)
        accounts = self._state.accounts
        if not accounts.enabled:
            return ""
        secret = accounts.users.get(request.name, User()).secret
        async with self._one:
            return await call.offload(partial(token_for, secret, request.password))

    def _changing(self, name: str) -> Callable[[Call, Any], Awaitable[Message]]:
        """Returns the handler for the method `name`, which modifies users or roles."""
        response: Any = GetMessageClass(self.contract.methods_by_name[name].output_type)

        async def change(call: Call, request: Any) -> Message:
            await until_known(call, _RULES, "users and roles")
            asked = type(request)()
            asked.CopyFrom(request)
            if "password" in asked.DESCRIPTOR.fields_by_name:
                asked.password = ""
                has_none = "options" in asked.DESCRIPTOR.fields_by_name and asked.options.no_password
                asked.hashedPassword = "" if has_none else await call.offload(partial(make_secret, request.password))
            await call.propose(Kind.AUTH, encode_change(asked))
            made: Message = response(header=self._header())
            return made

        return change

    async def status(self, call: Call, _request: pb.AuthStatusRequest) -> pb.AuthStatusResponse:
        await call.read(linearizable=True)
        now = self._state.accounts
        return pb.AuthStatusResponse(header=self._header(), enabled=now.enabled, authRevision=now.revision)

    async def list_users(self, call: Call, _request: pb.AuthUserListRequest) -> pb.AuthUserListResponse:
        await call.read(linearizable=True)
        return pb.AuthUserListResponse(header=self._header(), users=sorted(self._state.accounts.users))

    async def list_roles(self, call: Call, _request: pb.AuthRoleListRequest) -> pb.AuthRoleListResponse:
        await call.read(linearizable=True)
        return pb.AuthRoleListResponse(header=self._header(), roles=sorted(self._state.accounts.roles))

    def _check_admin(self, by: Holder) -> None:
        try:
            by.check(INSPECT)
        except RocinanteError as error:
            raise in_words_of_etcd(error) if self._calls.keyring.policy.users else error from None

    async def get_user(self, call: Call, request: pb.AuthUserGetRequest) -> pb.AuthUserGetResponse:
        """Returns the roles of a user. Only administrators may query users other than themselves."""
        await call.read(linearizable=True)
        by = call.by_now()
        if by.user is None or by.name != request.name:
            self._check_admin(by)
        return pb.AuthUserGetResponse(header=self._header(), roles=self._state.accounts.user(request.name).roles)

    async def get_role(self, call: Call, request: pb.AuthRoleGetRequest) -> pb.AuthRoleGetResponse:
        """Returns the permissions of a role. Only administrators may query roles that they do not have."""
        await call.read(linearizable=True)
        by = call.by_now()
        if by.user is None or request.role not in by.user.roles:
            self._check_admin(by)
        grants = self._state.accounts.role(request.role)
        found = [auth_pb2.Permission(key=key, range_end=end, permType=kind) for key, end, kind in grants]  # type: ignore[arg-type]  # enum as int
        return pb.AuthRoleGetResponse(header=self._header(), perm=[_ALL_KEYS] if request.role == ROOT else found)


def make_secret(password: str) -> str:
    """Derives the secret that is stored for a password. Each call uses a new random salt."""
    salt = secrets.token_hex(_SALT_BYTES)
    return f"{_KIND}:{salt}:{hash_of(_token(salt, password))}"


def token_for(secret: str, password: str) -> str:
    """Verifies a password against a secret. Returns its token, or "" if the password is wrong. A wrong password or a
    missing secret takes as long as a correct password."""
    kind, salt, token_hash = (secret or _OF_NOBODY).split(":")
    if kind != _KIND:
        raise ValueError(f"a password was stored by a newer version in the unsupported format {kind}")
    token = _token(salt, password)
    return token if hash_of(token) == token_hash else ""


def _token(salt: str, password: str) -> str:
    made = scrypt(password.encode(), salt=bytes.fromhex(salt), n=2**14, r=8, p=1, dklen=_TOKEN_BYTES)
    return f"rocu_{urlsafe_b64encode(made).decode().rstrip('=')}"
