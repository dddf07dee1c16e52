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

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from google.protobuf.message import Message

from rocinante import error_fragments
from rocinante.errors import Code, InvalidArgument, OutcomeUnknown, RocinanteError, Unauthenticated
from rocinante.net.metadata import Metadata
from rocinante.pb.etcd import rpc_pb2
from rocinante.pb.etcd import rpc_pb2 as pb
from rocinante.server.api.grpc.call import (
    GrpcContext,
    GrpcService,
    LeaderStatusCache,
    RpcMethod,
    UnaryHandler,
    session_from_metadata,
)
from rocinante.server.auth.permissions import RequiredPermission
from rocinante.server.auth.policy import NO_TOKEN
from rocinante.server.interfaces import ProposalOutcome
from rocinante.state.auth_store import OLD_AUTH_REVISION_ERROR


class EtcdService(GrpcService):
    def _wrap_read_handler[Request: Message](
        self, permission: RequiredPermission, handler: UnaryHandler[Request]
    ) -> RpcMethod:
        """Wraps a handler as a read-only method with etcd's timeout, `hasleader` and error behavior."""

        def handle_read(ctx: GrpcContext, request: Request) -> Awaitable[Message | bytes | None]:
            ctx.uses_client_deadline = False
            return self._run_with_leader_check(ctx, lambda: handler(ctx, request), NO_LEADER)

        return RpcMethod(permission, handle_read, translate_error=translate_read_error)

    def _wrap_write_handler[Request: Message](
        self, permission: RequiredPermission, handler: UnaryHandler[Request]
    ) -> RpcMethod:
        def handle_write(ctx: GrpcContext, request: Request) -> Awaitable[Message | bytes | None]:
            ctx.uses_client_deadline = ctx.session is not None
            return self._run_with_leader_check(
                ctx, lambda: run_with_current_permissions(handler, ctx, request), LEADER_FAILED
            )

        return RpcMethod(permission, handle_write, translate_error=translate_write_error)

    def _run_with_leader_check[T](
        self, ctx: GrpcContext, work: Callable[[], Awaitable[T]], error_message: str
    ) -> Awaitable[T]:
        """Runs `work`. If the call has etcd's `hasleader` metadata, it fails when the cluster has no leader.

        If the call requires a leader, this raises `EtcdUnavailable` immediately if there is none, or with
        `error_message` if the leader is lost for some time during the call."""
        return self._run_requiring_leader(work, error_message) if REQUIRE_LEADER_METADATA in ctx.metadata else work()

    async def _run_requiring_leader[T](self, work: Callable[[], Awaitable[T]], error_message: str) -> T:
        if not self._shared.leader.has_leader():
            raise EtcdUnavailable(NO_LEADER)
        await asyncio.sleep(0)  # asyncio.timeout needs a task (`RpcMethod.runs_without_task`)
        return await self._shared.leader_loss.run(work(), EtcdUnavailable(error_message))

    def _build_header(self, revision: int = 0) -> pb.ResponseHeader:
        """Builds a response header for `revision`, or for the store's current revision if it is 0."""
        header = pb.ResponseHeader(revision=revision or self._state.revision)
        fill_header(header, self._shared.leader)
        return header

    def _build_response[Response: Message](self, response_type: type[Response], outcome: ProposalOutcome) -> Response:
        """Returns a copy of a command's result with a completed header. The original must not be modified, because the
        node may cache it for retries of the same request."""
        response = response_type()
        response.CopyFrom(outcome.result)  # type: ignore[arg-type]
        fill_header(response.header, self._shared.leader, outcome.term)  # type: ignore[attr-defined]
        return response


NO_LEADER: Final = "etcdserver: no leader"
TIMED_OUT: Final = error_fragments.ETCD_TIMED_OUT
LEADER_FAILED: Final = f"{TIMED_OUT}, possibly due to previous leader failure"
REQUIRE_LEADER_METADATA: Final = ("hasleader", "true")
ETCD_PATH_PREFIXES: Final = ("/etcdserverpb.", "/v3lockpb.", "/v3electionpb.")
"""The path prefixes of the methods of the etcd API."""


class EtcdUnavailable(RocinanteError):
    """An UNAVAILABLE error with one of etcd's texts. Only the text indicates whether the request may have been
    executed."""

    code = Code.UNAVAILABLE

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.may_have_happened = message in (TIMED_OUT, LEADER_FAILED)


def to_etcd_auth_error(error: RocinanteError) -> RocinanteError:
    """Converts an authentication error to the one that etcd returns for a missing or invalid token. Other errors are
    returned unchanged."""
    if not isinstance(error, Unauthenticated):
        return error
    if error.message == NO_TOKEN:
        return InvalidArgument("", "etcdserver: user name is empty")
    return Unauthenticated("etcdserver: invalid auth token")


def has_small_message_limit(metadata: Metadata) -> bool:
    """Returns whether the client rejects responses of many megabytes, judging by its user agent.

    This applies to gRPC's C library (Python, Ruby, PHP) unless configured otherwise, and to Rocinante's own client.
    Both request the remainder if a response sets `more`."""
    user_agent = next((str(value) for key, value in metadata if key == "user-agent"), "")
    return user_agent.startswith("rocinante/") or " grpc-c/" in user_agent


def format_cancel_reason(error: RocinanteError) -> str:
    """Formats an error as the cancel reason of a watch, in the style of Go's gRPC errors. The etcd client learns from
    it that it needs a new token."""
    return f"rpc error: code = {error.code.value.title().replace('_', '')} desc = {error.message}"


def translate_read_error(_metadata: Metadata, error: RocinanteError) -> RocinanteError:
    """Converts an OutcomeUnknown error to etcd's timeout error, for read-only or idempotent requests."""
    return EtcdUnavailable(TIMED_OUT) if isinstance(error, OutcomeUnknown) else error


def translate_write_error(metadata: Metadata, error: RocinanteError) -> RocinanteError:
    """Converts the OutcomeUnknown error of a write to etcd's timeout error, unless the call uses a client session,
    which makes retries safe."""
    return (
        translate_read_error(metadata, error)
        if isinstance(error, OutcomeUnknown) and session_from_metadata(metadata) is None
        else error
    )


def run_with_current_permissions[Request: Message](
    handler: UnaryHandler[Request], ctx: GrpcContext, request: Request
) -> Awaitable[Message | bytes | None]:
    """Executes a write under the caller's current permissions. If users or roles change concurrently, nothing is
    written and the permissions are checked again, as in etcd."""
    return _retry_on_auth_change(handler, ctx, request) if ctx.principal.revision else handler(ctx, request)


async def _retry_on_auth_change[Request: Message](
    handler: UnaryHandler[Request], ctx: GrpcContext, request: Request
) -> Message | bytes | None:
    while True:
        try:
            return await handler(ctx, request)
        except InvalidArgument as error:
            if error.message != OLD_AUTH_REVISION_ERROR:
                raise
            ctx = ctx.clone_for_retry()


_HEADER_TAG: Final = 1 << 3 | 2


def fill_header(header: rpc_pb2.ResponseHeader, leader: LeaderStatusCache, term: int = 0) -> None:
    """Fills in the cluster ID, member ID and term of a header that already has its revision. If `term` is 0, uses this
    node's current term."""
    status = leader.status()
    header.cluster_id = status.cluster_id
    header.member_id = status.id
    header.raft_term = term or status.term


class HeaderEncoder:
    """Encodes the headers of many responses, which usually differ only in their revision, without using protobuf for
    each one."""

    def __init__(self, leader: LeaderStatusCache) -> None:
        self._leader = leader
        self._identity = (0, 0, 0)
        self._prefix = self._suffix = b""

    def get_header_completer(self, term: int = 0) -> Callable[[bytes], bytes]:
        """Returns a function that completes the header of an encoded response, which must start with a header that has
        only a revision. If `term` is 0, uses this node's current term."""
        status = self._leader.status()
        identity = cluster, member, term = status.cluster_id, status.id, term or status.term
        if identity != self._identity:
            self._identity = identity
            self._prefix = rpc_pb2.ResponseHeader(cluster_id=cluster, member_id=member).SerializeToString()
            self._suffix = rpc_pb2.ResponseHeader(raft_term=term).SerializeToString()
        return self._complete_header

    def _complete_header(self, response: bytes) -> bytes:
        end = 2 + response[1]  # skip the header's tag and its one-byte length
        header = self._prefix + response[2:end] + self._suffix
        return bytes((_HEADER_TAG, len(header))) + header + response[end:]
