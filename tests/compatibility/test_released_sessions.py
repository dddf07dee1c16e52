"""Tests that the files of a released node and affinity agent open with their sessions and their drain.

`sessions.tar.xz` has the data directory and a backup of the node, the agent's state directory, their configurations,
and a list of the 40 sessions. The service has no checks, so nothing connects to its backends."""

import tarfile
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest
import yaml

from rocinante.agents.services.saved_state import StateDatabase
from rocinante.client import Client
from rocinante.config import load_config
from rocinante.server.node.bootstrap import load_node_storage
from tests.compatibility.record import RELEASES
from tests.integration.agents.affinity.harness import Agent, Site
from tests.integration.node.helpers import FAST_TIMERS, run_cli
from tests.support.cluster import Cluster
from tests.support.node_versions import finalize_upgrade
from tests.support.polling import wait_until

pytestmark = pytest.mark.slow

RECORDED_ENDPOINT: Final = "127.0.0.1:19461"
DRAINED: Final = "127.0.0.2:19470"
ENABLED: Final = {"127.0.0.3:19470", "127.0.0.4:19470"}


@pytest.fixture(params=sorted(RELEASES.glob("*/sessions.tar.xz")), ids=lambda path: path.parent.name)
def files(tmp_path: Path, request: pytest.FixtureRequest) -> Path:
    with tarfile.open(request.param) as archive:
        archive.extractall(tmp_path / "files")
    return tmp_path / "files"


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with Cluster(tmp_path / "cluster", 1, name="sample", timers=FAST_TIMERS) as cluster:
        yield cluster


@pytest.fixture
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with Site(tmp_path_factory.mktemp("site")) as site:
        yield site


def start_agent(site: Site, cluster: Cluster, files: Path, *options: str) -> Agent:
    services = yaml.safe_load((files / "services.yaml").read_text())["services"]
    return site.start_agent(cluster.endpoints(), services, *options)


def assert_routes_as_recorded(agent: Agent, files: Path) -> None:
    sessions = dict(line.split() for line in (files / "sessions.txt").read_text().splitlines())
    assert set(sessions.values()) == {DRAINED, *ENABLED}
    assert agent.backends(sessions) == sessions
    assert set(agent.backends(f"new{number}" for number in range(40)).values()) == ENABLED


@pytest.mark.parametrize("source", ["directory", "backup"])
def test_node_keeps_sessions_and_drain(files: Path, cluster: Cluster, site: Site, source: str) -> None:
    node = cluster.nodes[1]
    backup = files / "backup.snap"
    if source == "directory":  # it belongs to a fixed port, so its state moves to a free one through a new backup
        config, _ = load_config(files / "rocinante.yaml")
        load_node_storage(config, config.controllers[0], files / "node", join=False, progress=print).engine.close()
        backup = files / "replayed.snap"
        result = run_cli("snapshot", "save", str(backup), "--data-dir", str(files / "node"))
        assert result.returncode == 0, result.stderr
    options = ("--config", str(cluster.config), "--name", node.name, "--data-dir", str(node.data))
    result = run_cli("snapshot", "restore", str(backup), *options, "--lineage", "restored")
    assert result.returncode == 0, result.stderr
    cluster.start()
    finalize_upgrade(cluster)
    agent = start_agent(site, cluster, files)
    agent.wait_status(ready=True)
    with Client(cluster.endpoints()) as client:
        (service,) = client.backends.list()
        states = {backend.address: (backend.state, backend.reason) for backend in service.backends}
        assert states == {DRAINED: ("draining", "release 42")} | dict.fromkeys(ENABLED, ("enabled", ""))
        assert sum(backend.sessions for backend in service.backends) == 40
        assert_routes_as_recorded(agent, files)

        client.backends.set_state(DRAINED, "enabled")
        keys = (f"later{number}" for number in range(10**6))
        wait_until(lambda: DRAINED in agent.backends([next(keys)]).values(), "the backend gets new sessions")


def test_agent_keeps_sessions_and_drain_without_cluster(files: Path, cluster: Cluster, site: Site) -> None:
    database = StateDatabase()
    database.open(files / "agent", [RECORDED_ENDPOINT])
    database.save_endpoints(cluster.endpoints())  # a free port, because the recorded one may be in use
    database.close()
    agent = start_agent(site, cluster, files, f"--state-dir={files}/agent", "--wait=0.1", "--timeout=0.1")
    assert_routes_as_recorded(agent, files)
