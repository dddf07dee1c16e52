"""Serializes the replicated state to a snapshot, and restores it from one."""

__all__: list[str] = []
