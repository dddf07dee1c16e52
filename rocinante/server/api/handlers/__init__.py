"""The request handlers that the gRPC and REST APIs share. Each operation is implemented once, with its permission
checks, validation, command or read, and result.

The gRPC (`server/api/grpc`) and REST (`server/api/rest`) layers only translate requests and responses for these
functions, and pass them a `RequestContext`. Operations that only the etcd API offers are in `server/api/grpc/etcd`."""

from rocinante.server.api.handlers.context import RequestContext

__all__ = ["RequestContext"]
