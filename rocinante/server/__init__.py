"""The server package, which contains all code that runs only inside a node process."""

__all__: list[str] = []
