"""The `rocinante agent` command group."""

__all__: list[str] = []
