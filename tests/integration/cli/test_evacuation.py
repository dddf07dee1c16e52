"""Tests evacuations through each interface, with a real node and real balancers whose traffic is simulated."""

import asyncio
import json
import socket
import threading
import time
from contextlib import ExitStack
from types import SimpleNamespace

import httpx
import pytest

from rocinante.agents.balancer.runner import BalancerOptions, BalancerRunner
from rocinante.backends.records import CONNTRACK_AGENT
from rocinante.client import Client, MoveOutcome, RestClient
from rocinante.errors import EXIT_CONDITION, EXIT_FAILED, InvalidArgument
from rocinante.flows import Backend
from rocinante.flows.session import SESSION_ZONE, StatusKind
from rocinante.formats.agents import AgentView
from tests.support.cluster import Cluster
from tests.support.gateway_plans import FakeHost
from tests.support.polling import wait_until
from tests.support.ports import refused_endpoint
from tests.unit.agents.balancer.fake_plane import FakePlane
from tests.unit.backends.evacuation.packets import REJECTED, TCP, WORKS, Meter

pytestmark = pytest.mark.slow


class Pair(ExitStack):
    """lb1 carries all connections unless it is evacuated."""

    def __init__(self, directory, cluster, monkeypatch):
        super().__init__()
        self.directory, self.cluster, self._monkeypatch = directory, cluster, monkeypatch
        self.client = self.enter_context(Client(cluster.endpoints()))
        backend = self.enter_context(socket.create_server(("127.0.0.1", 0), backlog=socket.SOMAXCONN))
        service = {"protocol": "tcp", "listen": "192.0.2.1:80", "backends": [f"127.0.0.1:{backend.getsockname()[1]}"]}
        (directory / "services.yaml").write_text(json.dumps({"services": {"web": service}}))
        self.backend = Backend(socket.inet_aton("127.0.0.1"), backend.getsockname()[1])
        self.planes = []
        self._hostnames = {}
        self.runners = {}
        self.connections = 200
        self.second_works = True
        self.callback(lambda: [self.stop(name) for name in list(self.runners)])

    def start(self, name, endpoints=None):
        packets = Meter()

        def read():
            events = WORKS if self.second_works or name == "lb1" else REJECTED
            for connection in range(self.connections if self.is_evacuated == (name == "lb2") else 0):
                packets.record(connection, TCP, events, time.monotonic())
            return dict.fromkeys(("web", "shop"), packets.read(time.monotonic()))

        def start(*_):
            nonlocal packets
            packets = Meter()

        def get_hostname():
            """A runner's thread keeps the name with which it has started."""
            thread = threading.current_thread()
            return name if thread is threading.main_thread() else self._hostnames.setdefault(thread, name)

        self._monkeypatch.setattr(socket, "gethostname", get_hostname)
        (self.directory / name).mkdir(exist_ok=True)
        meter = SimpleNamespace(start=start, stop=lambda: None, hold=lambda _: None, read=read)
        options = BalancerOptions(
            self.directory / "services.yaml", CONNTRACK_AGENT, name, self.directory / name, 0.1, meter=meter
        )
        self.planes.append(FakePlane())
        runner = self.runners[name] = BalancerRunner(
            self.planes[-1], FakeHost(), options, lambda: Client(endpoints or self.cluster.endpoints()), print
        )
        runner.start()
        wait_until(lambda: runner.is_started, f"{name} has started")

    def count_report_parts(self):
        entries = self.client.flows.list(zone=SESSION_ZONE)
        return sum(entry.record.original.source_port == StatusKind.REPORT for entry in entries)

    def rename_service(self):
        path = self.directory / "services.yaml"
        path.write_text(path.read_text().replace('"web"', '"shop"'))

    def stop(self, name):
        asyncio.run(self.runners.pop(name).stop())

    @property
    def is_evacuated(self):
        return self.runners["lb1"].metrics.evacuated


@pytest.fixture
def pair(tmp_path, cli, monkeypatch):
    with Cluster(tmp_path / "cluster", nodes=1) as cluster:
        cluster.start()
        cluster.wait_leader()
        monkeypatch.setenv("ROCINANTE_CLUSTER", cluster.endpoint(1))
        with Pair(tmp_path, cluster, monkeypatch) as pair:
            pair.start("lb1")
            pair.start("lb2")
            wait_until(lambda: len(pair.client.backends.check_failover().services[0].balancers) == 2, "both report")
            yield pair


def test_commands_undo_verify_and_keep_an_evacuation(pair, cli):
    assert cli("failover", "evacuate", "lb3").status == EXIT_FAILED
    pair.second_works = False
    undone = cli("failover", "evacuate", "lb1")
    assert undone.status == EXIT_CONDITION
    assert "in web, 0 of 200 connections continue (200 reset)" in undone.err
    assert "has broken 200 connections" in cli("failover", "status").text
    assert not pair.is_evacuated

    pair.second_works = True
    moved = cli("failover", "evacuate", "lb1", "--reason", "new kernel")
    assert moved.status == 0
    assert moved.text.endswith("200 of 200 connections continue\nlb1 carries nothing, and can be stopped\n")
    assert "ago: new kernel" in cli("failover", "status").text

    pair.client.cluster.report_agent(AgentView("conntrack", "lb1", ready=False, problem="in repair", instance=1))
    pair.client.cluster.report_agent(AgentView("conntrack", "lb2", ready=False, problem="is broken", instance=2))
    wait_until(lambda: "is broken" in (text := cli("status").text) and "in repair" not in text, "only lb2 has an alert")
    wait_until(lambda: "evacuate lb1: moved to lb2" in cli("events").text, "the result is an event")

    wait_until(lambda: pair.count_report_parts() == 2, "the parts of the measurements are deleted")

    pair.stop("lb1")
    with refused_endpoint() as endpoint:
        pair.start("lb1", [endpoint])
        assert pair.is_evacuated
        pair.stop("lb1")
    pair.start("lb1")
    assert json.loads(cli("-o", "json", "failover", "return", "lb1").text)["outcome"] == "moved"
    assert not pair.is_evacuated


def test_evacuation_outlasts_the_renaming_of_its_service_and_covers_a_new_host(pair, cli):
    assert cli("failover", "evacuate", "lb1").status == 0
    for plane in pair.planes:
        plane.flows[pair.backend] = 1
    pair.rename_service()
    wait_until(lambda: "lb1 was evacuated" in cli("failover", "status", "--service=shop").text, "it has the state")
    assert pair.is_evacuated
    wait_until(
        lambda: [item.name for item in pair.client.backends.check_failover().services] == ["shop"],
        "the old name has no balancer",
    )

    pair.stop("lb1")
    (pair.directory / "lb1/evacuated.json").unlink()
    pair.start("lb1")
    wait_until(lambda: pair.is_evacuated, "a host without the saved state is evacuated")
    assert cli("failover", "return", "lb1", "--force").status == 0
    assert not pair.is_evacuated


def test_rest_runs_a_repeated_request_once(pair):
    url = pair.cluster.url(1)
    request = {"action": "evacuate", "place": "lb1", "id": "a1"}
    first, second = (httpx.post(f"{url}/v1/failover/moves", json=request) for _ in range(2))
    assert (first.status_code, second.status_code) == (200, 200)
    assert httpx.post(f"{url}/v1/failover/moves", json=request | {"place": "lb2"}).status_code == 400
    wait_until(lambda: httpx.get(f"{url}/v1/failover/status").json()["moves"][0]["has_succeeded"], "the move ends")
    with RestClient(url) as client:
        assert len(client.backends.check_failover().moves) == 1
        assert client.backends.move_traffic("return", "lb1").outcome is MoveOutcome.MOVED
        for action, place, reason in ("jump", "lb1", ""), ("drill", " ", ""), ("evacuate", "lb1", "🔌" * 200):
            with pytest.raises(InvalidArgument):
                client.backends.move_traffic(action, place, reason=reason)
