"""The client-facing gRPC API. One `GrpcServer` serves the etcd API and the flow, stick table, link, cluster, admin,
health and reflection services.

The package accesses the node only through `rocinante.server.interfaces.NodeInterface`. Each service has its own module,
and `call.py` contains the code that all calls share."""

from rocinante.server.api.grpc.server import SERVICES, GrpcServer

__all__ = ["SERVICES", "GrpcServer"]
