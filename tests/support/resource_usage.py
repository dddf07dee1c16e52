"""Measures the memory and disk usage of a cluster's nodes."""

import psutil

from tests.support.cluster import Cluster

MIB = 1024 * 1024


def measure_max_usage(cluster: Cluster) -> tuple[int, int]:
    """Returns the largest RSS and the largest data directory size among the cluster's nodes, in bytes."""
    memory = max(psutil.Process(cluster.pid(number)).memory_info().rss for number in cluster.nodes)
    directories = [cluster.nodes[number].data for number in cluster.nodes]
    disk = max(sum(path.stat().st_size for path in data.rglob("*") if path.is_file()) for data in directories)
    return memory, disk
