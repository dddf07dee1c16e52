"""Runs the Raft core: the driver loop, ticks, peer messages, leadership and membership changes."""

__all__: list[str] = []
