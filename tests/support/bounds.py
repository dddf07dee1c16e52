"""Finds the module of a bound: `rocinante/limits.py`, or the `bounds.py` of the part that uses it."""

from __future__ import annotations

from types import ModuleType

from rocinante import limits
from rocinante.server.api.grpc import bounds as services
from rocinante.server.node import bounds as node
from rocinante.server.peers import bounds as peers
from rocinante.state import bounds as state
from rocinante.storage import bounds as storage
from rocinante.tables import bounds as tables


def module_of(name: str) -> ModuleType:
    """The module that has this bound, for `setattr`. Raises StopIteration."""
    return next(module for module in (limits, state, tables, node, services, peers, storage) if hasattr(module, name))
