"""Tests holding an upgrade from the previous release, rolling it back, and finalizing it. The new release is this
code with a simulated cluster version."""

import json
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

import pytest

from rocinante.client import Client
from rocinante.errors import EXIT_DATA, FailedPrecondition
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
)
from tests.support.cluster import Cluster
from tests.support.datacenters import Datacenters
from tests.support.node_versions import (
    NEXT_CLUSTER_VERSION,
    add_cluster_version,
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


@pytest.fixture(scope="module")
def after_new(tmp_path_factory: pytest.TempPathFactory) -> Path:
    source_dir = create_next_release(tmp_path_factory.mktemp("after-next"))
    add_cluster_version(source_dir / "rocinante")
    return source_dir


def start_and_upgrade(cluster: Cluster, old: Path | None, new: Path, *upgraded: int) -> None:
    """Starts a cluster with the old release, upgrades some of its nodes, and makes node1 the leader."""
    for number in cluster.nodes:
        select_version(cluster, number, old)
    cluster.start()
    cluster.wait_cluster_version(HELD)
    cluster.wait_voting()
    for number in upgraded:
        restart_with_version(cluster, number, new)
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


def restore_single_node(cluster: Cluster, backup: Path, release: Path) -> None:
    """Restores a backup with a release, and starts the node."""
    select_version(cluster, 1, release)
    node = cluster.nodes[1]
    options = ("--config", str(cluster.config), "--name", node.name, "--data-dir", str(node.data), "--force")
    result = run_cli("snapshot", "restore", str(backup), *options, "--lineage", "back", **node.environment)
    assert result.returncode == 0, result.stderr
    cluster.start()


def assert_backup_restores(directory: Path, backup: Path, release: Path, keys: set[str]) -> None:
    with Cluster(directory, nodes=1, timers=FAST_TIMERS, datacenter="dc1") as cluster:
        restore_single_node(cluster, backup, release)
        cluster.wait_leader()
        assert keys <= get_local_versions(cluster, 1, "load").keys()
        with Client(cluster.endpoints()) as client:
            assert {entry.origin for entry in client.flows.list()} == {"dc1", "dc2"}


@pytest.mark.timeout(900)
def test_held_upgrade_rolls_back_and_finalizes_under_load(tmp_path: Path, previous: Path, new: Path) -> None:
    """The linked datacenter has the latest cluster version, whose formats must not enter the held one's data."""
    with Datacenters(tmp_path, nodes={"dc1": 3, "dc2": 1}) as sites:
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


def test_upgrade_is_held_until_all_members_can_finalize(tmp_path: Path, previous: Path, new: Path) -> None:
    with Cluster(tmp_path, nodes=3, timers=FAST_TIMERS) as cluster, Client(cluster.endpoints()) as client:
        start_and_upgrade(cluster, previous, new, 1, 2)
        cluster.wait_until(
            lambda: all(peer.connected for peer in client.cluster.status(cluster.endpoint(1)).peers),
            "the leader has reconnected to the restarted node2",
        )
        assert "node3 runs an older release" in send_rest(cluster, 1, "POST", "/v1/admin/finalize", {}).error[1]

        restart_with_version(cluster, 3, new)
        assert_stays_held(cluster)
        refusal = send_rest(cluster, 3, "POST", "/v1/admin/time", {}).error[1]
        assert f"only from cluster version {LATEST}, and is held at version {HELD}" in refusal
        cluster.wait_until(
            lambda: run_cli("status", "--check", "-c", cluster.endpoint(1)).returncode == 0,
            "the held cluster is healthy",
        )
        status = run_cli("status", "-c", cluster.endpoint(1)).stdout
        assert f"Upgrade held at cluster version {HELD}: roll back, or run `rocinante upgrade finalize`" in status
        assert f"Inactive until then: {LATEST_VERSION_FEATURES[0]}" in status
        assert client.cluster.status().upgrade_pending
        assert cluster.status(1)["upgrade_pending"]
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


@pytest.mark.parametrize("nodes", [1, 3])
def test_next_upgrade_finalizes_the_previous_one_and_is_held(
    tmp_path: Path, previous: Path, new: Path, after_new: Path, nodes: int
) -> None:
    """A single node decides as the newer release. Of three, the leader still runs the older one."""
    with Cluster(tmp_path, nodes=nodes, timers=FAST_TIMERS) as cluster:
        start_and_upgrade(cluster, previous, new, *cluster.nodes)
        cluster.put(1, "key", "value")
        assert list_versions(cluster) == {(HELD, True)}

        restart_with_version(cluster, nodes, after_new)
        assert cluster.get(nodes, "key") == "value"
        assert cluster.status(nodes).items() >= {"rules": LATEST, "upgrade_held": True}.items()

        restart_with_version(cluster, nodes, new)
        assert cluster.get(nodes, "key") == "value"
        cluster.wait_equal_digests()
        assert list_versions(cluster) == {(LATEST, False)}


def test_restored_cluster_has_all_features(tmp_path: Path, previous: Path, new: Path) -> None:
    backup = tmp_path / "old.snap"
    with Cluster(tmp_path / "cluster", nodes=1, timers=FAST_TIMERS) as cluster:
        select_version(cluster, 1, previous)
        cluster.start()
        cluster.put(1, "key", "value")
        assert run_cli("snapshot", "save", str(backup), "-c", cluster.endpoint(1)).returncode == 0
        assert cluster.stop(1) == 0
        restore_single_node(cluster, backup, new)
        assert send_rest(cluster, 1, "POST", "/v1/admin/time", {}).status == 200
        assert cluster.get(1, "key") == "value"
