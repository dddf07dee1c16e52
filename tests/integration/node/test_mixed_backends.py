"""Tests a cluster in which some nodes use the C extension and one uses the Python fallback."""

from __future__ import annotations

import random
import time
from pathlib import Path

from rocinante import native
from rocinante.client import Client
from rocinante.flows import FlowTuple, packed, unpack_key
from rocinante.tools.bench.payloads import FlowKind, Pattern
from tests.integration.node.helpers import FAST
from tests.support.cluster import Cluster


def test_nodes_of_both_kinds_have_one_state(tmp_path: Path) -> None:
    now_ms = time.time_ns() // 10**6
    some = random.Random(7)
    with Cluster(tmp_path, nodes=3, timers=FAST) as cluster:
        cluster.nodes[2].environment = {native.VARIABLE: "no"}
        cluster.start()
        with Client(cluster.endpoints(), timeout_s=60) as client:
            for kind, records, packs in (
                (FlowKind.IPV4, 5_000, True),
                (FlowKind.IPV6, 900, True),
                (FlowKind.IPV4, 700, False),
            ):
                pattern = Pattern(kind, records, zone=3, deadline_ms=now_ms + 10**7, updated_ms=now_ms)
                for first in (0, records // 2, 0, 4 * records):  # new flows, existing flows, and a mix of both
                    batch = pattern.batch(first, 1)
                    client.flows.put(packed(batch) if packs else batch)
                    gone = some.sample(range(first, first + records), 300)
                    keys = pattern.keys(gone)
                    client.flows.delete([tuple_of(keys, at, pattern.key_bytes) for at in range(300)])
        cluster.wait_equal_digests()
        kinds = [b"C extension not in use" in node.log.read_bytes() for node in cluster.nodes.values()]
        assert kinds == [False, True, False]


def tuple_of(keys: bytes, number: int, key_bytes: int) -> FlowTuple:
    return unpack_key(keys[number * key_bytes :][:key_bytes])
