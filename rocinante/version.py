"""Version numbers of the release, the peer protocol and the data directory format."""

lazy from typing import Final  # every process runs this module before it can tune its imports

__version__: Final = "0.12.0.dev0"
PROTOCOL_VERSION: Final = 2
PROTOCOL_VERSION_OLDEST: Final = 2
"""The oldest peer protocol version that a node accepts. Adjacent versions interoperate, which allows rolling
upgrades."""
PROTOCOL_VERSION_NEWEST: Final = PROTOCOL_VERSION + 7
"""The newest peer protocol version that a node accepts. Nodes of the next release send nothing that this one cannot
understand, but later releases may. At cluster version N, nodes use protocol N + 1
(`server/node/consensus/cluster_version.py`), so releases that do not support that cluster version reject it."""
LATEST_VERSION_FEATURES: Final = (
    "accepting backend states in a full flow table",
    "keeping backend states in deletions by filter",
    "counting the votes on backends in the nodes",
    "owners and deadlines of backend states",
    "recovering the changes that a link received during an unfinished sync",
)
"""The features of the latest cluster version, which are inactive while an upgrade is held."""
DATA_FORMAT: Final = 10
"""The newest data directory format that a node can open."""
DATA_FORMAT_OLDEST: Final = 2
"""The oldest data directory format that a node can open."""
ETCD_VERSION: Final = "3.5.33"
"""The etcd version whose behavior a node matches. Clients select features by it: from 3.5.13 on, Kubernetes serves
reads from its cache and sends watch progress requests."""
