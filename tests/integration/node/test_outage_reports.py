"""Tests what real nodes report about a paused or disabled node, and about a service whose balancers were killed."""

import re
import socket
import subprocess
import sys
from contextlib import ExitStack

import httpx
import pytest

from rocinante.cli.main import run
from rocinante.client import Client
from rocinante.server.monitoring.constants import STARTUP_GRACE_MS
from tests.support.cluster import Cluster
from tests.support.polling import wait_until

pytestmark = [pytest.mark.slow, pytest.mark.exclusive]

FORGET_AFTER_S = 40
BALANCER = f"""
import sys
from rocinante.client import Client
with Client(sys.argv[1:]) as client, client.backends.track("shop", ["10.0.0.5:80"], forget_after={FORGET_AFTER_S}):
    sys.stdin.read()
"""


@pytest.fixture
def cluster(tmp_path):
    with Cluster(tmp_path, 3) as cluster:
        cluster.start()
        cluster.wait_leader()
        yield cluster


def get(cluster, number, path):
    return httpx.get(cluster.url(number) + path, trust_env=False, timeout=30)


def list_incidents(cluster, number, kind):
    return [item for item in get(cluster, number, "/v1/history/events").json()["incidents"] if item["kind"] == kind]


def test_paused_leader_blames_no_other_node(cluster):
    leader = cluster.wait_leader()
    other = leader % 3 + 1
    wait_until(lambda: all(item["uptime_ms"] > STARTUP_GRACE_MS for item in cluster.statuses().values()), poll_s=0.2)
    cluster.pause(leader)

    def has_been_silent():
        return any(peer["heard_ms"] > 13_000 for peer in cluster.status(other)["peers"])

    wait_until(has_been_silent, "the keepalive timeout of the paused node's connections", poll_s=0.2)
    cluster.resume(leader)
    cluster.wait_until(lambda: cluster.status(leader)["headline"]["level"] == "good", "a healthy cluster")
    cluster.stop(leader)  # saves its last events
    cluster.start(leader)
    assert {item["subject"] for item in list_incidents(cluster, leader, "member-silent")} == {f"node{leader}"}


def test_node_without_grpc_refuses_traffic_statistics(cluster):
    with Client(cluster.endpoints()) as client:
        client.admin.set_grpc(False, endpoint=cluster.endpoint(1))
    for path in "/v1/backends", "/v1/services":
        wait_until(lambda path=path: "gRPC is switched off" in get(cluster, 1, path).text, path, poll_s=0.1)


def test_service_whose_balancers_were_killed_stays_a_problem_until_it_is_forgotten(cluster, capsys):
    def run_cli(*arguments):
        run(["-c", ",".join(cluster.endpoints()), *arguments])
        return capsys.readouterr().out

    def wait_cli(text, *arguments):
        wait_until(lambda: text in run_cli(*arguments), lambda: run_cli(*arguments), timeout_s=90, poll_s=1)

    def is_overdue():
        ages = re.findall(r"silent for (\d+) (s|min)", run_cli("failover", "status"))
        return any(unit == "min" or int(age) > FORGET_AFTER_S + 5 for age, unit in ages)

    with ExitStack() as stack, Client(cluster.endpoints()) as client:
        tracker = stack.enter_context(client.backends.track("retired", ["10.0.0.6:80"]))
        for _ in range(2):
            command = [sys.executable, "-c", BALANCER, *cluster.endpoints()]
            stack.callback(stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE)).kill)
        wait_until(lambda: [item.balancers for item in client.backends.list()] == [1, 2], poll_s=0.2)
        tracker.close()
    warning = "Warning: all balancers of shop have stopped reporting"
    wait_cli(warning, "status")
    cluster.wait_until(lambda: all(list_incidents(cluster, node, "service-silent") for node in (1, 2, 3)), "incidents")
    for number in 1, 2, 3:
        cluster.kill(number)
    cluster.start()
    leader = cluster.wait_leader()
    wait_cli(warning, "status")
    wait_until(is_overdue, "a silence beyond the time after which a balancer is forgotten", timeout_s=60, poll_s=1)
    assert warning in run_cli("status")
    assert "retired" not in run_cli("failover", "status")
    assert [item["subject"] for item in list_incidents(cluster, leader, "service-silent") if not item["to_ms"]] == [
        "shop"
    ]

    assert "forgot shop" in run_cli("backend", "forget", socket.gethostname())
    wait_cli("Healthy", "status")
