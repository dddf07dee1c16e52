"""Writes the log, applies committed entries, and takes snapshots."""

__all__: list[str] = []
