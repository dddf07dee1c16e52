"""Tests with real pod processes and a fake Kubernetes API: cluster membership follows only the StatefulSet's replica
count.

The tests share one cluster and must run in order. The cluster starts with one node, so that every membership error is
visible: a node that leaves too late or becomes a voter too early causes a loss of quorum."""

from __future__ import annotations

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
from rocinante.kubernetes import Asking, Seat, StatefulSet
from rocinante.tools.bench.worker_pool import until
from tests.support.ports import free_ports
from tests.unit.kubernetes.fake_api import Api

WAIT_S: Final = 60.0
NAME: Final = "app"


class Pods:
    """The pod processes of one StatefulSet, each with its own address and volume."""

    def __init__(self, directory: Path, api: Api) -> None:
        self.api = api
        self.directory = directory
        self.port, self.rest = free_ports(2)
        self.config = directory / "rocinante.yaml"
        first = {"name": f"{NAME}-0", "address": self.address(0), "port": self.port, "rest": self.rest}
        timers = {"tickMs": 10, "heartbeatMs": 50, "electionMs": 500}
        storage = {"dataDir": str(directory)}
        cluster = {"name": NAME, "controllers": [first], "timers": timers, "storage": storage}
        self.config.write_text(yaml.safe_dump({"artifact": {"cluster": cluster}}))
        self.processes: dict[int, subprocess.Popen[bytes]] = {}

    @staticmethod
    def address(ordinal: int) -> str:
        return f"127.0.0.{ordinal + 1}"

    def volume(self, ordinal: int) -> Path:
        return self.directory / f"{NAME}-{NAME}-{ordinal}"

    def log(self, ordinal: int) -> str:
        return (self.directory / f"{ordinal}.log").read_text()

    def start(self, ordinal: int) -> None:
        environment = {
            **os.environ,
            **self.api.environment,
            "ROCINANTE_CONFIG": str(self.config),
            "ROCINANTE_NAME": f"{NAME}-{ordinal}",
            "ROCINANTE_ADDRESS": self.address(ordinal),
        }
        with (self.directory / f"{ordinal}.log").open("wb") as log:
            self.processes[ordinal] = subprocess.Popen(
                [sys.executable, "-m", "tests.integration.kubernetes.run_pod", str(self.api.account), "pod"],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                env=environment,
            )

    def end(self, ordinal: int) -> int:
        """Terminates a pod with SIGTERM, as Kubernetes does, and returns its exit status."""
        process = self.processes.pop(ordinal)
        process.send_signal(signal.SIGTERM)
        return process.wait(WAIT_S)

    def members(self) -> dict[str, str]:
        """Returns the role ("voter" or "learner") of each member by name, or an empty dict if the cluster has no
        leader."""
        try:
            with Client([f"{self.address(0)}:{self.port}"], timeout_s=2) as client:
                found = client.cluster.members().members
        except RocinanteError:
            return {}
        if not any(member.leader for member in found):
            return {}
        return {member.name: "learner" if member.learner else "voter" for member in found}

    def wait(self, reached: Callable[[], bool], what: str) -> None:
        def logs() -> str:
            return "\n".join([what, str(self.members()), *(f"--- {each}\n{self.log(each)}" for each in self.processes)])

        until(reached, logs, timeout_s=WAIT_S)

    def wait_members(self, *ordinals: int) -> None:
        expected = {f"{NAME}-{ordinal}": "voter" for ordinal in ordinals}
        self.wait(lambda: self.members() == expected, f"members {ordinals} to be the only voters")

    def put(self, key: str) -> None:
        """Writes a key, which succeeds only if the cluster has a quorum."""
        with Client([f"{self.address(0)}:{self.port}"], timeout_s=WAIT_S) as client:
            client.kv.put(key, "v")


@pytest.fixture(scope="module")
def pods(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Pods]:
    directory = tmp_path_factory.mktemp("pods")
    with Api(directory / "api", NAME) as api:
        running = Pods(directory, api)
        try:
            yield running
        finally:
            api.replicas = 0  # all pods stop, so none has to leave the cluster
            for ordinal in list(running.processes):
                running.end(ordinal)


def test_the_first_pod_begins_the_cluster_and_records_it(pods: Pods) -> None:
    pods.start(0)
    pods.wait_members(0)
    pods.wait(lambda: "begun" in pods.api.record, "the bootstrap marker in the ConfigMap")


def test_further_pods_add_themselves_and_become_voters(pods: Pods) -> None:
    pods.api.replicas = 3
    pods.start(1)
    pods.start(2)
    pods.wait_members(0, 1, 2)
    assert "was added to the cluster as a learner" in pods.log(2)


def test_a_pod_that_restarts_stays_a_member(pods: Pods) -> None:
    assert pods.end(2) == 0
    assert len(pods.members()) == 3
    assert "scaled down" not in pods.log(2)


def test_a_pod_that_lost_its_volume_joins_empty(pods: Pods) -> None:
    shutil.rmtree(pods.volume(2))
    pods.start(2)
    pods.wait(lambda: "can now vote: caught up" in pods.log(2), "the empty node has caught up")


def test_pods_that_are_scaled_away_leave_before_they_end(pods: Pods) -> None:
    """Two of three pods leave concurrently. If they only stopped, the cluster would lose its quorum."""
    pods.api.replicas = 1
    with ThreadPoolExecutor(2) as pool:
        assert list(pool.map(pods.end, (1, 2))) == [0, 0]
    assert "is being scaled down and is leaving the cluster" in pods.log(1)
    pods.put("needs one")
    assert pods.members() == {f"{NAME}-0": "voter"}


def test_a_pod_that_comes_back_with_its_old_volume_is_a_member_again(pods: Pods) -> None:
    pods.api.replicas = 2
    pods.start(1)
    pods.wait_members(0, 1)
    pods.put("needs both")
    assert "has been added again; restarting it" not in pods.log(1), "its log contains both its removal and its re-addition"


def test_the_leaders_pod_removes_one_that_was_killed_before_it_could_leave(pods: Pods) -> None:
    """The node keeps running and is only reported as unresponsive, because one of two nodes could not commit the
    removal alone."""
    pods.api.replicas = 1
    config, _ = load_config(pods.config)
    controller = config.controllers[0]
    stateful_set = StatefulSet(f"{NAME}-0", account=pods.api.account, environment=pods.api.environment)
    seat = Seat(controller, [controller.endpoint], stateful_set, Asking(config, controller).connect)
    gone = server_id(pods.address(1), pods.port)
    try:
        for heard_ms in (100, -1):
            assert pods.members() == {f"{NAME}-0": "voter", f"{NAME}-1": "voter"}
            peer = {"id": format_id(gone), "connected": False, "heard_ms": heard_ms}
            seat.look({"role": "leader", "peers": [peer]})
    finally:
        seat.close()
    pods.wait_members(0)
