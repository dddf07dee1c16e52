"""The client API. The `grpc` and `rest` packages translate requests into calls to the shared `handlers` package."""

__all__: list[str] = []
