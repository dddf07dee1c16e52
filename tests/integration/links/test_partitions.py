"""Tests that a link recovers automatically from repeated partitions, also with a slow network or a slow source.

`make faults` runs 100 partitions with three nodes per datacenter and checks the recovery time."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.faults.link_partitions import run
from tests.support.datacenters import Datacenters

IS_LONG = os.environ.get("ROCINANTE_LIVES") == "all"
CUTS, SEED, NODES = (100, "1", 3) if IS_LONG else (3, "1152", 1)
"""The seed of the short run covers one partition that silently drops traffic, one longer partition, and one case each
of low bandwidth, high latency and a slow source."""
LIMIT_S = 10.0 if IS_LONG else 60.0


@pytest.mark.timeout(0 if IS_LONG else 400)
def test_both_datacenters_are_in_step_after_each_cut(tmp_path: Path) -> None:
    with Datacenters(tmp_path, nodes=NODES) as datacenters:
        datacenters.start()
        datacenters.wait_links()
        found = run(datacenters, CUTS, SEED)
    assert len(found) == CUTS
    assert [(cut, took_s) for cut, took_s in found if took_s > LIMIT_S] == []
