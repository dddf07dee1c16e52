"""The gRPC interface for clients: one server (`GrpcServer`) with etcd's API, flows, stick tables, links, the cluster,
administration, health and reflection.

It sees the node only through `rocinante.server.interfaces.NodePort`. Each service is a module, and `call.py` has the parts that all
calls share.
"""

from rocinante.server.api.grpc.server import SERVICES, GrpcServer

__all__ = ["SERVICES", "GrpcServer"]
