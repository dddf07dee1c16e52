"""Describes what dashboards and scripts read from a running node: its metrics, and the keys of its status."""

import json
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import httpx

from tests.compatibility.surface import Surface, describe_metrics
from tests.support.cluster import Cluster
from tests.support.ports import free_ports


def collect_monitoring_surface() -> Surface:
    """Runs a cluster. A peer and an unreachable datacenter make the leader
    report its peer metrics, its link metrics and an alert."""
    (unused_port,) = free_ports(1)
    remote = {"name": "dc2", "controllers": [{"address": "127.0.0.1", "port": unused_port}]}
    with (
        TemporaryDirectory() as directory,
        Cluster(Path(directory), nodes=2, datacenters=[remote]) as cluster,
    ):
        cluster.start()
        leader = cluster.wait_leader()
        cluster.put(leader, "key", "value")
        with httpx.Client(base_url=cluster.url(leader), timeout=30) as http:

            def read_status_keys() -> set[str]:
                return set(_list_keys(http.get("/v1/status").json()))

            cluster.wait_until(
                lambda: read_status_keys() >= {".headline.concerns[].kind", ".figures.ID", ".peers[].name"},
                "the status has an alert, metrics and a peer",
            )
            command = [sys.executable, "-m", "rocinante", "-c", cluster.endpoint(leader), "status", "-o", "json"]
            output = subprocess.run(command, check=True, capture_output=True).stdout
            return {
                "metrics": describe_metrics(http.get("/metrics").text),
                "GET /v1/status": sorted(read_status_keys()),
                "rocinante status": sorted(set(_list_keys(json.loads(output)))),
            }


def _list_keys(value: Any, path: str = "") -> Iterator[str]:
    """Yields the path of each key in a JSON value. A key that is a node ID appears as `ID`."""
    if isinstance(value, dict):
        for key, inner in value.items():
            inner_path = f"{path}.{re.sub('^[0-9a-f]{16}$', 'ID', key)}"
            yield inner_path
            yield from _list_keys(inner, inner_path)
    elif isinstance(value, list):
        for inner in value:
            yield from _list_keys(inner, f"{path}[]")
