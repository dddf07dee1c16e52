"""Tests with real pod processes and a fake Kubernetes API: cluster membership follows only the StatefulSet's replica
count.

The tests share one cluster and must run in order. The cluster starts with one node, so that every membership error is
visible: a node that leaves too late or becomes a voter too early causes a loss of quorum."""

import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

import pytest
import yaml

from rocinante.client import Client
from rocinante.config import load_config
from rocinante.errors import RocinanteError
from rocinante.identity import format_id, server_id
from rocinante.kubernetes import NodeClient, PodMembership, StatefulSetClient
from rocinante.net.secret import create_secret
from rocinante.net.tls import read_authorities
from rocinante.net.tokens import attach_authorities, read_client_token
from rocinante.tools.bench.worker_pool import wait_until
from tests.support.cluster import Cluster
from tests.support.ports import free_ports
from tests.unit.kubernetes.fake_api import FakeKubernetesApi

pytestmark = pytest.mark.slow

WAIT_TIMEOUT_S: Final = 60.0
STATEFUL_SET_NAME: Final = "app"


class StatefulSetPods:
    """The pod processes of one StatefulSet, each with its own address and volume."""

    def __init__(self, directory: Path, api: FakeKubernetesApi) -> None:
        self.api = api
        self.directory = directory
        self.port, self.rest = free_ports(2)
        self.config = directory / "rocinante.yaml"
        first_node = {
            "name": f"{STATEFUL_SET_NAME}-0",
            "address": self.address(0),
            "port": self.port,
            "rest": self.rest,
        }
        timers = {"tickMs": 10, "heartbeatMs": 50, "electionMs": 500}
        storage = {"dataDir": str(directory)}
        cluster = {"name": STATEFUL_SET_NAME, "controllers": [first_node], "timers": timers, "storage": storage}
        self.config.write_text(yaml.safe_dump({"artifact": {"cluster": cluster}}))
        secret = self.config.with_suffix(".secret")
        secret.touch(0o600)
        secret.write_text(create_secret())
        self.token = attach_authorities(read_client_token(secret), read_authorities(secret))
        self.processes: dict[int, subprocess.Popen[bytes]] = {}

    @staticmethod
    def address(ordinal: int) -> str:
        return f"127.0.0.{ordinal + 1}"

    def volume(self, ordinal: int) -> Path:
        return self.directory / f"{STATEFUL_SET_NAME}-{STATEFUL_SET_NAME}-{ordinal}"

    def read_log(self, ordinal: int) -> str:
        return (self.directory / f"{ordinal}.log").read_text()

    def start(self, ordinal: int) -> None:
        environment = {
            **os.environ,
            **self.api.environment,
            "ROCINANTE_CONFIG": str(self.config),
            "ROCINANTE_NAME": f"{STATEFUL_SET_NAME}-{ordinal}",
            "ROCINANTE_ADDRESS": self.address(ordinal),
        }
        with (self.directory / f"{ordinal}.log").open("wb") as log:
            self.processes[ordinal] = subprocess.Popen(
                [sys.executable, "-m", "tests.integration.kubernetes.run_pod", str(self.api.account_dir), "pod"],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                env=environment,
            )

    def end(self, ordinal: int) -> int:
        """Terminates a pod with SIGTERM, as Kubernetes does, and returns its exit status."""
        process = self.processes.pop(ordinal)
        process.send_signal(signal.SIGTERM)
        return process.wait(WAIT_TIMEOUT_S)

    def member_roles(self) -> dict[str, str]:
        """Returns the role ("voter" or "learner") of each member by name, or an empty dict if the cluster has no
        leader."""
        try:
            with Client([f"{self.address(0)}:{self.port}"], timeout_s=2, token=self.token) as client:
                members = client.cluster.members().members
        except RocinanteError:
            return {}
        if not any(member.leader for member in members):
            return {}
        return {member.name: "learner" if member.learner else "voter" for member in members}

    def wait(self, condition: Callable[[], bool], description: str) -> None:
        def format_logs() -> str:
            return "\n".join(
                [
                    description,
                    str(self.member_roles()),
                    *(f"--- {ordinal}\n{self.read_log(ordinal)}" for ordinal in self.processes),
                ]
            )

        wait_until(condition, format_logs, timeout_s=WAIT_TIMEOUT_S)

    def wait_members(self, *ordinals: int) -> None:
        expected = {f"{STATEFUL_SET_NAME}-{ordinal}": "voter" for ordinal in ordinals}
        self.wait(lambda: self.member_roles() == expected, f"members {ordinals} to be the only voters")

    def put(self, key: str) -> None:
        """Writes a key, which succeeds only if the cluster has a quorum."""
        with Client([f"{self.address(0)}:{self.port}"], timeout_s=WAIT_TIMEOUT_S, token=self.token) as client:
            client.kv.put(key, "v")


@pytest.fixture(scope="module")
def pods(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StatefulSetPods]:
    directory = tmp_path_factory.mktemp("pods")
    with FakeKubernetesApi(directory / "api", STATEFUL_SET_NAME) as api:
        stateful_set_pods = StatefulSetPods(directory, api)
        try:
            yield stateful_set_pods
        finally:
            api.replicas = 0  # all pods stop, so none has to leave the cluster
            for ordinal in list(stateful_set_pods.processes):
                stateful_set_pods.end(ordinal)


def test_first_pod_bootstraps_cluster_and_records_marker(pods: StatefulSetPods) -> None:
    pods.start(0)
    pods.wait_members(0)
    pods.wait(lambda: "begun" in pods.api.config_map_data, "the bootstrap marker in the ConfigMap")


def test_additional_pods_join_and_become_voters(pods: StatefulSetPods) -> None:
    pods.api.replicas = 3
    pods.start(1)
    pods.start(2)
    pods.wait_members(0, 1, 2)
    assert "was added to the cluster as a learner" in pods.read_log(2)


def test_restarting_pod_remains_member(pods: StatefulSetPods) -> None:
    assert pods.end(2) == 0
    assert len(pods.member_roles()) == 3
    assert "scaled down" not in pods.read_log(2)


def test_pod_with_lost_volume_rejoins_empty(pods: StatefulSetPods) -> None:
    shutil.rmtree(pods.volume(2))
    pods.start(2)
    pods.wait(lambda: "can now vote: caught up" in pods.read_log(2), "the empty node has caught up")


def test_scaled_down_pods_leave_before_exit(pods: StatefulSetPods) -> None:
    """Two of three pods leave concurrently. If they only stopped, the cluster would lose its quorum."""
    pods.api.replicas = 1
    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(pods.end, (1, 2))) == [0, 0]
    assert "is being scaled down and is leaving the cluster" in pods.read_log(1)
    pods.put("needs one")
    assert pods.member_roles() == {f"{STATEFUL_SET_NAME}-0": "voter"}


def test_removed_pod_rejoins_with_old_volume(pods: StatefulSetPods) -> None:
    pods.api.replicas = 2
    pods.start(1)
    pods.wait_members(0, 1)
    pods.put("needs both")
    assert "has been added again; restarting it" not in pods.read_log(1), (
        "its log contains both its removal and its re-addition"
    )


def test_pod_of_a_cluster_that_is_being_secured_reaches_nodes_without_tls(
    pods: StatefulSetPods, tmp_path: Path
) -> None:
    config_file = Path(shutil.copy(pods.config, tmp_path / "pod.yaml"))
    secret = config_file.with_suffix(".secret")
    secret.touch(0o600)
    secret.write_text(create_secret(allows_anonymous=True))
    config, _ = load_config(config_file)
    with Cluster(tmp_path, 1) as cluster:
        cluster.start()
        with NodeClient(config, config.controllers[0]).connect(cluster.endpoints()) as client:
            assert len(client.cluster.members().members) == 1


def test_leader_pod_removes_killed_scaled_down_pod(pods: StatefulSetPods) -> None:
    """The node keeps running and is only reported as unresponsive, because one of two nodes could not commit the
    removal alone."""
    pods.api.replicas = 1
    config, _ = load_config(pods.config)
    node_config = config.controllers[0]
    stateful_set = StatefulSetClient(
        f"{STATEFUL_SET_NAME}-0", account_dir=pods.api.account_dir, environment=pods.api.environment
    )
    membership = PodMembership(
        node_config, [node_config.endpoint], stateful_set, NodeClient(config, node_config).connect
    )
    removed_id = server_id(pods.address(1), pods.port)
    try:
        for heard_ms in (100, -1):
            assert pods.member_roles() == {f"{STATEFUL_SET_NAME}-0": "voter", f"{STATEFUL_SET_NAME}-1": "voter"}
            peer = {"id": format_id(removed_id), "connected": False, "heard_ms": heard_ms}
            membership.reconcile({"role": "leader", "peers": [peer]})
    finally:
        membership.close()
    pods.wait_members(0)
