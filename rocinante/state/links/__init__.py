"""The replicated state of links to other datacenters, and the commands that import their changes."""

__all__: list[str] = []
