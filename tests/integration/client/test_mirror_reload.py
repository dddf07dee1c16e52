"""Tests that a lagging mirror loads a small table again, instead of replaying a long backlog."""

import asyncio
import threading
from contextlib import contextmanager

import pytest

from rocinante.client import EventKind
from rocinante.server.api.grpc import constants
from rocinante.server.api.grpc.watch.broadcast import BroadcastMember, QueuedResponses
from rocinante.server.api.grpc.watch.flows import FlowView
from tests.integration.client.flow_helpers import tcp_record
from tests.integration.client.servers import WAIT_TIMEOUT_S
from tests.support.polling import wait_until

FLOOD_FLOWS = 200


@pytest.fixture(autouse=True)
def snapshots(monkeypatch):
    """Lowers the backlog limit below the size of a flood, and returns the index of each snapshot."""
    monkeypatch.setattr(constants, "WATCH_BACKLOG_BYTES_MAX", 10_000)
    indexes = []
    encode_snapshot = FlowView.encode_snapshot

    def record(view, node, index):
        indexes.append(index)
        return encode_snapshot(view, node, index)

    monkeypatch.setattr(FlowView, "encode_snapshot", record)
    return indexes


@contextmanager
def congested_watches():
    """Queues the responses of all live watches, as if their sockets were full."""
    is_writable = threading.Event()

    def wait_for_socket(response):
        assert is_writable.wait(WAIT_TIMEOUT_S)
        return [response]

    def send(member, response, **_):
        responses = [response] if member.backlog else asyncio.create_task(asyncio.to_thread(wait_for_socket, response))
        member.enqueue(QueuedResponses(responses, len(response)))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(BroadcastMember, "send", send)
        try:
            yield
        finally:
            is_writable.set()


def flood(client):
    """Creates and deletes flows, and returns the last write."""
    for first in range(1_000, 1_000 + FLOOD_FLOWS, 20):
        records = [tcp_record(number) for number in range(first, first + 20)]
        client.flows.put(records)
        written = client.flows.delete([record.original for record in records])
    return written


@pytest.mark.parametrize("is_shared", [False, True])
@pytest.mark.parametrize(("stored", "loads"), [(5, 2), (500, 1)])
def test_lagging_mirror_reloads_only_a_small_table(client, snapshots, tmp_path, stored, loads, is_shared):
    client.flows.put([tcp_record(number) for number in range(stored)])
    with client.flows.mirror(shared=is_shared and tmp_path) as mirror:
        mirror.wait(client.flows.put(tcp_record(0)))
        with congested_watches():
            flood(client)
            client.flows.delete([tcp_record(1).original])
            written = client.flows.put(tcp_record(2, mark=7))
        mirror.wait(written)
        assert len(snapshots) == loads
        assert len(mirror) == stored - 1
        assert mirror.get(tcp_record(1).original) is None
        assert mirror.get(tcp_record(2).original).record.mark == 7


def test_mirror_with_a_callback_still_receives_every_change(client, snapshots):
    changes = []
    with client.flows.mirror(on_change=changes.append) as mirror:
        mirror.wait(client.flows.put(tcp_record(0)))
        with congested_watches():
            flood(client)
        wait_until(lambda: sum(len(c.keys) for c in changes if c.kind is EventKind.DELETE) == FLOOD_FLOWS)
    assert len(snapshots) == 1


def test_affinity_keeps_its_sessions_and_notices_a_skipped_release(client, snapshots):
    kept, released = tcp_record(1).original, tcp_record(2).original
    with client.flows.affinity(timeout_s=WAIT_TIMEOUT_S) as affinity:
        backend = affinity.get_or_assign(kept, lambda: "10.0.0.1:80")
        affinity.get_or_assign(released, lambda: "10.0.0.1:80")
        client.flows.put(tcp_record(3, backend="10.0.0.3:80"))
        wait_until(lambda: affinity.get(tcp_record(3).original))
        with congested_watches():
            flood(client)
            client.flows.delete([released])
        wait_until(lambda: affinity.get(released) is None)
        assert len(snapshots) == 2
        assert affinity.get_or_assign(kept, lambda: "10.0.0.2:80") == backend
    assert client.flows.get(released) is None
