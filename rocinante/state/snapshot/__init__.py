"""Encodes the state machine as a snapshot, and restores it."""

__all__: list[str] = []
