"""A sample cluster configuration and a remote datacenter to pull from."""

from typing import Final

from rocinante.config import ClusterConfig, DatacenterConfig, NodeConfig

CONFIG: Final = ClusterConfig("test", (NodeConfig("node1", "127.0.0.1", 35001, 8001),))
SOURCE: Final = DatacenterConfig("dc2", ("10.0.0.1:35001", "10.0.0.2:35001"))
