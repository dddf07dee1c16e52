"""The etcd v3 gRPC API, compatible with etcd's messages, revisions, status codes and error texts."""

__all__: list[str] = []
