"""Tests that long-lived clients learn of new members while they are idle, and that mirrors spread out again."""

import socket
import threading
from contextlib import ExitStack, closing, suppress
from types import SimpleNamespace

import pytest

from rocinante.cli.agent.run import AgentRunner
from rocinante.client import Client, EventKind, constants
from rocinante.client.backends.follower import StatusFollower
from rocinante.client.channel import ClientChannel
from rocinante.client.mirror.base import StreamingMirror
from rocinante.client.mirror.flow_stream import StreamingFlowMirror
from rocinante.client.mirror.key_mirror import KeyMirror
from rocinante.client.placement import StreamPlacement
from rocinante.errors import Unavailable
from rocinante.flows import FlowRecord
from rocinante.formats.agents import AgentView
from rocinante.stick_tables.batch import StickEntry
from tests.integration.client.flow_helpers import tcp_record
from tests.integration.client.readers import FLOW, NEW, OLD, READERS, TABLE, Reader
from tests.integration.client.servers import WAIT_TIMEOUT_S
from tests.support.polling import wait_until

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def shorten_intervals(monkeypatch):
    monkeypatch.setattr(constants, "CLIENT_DISCOVERY_POLL_RANGE_S", (0.05, 0.1))
    monkeypatch.setattr(constants, "CLIENT_DISCOVERY_INTERVAL_S", 0.3)


@pytest.fixture
def rebalance_quickly(monkeypatch):
    """A stalled test host must neither look like a lagging node nor cause a backoff."""
    monkeypatch.setattr(constants, "LAG_CHECK_INTERVAL_RANGE_S", (0.1, 0.2))
    monkeypatch.setattr(constants, "LAG_CHECK_TIMEOUT_S", WAIT_TIMEOUT_S)
    monkeypatch.setattr(constants, "REBALANCE_INTERVAL_RANGE_S", (0.1, 0.4))
    monkeypatch.setattr(constants, "REBALANCE_BACKOFF_S", 0.1)


def open_watch(client, stack, *, of_keys):
    watch = stack.enter_context(client.kv.watch("pool") if of_keys else client.flows.watch())
    changes = []
    threading.Thread(target=lambda: changes.extend(watch), daemon=True).start()
    wait_until(lambda: watch.stream.messages_received)
    return Reader(str, lambda: bool(changes))


def open_status_follower(client, stack):
    follower = stack.enter_context(closing(StatusFollower(client._connection, "web", 1, lambda: None)))
    follower.start()
    wait_until(lambda: follower.view.is_current)
    index = follower._mirror.index
    return Reader(str, lambda: follower._mirror.index > index + 2 and follower.view.is_current)


IDLE_READERS = READERS | {
    "flow watch": (open_watch, {"of_keys": False}),
    "key watch": (open_watch, {"of_keys": True}),
    "status follower": (open_status_follower, {}),
}


def test_idle_readers_survive_the_replacement_of_their_only_node(single_node):
    with ExitStack() as stack:
        writer = stack.enter_context(Client(single_node.endpoints, timeout_s=WAIT_TIMEOUT_S))
        writer.flows.put(FlowRecord(FLOW, backend=OLD), ttl="1h")
        clients = {name: stack.enter_context(Client(single_node.endpoints)) for name in IDLE_READERS}
        readers = {name: start(clients[name], stack, **options) for name, (start, options) in IDLE_READERS.items()}
        single_node.add_node()
        for name, client in clients.items():
            wait_until(lambda client=client: len(client.endpoints) == 2, f"{name} knows the new member")
        single_node.remove_node(0)

        writer = stack.enter_context(Client(single_node.endpoints[1], timeout_s=WAIT_TIMEOUT_S))
        writer.flows.put(FlowRecord(FLOW, backend=NEW), ttl="1h")
        writer.kv.put("pool", NEW)
        writer.sticks.put(TABLE, [StickEntry(bytes(4), b"\x01")])
        for name, reader in readers.items():
            wait_until(reader.has_change, f"{name} has the change")
        for number, name in enumerate(("affinity", "affinity without a mirror")):
            assert clients[name].flows.put(tcp_record(number)).index


def test_idle_watch_refreshes_the_members_without_a_new_connection(single_node, client, monkeypatch):
    def count_discoveries():
        return single_node.grpc[0].metrics()['grpc_requests_started_total{method="rocinante.v1.Cluster/Members"}']

    with ExitStack() as stack:
        open_watch(client, stack, of_keys=True)
        opened, connect = [], ClientChannel.open
        monkeypatch.setattr("rocinante.client.connection.CLIENT_ATTEMPT_TIMEOUT_S", WAIT_TIMEOUT_S)
        monkeypatch.setattr("rocinante.client.channel.CLIENT_IDLE_TIMEOUT_S", 0)
        monkeypatch.setattr(ClientChannel, "open", lambda *arguments: opened.append(1) or connect(*arguments))
        before = count_discoveries()
        wait_until(lambda: count_discoveries() >= before + 2)
        assert not opened
    wait_until(lambda: not client._connection._member_refresher._has_thread, "the thread ends with the last stream")


def test_shared_mirror_is_taken_over_after_all_configured_nodes_are_gone(single_node, tmp_path):
    seed = single_node.endpoints[0]
    with Client(seed) as first, Client(seed) as second:
        updater = first.flows.mirror(shared=tmp_path)
        standby = second.flows.mirror(shared=tmp_path)
        single_node.add_node()
        new = single_node.endpoints[1]
        wait_until(lambda: any(new in path.read_text() for path in tmp_path.glob("*/*.members")))
        single_node.remove_node(0)
        updater.close()
        with Client(new, timeout_s=WAIT_TIMEOUT_S) as writer:
            standby.wait(writer.flows.put(tcp_record(1)), timeout_s=WAIT_TIMEOUT_S)
        assert len(standby) == 1


def test_client_of_an_agent_without_a_stream_or_writes_learns_of_new_members(single_node):
    settings = SimpleNamespace(create_client=lambda: Client(single_node.endpoints[0]))
    runner = AgentRunner(settings, lambda client, _: client, "sniff", report_interval_s=1, quiet=True)
    with runner.create_client() as client:
        wait_until(lambda: client.leader)
        single_node.add_node()
        wait_until(lambda: len(client.endpoints) == 2)


def test_report_reaches_a_new_member_although_the_configured_nodes_do_not_respond(single_node):
    with ExitStack() as stack:
        silent = [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(40)]
        client = stack.enter_context(Client([f"127.0.0.1:{port}" for port in silent]))
        router = client._connection.router
        router.set_discovered_endpoints(single_node.endpoints)
        for seed in router.seeds:
            router.record_failure(seed)
        view = AgentView(kind="sniff", host="host", place="", ready=True, problem="", about="", instance=1)

        def is_listed():
            with suppress(Unavailable):
                client.cluster.report_agent(view, timeout_s=0.5)
            return single_node.node.agents.list_reports()

        wait_until(is_listed)


@pytest.mark.usefixtures("rebalance_quickly")
def test_mirrors_return_to_a_restarted_follower_without_a_gap_a_repeat_or_a_reload(three_nodes, monkeypatch, tmp_path):
    monkeypatch.setattr(StreamPlacement, "_rank_followers", lambda self: self._router.list_followers()[::-1])
    home, other = three_nodes.endpoints[2], three_nodes.endpoints[1]
    with Client(three_nodes.endpoints[0], timeout_s=WAIT_TIMEOUT_S) as client:
        client.flows.put(FlowRecord(FLOW, backend=OLD), ttl="1h")
        flow_changes, key_changes = [], []
        client.flows.mirror(on_change=flow_changes.append)
        client.flows.mirror(shared=tmp_path)
        client.kv.mirror("key", on_change=key_changes.append)
        follower = StatusFollower(client._connection, "web", 1, lambda: None)
        affinities = [client.flows.affinity(mirror=mirror) for mirror in (True, False)]
        assert all(affinity.wait(WAIT_TIMEOUT_S) for affinity in affinities)
        follower._mirror.wait()
        mirrors = [mirror for mirror in client._connection.mirrors if isinstance(mirror, StreamingMirror)]
        assert len(mirrors) == 6
        loads = []
        for mirror_class, name in ((StreamingFlowMirror, "_load_snapshot_chunk"), (KeyMirror, "_load_keys")):
            monkeypatch.setattr(mirror_class, name, lambda *_: loads.append(1))
        tables = [mirror._table for mirror in mirrors]
        wait_until(lambda: EventKind.SYNCED in [change.kind for change in flow_changes])
        flow_changes.clear()
        indexes, revisions = [], []

        def write_and_list_nodes():
            indexes.append(client.flows.put(tcp_record(len(indexes))).index)
            revisions.append(client.kv.put("key", "value").revision)
            return {mirror._stream and mirror._stream.endpoint for mirror in mirrors}

        wait_until(lambda: write_and_list_nodes() == {home})
        three_nodes.stop_server(2)
        wait_until(lambda: write_and_list_nodes() == {other})
        three_nodes.start_server(2)
        wait_until(lambda: write_and_list_nodes() == {home})
        write_and_list_nodes()

        wait_until(lambda: len(flow_changes) >= len(indexes) and len(key_changes) >= len(revisions))
        assert [change.index for change in flow_changes] == indexes
        assert [event.item.mod_revision for event in key_changes] == revisions
        assert not loads
        assert all(mirror._table is table for mirror, table in zip(mirrors, tables, strict=True))


def test_mirror_that_is_behind_does_not_move_for_balance(three_nodes, monkeypatch):
    monkeypatch.setattr(constants, "LAG_CHECK_INTERVAL_RANGE_S", (1000, 1000))
    with Client(three_nodes.endpoints, timeout_s=WAIT_TIMEOUT_S) as client, client.flows.mirror() as mirror:
        moves = []
        monkeypatch.setattr(StreamPlacement, "find_move", lambda *_: three_nodes.endpoints[0])
        monkeypatch.setattr(mirror._stream, "move_to_node", moves.append)
        for age_s_max, expected in ((0, []), (1000, three_nodes.endpoints[:1])):
            monkeypatch.setattr(constants, "REBALANCE_AGE_S_MAX", age_s_max)
            mirror._stream.rebalance(lambda _node: True)
            assert moves == expected
