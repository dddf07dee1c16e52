"""The standard gRPC health (grpc.health.v1) and reflection (grpc.reflection.v1alpha) services. Reflection lets clients
such as grpcurl discover the services and their messages.

Health checks are served even while all other calls are rejected. Every service is SERVING while the node is ready, as
reported by `/readyz`, and NOT_SERVING otherwise.

Rocinante's messages are in a separate descriptor pool (`rocinante/pb/pool.py`), while the health and reflection
messages are in protobuf's default pool. Reflection uses a third pool that holds a copy of both."""

import asyncio
from collections.abc import AsyncIterator, Callable, Iterable
from typing import Any, Final

from google.protobuf.descriptor import FileDescriptor, ServiceDescriptor
from google.protobuf.descriptor_pool import DescriptorPool
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection, reflection_pb2

from rocinante.errors import NotFound
from rocinante.server.api.grpc.call import GrpcContext, GrpcService, RpcMethod
from rocinante.server.auth.permissions import ANY_PERMISSION, PUBLIC

_HEALTH_RESPONSE: Final = health_pb2.HealthCheckResponse


class HealthService(GrpcService):
    """The gRPC health service, which reports the same status for all services. It requires no authentication, because
    load balancers call it and the response reveals almost nothing."""

    descriptor = health_pb2.DESCRIPTOR.services_by_name["Health"]

    def __init__(self, services: Iterable[str], is_ready: Callable[[], bool]) -> None:
        self._is_ready = is_ready
        self._is_serving = False
        self._watcher_count = 0
        self._services = frozenset(("", *services))
        self._status = _HEALTH_RESPONSE.NOT_SERVING
        self._changed = asyncio.Event()

    def methods(self) -> dict[str, RpcMethod]:
        methods = {"Check": RpcMethod(PUBLIC, self.check), "Watch": RpcMethod(PUBLIC, self.watch)}
        if "List" in self.descriptor.methods_by_name:  # only in recent versions of grpcio-health-checking
            methods["List"] = RpcMethod(PUBLIC, self.list)
        return methods

    def set_serving(self, serving: bool) -> None:
        """Sets whether the server accepts calls, and updates the health status."""
        self._is_serving = serving
        self._refresh_status()

    def poll(self) -> None:
        """Refreshes the health status if it is being watched. Must be called periodically so that watchers learn of
        readiness changes."""
        if self._watcher_count:
            self._refresh_status()

    def _refresh_status(self) -> None:
        status = _HEALTH_RESPONSE.SERVING if self._is_serving and self._is_ready() else _HEALTH_RESPONSE.NOT_SERVING
        if status != self._status:
            self._status = status
            self._changed.set()
            self._changed = asyncio.Event()

    async def check(self, _ctx: GrpcContext, request: Any) -> Any:
        self._refresh_status()
        if request.service not in self._services:
            raise NotFound(f"unknown service {request.service!r:.80}")
        return _HEALTH_RESPONSE(status=self._status)

    async def list(self, _ctx: GrpcContext, _request: Any) -> Any:
        self._refresh_status()
        return health_pb2.HealthListResponse(
            statuses=dict.fromkeys(self._services, _HEALTH_RESPONSE(status=self._status))
        )

    async def watch(self, ctx: GrpcContext, request: Any) -> None:
        """Streams the current health status and every later change. An unknown service is not an error, because another
        version may provide it."""
        self._refresh_status()
        self._watcher_count += 1
        try:
            while True:
                changed, is_known = self._changed, request.service in self._services
                await ctx.write(_HEALTH_RESPONSE(status=self._status if is_known else _HEALTH_RESPONSE.SERVICE_UNKNOWN))
                await changed.wait()
        finally:
            self._watcher_count -= 1


def _add_proto_file_to_pool(pool: DescriptorPool, file: FileDescriptor, seen: set[str]) -> None:
    if file.name in seen:
        return
    seen.add(file.name)
    for dependency in file.dependencies:
        _add_proto_file_to_pool(pool, dependency, seen)
    pool.AddSerializedFile(file.serialized_pb)


class ReflectionService(GrpcService):
    """The gRPC reflection service, which delegates to the servicer of the grpcio-reflection package."""

    descriptor = reflection_pb2.DESCRIPTOR.services_by_name["ServerReflection"]

    def __init__(self, other_services: Iterable[ServiceDescriptor]) -> None:
        """Builds the descriptor pool from this service's descriptor and those of all other services."""
        pool = DescriptorPool()
        seen = set[str]()
        descriptors = (*other_services, self.descriptor)
        for descriptor in descriptors:
            _add_proto_file_to_pool(pool, descriptor.file, seen)
        self._servicer = reflection.aio.ReflectionServicer([descriptor.full_name for descriptor in descriptors], pool)

    def methods(self) -> dict[str, RpcMethod]:
        return {"ServerReflectionInfo": RpcMethod(ANY_PERMISSION, self.server_reflection_info)}

    async def server_reflection_info(self, ctx: GrpcContext, requests: AsyncIterator[Any]) -> None:
        async for response in self._servicer.ServerReflectionInfo(requests, None):
            await ctx.write(response)
