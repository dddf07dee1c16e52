"""Converts the logs of old data formats at startup. Nothing else in the package reads those formats."""

__all__: list[str] = []
