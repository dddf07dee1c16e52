"""Finds the module that defines a limit: `rocinante/limits.py`, or the `constants.py` of the package that uses it."""

from types import ModuleType

from rocinante import limits
from rocinante.server.api.grpc import constants as services
from rocinante.server.node import constants as node
from rocinante.server.peers import constants as peers
from rocinante.state import constants as state
from rocinante.storage import constants as storage
from rocinante.tables import constants as tables


def find_limit_module(name: str) -> ModuleType:
    """Returns the module that defines the limit `name`, for use with `setattr`. Raises `StopIteration` if there is
    none."""
    return next(module for module in (limits, state, tables, node, services, peers, storage) if hasattr(module, name))
