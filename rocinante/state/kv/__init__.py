"""The key-value store with etcd v3 semantics: request validation, MVCC storage, reads and writes."""

__all__: list[str] = []
