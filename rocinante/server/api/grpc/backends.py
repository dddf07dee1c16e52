"""The rocinante.v1.Backend service."""

from rocinante.formats.dataclass_convert import dataclass_to_message
from rocinante.pb.v1 import backend_pb2 as pb
from rocinante.server.api.grpc.call import GrpcContext, GrpcService, RpcMethod
from rocinante.server.api.handlers import backends, drains, failover
from rocinante.server.auth.permissions import FAILOVER, READ_BACKENDS, WRITE_BACKENDS


class BackendService(GrpcService):
    descriptor = pb.DESCRIPTOR.services_by_name["Backend"]

    def methods(self) -> dict[str, RpcMethod]:
        return {
            "List": RpcMethod(READ_BACKENDS, self.list_services),
            "SetState": RpcMethod(WRITE_BACKENDS, self.set_state),
            "Change": RpcMethod(WRITE_BACKENDS, self.change_states),
            "Forget": RpcMethod(WRITE_BACKENDS, self.forget),
            "CountSessions": RpcMethod(READ_BACKENDS, self.count_sessions),
            "CheckFailover": RpcMethod(READ_BACKENDS, self.check_failover),
            "MoveTraffic": RpcMethod(FAILOVER, self.move_traffic),
        }

    async def list_services(self, ctx: GrpcContext, request: pb.ListBackendsRequest) -> pb.ListBackendsResponse:
        services = await backends.list_services(
            ctx,
            request.service,
            request.address,
            counts_sessions=not request.skip_sessions,
            linearizable=not request.stale,
            exclude=request.exclude,
        )
        return await ctx.offload(
            lambda: pb.ListBackendsResponse(
                services=[dataclass_to_message(pb.ServiceStatus, item) for item in services]
            )
        )

    async def count_sessions(self, ctx: GrpcContext, request: pb.CountSessionsRequest) -> pb.CountSessionsResponse:
        result = await backends.count_sessions(ctx, request.service)
        return pb.CountSessionsResponse(
            is_known=result.counts is not None,
            backends=[
                pb.BackendSessions(address=backend.address, port=backend.port, sessions=count)
                for backend, count in (result.counts or {}).items()
            ],
            refresh_after_ms=round(1000 * result.refresh_after_s),
        )

    async def check_failover(self, ctx: GrpcContext, request: pb.CheckFailoverRequest) -> pb.FailoverStatus:
        status = await failover.check_failover(
            ctx,
            request.service,
            request.without,
            counts_sessions=not request.skip_sessions,
            linearizable=not request.stale,
        )
        return await ctx.offload(lambda: dataclass_to_message(pb.FailoverStatus, status))

    async def move_traffic(self, ctx: GrpcContext, request: pb.MoveTrafficRequest) -> pb.TrafficMove:
        fields = {field.name: getattr(request, field.name) for field in request.DESCRIPTOR.fields}
        return dataclass_to_message(pb.TrafficMove, await failover.move_traffic(ctx, **fields))

    async def forget(self, ctx: GrpcContext, request: pb.ForgetBalancersRequest) -> pb.ForgetBalancersResponse:
        return pb.ForgetBalancersResponse(forgotten=await drains.forget_balancers(ctx, request.place))

    async def set_state(self, ctx: GrpcContext, request: pb.SetBackendStateRequest) -> pb.SetBackendStateResponse:
        fields = {field.name: getattr(request, field.name) for field in request.DESCRIPTOR.fields}
        result = await backends.set_state(ctx, **fields)
        return pb.SetBackendStateResponse(services=result.services, changed=result.changed)

    async def change_states(self, ctx: GrpcContext, request: pb.ChangeBackendsRequest) -> pb.ChangeBackendsResponse:
        fields = {field.name: getattr(request, field.name) for field in request.DESCRIPTOR.fields}
        return dataclass_to_message(pb.ChangeBackendsResponse, await backends.change_states(ctx, **fields))
