"""The `rocinante flow` command group."""

__all__: list[str] = []
