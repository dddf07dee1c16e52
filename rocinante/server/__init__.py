"""The server: everything that runs only inside a node process."""

__all__: list[str] = []
