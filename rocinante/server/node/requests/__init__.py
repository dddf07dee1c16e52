"""Client requests inside a node: admission, quotas, proposals and linearizable reads."""

__all__: list[str] = []
