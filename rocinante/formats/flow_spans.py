"""The parts of a flow as `flow_objects.py` finds them in its input. `flow_spans.pxd` declares them as C structs."""

from typing import NamedTuple


class Span(NamedTuple):
    start: int
    """An offset in the input."""
    size: int
    """0 for an absent field."""


class Stored(NamedTuple):
    origin: Span
    key_bytes: int
    value_bytes: int


class Endpoint(NamedTuple):
    address: Span
    port: int


class Tuple(NamedTuple):
    zone: int
    protocol: int
    source: Endpoint
    destination: Endpoint
