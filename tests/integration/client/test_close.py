"""Tests that threads using a client get a Rocinante error when another thread closes it."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from rocinante.client import Client, RestClient
from rocinante.errors import Closed, OutcomeUnknown, Unavailable
from rocinante.flows import FlowRecord, FlowTuple
from tests.integration.client.servers import PATIENCE_S, Cluster

RECORD = FlowRecord(FlowTuple.from_text("tcp", "192.0.2.1:41234", "198.51.100.7:443"))


@pytest.mark.parametrize("over", ["grpc", "rest"])
def test_calls_of_other_threads_end_with_an_error_of_ours(rest_cluster: Cluster, over: str) -> None:
    client: Client | RestClient = Client(rest_cluster.endpoints) if over == "grpc" else RestClient(rest_cluster.urls)
    calls: list[Callable[[], object]] = [
        lambda: client.kv.put("a", "1"),
        lambda: client.kv.get("a"),
        lambda: list(client.kv.prefix("a")),
        lambda: client.flows.put(RECORD),
        lambda: client.flows.get(RECORD),
    ]
    if isinstance(client, Client):
        writer = client.flows.writer()
        calls += [lambda: writer.put(RECORD, until="committed"), lambda: client.flows.look_up(RECORD).result()]
    under_way = threading.Barrier(len(calls) + 1)

    def use(call: Callable[[], object]) -> None:
        call()
        under_way.wait(PATIENCE_S)
        while True:
            call()

    mirrors = [client.flows.mirror(), client.kv.mirror()] if isinstance(client, Client) else []
    with ThreadPoolExecutor(len(calls)) as threads:
        ends = [threads.submit(use, call) for call in calls]
        under_way.wait(PATIENCE_S)
        client.close()
        for end in ends:
            error = end.exception(PATIENCE_S)
            assert isinstance(error, Closed | Unavailable | OutcomeUnknown), error
            assert "closed" in error.message
    for call in [*calls[:5], *(partial(len, mirror) for mirror in mirrors)]:
        with pytest.raises(Closed, match=r"closed: create a new (client|one)"):
            call()
