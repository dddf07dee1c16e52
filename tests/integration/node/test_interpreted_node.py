"""Tests a cluster in which one node runs the compiled modules from their source."""

import random
import shutil
import time
from pathlib import Path

import pytest

from rocinante.client import Client
from rocinante.flows import FlowTuple, packed, unpack_key
from rocinante.tools.bench.payloads import BatchGenerator, FlowKind
from tests.integration.node.helpers import FAST_TIMERS
from tests.support.cluster import Cluster
from tests.support.tools import ROOT, requires

pytestmark = [pytest.mark.slow, requires("gcc")]


def test_compiled_and_interpreted_nodes_reach_same_state(tmp_path: Path) -> None:
    now_ms = time.time_ns() // 10**6
    rng = random.Random(7)
    shutil.copytree(ROOT / "rocinante", tmp_path / "source" / "rocinante", ignore=shutil.ignore_patterns("*.so"))
    with Cluster(tmp_path, nodes=3, timers=FAST_TIMERS) as cluster:
        cluster.nodes[2].environment = {"PYTHONPATH": f"{tmp_path}/source:{ROOT}", "PYTHONSAFEPATH": "1"}
        cluster.start()
        with Client(cluster.endpoints(), timeout_s=60) as client:
            for kind, records, use_packed in (
                (FlowKind.IPV4, 5_000, True),
                (FlowKind.IPV6, 900, True),
                (FlowKind.IPV4, 700, False),
            ):
                pattern = BatchGenerator(kind, records, zone=3, deadline_ms=now_ms + 10**7, updated_ms=now_ms)
                for first in (0, records // 2, 0, 4 * records):  # new flows, existing flows, and a mix of both
                    batch = pattern.build_batch(first, 1)
                    client.flows.put(packed(batch) if use_packed else batch)
                    deleted = rng.sample(range(first, first + records), 300)
                    keys = pattern.pack_keys(deleted)
                    client.flows.delete([unpack_tuple_at(keys, index, pattern.key_bytes) for index in range(300)])
        cluster.wait_equal_digests()
        is_interpreted = [b"modules run interpreted" in node.log.read_bytes() for node in cluster.nodes.values()]
        assert is_interpreted == [False, True, False]


def unpack_tuple_at(keys: bytes, number: int, key_bytes: int) -> FlowTuple:
    return unpack_key(keys[number * key_bytes :][:key_bytes])
