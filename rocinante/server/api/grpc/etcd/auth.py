"""etcdserverpb.Auth: users and roles that clients create (`state/auth_store.py`), and the token for a password.

The node that gets a password makes the secret that the cluster keeps, and the token that the user gets. The password
itself goes no further.

scrypt with a salt makes the token from the password, and a fast hash makes the secret from the token. A stolen secret
cannot be presented as a token, and is slow to guess passwords by. Every node can check a token without asking another
one, and the token ends with the password.

A client may also give an access token of the access file as its password, with any name. It gets the same token back.
"""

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
"""Clusters that apply older rules (`state/versions.py`) have no users."""
_KIND: Final = "scrypt-14-8-1"
"""Names the parameters that made the token: scrypt with n = 2**14, r = 8, p = 1, about 40 ms."""
_SALT_BYTES: Final = 16
_TOKEN_BYTES: Final = 32
_OF_NOBODY: Final = f"{_KIND}:{'00' * _SALT_BYTES}:"


class AuthService(EtcdService):
    contract = pb.DESCRIPTOR.services_by_name["Auth"]

    def __init__(self, calls: Calls) -> None:
        super().__init__(calls)
        self._one = asyncio.Semaphore()
        """One password is checked at a time, so that a client that tries many leaves a worker to the others."""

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
        """Returns the token for a name and a password. Raises InvalidArgument if they are wrong, and FailedPrecondition
        if no token is needed. The texts are etcd's, by which its clients tell the two apart
        (api/v3rpc/rpctypes/error.go): after the second they go on without a token."""
        keyring = self._calls.keyring
        token = request.password if keyring.policy.knows(request.password) else await self._token_of(call, request)
        if not token:
            if keyring.policy.is_open:
                raise FailedPrecondition(_NOT_ENABLED)
            keyring.refused += 1
            raise InvalidArgument("", _FAILED)
        return pb.AuthenticateResponse(header=self._header(), token=token)

    async def _token_of(self, call: Call, request: pb.AuthenticateRequest) -> str:
        """The token of a user; "": there is no user with this name and password. The read is linearizable, because the
        user may have been added at another node a moment ago."""
        await call.read(linearizable=True)
        accounts = self._state.accounts
        if not accounts.enabled:
            return ""
        secret = accounts.users.get(request.name, User()).secret
        async with self._one:
            return await call.offload(partial(token_for, secret, request.password))

    def _changing(self, name: str) -> Callable[[Call, Any], Awaitable[Message]]:
        """The method with this name, which changes users or roles."""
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
        """Show a user. Only administrators may look at other users than themselves."""
        await call.read(linearizable=True)
        by = call.by_now()
        if by.user is None or by.name != request.name:
            self._check_admin(by)
        return pb.AuthUserGetResponse(header=self._header(), roles=self._state.accounts.user(request.name).roles)

    async def get_role(self, call: Call, request: pb.AuthRoleGetRequest) -> pb.AuthRoleGetResponse:
        """Show a role. Only administrators may look at roles that they do not have."""
        await call.read(linearizable=True)
        by = call.by_now()
        if by.user is None or request.role not in by.user.roles:
            self._check_admin(by)
        grants = self._state.accounts.role(request.role)
        found = [auth_pb2.Permission(key=key, range_end=end, permType=kind) for key, end, kind in grants]  # type: ignore[arg-type]  # a number is one
        return pb.AuthRoleGetResponse(header=self._header(), perm=[_ALL_KEYS] if request.role == ROOT else found)


def make_secret(password: str) -> str:
    """The secret that is kept. Each call gives another one, by its salt."""
    salt = secrets.token_hex(_SALT_BYTES)
    return f"{_KIND}:{salt}:{hash_of(_token(salt, password))}"


def token_for(secret: str, password: str) -> str:
    """The token for a password; "": the password is wrong. A wrong password, or a user without a secret, takes as long
    as a right one."""
    kind, salt, token_hash = (secret or _OF_NOBODY).split(":")
    if kind != _KIND:
        raise ValueError(f"a password was kept by a newer version, as {kind}")
    token = _token(salt, password)
    return token if hash_of(token) == token_hash else ""


def _token(salt: str, password: str) -> str:
    made = scrypt(password.encode(), salt=bytes.fromhex(salt), n=2**14, r=8, p=1, dklen=_TOKEN_BYTES)
    return f"rocu_{urlsafe_b64encode(made).decode().rstrip('=')}"
