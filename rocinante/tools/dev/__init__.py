"""`rocinante dev`: runs a complete local cluster in one terminal, with one process per node."""

__all__: list[str] = []
