"""Replicated HAProxy stick tables."""

__all__: list[str] = []
