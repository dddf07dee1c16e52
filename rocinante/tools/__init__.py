"""Tools for evaluation and development: benchmarks, the development cluster and network namespace labs."""

__all__: list[str] = []
