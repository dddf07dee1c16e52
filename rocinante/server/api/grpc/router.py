"""Routes each gRPC call to its method, checks the caller's permission and runs the handler.

All transports share the steps around a call that are implemented here: rejecting calls while the node is not ready,
authorization, size checks, parsing, error mapping, the leader in the trailing metadata, metrics and the audit log.
Requests and responses are passed as bytes, because a serialized request is also the body of its command."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from time import perf_counter, time
from typing import Any, Final

from google.protobuf.message import DecodeError, Message
from google.protobuf.message_factory import GetMessageClass

from rocinante import error_fragments, limits
from rocinante.errors import InvalidArgument, Reason, RocinanteError, Unauthenticated
from rocinante.net.codes import GrpcStatus
from rocinante.net.metadata import reason_metadata
from rocinante.net.server_call import IncomingCall, RequestStream
from rocinante.pb.v1 import flow_pb2
from rocinante.server.api.grpc.audit_subjects import HandlerResult, count_changed_items, describe_change
from rocinante.server.api.grpc.call import (
    GrpcContext,
    GrpcService,
    GrpcSharedResources,
    Handler,
    RpcMethod,
    TransportCall,
)
from rocinante.server.api.grpc.etcd import watch
from rocinante.server.api.grpc.etcd.service import ETCD_PATH_PREFIXES, to_etcd_auth_error
from rocinante.server.api.grpc.metrics import MethodMetrics
from rocinante.server.api.grpc.request import find_leading_field
from rocinante.server.auth.audit import AuditRecord
from rocinante.server.auth.permissions import ANY_PERMISSION, LINK, PEER, PUBLIC, RequiredPermission
from rocinante.server.auth.principal import Principal

PeerHandlers = Mapping[str, Callable[[AsyncIterator[bytes]], Awaitable[Message | bytes]]]
"""The handlers of the methods that peers call, by path. Each takes a stream of serialized requests, returns one
response, and may raise `CallFailed`."""
_NODE_PERMISSIONS: Final = frozenset((PEER, LINK))
_NO_CERTIFICATE_MESSAGE: Final = (
    "this method is for nodes and requires a client certificate signed by the CA (tls.certificate); "
    "a single node that uses grpcio must be restarted when it gets its first peer or link"
)


@dataclass(slots=True)
class MethodRoute:
    """An entry of the routing table: a gRPC method with its request type, streaming mode and metrics."""

    method: RpcMethod
    stats: MethodMetrics
    request_type: type[Message] | None = None
    """The protobuf class of the request, or None if the handler takes raw bytes."""
    is_client_streaming: bool = True
    is_server_streaming: bool = False
    is_always_served: bool = False
    """Whether the method is served even while the node is not ready."""
    is_streaming: bool = field(init=False)
    """Whether the method streams in either direction, so that a call may be long-lived."""

    def __post_init__(self) -> None:
        self.is_streaming = self.is_client_streaming or self.is_server_streaming

    def parse_request(self, raw: bytes, ctx: GrpcContext | None = None) -> Any:
        """Parses a serialized request after checking its size. Raises InvalidArgument."""
        if self.method.has_leading_bytes and ctx is not None:
            start, end = find_leading_field(raw)
            ctx.leading_bytes, raw = memoryview(raw)[start:end], raw[end:]
        if len(raw) > limits.REQUEST_BYTES_MAX:
            self.method.check_oversized(raw)
        try:
            return self.request_type.FromString(raw)  # type: ignore[union-attr]  # never called for raw methods
        except DecodeError:
            name = self.request_type.DESCRIPTOR.full_name  # type: ignore[union-attr]
            raise InvalidArgument(name, "cannot be parsed as a protobuf message of this type") from None

    async def parse_requests(self, raw_requests: AsyncIterator[bytes]) -> AsyncIterator[Any]:
        async for raw in raw_requests:
            yield self.parse_request(raw)


class GrpcRouter:
    """Dispatches the gRPC calls of all transports to their handlers. Used on the server's event loop."""

    def __init__(self, shared: GrpcSharedResources, *, peer_handlers: PeerHandlers) -> None:
        self._shared = shared
        self.routes: dict[str, MethodRoute] = {}
        """The routing table, keyed by method path. Calls to any other path are rejected."""
        self.is_serving = False
        self.not_ready_reason = "starting"
        """The reason that clients are given while `is_serving` is false."""
        shared.dispatch_unary = lambda call, request: self.dispatch(self.routes[call.path], call, request)
        for path, handler in peer_handlers.items():
            self.routes[path] = MethodRoute(RpcMethod(PEER, _adapt_peer_handler(handler)), MethodMetrics(path))

    def add_service(self, service: GrpcService, *, is_always_served: bool = False) -> None:
        """Registers the methods of a service. With `is_always_served`, they also respond while the node is not ready
        and are excluded from the metrics."""
        for name, method in service.methods().items():
            method_descriptor = service.descriptor.methods_by_name[name]
            path = f"/{service.descriptor.full_name}/{name}"
            self.routes[path] = MethodRoute(
                method,
                MethodMetrics(path) if is_always_served else self._shared.metrics.for_method(path),
                GetMessageClass(method_descriptor.input_type),
                method_descriptor.client_streaming,
                method_descriptor.server_streaming,
                is_always_served,
            )

    def accept_call(self, call: IncomingCall) -> None:
        """Starts handling a call from the built-in gRPC transport (`net/server.py`)."""
        route = self.admit(call)
        if route is None:
            return
        if route.is_client_streaming:
            call.requests = RequestStream(call)
            self._dispatch_in_task(route, call, call.requests)
        else:
            call.on_message = partial(
                self._dispatch_without_task if route.method.runs_without_task else self._dispatch_in_task, route
            )

    def _dispatch_in_task(self, route: MethodRoute, call: IncomingCall, payload: Any) -> None:
        call.on_disconnect = self._shared.bridge.loop.create_task(self.dispatch(route, call, payload)).cancel

    def _dispatch_without_task(self, route: MethodRoute, call: IncomingCall, raw: bytes) -> None:
        if route.method.fast_path is None or not route.method.fast_path(call, raw):
            self._shared.bridge.run(self.dispatch(route, call, raw), call)

    def admit(self, call: TransportCall) -> MethodRoute | None:
        """Returns the route of a call if it is authorized and can be served. Otherwise rejects the call and returns
        None."""
        route, shared = self.routes.get(call.path), self._shared
        permission = ANY_PERMISSION if route is None else route.method.permission
        principal = shared.authenticate(call)
        if permission in _NODE_PERMISSIONS and self._lacks_certificate(call):
            self._reject_call(call, Unauthenticated(_NO_CERTIFICATE_MESSAGE))
        elif permission not in principal.satisfied:
            return self._reject_unauthorized(call, principal.requirement_error(permission), route)
        elif not self.is_serving and (route is None or not route.is_always_served):
            shared.metrics.rejected_not_ready += 1
            call.finish(
                GrpcStatus.UNAVAILABLE,
                f"{error_fragments.NOT_READY}: {self.not_ready_reason}",
                shared.leader.fresh_leader_metadata() + reason_metadata(Reason.NOT_READY),
            )
        elif route is None:
            call.finish(GrpcStatus.UNIMPLEMENTED, f"unknown method {call.path}")
        else:
            return route
        return None

    def _reject_call(self, call: TransportCall, error: RocinanteError) -> None:
        self._shared.policy_store.count_rejection(error)
        call.finish(GrpcStatus[error.code.value], error.message, reason_metadata(error.reason))

    def _reject_unauthorized(
        self, call: TransportCall, error: RocinanteError, route: MethodRoute | None
    ) -> MethodRoute | None:
        """Rejects a caller that lacks the required permission.

        If etcd authentication is enabled, etcd clients get etcd's error text. For a watch, this returns a route that
        reports the error on the stream."""
        if self._shared.policy_store.policy.users and call.path.startswith(ETCD_PATH_PREFIXES):
            error = to_etcd_auth_error(error)
            if route is not None and call.path == watch.WATCH_METHOD_PATH:
                self._shared.policy_store.count_rejection(error)
                rejecting_method = RpcMethod(PUBLIC, partial(watch.reject_watches, error, self._shared))
                return replace(route, method=rejecting_method, stats=MethodMetrics(call.path))
        self._reject_call(call, error)
        return None

    def _lacks_certificate(self, call: TransportCall) -> bool:
        """Returns whether a caller on a TLS-only port presented no client certificate. With the operator's own
        certificates, other nodes are required to present one."""
        tls = self._shared.tls
        if tls is None or tls.allow_plaintext or not tls.files.requires_peer_certificates:
            return False
        return not call.certificate_names

    async def dispatch(self, route: MethodRoute, call: TransportCall, payload: Any) -> None:
        """Runs the handler of a call and sends its response or error. `payload` is the serialized request, or an
        iterator of them. Raises only CancelledError."""
        started_s, code = perf_counter(), GrpcStatus.OK.name
        stats, leader = route.stats, self._shared.leader
        stats.started += 1
        try:
            if route.is_streaming:
                response = await self._dispatch_stream(route, call, payload)
            else:
                ctx = GrpcContext(self._shared, call, payload)
                request = route.parse_request(payload, ctx)
                if route.method.permission.is_write and self._shared.policy_store.audit.is_enabled:
                    response = await self._dispatch_audited(route, ctx, request)
                else:
                    response = await route.method.handler(ctx, request)
            if response is None:
                call.finish(GrpcStatus.OK, "", leader.leader_metadata())
            else:
                call.respond(
                    response if isinstance(response, bytes) else response.SerializeToString(), leader.leader_metadata()
                )
        except asyncio.CancelledError:
            code = GrpcStatus.CANCELLED.name
            call.finish(GrpcStatus.CANCELLED, "the call was canceled")  # no effect if the client has disconnected
            raise
        except Exception as error:  # noqa: BLE001  (the top of a request)
            if isinstance(error, RocinanteError):
                error = route.method.translate_error(call.metadata, error)
            code = self._shared.fail_call(call, error)
        finally:
            stats.record_completion(code, perf_counter() - started_s)

    async def _dispatch_audited(self, route: MethodRoute, ctx: GrpcContext, request: Message) -> HandlerResult:
        """Runs the handler of a mutating call and records the call in the audit log."""
        response: HandlerResult = None

        def build_audit_entry() -> AuditRecord | None:
            result = response
            if isinstance(request, flow_pb2.UpdateFlowsRequest) and isinstance(response, bytes):
                result = flow_pb2.UpdateFlowsResponse.FromString(response)  # for its count
            principal, permission = ctx.principal, route.method.permission
            if (subject := describe_change(request, response)) is None:
                return None
            return AuditRecord(
                principal,
                ctx.incoming.address,
                principal.format_granting_permissions(permission),
                ctx.incoming.path[1:],
                subject,
                count_changed_items(result),
            )

        with self._shared.policy_store.audit.record_change(build_audit_entry):
            response = await route.method.handler(ctx, request)
        return response

    async def _dispatch_stream(self, route: MethodRoute, call: TransportCall, payload: Any) -> Message | bytes | None:
        """Runs the handler of a streaming call, which is aborted when the node stops being ready or the caller loses
        its permission."""
        admitted = None if route.is_always_served else self._shared.authenticate(call)
        if route.is_server_streaming and not route.method.takes_raw_stream:
            call.send_initial_metadata()
        if route.request_type is None or route.method.takes_raw_stream:
            work = route.method.handler(GrpcContext(self._shared, call), payload)
        elif route.is_client_streaming:
            work = route.method.handler(GrpcContext(self._shared, call), route.parse_requests(payload))
        else:
            work = route.method.handler(GrpcContext(self._shared, call, payload), route.parse_request(payload))
        if admitted is None:
            return await work
        remaining_s = partial(self._permission_remaining_s, route.method.permission, call, admitted)
        return await self._shared.streams.run(work, remaining_s)  # type: ignore[arg-type]

    def _permission_remaining_s(
        self, permission: RequiredPermission, call: TransportCall, admitted: Principal
    ) -> float:
        """Returns the number of seconds for which the call may continue. Its handler may have relied on any permission
        of the `admitted` caller. As in etcd, a user's stream needs only that of its method."""
        principal = self._shared.authenticate(call)
        is_allowed = permission in principal.satisfied and (principal.user or principal.retains(admitted))
        return principal.remaining_s(time()) if is_allowed else 0.0


def _adapt_peer_handler(handler: Callable[[AsyncIterator[bytes]], Awaitable[Message | bytes]]) -> Handler:
    return lambda _ctx, requests: handler(requests)
