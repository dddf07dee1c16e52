"""`rocinante dev`: a whole cluster on this machine, one process a node, in one terminal."""

__all__: list[str] = []
