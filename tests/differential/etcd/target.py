"""A client for one server under comparison, an etcd or a Rocinante node, over gRPC and the JSON gateway."""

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
from tests.differential.etcd.normalize import normalize_json, normalize_message, rebase_request
from tests.integration.grpc.raw_client import RawGrpcClient

CALL_TIMEOUT_S: Final = 30.0
"""Timeout of a single call."""
PASSWORD: Final = "secret"
ROOT: Final = "root"
USERS: Final = ("ann", "bob")
"""Users that exist in every scenario, along with root. They are created only once, because password hashing is slow."""
DELETE_ALL: Final = pb.DeleteRangeRequest(key=b"\0", range_end=b"\0")


@dataclass(frozen=True)
class CallResult:
    """The outcome of one call, as a client sees it."""

    code: str
    value: Any
    """The response, or the error message."""

    def __str__(self) -> str:
        return f"{self.code} {self.value}"


class Target:
    def __init__(self, name: str, endpoint: str, *, keeps_tokens: bool = False) -> None:
        """Connects to a server. `keeps_tokens` means that its tokens stay valid until the password changes, even if
        authentication is disabled in between."""
        self.name = name
        self.grpc_client = RawGrpcClient(endpoint)
        self.url = f"http://{endpoint}"
        self.http = httpx.Client(base_url=self.url, timeout=CALL_TIMEOUT_S, trust_env=False)
        self.base = 0
        """The revision at which the current scenario started."""
        self.admin = ""
        """The user with full permissions, or "" if authentication is disabled."""
        self._tokens: dict[str, str] = {}
        self._keeps_tokens = keeps_tokens

    def create_users(self) -> None:
        for name in (ROOT, *USERS):
            self.call_raw("auth/user/add", pb.AuthUserAddRequest(name=name, password=PASSWORD))
        self.call_raw("auth/user/grant", pb.AuthUserGrantRoleRequest(user=ROOT, role=ROOT))

    def close(self) -> None:
        self.grpc_client.close()
        self.http.close()

    def call_raw(self, method: str, request: Message, user: str = "") -> Any:
        """Makes a call on behalf of the test harness and returns the raw response (the first one of a stream). Raises
        grpc.RpcError."""
        spec, metadata = METHODS[method], self.metadata(user)
        if spec.is_stream:
            return next(
                self.grpc_client.duplex(spec.path, iter([request]), spec.response, CALL_TIMEOUT_S, metadata=metadata)
            )
        return self.grpc_client.call(spec.path, request, spec.response, metadata=metadata, timeout_s=CALL_TIMEOUT_S)

    @property
    def revision(self) -> int:
        return int(self.call_raw("kv/range", pb.RangeRequest(key=b"\0")).header.revision)

    def term(self) -> int:
        """Waits for a leader and returns the Raft term."""
        while not (status := self.call_raw("maintenance/status", pb.StatusRequest(), self.admin)).leader:
            time.sleep(0.1)
        return int(status.raftTerm)

    def execute_call(self, method: str, request: Message, user: str, *, via_json: bool) -> CallResult:
        """Executes a call of a scenario and returns its normalized result."""
        result = self._send_call(method, rebase_request(request, self.base), user, via_json)
        if method == "auth/enable" and result.code in ("OK", "200"):
            self.admin = ROOT
            self._clear_tokens()
        return result

    def _send_call(self, method: str, request: Message, user: str, via_json: bool) -> CallResult:
        if via_json:
            return self.post(method, json.dumps(json_format.MessageToDict(request)), user)
        try:
            return CallResult("OK", normalize_message(self.call_raw(method, request, user), self.base))
        except grpc.RpcError as error:
            return error_to_result(error)

    def post(self, path: str, body: str, user: str = "") -> CallResult:
        token = dict(self.metadata(user)).get("token")
        headers = {"Authorization": token} if token else {}
        response = self.http.post(f"/v3/{path}", content=body, headers=headers)
        try:
            value = normalize_json(response.json(), self.base)
        except ValueError:
            value = response.text
        return CallResult(str(response.status_code), value)

    def metadata(self, user: str) -> tuple[tuple[str, str], ...]:
        """Returns the gRPC metadata with a user's token, authenticating first if necessary."""
        if not user:
            return ()
        if user not in self._tokens:
            request = pb.AuthenticateRequest(name=user, password=PASSWORD)
            try:
                response = self.grpc_client.call(METHODS["auth/authenticate"].path, request, pb.AuthenticateResponse)
                self._tokens[user] = response.token
            except grpc.RpcError:
                return ()  # authentication is disabled, or the user does not exist
        return (("token", self._tokens[user]),)

    def _clear_tokens(self) -> None:
        if not self._keeps_tokens:
            self._tokens.clear()

    def clear(self, *, users: bool) -> int:
        """Removes the state of the previous scenario and returns the current revision."""
        if users:
            self._clear_users()
        for lease in self.call_raw("lease/leases", pb.LeaseLeasesRequest()).leases:
            self.call_raw("lease/revoke", pb.LeaseRevokeRequest(ID=lease.ID))
        return int(self.call_raw("kv/deleterange", DELETE_ALL).header.revision)

    def _clear_users(self) -> None:
        self.call_raw("auth/disable", pb.AuthDisableRequest(), ROOT)
        self.admin = ""
        self._clear_tokens()
        for name in self.call_raw("auth/user/list", pb.AuthUserListRequest()).users:
            if name not in (ROOT, *USERS):
                self.call_raw("auth/user/delete", pb.AuthUserDeleteRequest(name=name))
            elif name != ROOT and ROOT in self.call_raw("auth/user/get", pb.AuthUserGetRequest(name=name)).roles:
                self.call_raw("auth/user/revoke", pb.AuthUserRevokeRoleRequest(name=name, role=ROOT))
        for name in self.call_raw("auth/role/list", pb.AuthRoleListRequest()).roles:
            self.call_raw("auth/role/delete", pb.AuthRoleDeleteRequest(role=name))

    def start_scenario(self, revision: int, current_revision: int) -> None:
        """Advances the store to `revision`, ending with a delete, and compacts all earlier history, so that a scenario
        can start there. `current_revision` is the result of `clear`."""
        if current_revision != revision:
            while current_revision < revision - 1:
                current_revision = int(self.call_raw("kv/put", pb.PutRequest(key=b"\0")).header.revision)
            self.call_raw("kv/deleterange", DELETE_ALL)
        if revision != self.base:
            self.call_raw("kv/compaction", pb.CompactionRequest(revision=revision, physical=True))
        self.base = revision


def error_to_result(error: Any) -> CallResult:
    return CallResult(error.code().name, error.details())
