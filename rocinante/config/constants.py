"""Size limits for a configuration file. The ranges and defaults of individual options are in `model.py`."""

from typing import Final

from rocinante.limits import KIB

CONFIG_FILE_BYTES_MAX: Final = 256 * KIB
CONFIG_YAML_VALUES_MAX: Final = 20_000
"""Maximum number of YAML values in one file. An alias counts once, because only values that belong to an option are
read. A merge key counts each key that it copies."""
CONFIG_DEPTH_MAX: Final = 16
CONFIG_MEMBERS_MAX: Final = 64
CONFIG_DATACENTERS_MAX: Final = 63
"""Maximum number of remote datacenters, not counting the one that the file describes."""
CONFIG_PROBLEMS_MAX: Final = 100
"""Maximum number of configuration errors that are listed. Further errors are only counted."""
LISTEN_ADDRESSES_MAX: Final = 8
"""Maximum number of listen addresses per node."""
RESOLVE_TIMEOUT_S: Final = 3.0
"""Timeout for resolving a host name at startup and in `config check`."""
FLOW_ZONES_MAX: Final = 1_024
"""Maximum number of zones with custom timeouts. Each uses 40 KiB of memory."""
