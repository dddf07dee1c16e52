"""etcd v3's API over gRPC, with etcd's messages, revisions, codes and texts."""

__all__: list[str] = []
