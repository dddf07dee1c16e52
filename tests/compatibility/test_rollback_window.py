"""Tests holding an upgrade from the previous release, rolling it back, and finalizing it. The new release is this
code with a simulated cluster version."""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from rocinante.client import Client
from rocinante.errors import EXIT_DATA, EXIT_USAGE, FailedPrecondition
from rocinante.state.cluster_versions import OLDEST_SERVED_VERSION
from rocinante.version import LATEST_VERSION_FEATURES
from tests.compatibility.released import PREVIOUS_RELEASE, extract_release
from tests.compatibility.write_load import WriteLoad
from tests.integration.links.sites import wait_equal
from tests.integration.node.helpers import (
    FAST_TIMERS,
    are_connected,
    get_local_versions,
    get_metrics,
    make_leader,
    run_cli,
    send_rest,
    wait_log,
)
from tests.support.cluster import Cluster
from tests.support.datacenters import Datacenters
from tests.support.node_versions import (
    HOLD_UPGRADES,
    NEXT_CLUSTER_VERSION,
    create_next_release,
    restart_with_version,
    select_version,
)

pytestmark = pytest.mark.slow

HELD: Final = OLDEST_SERVED_VERSION.number
LATEST: Final = NEXT_CLUSTER_VERSION


@pytest.fixture
def previous() -> Path:
    return extract_release(PREVIOUS_RELEASE)


@pytest.fixture(scope="module")
def new(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return create_next_release(tmp_path_factory.mktemp("next"))


def start_held_cluster(cluster: Cluster, new: Path, previous: Path) -> None:
    """Starts a cluster in which node1 leads, node2 holds upgrades, and node3 runs the previous release."""
    for number in cluster.nodes:
        select_version(cluster, number, previous)
    cluster.start()
    cluster.wait_cluster_version(HELD)
    cluster.wait_voting()
    for number, environment in ((1, {}), (2, HOLD_UPGRADES)):
        assert cluster.stop(number) == 0
        select_version(cluster, number, new)
        cluster.nodes[number].environment |= environment
        cluster.start(number)
    make_leader(cluster, 1)


def list_versions(cluster: Cluster) -> set[tuple[object, object]]:
    """Returns the distinct pairs of cluster version and hold that the nodes report."""
    return {(status["rules"], status.get("upgrade_held")) for status in map(cluster.status, cluster.running())}


def assert_stays_held(cluster: Cluster) -> None:
    """Waits until the leader has had the opportunity to raise the cluster version, and asserts that it has not."""
    cluster.wait_until(partial(are_connected, cluster), "all nodes are connected")
    with Client(cluster.endpoints()) as client:

        def is_reported(index: int) -> bool:
            statuses = map(client.cluster.status, cluster.endpoints())
            return all(peer.applied >= index for status in statuses for peer in status.peers)

        for _ in range(2):  # the leader receives the reports of its peers, and decides when it sends its own
            client.kv.put("probe", "")
            cluster.wait_until(partial(is_reported, cluster.wait_applied()), "all nodes have sent a report")
    cluster.wait_applied()
    assert list_versions(cluster) == {(HELD, True)}


def roll_nodes(cluster: Cluster, release: Path, check_writes: Callable[[], None]) -> None:
    """Restarts each node with a release. Each then leads, so that the other release has to apply its entries."""
    for number in cluster.nodes:
        restart_with_version(cluster, number, release)
        make_leader(cluster, number)
        check_writes()


def assert_backup_restores(directory: Path, backup: Path, release: Path, keys: set[str]) -> None:
    with Cluster(directory, nodes=1, timers=FAST_TIMERS, datacenter="dc1") as cluster:
        select_version(cluster, 1, release)
        node = cluster.nodes[1]
        options = ("--config", str(cluster.config), "--name", node.name, "--data-dir", str(node.data))
        result = run_cli("snapshot", "restore", str(backup), *options, "--lineage", "back", **node.environment)
        assert result.returncode == 0, result.stderr
        cluster.start()
        cluster.wait_leader()
        assert keys <= get_local_versions(cluster, 1, "load").keys()
        with Client(cluster.endpoints()) as client:
            assert {entry.origin for entry in client.flows.list()} == {"dc1", "dc2"}


@pytest.mark.timeout(900)
def test_held_upgrade_rolls_back_and_finalizes_under_load(tmp_path: Path, previous: Path, new: Path) -> None:
    """The linked datacenter has the latest cluster version, whose formats must not enter the held one's data."""
    with Datacenters(tmp_path, nodes={"dc1": 3, "dc2": 1}, environment=HOLD_UPGRADES) as sites:
        cluster = sites["dc1"]
        for number in cluster.nodes:
            select_version(cluster, number, previous)
        select_version(sites["dc2"], 1, new)
        sites.start()
        cluster.wait_cluster_version(HELD)
        sites["dc2"].wait_cluster_version(LATEST)  # a new cluster is not held
        sites.wait_links()
        client = sites.clients("dc1")
        backup = tmp_path / "held.snap"
        with WriteLoad(cluster, 1) as local, WriteLoad(sites["dc2"], 2) as remote:

            def check_writes() -> None:
                targets = {load: load.rounds + 2 for load in (local, remote)}  # one round is in progress
                sites.wait_links()
                for load, target in targets.items():
                    load.wait_rounds(target)
                with local.round_lock, remote.round_lock:  # digests are comparable only at the same log index
                    cluster.wait_equal_digests()

            local.wait_rounds(1)
            roll_nodes(cluster, new, check_writes)
            assert_stays_held(cluster)

            # After the rollback, node1 replays the whole log, and the others start from snapshots of the new release.
            saved_keys = set(local.keys)
            cluster.wait_applied()
            client.admin.snapshot(endpoint=cluster.endpoint(2))
            saved = run_cli("snapshot", "save", str(backup), "-c", cluster.endpoint(3))
            assert saved.returncode == 0, saved.stderr
            roll_nodes(cluster, previous, check_writes)
            assert list_versions(cluster) == {(HELD, False)}

            for number in cluster.nodes:
                restart_with_version(cluster, number, new)
            assert_stays_held(cluster)
            assert client.cluster.finalize_upgrade() == LATEST
            cluster.wait_cluster_version(LATEST)
            check_writes()
        cluster.wait_equal_digests()
        assert get_local_versions(cluster, 1, "load") == dict.fromkeys(local.keys, 1)
        for name, other in (("dc1", "dc2"), ("dc2", "dc1")):
            for load in (local, remote):
                wait_equal(partial(load.find_lost_writes, sites.clients(name)), [], f"the writes in {name}")
            assert sites.links(name)[other]["mismatchesTotal"] == 0

        assert cluster.stop(1) == 0
        select_version(cluster, 1, previous)
        cluster.start(1, wait=False)
        assert cluster.wait_exit(1) == EXIT_DATA
    assert_backup_restores(tmp_path / "restored", backup, previous, saved_keys)


def test_one_follower_holds_upgrade_until_all_members_can_finalize(tmp_path: Path, previous: Path, new: Path) -> None:
    with Cluster(tmp_path, nodes=3, timers=FAST_TIMERS) as cluster, Client(cluster.endpoints()) as client:
        start_held_cluster(cluster, new, previous)
        assert "node3 runs an older release" in send_rest(cluster, 1, "POST", "/v1/admin/finalize", {}).error[1]

        restart_with_version(cluster, 3, new)
        assert_stays_held(cluster)
        refusal = send_rest(cluster, 3, "POST", "/v1/admin/time", {}).error[1]
        assert f"only from cluster version {LATEST}, and is held at version {HELD}" in refusal
        status = run_cli("status", "-c", cluster.endpoint(1)).stdout
        assert f"Upgrade held at cluster version {HELD}: roll back, or run `rocinante upgrade finalize`" in status
        assert f"Inactive until then: {LATEST_VERSION_FEATURES[0]}" in status
        assert "  Held by: node2\n" in status
        assert get_metrics(cluster, 1).items() >= {"upgrade_held": 1, "cluster_version": HELD}.items()

        assert cluster.stop(2) == 0
        cluster.wait_until(
            lambda: not all(peer.connected for peer in client.cluster.status(cluster.endpoint(1)).peers),
            "the leader has lost node2",
        )
        with pytest.raises(FailedPrecondition, match="node2 is not connected; start it, or remove it"):
            client.cluster.finalize_upgrade()
        cluster.start(2)
        assert_stays_held(cluster)

        for _ in range(2):  # through a follower; the second call has no effect
            result = run_cli("upgrade", "finalize", "--yes", "-o", "json", "-c", cluster.endpoint(3))
            assert result.returncode == 0, result.stderr
            assert json.loads(result.stdout) == {"cluster_version": LATEST}
        assert send_rest(cluster, 2, "POST", "/v1/admin/time", {}).status == 200
        cluster.wait_cluster_version(LATEST)
        assert list_versions(cluster) == {(LATEST, False)}
        assert "Upgrade held" not in run_cli("status", "-c", cluster.endpoint(1)).stdout
        assert get_metrics(cluster, 2).items() >= {"upgrade_held": 0, "cluster_version": LATEST}.items()


def test_upgrade_without_hold_waits_for_every_member(tmp_path: Path, new: Path) -> None:
    with Cluster(tmp_path, nodes=3, timers=FAST_TIMERS) as cluster:
        cluster.start()
        cluster.wait_cluster_version(HELD)
        cluster.wait_voting()
        assert cluster.stop(3) == 0
        for number in (1, 2):
            restart_with_version(cluster, number, new)
        make_leader(cluster, 1)
        assert "start those that are down" in send_rest(cluster, 1, "POST", "/v1/admin/time", {}).error[1]
        select_version(cluster, 3, new)
        cluster.start(3)
        cluster.wait_cluster_version(LATEST)


def test_removal_of_the_last_holding_member_warns(tmp_path: Path, previous: Path, new: Path) -> None:
    with Cluster(tmp_path, nodes=3, timers=FAST_TIMERS) as cluster:
        start_held_cluster(cluster, new, previous)
        for name, warns in (("node3", False), ("node2", True)):
            result = run_cli("members", "remove", name, "--yes", "-c", cluster.endpoint(1))
            assert result.returncode == 0, result.stderr
            assert (f"without {name}, no member holds the upgrade" in result.stderr) == warns


def test_node_rejects_invalid_hold(tmp_path: Path) -> None:
    with Cluster(tmp_path, nodes=1, environment=dict.fromkeys(HOLD_UPGRADES, "yse")) as cluster:
        cluster.start(wait=False)
        assert cluster.wait_exit(1) == EXIT_USAGE
        wait_log(cluster, 1, "ROCINANTE_HOLD_UPGRADES must be yes or no, not 'yse'")
