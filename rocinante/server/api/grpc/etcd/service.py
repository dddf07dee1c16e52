"""The common parts of etcd's services: errors as etcd's own clients expect them, `hasleader`, and the header of
answers.

The clients know an error by its code and its whole text (api/v3rpc/rpctypes). They repeat a write by themselves where
the code is DEADLINE_EXCEEDED or CANCELLED and their own time is not up (clientv3/retry_interceptor.go). So a write
whose outcome is not known ends for them as at etcd, with UNAVAILABLE, which they only repeat where nothing was sent. A
client with a session may repeat it safely, and gets the same error as from every other service.

The clients also wait as long as their own time limit says, and go on to another node only when this one gives up. So no
request waits here for longer than the node's own time limit, as by etcd. Otherwise a node that has lost its leader
would keep its clients from the other nodes.

With the metadata `hasleader: true` (clientv3.WithRequireLeader) a call would rather fail than wait at a node that has
no leader.
"""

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
        """A method that changes nothing."""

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
        """Returns the outcome of `work`. If the call requires a leader, this raises EtcdUnavailable: at once if there
        is none, and with the text `ends_with` when there has been none for a while."""
        return self._with_leader(work, ends_with) if HAS_LEADER in call.metadata else work()

    async def _with_leader(self, work: Callable[[], Awaitable[T]], ends_with: str) -> T:
        if not self._calls.leader.is_known():
            raise EtcdUnavailable(NO_LEADER)
        await asyncio.sleep(0)  # a time limit needs a task (`Method.is_quick`)
        return await self._calls.loss.run(work(), EtcdUnavailable(ends_with))

    def _header(self, revision: int = 0) -> pb.ResponseHeader:
        """`revision` 0: the store's present one."""
        made = pb.ResponseHeader(revision=revision or self._state.revision)
        fill_header(made, self._calls.leader)
        return made

    def _answer(self, kind: type[Response], outcome: Outcome) -> Response:
        """The result of a command, with the rest of its header. The node may keep the result for a retry of the same
        request: it is copied, never changed."""
        response = kind()
        response.CopyFrom(outcome.result)  # type: ignore[arg-type]
        fill_header(response.header, self._calls.leader, outcome.term)  # type: ignore[attr-defined]
        return response


NO_LEADER: Final = "etcdserver: no leader"
TIMED_OUT: Final = protocol_texts.ETCD_TIMED_OUT
LEADER_FAILED: Final = f"{TIMED_OUT}, possibly due to previous leader failure"
HAS_LEADER: Final = ("hasleader", "true")
OF_ETCD: Final = ("/etcdserverpb.", "/v3lockpb.", "/v3electionpb.")
"""The paths of etcd's methods begin with one of these."""


class EtcdUnavailable(RocinanteError):
    """UNAVAILABLE with a text of etcd's. Only the text says whether the request may have been carried out."""

    code = Code.UNAVAILABLE

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.may_have_happened = message in (TIMED_OUT, LEADER_FAILED)


def in_words_of_etcd(refusal: RocinanteError) -> RocinanteError:
    """The error for a caller without a valid token, where authentication is enabled."""
    if not isinstance(refusal, Unauthenticated):
        return refusal
    if refusal.message == NO_TOKEN:
        return InvalidArgument("", "etcdserver: user name is empty")
    return Unauthenticated("etcdserver: invalid auth token")


def takes_little(metadata: Metadata) -> bool:
    """Whether the client refuses answers of many megabytes: gRPC's C library does (Python, Ruby, PHP) unless it is told
    otherwise, and so does Rocinante's own client. Both request the rest if an answer has `more`."""
    agent = next((str(value) for key, value in metadata if key == "user-agent"), "")
    return agent.startswith("rocinante/") or " grpc-c/" in agent


def as_reason(refusal: RocinanteError) -> str:
    """The reason why a watch was canceled, in the form of Go's errors. It tells etcd's client that it needs a new
    token."""
    return f"rpc error: code = {refusal.code.value.title().replace('_', '')} desc = {refusal.message}"


def of_read(_metadata: Metadata, error: RocinanteError) -> RocinanteError:
    """The error for a client whose request changes nothing, or may be carried out twice."""
    return EtcdUnavailable(TIMED_OUT) if isinstance(error, OutcomeUnknown) else error


def of_write(metadata: Metadata, error: RocinanteError) -> RocinanteError:
    """The error for a client that sent this metadata with a write."""
    return of_read(metadata, error) if isinstance(error, OutcomeUnknown) and session_of(metadata) is None else error


def as_of_now(handler: Unary[Request], call: Call, request: Request) -> Awaitable[Message | bytes | None]:
    """Carries out a write by the present rights. If users or roles change meanwhile, nothing is written, and the rights
    are checked again, as in etcd."""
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
    """Complete a header that has its revision already. `term` 0: the one this node knows of."""
    status = leader.status()
    header.cluster_id = status.cluster_id
    header.member_id = status.id
    header.raft_term = term or status.term


class Headers:
    """The headers of many answers, which mostly differ only in their revision. They are encoded without protobuf."""

    def __init__(self, leader: LeaderView) -> None:
        self._leader = leader
        self._place = (0, 0, 0)
        self._before = self._after = b""

    def completing(self, term: int = 0) -> Callable[[bytes], bytes]:
        """A function that completes encoded answers. They begin with a header that has only a revision. `term` 0: the
        one this node knows of."""
        status = self._leader.status()
        place = cluster, member, term = status.cluster_id, status.id, term or status.term
        if place != self._place:
            self._place = place
            self._before = rpc_pb2.ResponseHeader(cluster_id=cluster, member_id=member).SerializeToString()
            self._after = rpc_pb2.ResponseHeader(raft_term=term).SerializeToString()
        return self._complete

    def _complete(self, answer: bytes) -> bytes:
        end = 2 + answer[1]  # after its tag and its length, which is one byte
        header = self._before + answer[2:end] + self._after
        return bytes((_HEADER_TAG, len(header))) + header + answer[end:]
