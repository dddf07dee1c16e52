"""The runtime around the Raft core: the driver loop, ticks, peer messages, leadership transfer and membership
changes."""

__all__: list[str] = []
