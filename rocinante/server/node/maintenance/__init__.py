"""Periodic background work of a node: expiry, quota checks and the cluster clock."""

__all__: list[str] = []
