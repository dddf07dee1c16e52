"""Tests that nodes without data start no second history, and that two histories are never taken for one."""

from functools import partial

import pytest

from rocinante.client import Client
from rocinante.errors import FailedPrecondition
from tests.integration.node.helpers import FAST_TIMERS, reload_config, run_cli, send_rest, wait_log
from tests.integration.node.membership import change_membership, get_members, get_node_id
from tests.support.cluster import ADDRESS, Cluster

pytestmark = pytest.mark.slow

DIVERGED = "the two nodes have the data of different clusters"


def wait_status(cluster, number, text):
    """Waits until `status --check` fails at a node with a message that contains the text."""

    def is_reported():
        result = run_cli("status", "--check", "-c", cluster.endpoint(number))
        return result.returncode != 0 and text in " ".join((result.stdout + result.stderr).split())

    cluster.wait_until(is_reported, f"the status of node{number} says {text!r}")


def add_member(client, node):
    client.cluster.add(ADDRESS, node.grpc, name=node.name, rest=node.rest)


def unmount(cluster, *numbers):
    for number in numbers:
        data = cluster.nodes[number].data
        data.rename(data.with_suffix(".disk"))


def mount(cluster, number):
    cluster.kill(number)
    cluster.wipe(number)
    data = cluster.nodes[number].data
    data.with_suffix(".disk").rename(data)
    cluster.start(number)


@pytest.fixture
def stopped(tmp_path):
    """A cluster that had the key `old` on all nodes when the power failed."""
    with Cluster(tmp_path, timers=FAST_TIMERS) as cluster:
        cluster.start()
        cluster.put(1, "old", "v")
        cluster.wait_applied()
        for number in cluster.nodes:
            cluster.kill(number)
        yield cluster


def test_first_start_waits_for_all_nodes_and_names_the_missing_one(tmp_path):
    with Cluster(tmp_path, timers=FAST_TIMERS) as cluster:
        cluster.start(1)
        cluster.start(2)
        wait_status(cluster, 1, "needs all its nodes for the first start; waiting for node3")
        wait_log(cluster, 2, "waiting for node3")
        cluster.start(3)
        cluster.put(3, "first", "v")


def test_first_start_follows_a_shortened_list(tmp_path):
    with Cluster(tmp_path, timers=FAST_TIMERS) as cluster:
        cluster.start(1, 2)
        for number in (1, 2):
            cluster.kill(number)
        del cluster.nodes[3]
        cluster.write_config(cluster.config)
        cluster.start()
        cluster.put(1, "first", "v")
        assert get_members(cluster, 2) == {"node1": "voter", "node2": "voter"}


def test_learner_votes_only_once_every_voter_lists_it(tmp_path):
    def is_refused():
        result = run_cli("members", "promote", "node2", "-c", cluster.endpoint(1))
        assert result.returncode != 0
        return "the `controllers` of node1, and reload" in " ".join(result.stderr.split())

    with Cluster(tmp_path, nodes=1, timers=FAST_TIMERS) as cluster:
        cluster.start()
        cluster.put(1, "old", "v")
        outdated = cluster.config.read_text()
        node = cluster.add()
        with Client(cluster.endpoint(1)) as client, pytest.raises(FailedPrecondition, match="`controllers` of node1"):
            client.cluster.add(ADDRESS, node.grpc, name=node.name, rest=node.rest, voter=True)
        node.config, node.arguments = tmp_path / "grown.yaml", ["--join"]
        cluster.write_config(node.config)
        change_membership(cluster, partial(add_member, node=node), {"node1": "voter", "node2": "learner"}, [1])
        cluster.start(2)
        cluster.wait_until(is_refused, "the promotion is refused")

        cluster.list_all_nodes()
        voters = {"node1": "voter", "node2": "voter"}
        change_membership(cluster, lambda client: client.cluster.promote(get_node_id(cluster, 2)), voters, [1, 2])
        assert "require a restart" not in cluster.nodes[1].log.read_text()

        cluster.config.write_text(outdated)
        reload_config(cluster, 1, "configuration reloaded")
        wait_status(cluster, 2, "the `controllers` in the YAML of node1 lack the voter node2")


def test_status_fails_if_its_addresses_have_different_histories(tmp_path):
    with Cluster(tmp_path / "a", nodes=1) as first, Cluster(tmp_path / "b", nodes=1) as second:
        for cluster in first, second:
            cluster.start()
            cluster.put(1, "key", "v")
        result = run_cli("status", "-c", f"{first.endpoint(1)},{second.endpoint(1)}")
        assert result.returncode == 1
        assert "2 separate clusters" in " ".join(result.stderr.split())
        assert run_cli("status", "-c", f"{first.endpoint(1)},localhost:{first.nodes[1].grpc}").returncode == 0


def test_empty_majority_serves_nothing_until_a_disk_returns(stopped):
    unmount(stopped, 1, 2)
    stopped.start(1, 2)
    wait_status(stopped, 1, "waiting for node3")
    stopped.start(3)
    wait_status(stopped, 1, "the cluster has data, but no leader")
    assert stopped.leader() is None
    mount(stopped, 2)
    assert stopped.get(1, "old") == "v"


@pytest.mark.parametrize("has_unnamed_history", [False, True])
def test_disk_of_an_earlier_cluster_is_rejected_and_kept(stopped, has_unnamed_history):
    if has_unnamed_history:
        for node in stopped.nodes.values():
            (node.data / "HISTORY").unlink()
    unmount(stopped, 1, 2, 3)
    stopped.start()
    stopped.put(1, "new", "v")
    mount(stopped, 3)
    wait_status(stopped, 1, DIVERGED)
    wait_status(stopped, 3, DIVERGED)
    assert send_rest(stopped, 3, "GET", "/v1/kv/old").status == 503
    mount(stopped, 2)
    assert stopped.get(3, "old") == "v"
    assert stopped.get(3, "new") is None


def test_nodes_added_only_to_the_file_wait_until_they_are_members(tmp_path):
    with Cluster(tmp_path, nodes=1, timers=FAST_TIMERS) as cluster:
        cluster.start()
        cluster.put(1, "old", "v")
        cluster.stop(1)
        second = cluster.add()
        cluster.add()
        cluster.write_config(cluster.config)
        cluster.start(2, 3)
        cluster.start(1)
        wait_status(cluster, 2, "is not a member of this cluster")
        change_membership(cluster, partial(add_member, node=second), {"node1": "voter", "node2": "learner"}, [1])
        assert cluster.get(2, "old") == "v"


def test_restores_of_different_files_form_no_cluster(tmp_path):
    with Cluster(tmp_path, timers=FAST_TIMERS) as cluster:
        cluster.start()
        for name in ("older", "newer"):
            cluster.put(1, name, "v")
            assert run_cli("snapshot", "save", str(tmp_path / name), "-c", cluster.endpoint(1)).returncode == 0

        def restore(number, name):
            node = cluster.nodes[number]
            cluster.kill(number)
            cluster.wipe(number)
            place = ("--config", str(cluster.config), "--name", node.name, "--data-dir", str(node.data))
            assert run_cli("snapshot", "restore", str(tmp_path / name), *place, "--lineage", "again").returncode == 0

        for number, name in enumerate(("older", "older", "newer"), 1):
            restore(number, name)
        cluster.start()
        wait_status(cluster, 1, DIVERGED)
        assert cluster.leader() is None
        restore(3, "older")
        cluster.start(3)
        assert cluster.get(3, "older") == "v"
