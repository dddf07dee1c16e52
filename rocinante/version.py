"""Version numbers of the release, the peer protocol and the data directory format."""

lazy from typing import Final  # every process runs this module before it can tune its imports

__version__: Final = "0.12.0.dev0"
PROTOCOL_VERSION: Final = 2
PROTOCOL_VERSION_OLDEST: Final = 2
"""The oldest peer protocol version that a node accepts. Adjacent versions interoperate, which allows rolling
upgrades."""
PROTOCOL_VERSION_NEWEST: Final = PROTOCOL_VERSION + 8
"""The newest peer protocol version that a node accepts. Nodes of the next release send nothing that this one cannot
understand, but later releases may. At cluster version N, nodes use protocol N + 1
(`server/node/consensus/cluster_version.py`), so releases that do not support that cluster version reject it."""
LATEST_VERSION_FEATURES: Final = (
    "revoking the leases of replaced and deleted keys",
    "keeping a released flow from returning in a cluster without links",
    "ordering the writes of three datacenters after a clear, or after a wipe with a slow clock",
    "keeping all lifetimes when the cluster time is set forward",
)
"""The features of the latest cluster version, which are inactive while an upgrade is held."""
DATA_FORMAT: Final = 11
"""The newest data directory format that a node can open."""
DATA_FORMAT_OLDEST: Final = 2
"""The oldest data directory format that a node can open."""
ETCD_VERSION: Final = "3.5.33"
"""The etcd version whose behavior a node matches. Clients select features by it: from 3.5.13 on, Kubernetes serves
reads from its cache and sends watch progress requests."""
