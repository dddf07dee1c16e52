"""Tests that the services of one client share their watches and threads, and still behave as if each were alone."""

import random
import threading
from contextlib import ExitStack, closing

import pytest

from rocinante.backends.records import BalancerIdentity
from rocinante.client import Client, constants
from rocinante.client.affinity.agent_affinity import AgentAffinity
from rocinante.client.backends.follower import StatusFollower
from rocinante.client.backends.publisher import StatusPublisher
from rocinante.client.flow_messages import FlowSelection
from rocinante.client.mirror.service_mirror import ServiceMirror
from rocinante.client.mirror.shared_watch import WatchMember
from rocinante.flows import FlowRecord, service_address, session_flow
from tests.support.cluster import Cluster
from tests.support.polling import TIMEOUT_S, wait_until
from tests.support.seeds import SEED

pytestmark = pytest.mark.slow
BACKEND = "192.0.2.21:8000"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("cluster"), 3) as cluster:
        cluster.start()
        cluster.wait_leader()
        yield cluster


@pytest.fixture
def client(cluster, monkeypatch):
    monkeypatch.setattr(constants, "SHARED_WATCH_REJOIN_S", 0)
    with Client(cluster.endpoints(), timeout_s=TIMEOUT_S) as client:
        yield client


class RecordingMirror(ServiceMirror):
    def __init__(self, client, name):
        self.name = name
        self.changes = []
        selection = FlowSelection(address=service_address(name))
        address = session_flow(name, "key").destination
        super().__init__(client._connection, selection, address, bytes_max=1 << 30, on_change=self._record)

    def _record(self, change):
        self.changes += [("put", entry.record.key) for entry in change.flows] + [("delete", key) for key in change.keys]


def list_watches(mirrors):
    streams = (mirror._stream for mirror in mirrors)
    return {stream.watch if isinstance(stream, WatchMember) else object() for stream in streams}


def wait_until_shared(mirrors):
    wait_until(lambda: len(list_watches(mirrors)) == 1, "the mirrors share one watch")


def open_affinity(client, name, **options):
    settings = {"ttl": "1h", "timeout_s": TIMEOUT_S, "program": "test", "get_problem": str} | options
    return AgentAffinity(client, name=name, address=service_address(name), **settings)


def test_each_mirror_gets_its_changes_once_while_others_come_and_go_and_the_node_dies(cluster, client):
    mirrors = [RecordingMirror(client, f"site{number}") for number in range(5)]
    wait_until_shared(mirrors)
    rng = random.Random(SEED)
    expected = {mirror: [] for mirror in mirrors}
    for step in range(120):
        records = {
            item: FlowRecord(session_flow(item.name, str(step)), backend=BACKEND) for item in rng.sample(mirrors, 2)
        }
        client.flows.put(list(records.values()), ttl="1h")
        for mirror, record in records.items():
            expected[mirror].append(("put", record.key))
        written = client.flows.delete([record.original])
        expected[mirror].append(("delete", record.key))
        if step % 30 == 10:
            rng.choice(mirrors)._stream.move_to_preferred_node()
        if step % 30 == 29:
            wait_until_shared(mirrors)
        if step == 59:
            cluster.kill(killed := 1 + cluster.endpoints().index(mirrors[0]._stream.endpoint))
    cluster.start(killed)
    for mirror in mirrors:
        mirror.wait(written)
        assert sorted(mirror.changes) == sorted(expected[mirror])
        assert len(mirror) == client.flows.count(FlowSelection(address=service_address(mirror.name))).flows


def test_flooded_service_gets_a_watch_of_its_own(client):
    flooded, *others = (RecordingMirror(client, f"flood{number}") for number in range(3))
    wait_until_shared([flooded, *others])
    records = [FlowRecord(session_flow(flooded.name, str(number)), backend=BACKEND) for number in range(2000)]
    flooded.wait(client.flows.put(records, ttl="1h"))
    assert len(flooded) == 2000
    assert len(list_watches([flooded, *others])) == 2
    assert [mirror.changes for mirror in others] == [[], []]


@pytest.mark.parametrize("has_mirror", [True, False])
def test_idle_services_have_few_threads_and_still_claim_renew_and_release(client, has_mirror):
    before = set(threading.enumerate())
    names = [f"idle{has_mirror}{number}" for number in range(20)]
    with ExitStack() as stack:
        affinities = [stack.enter_context(open_affinity(client, name, mirror=has_mirror, ttl="12s")) for name in names]
        for name, affinity in zip(names, affinities, strict=True):
            assert affinity.wait()
            stack.enter_context(closing(StatusFollower(client._connection, name, 1, list))).start()
            stack.callback(StatusPublisher(client._connection, name, "agent", BalancerIdentity(1)).close, 0)
        wait_until(lambda: len(set(threading.enumerate()) - before) <= 12, lambda: str(threading.enumerate()))
        flow = session_flow(name, "ann")
        assert str(affinity.get_or_assign(flow, lambda: BACKEND)) == BACKEND
        deadline_ms = client.flows.get(flow).record.deadline_ms
        wait_until(lambda: affinity.get(flow) and client.flows.get(flow).record.deadline_ms > deadline_ms, poll_s=0.2)
        wait_until_shared([item._mirror_and_workers[0] for item in affinities])
        client.flows.delete([flow])
        wait_until(lambda: affinity.get(flow) is None)
        assert affinity.stats.fallbacks == 0


def test_all_services_notice_an_outage_and_write_back_after_a_wipe(tmp_path):
    with Cluster(tmp_path, 1) as cluster, Client(cluster.endpoints(), timeout_s=TIMEOUT_S) as client:
        cluster.start()
        affinities = {session_flow(name, "ann"): open_affinity(client, name) for name in ("shop", "blog")}
        for flow, affinity in affinities.items():
            assert affinity.wait()
            affinity.get_or_assign(flow, lambda: BACKEND)
        wait_until_shared([item._mirror_and_workers[0] for item in affinities.values()])
        cluster.kill(1)
        wait_until(lambda: all(item.problem for item in affinities.values()))
        cluster.wipe(1)
        cluster.start()
        wait_until(lambda: all(client.flows.get(flow) for flow in affinities))
        wait_until(lambda: not any(item.problem for item in affinities.values()))
