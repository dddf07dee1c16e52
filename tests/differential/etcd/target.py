"""A client for one server under comparison, an etcd or a Rocinante node, over gRPC and the JSON gateway."""

from __future__ import annotations

import json
import time
from dataclasses import dataclass
from typing import Any, Final

import grpc
import httpx
from google.protobuf import json_format
from google.protobuf.message import Message

from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.rest.etcd_gateway import METHODS
from tests.differential.etcd.normalize import moved, plain, plain_json
from tests.integration.grpc.raw_client import Wire

ANSWER_S: Final = 30.0
"""Timeout of a single call."""
PASSWORD: Final = "secret"
ROOT: Final = "root"
USERS: Final = ("ann", "bob")
"""Users that exist in every scenario, along with root. They are created only once, because password hashing is slow."""
ALL: Final = pb.DeleteRangeRequest(key=b"\0", range_end=b"\0")


@dataclass(frozen=True)
class Answer:
    """The outcome of one call, as a client sees it."""

    code: str
    value: Any
    """The response, or the error message."""

    def __str__(self) -> str:
        return f"{self.code} {self.value}"


class Place:
    def __init__(self, name: str, endpoint: str, *, keeps_tokens: bool = False) -> None:
        """Connects to a server. `keeps_tokens` means that its tokens stay valid until the password changes, even if
        authentication is disabled in between."""
        self.name = name
        self.wire = Wire(endpoint)
        self.url = f"http://{endpoint}"
        self.http = httpx.Client(base_url=self.url, timeout=ANSWER_S, trust_env=False)
        self.base = 0
        """The revision at which the current scenario started."""
        self.admin = ""
        """The user with full permissions, or "" if authentication is disabled."""
        self._tokens: dict[str, str] = {}
        self._keeps_tokens = keeps_tokens

    def make_users(self) -> None:
        for name in (ROOT, *USERS):
            self.do("auth/user/add", pb.AuthUserAddRequest(name=name, password=PASSWORD))
        self.do("auth/user/grant", pb.AuthUserGrantRoleRequest(user=ROOT, role=ROOT))

    def close(self) -> None:
        self.wire.close()
        self.http.close()

    def do(self, method: str, request: Message, user: str = "") -> Any:
        """Makes a call on behalf of the test harness and returns the raw response (the first one of a stream). Raises
        grpc.RpcError."""
        found, metadata = METHODS[method], self.metadata(user)
        if found.is_stream:
            return next(self.wire.duplex(found.path, iter([request]), found.response, ANSWER_S, metadata=metadata))
        return self.wire.call(found.path, request, found.response, metadata=metadata, timeout_s=ANSWER_S)

    @property
    def revision(self) -> int:
        return int(self.do("kv/range", pb.RangeRequest(key=b"\0")).header.revision)

    def term(self) -> int:
        """Waits for a leader and returns the Raft term."""
        while not (status := self.do("maintenance/status", pb.StatusRequest(), self.admin)).leader:
            time.sleep(0.1)
        return int(status.raftTerm)

    def ask(self, method: str, request: Message, user: str, *, by_json: bool) -> Answer:
        """Executes a call of a scenario and returns its normalized result."""
        answer = self._ask(method, moved(request, self.base), user, by_json)
        if method == "auth/enable" and answer.code in ("OK", "200"):
            self.admin = ROOT
            self._forget_tokens()
        return answer

    def _ask(self, method: str, request: Message, user: str, by_json: bool) -> Answer:
        if by_json:
            return self.post(method, json.dumps(json_format.MessageToDict(request)), user)
        try:
            return Answer("OK", plain(self.do(method, request, user), self.base))
        except grpc.RpcError as error:
            return failure(error)

    def post(self, path: str, body: str, user: str = "") -> Answer:
        token = dict(self.metadata(user)).get("token")
        headers = {"Authorization": token} if token else {}
        answer = self.http.post(f"/v3/{path}", content=body, headers=headers)
        try:
            value = plain_json(answer.json(), self.base)
        except ValueError:
            value = answer.text
        return Answer(str(answer.status_code), value)

    def metadata(self, user: str) -> tuple[tuple[str, str], ...]:
        """Returns the gRPC metadata with a user's token, authenticating first if necessary."""
        if not user:
            return ()
        if user not in self._tokens:
            request = pb.AuthenticateRequest(name=user, password=PASSWORD)
            try:
                answer = self.wire.call(METHODS["auth/authenticate"].path, request, pb.AuthenticateResponse)
                self._tokens[user] = answer.token
            except grpc.RpcError:
                return ()  # authentication is disabled, or the user does not exist
        return (("token", self._tokens[user]),)

    def _forget_tokens(self) -> None:
        if not self._keeps_tokens:
            self._tokens.clear()

    def clear(self, *, users: bool) -> int:
        """Removes the state of the previous scenario and returns the current revision."""
        if users:
            self._clear_users()
        for lease in self.do("lease/leases", pb.LeaseLeasesRequest()).leases:
            self.do("lease/revoke", pb.LeaseRevokeRequest(ID=lease.ID))
        return int(self.do("kv/deleterange", ALL).header.revision)

    def _clear_users(self) -> None:
        self.do("auth/disable", pb.AuthDisableRequest(), ROOT)
        self.admin = ""
        self._forget_tokens()
        for name in self.do("auth/user/list", pb.AuthUserListRequest()).users:
            if name not in (ROOT, *USERS):
                self.do("auth/user/delete", pb.AuthUserDeleteRequest(name=name))
            elif name != ROOT and ROOT in self.do("auth/user/get", pb.AuthUserGetRequest(name=name)).roles:
                self.do("auth/user/revoke", pb.AuthUserRevokeRoleRequest(name=name, role=ROOT))
        for name in self.do("auth/role/list", pb.AuthRoleListRequest()).roles:
            self.do("auth/role/delete", pb.AuthRoleDeleteRequest(role=name))

    def begin(self, revision: int, now: int) -> None:
        """Advances the store to `revision`, ending with a delete, and compacts all earlier history, so that a scenario
        can start there. `current_revision` is the result of `clear`."""
        if now != revision:
            while now < revision - 1:
                now = int(self.do("kv/put", pb.PutRequest(key=b"\0")).header.revision)
            self.do("kv/deleterange", ALL)
        if revision != self.base:
            self.do("kv/compaction", pb.CompactionRequest(revision=revision, physical=True))
        self.base = revision


def failure(error: Any) -> Answer:
    return Answer(error.code().name, error.details())
