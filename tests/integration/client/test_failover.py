"""Tests of the client's failover between nodes, and of its errors when no node can serve a request."""

import threading
from contextlib import closing

import pytest

from rocinante.client import Client
from rocinante.errors import Closed, FailedPrecondition, OutcomeUnknown, ResourceExhausted, Unavailable
from rocinante.identity import server_id
from rocinante.server.interfaces import SessionRequestId
from rocinante.state.command import CommandKind
from tests.integration.client.servers import HOST, SHORT_TIMEOUT_S, WAIT_TIMEOUT_S, InProcessCluster, in_process_cluster
from tests.support.forwarder import Network
from tests.support.ports import free_port


def test_client_discovers_all_members_from_one_seed(three_nodes: InProcessCluster) -> None:
    with Client(three_nodes.endpoints[2]) as client:
        client.kv.put("a", "1")
        assert sorted(client.endpoints) == sorted(three_nodes.endpoints)
        assert client.leader == three_nodes.endpoints[0]


def test_client_follows_leader_change(three_nodes: InProcessCluster) -> None:
    with Client(three_nodes.endpoints[0]) as client:
        client.kv.put("a", "1")
        three_nodes.transfer_leadership(2)
        three_nodes.grpc[0].set_serving(False, "disabled by the test")
        client.kv.put("a", "2")
        assert client.leader == three_nodes.endpoints[2]


def test_client_survives_loss_of_only_seed(three_nodes: InProcessCluster) -> None:
    with Client(three_nodes.endpoints[0]) as client:
        client.kv.put("a", "1")
        three_nodes.stop_server(0)
        assert client.kv.put("a", "2").revision == 3
        assert client.kv.get("a").version == 2


@pytest.mark.slow
def test_client_reaches_node_with_slow_handshake(single_node: InProcessCluster) -> None:
    with closing(Network()) as network:
        route = network.forward(single_node.grpc_ports[0])
        network.delay([route], 0.35)
        with Client(f"{HOST}:{route.port}", discover=False) as client:
            assert client.cluster.status(f"{HOST}:{route.port}").role  # this call is not retried


@pytest.mark.slow
def test_call_waits_for_node_restart(single_node: InProcessCluster) -> None:
    with Client(single_node.endpoints, timeout_s=WAIT_TIMEOUT_S) as client:
        client.kv.put("a", "1")
        single_node.stop_server(0)
        restart = threading.Timer(0.3, single_node.start_server, [0])
        restart.start()
        assert client.kv.put("a", "2").revision == 3
        restart.join()


@pytest.mark.slow
def test_calls_report_connection_refused() -> None:
    with Client(f"{HOST}:{free_port()}", timeout_s=1.5) as client:
        for call in (lambda: client.kv.put("a", "1"), lambda: client.kv.get("a"), client.cluster.members):
            with pytest.raises(Unavailable, match="connection refused: is the node running"):
                call()


@pytest.mark.slow
def test_grpc_client_detects_rest_port() -> None:
    with (
        in_process_cluster(rest=True) as cluster,
        Client(f"{HOST}:{cluster.rest_ports[0]}", timeout_s=3) as client,
        pytest.raises(Unavailable, match="not gRPC"),
    ):
        client.kv.get("a")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("state", "error", "message"),
    [
        ("be_not_ready", Unavailable, "not ready: replaying the log"),
        ("be_without_leader", Unavailable, "no leader"),
        ("full", ResourceExhausted, "the ingress buffer is full"),
        ("be_slow", OutcomeUnknown, "may or may not have been applied"),
    ],
)
def test_degraded_cluster_raises_specific_error(
    state: str, error: type[Exception], message: str, single_node: InProcessCluster
) -> None:
    with Client(single_node.endpoints, timeout_s=WAIT_TIMEOUT_S) as client:
        client.kv.put("a", "1")
        if state == "full":
            single_node.node.be_refusing(ResourceExhausted("the ingress buffer is full (0 proposals)"))
        else:
            getattr(single_node.node, state)()
        with pytest.raises(error, match=message):
            client.kv.put("a", "2", timeout_s=SHORT_TIMEOUT_S)
        single_node.node.be_normal()
        client.kv.put("b", "1")
        if state != "be_slow":
            assert client.kv.get("a").version == 1, "a write reported as rejected must not be applied"


@pytest.mark.slow
def test_write_retries_until_cluster_has_capacity(single_node: InProcessCluster) -> None:
    with Client(single_node.endpoints, timeout_s=WAIT_TIMEOUT_S) as client:
        client.kv.put("a", "1")
        single_node.node.be_refusing(ResourceExhausted("the ingress buffer is full"))
        recovery = threading.Timer(0.2, single_node.node.be_normal)
        recovery.start()
        assert client.kv.put("a", "2").revision == 3
        recovery.join()


def evict_session(client: Client, cluster: InProcessCluster) -> None:
    """Closes the client's session without its knowledge, as the cluster does when there are too many sessions."""
    current = client._connection._sessions._current
    assert current is not None
    cluster.node.propose(CommandKind.SESSION_CLOSE, b"", session=SessionRequestId(current.id, 0)).result(WAIT_TIMEOUT_S)


def test_client_reopens_evicted_session(single_node: InProcessCluster) -> None:
    with Client(single_node.endpoints) as client:
        client.kv.put("a", "1")
        evict_session(client, single_node)
        client.kv.put("a", "2")
        assert single_node.key_version(b"a") == 2


def test_close_ends_session_and_rejects_calls(single_node: InProcessCluster) -> None:
    client = Client(single_node.endpoints)
    client.kv.put("a", "1")
    before = single_node.node.state_machine.sessions_count()
    client.close()
    client.close()
    assert single_node.node.state_machine.sessions_count() == before - 1
    with pytest.raises(Closed, match="create a new client"):
        client.kv.put("a", "2")


def test_node_specific_calls_do_not_fail_over(three_nodes: InProcessCluster) -> None:
    with Client(three_nodes.endpoints) as client:
        assert client.cluster.status(three_nodes.endpoints[1]).name == "node1"  # all servers share one node
        three_nodes.stop_server(1)
        with pytest.raises(Unavailable, match=three_nodes.endpoints[1]):
            client.cluster.status(three_nodes.endpoints[1])
        with pytest.raises(Unavailable, match=three_nodes.endpoints[1]):
            client.admin.log(endpoint=three_nodes.endpoints[1])


def test_member_can_be_added_promoted_made_leader_and_removed(single_node: InProcessCluster) -> None:
    with Client(single_node.endpoints) as client:
        added = client.cluster.add(HOST, 35077, name="node7", rest=8077)
        seventh = next(member for member in added.members if member.name == "node7")
        assert (seventh.id, seventh.learner, seventh.endpoint) == (server_id(HOST, 35077), True, f"{HOST}:35077")
        client.cluster.promote(seventh.id)
        assert client.cluster.transfer(seventh.id) == seventh.id
        assert client.cluster.leader().name == "node7"
        with pytest.raises(FailedPrecondition):
            client.cluster.promote(seventh.id)
        assert [member.name for member in client.cluster.remove(seventh.id).members] == ["node1"]


def test_admin_api_serves_log_digest_snapshot_and_stop_requests(single_node: InProcessCluster) -> None:
    with Client(single_node.endpoints) as client:
        client.kv.put("a", "1")
        entries = client.admin.log(5, committed=True)
        assert [entry.index for entry in entries] == sorted(entry.index for entry in entries)
        assert "kv_put" in entries[-1].commands[0]
        digest = client.admin.digest()
        assert (len(digest.digest), digest.revision) == (32, 2)
        assert client.admin.snapshot().index == digest.index
        client.admin.stop()
        assert single_node.node.stopped.wait(WAIT_TIMEOUT_S)
