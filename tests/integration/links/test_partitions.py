"""Tests that a link recovers automatically from repeated partitions, also with a slow network or a slow source.

`make partitions` runs 100 partitions with three nodes per datacenter and checks the recovery time."""

import os
from pathlib import Path

import pytest

from tests.faults.link_partitions import run_partitions
from tests.support.datacenters import Datacenters

pytestmark = pytest.mark.slow

IS_LONG_RUN = os.environ.get("ROCINANTE_LIVES") == "all"
PARTITION_COUNT, SEED, NODES = (100, "1", 3) if IS_LONG_RUN else (3, "1152", 1)
"""The seed of the short run covers one partition that silently drops traffic, one longer partition, and one case each
of low bandwidth, high latency and a slow source."""
RECOVERY_LIMIT_S = 10.0 if IS_LONG_RUN else 60.0


@pytest.mark.timeout(0 if IS_LONG_RUN else 400)
def test_datacenters_converge_after_each_partition(tmp_path: Path) -> None:
    with Datacenters(tmp_path, nodes=NODES) as datacenters:
        datacenters.start()
        datacenters.wait_links()
        results = run_partitions(datacenters, PARTITION_COUNT, SEED)
    assert len(results) == PARTITION_COUNT
    assert [(partition, recovery_s) for partition, recovery_s in results if recovery_s > RECOVERY_LIMIT_S] == []
