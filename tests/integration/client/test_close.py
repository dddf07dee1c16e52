"""Tests the effects of closing: concurrent calls fail with a Rocinante error, and mirrored tables are freed."""

import threading
import weakref
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from rocinante.client import Client, RestClient
from rocinante.client.mirror.flow_mirror import LocalFlowMirror
from rocinante.errors import Closed, OutcomeUnknown, Unavailable
from rocinante.flows import FlowRecord, FlowTuple
from tests.integration.client.servers import WAIT_TIMEOUT_S, InProcessCluster
from tests.support.polling import wait_until

RECORD = FlowRecord(FlowTuple.from_text("tcp", "192.0.2.1:41234", "198.51.100.7:443"))


@pytest.mark.parametrize("transport", ["grpc", "rest"])
def test_close_fails_concurrent_calls_with_client_error(rest_cluster: InProcessCluster, transport: str) -> None:
    client: Client | RestClient = (
        Client(rest_cluster.endpoints) if transport == "grpc" else RestClient(rest_cluster.urls)
    )
    calls: list[Callable[[], object]] = [
        lambda: client.kv.put("a", "1"),
        lambda: client.kv.get("a"),
        lambda: list(client.kv.prefix("a")),
        lambda: client.flows.put(RECORD),
        lambda: client.flows.get(RECORD),
    ]
    if isinstance(client, Client):
        writer = client.flows.writer()
        calls += [lambda: writer.put(RECORD, until="committed"), lambda: client.flows.lookup(RECORD).result()]
    all_started = threading.Barrier(len(calls) + 1)

    def call_repeatedly(call: Callable[[], object]) -> None:
        call()
        all_started.wait(WAIT_TIMEOUT_S)
        while True:
            call()

    mirrors = [client.flows.mirror(), client.kv.mirror()] if isinstance(client, Client) else []
    with ThreadPoolExecutor(len(calls)) as threads:
        futures = [threads.submit(call_repeatedly, call) for call in calls]
        all_started.wait(WAIT_TIMEOUT_S)
        client.close()
        for future in futures:
            error = future.exception(WAIT_TIMEOUT_S)
            assert isinstance(error, Closed | Unavailable | OutcomeUnknown), error
            assert "closed" in error.message
    for call in [*calls[:5], *(partial(len, mirror) for mirror in mirrors)]:
        with pytest.raises(Closed, match=r"closed: create a new (client|one)"):
            call()


@pytest.mark.parametrize(
    "open_user",
    [
        lambda client: client.flows.mirror(),
        lambda client: client.flows.affinity(),
        lambda client: client.backends.track("web", ["127.0.0.1:1"]),
    ],
    ids=["mirror", "affinity", "tracker"],
)
def test_close_frees_the_mirrored_table_without_the_garbage_collector(client, monkeypatch, open_user):
    """An agent replaces these at each change of its token or endpoints, and its first ones are never collected."""
    tables = []
    publish = LocalFlowMirror._publish_table

    def record(mirror, table):
        publish(mirror, table)
        tables.append((mirror, weakref.ref(table)))  # the reference to the mirror stands in for its cycles

    monkeypatch.setattr(LocalFlowMirror, "_publish_table", record)
    with open_user(client):
        wait_until(lambda: tables)
    wait_until(lambda: all(table() is None for _, table in tables))
