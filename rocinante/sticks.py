"""Alias of `rocinante.stick_tables`, for compatibility with 0.4.0."""

from rocinante.stick_tables import *  # noqa: F403
from rocinante.stick_tables import __all__ as __all__
