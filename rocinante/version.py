"""Version numbers: of the software, of the protocol between nodes, of the data directory."""

from typing import Final

__version__: Final = "0.5.0.dev0"
PROTOCOL_VERSION: Final = 2
PROTOCOL_VERSION_OLDEST: Final = 1
"""The oldest protocol that a node accepts. Nodes of protocols one apart work in one cluster, so that an upgrade goes
one node at a time."""
PROTOCOL_VERSION_NEWEST: Final = PROTOCOL_VERSION + 4
"""The newest protocol that a node accepts. Nodes of the next version send nothing that this one does not understand;
the version after that may. In a cluster that applies by rules N, nodes speak protocol N + 1 (`server/node/consensus/cluster_version.py`):
versions that do not know these rules refuse it."""
DATA_FORMAT: Final = 7
"""The newest data format that a node opens."""
DATA_FORMAT_OLDEST: Final = 2
"""The oldest data format that a node opens."""
ETCD_VERSION: Final = "3.5.33"
"""The version of etcd that answers as a node does. Clients choose by it what they ask: from 3.5.13 on Kubernetes reads
from its cache, and asks watches how far they are."""
