"""Tests the procedure that SECURITY.md gives for a libnghttp2 advisory, and the cluster on h2 that results from it."""

import itertools
import json
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest

from rocinante.client import Client
from tests.integration.agents.affinity.harness import Site
from tests.integration.links.sites import flow_versions, wait_flows
from tests.integration.node.helpers import run_cli
from tests.support.cluster import Cluster
from tests.support.datacenters import Datacenters
from tests.support.link_data import make_flow
from tests.support.polling import wait_until
from tests.support.transports import TRANSPORTS, has_loaded_ngh2, is_served_by_grpcio

pytestmark = pytest.mark.slow

WRITER_COUNT = 4
WRITES_PER_STEP = 20
BACKEND = "127.0.0.1:9"


class Load:
    """Writers of numbered keys and flows. Every write must succeed."""

    def __init__(self, client: Client) -> None:
        self.acknowledged: list[int] = []
        self._client = client
        self._numbers = itertools.count(1)
        self._is_stopped = threading.Event()

    @contextmanager
    def running(self) -> Iterator[Callable[[], None]]:
        """Yields a function that waits for further writes."""

        def wait_for_writes() -> None:
            target = len(self.acknowledged) + WRITES_PER_STEP
            wait_until(lambda: len(self.acknowledged) >= target or any(writer.done() for writer in writers))

        with ThreadPoolExecutor(WRITER_COUNT) as pool:
            writers = [pool.submit(self._write) for _ in range(WRITER_COUNT)]
            try:
                yield wait_for_writes
            finally:
                self._is_stopped.set()
                for writer in writers:
                    writer.result()

    def _write(self) -> None:
        while not self._is_stopped.wait(0.02):
            number = next(self._numbers)
            self._client.kv.put(f"load/{number}", str(number))
            self._client.flows.put(make_flow(number))
            self.acknowledged.append(number)


def switch_node(cluster: Cluster, number: int, transport: str) -> None:
    cluster.nodes[number].environment = TRANSPORTS[transport].environment
    cluster.options |= TRANSPORTS[transport].options
    cluster.write_config(cluster.config)
    cluster.restart(number)
    cluster.wait_leader()
    cluster.wait_applied()
    assert is_served_by_grpcio(cluster.nodes[number]) == (transport == "grpcio")


def check_agent_and_command(directory: Path, cluster: Cluster) -> None:
    """Fails unless an agent stores a session without ngh2, and the command reports h2."""
    with Site(directory) as site:
        agent = site.start_agent(cluster.endpoints(), {"web": {"cookie": "sid", "backends": [BACKEND], "check": False}})
        assert agent.call("learn", "user", BACKEND).status == 200
        agent.wait_status(ready=True, waiting=0)
        assert not has_loaded_ngh2(agent.process.pid)
    version = json.loads(run_cli("version", "--transport", "-o", "json").stdout)
    assert version["http2_library"] == "h2"
    assert version["libraries"].keys() == {"h2"}


def test_rolling_switch_away_from_ngh2_loses_no_write(
    tmp_path_factory: pytest.TempPathFactory, monkeypatch: pytest.MonkeyPatch
) -> None:
    with Datacenters(tmp_path_factory.mktemp("sites"), nodes={"dc1": 3, "dc2": 1}) as sites:
        sites.start()
        sites.wait_links()
        cluster = sites["dc1"]
        cluster.wait_voting()
        nodes = [(sites[name], number) for name in sites for number in sites[name].nodes]
        assert all(has_loaded_ngh2(owner.pid(number)) for owner, number in nodes)
        with Client(cluster.endpoints(), timeout_s=60) as client:
            mirror, load = client.kv.mirror("load/"), Load(client)
            with load.running() as wait_for_writes:
                for owner, number in nodes:
                    wait_for_writes()
                    switch_node(owner, number, "h2")
                # The cluster on h2 survives a crash of its leader, and a further switch to grpcio.
                cluster.kill(leader := cluster.wait_leader())
                wait_for_writes()
                assert not any(has_loaded_ngh2(owner.pid(number)) for owner, _ in nodes for number in owner.running())
                for number in sorted(cluster.nodes, key=lambda number: number != leader):
                    switch_node(cluster, number, "grpcio")
                    wait_for_writes()
            expected = {f"load/{number}".encode(): str(number).encode() for number in load.acknowledged}
            assert {item.key: item.value for item in client.kv.prefix("load/")} == expected
            wait_until(lambda: {item.key: item.value for item in mirror} == expected)
            wait_flows({"dc1": client, "dc2": sites.clients("dc2")}, flow_versions(load.acknowledged))
        cluster.wait_equal_digests()
        assert not any(has_loaded_ngh2(owner.pid(number)) for owner, number in nodes)
        monkeypatch.setenv("ROCINANTE_HTTP2", "h2")
        check_agent_and_command(tmp_path_factory.mktemp("site"), cluster)
