"""The client API: `grpc` and `rest` translate requests into calls of the shared `handlers`."""

__all__: list[str] = []
