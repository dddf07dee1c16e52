"""Limits of a configuration file, each with its unit. `model.py` has those of the options, with their defaults."""

from __future__ import annotations

from typing import Final

from rocinante.limits import KIB

CONFIG_FILE_BYTES_MAX: Final = 256 * KIB
CONFIG_NODES_MAX: Final = 20_000
"""YAML values in one file. An alias counts once, because only values that an option asks for are looked at. A merge
key counts the keys that it copies."""
CONFIG_DEPTH_MAX: Final = 16
CONFIG_CONTROLLERS_MAX: Final = 64
CONFIG_DATACENTERS_MAX: Final = 63
"""Other datacenters, beside the one that the file describes."""
CONFIG_PROBLEMS_MAX: Final = 100
"""Mistakes that are listed; the others are counted."""
LISTEN_MAX: Final = 8
"""Addresses on which one node listens."""
RESOLVE_S: Final = 3.0
"""How long a start and `config check` wait for the resolver's answer about a host name."""
FLOW_ZONES_MAX: Final = 1_024
"""Zones with timeouts of their own (40 KiB of memory each)."""
