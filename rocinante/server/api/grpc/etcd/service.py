"""Code shared by the etcd services: errors in the form that etcd clients expect, `hasleader` handling, and response
headers.

etcd clients recognize an error by its code and its full text (api/v3rpc/rpctypes). They automatically retry a write
that fails with DEADLINE_EXCEEDED or CANCELLED if their own deadline has not passed (clientv3/retry_interceptor.go). A
write with an unknown outcome therefore fails with UNAVAILABLE, as in etcd, which they retry only if nothing was sent. A
client with a session can retry safely and gets the same error as from any other service.

etcd clients also wait until their own deadline, and switch to another node only if this one fails the request. As in
etcd, no request therefore waits longer than the node's own request timeout. Otherwise a node that has lost its leader
would keep its clients from reaching the other nodes.

With the metadata `hasleader: true` (clientv3.WithRequireLeader), a call fails instead of waiting on a node that has no
leader."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from google.protobuf.message import Message

from rocinante import protocol_texts
from rocinante.errors import Code, InvalidArgument, OutcomeUnknown, RocinanteError, Unauthenticated
from rocinante.net.metadata import Metadata
from rocinante.pb.etcd import rpc_pb2
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.grpc.call import Call, LeaderView, Method, Request, Service, Unary, session_of
from rocinante.server.auth.permissions import Need
from rocinante.server.auth.policy import NO_TOKEN
from rocinante.server.interfaces import Outcome
from rocinante.state.auth_store import OLD_REVISION

Response = TypeVar("Response", bound=Message)
T = TypeVar("T")


class EtcdService(Service):
    def _reads(self, need: Need, handler: Unary[Request]) -> Method:
        """Wraps a handler as a read-only method with etcd's timeout, `hasleader` and error behavior."""

        def answer(call: Call, request: Request) -> Awaitable[Message | bytes | None]:
            call.is_patient = False
            return self._led(call, lambda: handler(call, request), NO_LEADER)

        return Method(need, answer, told=of_read)

    def _writes(self, need: Need, handler: Unary[Request]) -> Method:
        def answer(call: Call, request: Request) -> Awaitable[Message | bytes | None]:
            call.is_patient = call.session is not None
            return self._led(call, lambda: as_of_now(handler, call, request), LEADER_FAILED)

        return Method(need, answer, told=of_write)

    def _led(self, call: Call, work: Callable[[], Awaitable[T]], ends_with: str) -> Awaitable[T]:
        """Runs `work`, honoring the call's `hasleader` metadata.

        If the call requires a leader, this raises `EtcdUnavailable` immediately if there is none, or with
        `error_message` if the leader is lost for some time during the call."""
        return self._with_leader(work, ends_with) if HAS_LEADER in call.metadata else work()

    async def _with_leader(self, work: Callable[[], Awaitable[T]], ends_with: str) -> T:
        if not self._calls.leader.is_known():
            raise EtcdUnavailable(NO_LEADER)
        await asyncio.sleep(0)  # asyncio.timeout needs a task (`RpcMethod.runs_without_task`)
        return await self._calls.loss.run(work(), EtcdUnavailable(ends_with))

    def _header(self, revision: int = 0) -> pb.ResponseHeader:
        """Builds a response header for `revision`, or for the store's current revision if it is 0."""
        made = pb.ResponseHeader(revision=revision or self._state.revision)
        fill_header(made, self._calls.leader)
        return made

    def _answer(self, kind: type[Response], outcome: Outcome) -> Response:
        """Returns a copy of a command's result with a completed header. The original must not be modified, because the
        node may cache it for retries of the same request."""
        response = kind()
        response.CopyFrom(outcome.result)  # type: ignore[arg-type]
        fill_header(response.header, self._calls.leader, outcome.term)  # type: ignore[attr-defined]
        return response


NO_LEADER: Final = "etcdserver: no leader"
TIMED_OUT: Final = protocol_texts.ETCD_TIMED_OUT
LEADER_FAILED: Final = f"{TIMED_OUT}, possibly due to previous leader failure"
HAS_LEADER: Final = ("hasleader", "true")
OF_ETCD: Final = ("/etcdserverpb.", "/v3lockpb.", "/v3electionpb.")
"""The path prefixes of the methods of the etcd API."""


class EtcdUnavailable(RocinanteError):
    """An UNAVAILABLE error with one of etcd's texts. Only the text indicates whether the request may have been
    executed."""

    code = Code.UNAVAILABLE

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.may_have_happened = message in (TIMED_OUT, LEADER_FAILED)


def in_words_of_etcd(refusal: RocinanteError) -> RocinanteError:
    """Converts an authentication error to the one that etcd returns for a missing or invalid token. Other errors are
    returned unchanged."""
    if not isinstance(refusal, Unauthenticated):
        return refusal
    if refusal.message == NO_TOKEN:
        return InvalidArgument("", "etcdserver: user name is empty")
    return Unauthenticated("etcdserver: invalid auth token")


def takes_little(metadata: Metadata) -> bool:
    """Returns whether the client rejects responses of many megabytes, judging by its user agent.

    This applies to gRPC's C library (Python, Ruby, PHP) unless configured otherwise, and to Rocinante's own client.
    Both request the remainder if a response sets `more`."""
    agent = next((str(value) for key, value in metadata if key == "user-agent"), "")
    return agent.startswith("rocinante/") or " grpc-c/" in agent


def as_reason(refusal: RocinanteError) -> str:
    """Formats an error as the cancel reason of a watch, in the style of Go's gRPC errors. The etcd client learns from
    it that it needs a new token."""
    return f"rpc error: code = {refusal.code.value.title().replace('_', '')} desc = {refusal.message}"


def of_read(_metadata: Metadata, error: RocinanteError) -> RocinanteError:
    """Converts an unknown outcome to etcd's timeout error, for read-only or idempotent requests."""
    return EtcdUnavailable(TIMED_OUT) if isinstance(error, OutcomeUnknown) else error


def of_write(metadata: Metadata, error: RocinanteError) -> RocinanteError:
    """Converts an unknown outcome of a write to etcd's timeout error, unless the metadata specifies a client
    session."""
    return of_read(metadata, error) if isinstance(error, OutcomeUnknown) and session_of(metadata) is None else error


def as_of_now(handler: Unary[Request], call: Call, request: Request) -> Awaitable[Message | bytes | None]:
    """Executes a write under the caller's current permissions. If users or roles change concurrently, nothing is
    written and the permissions are checked again, as in etcd."""
    return _repeated(handler, call, request) if call.by.revision else handler(call, request)


async def _repeated(handler: Unary[Request], call: Call, request: Request) -> Message | bytes | None:
    while True:
        try:
            return await handler(call, request)
        except InvalidArgument as error:
            if error.message != OLD_REVISION:
                raise
            call = call.again()


_HEADER_TAG: Final = 1 << 3 | 2


def fill_header(header: rpc_pb2.ResponseHeader, leader: LeaderView, term: int = 0) -> None:
    """Fills in the cluster ID, member ID and term of a header that already has its revision. If `term` is 0, uses this
    node's current term."""
    status = leader.status()
    header.cluster_id = status.cluster_id
    header.member_id = status.id
    header.raft_term = term or status.term


class Headers:
    """Encodes the headers of many responses, which usually differ only in their revision, without using protobuf for
    each one."""

    def __init__(self, leader: LeaderView) -> None:
        self._leader = leader
        self._place = (0, 0, 0)
        self._before = self._after = b""

    def completing(self, term: int = 0) -> Callable[[bytes], bytes]:
        """Returns a function that completes the header of an encoded response, which must start with a header that has
        only a revision. If `term` is 0, uses this node's current term."""
        status = self._leader.status()
        place = cluster, member, term = status.cluster_id, status.id, term or status.term
        if place != self._place:
            self._place = place
            self._before = rpc_pb2.ResponseHeader(cluster_id=cluster, member_id=member).SerializeToString()
            self._after = rpc_pb2.ResponseHeader(raft_term=term).SerializeToString()
        return self._complete

    def _complete(self, answer: bytes) -> bytes:
        end = 2 + answer[1]  # skip the header's tag and its one-byte length
        header = self._before + answer[2:end] + self._after
        return bytes((_HEADER_TAG, len(header))) + header + answer[end:]
