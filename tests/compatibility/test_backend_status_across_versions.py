"""Tests that agents of the previous release and of this version follow drains and failures with the nodes of both."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import chdir
from pathlib import Path
from unittest import mock

import pytest

from rocinante import __version__
from rocinante.cli.backend_wait import Wait
from rocinante.cli.main import run
from rocinante.client import Client, RestClient
from rocinante.errors import EXIT_FAILED, InvalidArgument
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION
from tests.compatibility.released import CLUSTER_VERSIONS, extract_release
from tests.integration.agents.affinity.harness import Agent, Site, web_service
from tests.integration.links.sites import TIMERS
from tests.integration.node.helpers import FAST_TIMERS
from tests.support.cluster import Cluster
from tests.support.datacenters import Datacenters
from tests.support.node_versions import HOLD_UPGRADES, restart_with_version, select_version
from tests.support.polling import wait_until
from tests.support.tools import ROOT

pytestmark = pytest.mark.slow

HELD = CLUSTER_VERSIONS["0.7.0"]
LATEST = LATEST_CLUSTER_VERSION.number
POLL_S = 0.05


class Fleet:
    """The agents of one service. No step stops or closes the first backend, so sessions can always move there."""

    def __init__(self, site: Site) -> None:
        self.apps = site.start_apps(3)
        self.addresses = [app.address for app in self.apps]
        self.agents: list[Agent] = []
        self._site = site
        self._key_count = 0

    def start_agent(self, client: Client, release: str) -> None:
        services = web_service(self.apps, check={"interval": "200ms"})
        with chdir(ROOT if release == __version__ else extract_release(release)):
            agent = self._site.start_agent(client.endpoints, services, is_managed=True)
        self.agents.append(agent)
        wait_until(lambda: any(view.version.startswith(release) for view in client.cluster.agents()), release)

    def make_keys(self, count: int) -> list[str]:
        self._key_count += count
        return [f"user{number}" for number in range(self._key_count - count, self._key_count)]

    def create_sessions(self, address: str) -> list[str]:
        """Returns one session for each agent, after all agents have seen them."""
        keys = self.make_keys(len(self.agents))
        for agent, key in zip(self.agents, keys, strict=True):
            assert agent.call("learn", key, address).status == 200
        wait_until(lambda: self.find_backends(keys, "lookup") == {address}, "the sessions", poll_s=POLL_S)
        return keys

    def find_backends(self, keys: list[str], operation: str = "assign") -> set[str]:
        return {backend for agent in self.agents for backend in agent.backends(keys, operation).values()}

    def wait_new_sessions(self, addresses: list[str]) -> None:
        """Waits until each agent sends new sessions to exactly these backends."""
        for agent in self.agents:
            wait_until(
                lambda agent=agent: set(agent.backends(self.make_keys(30)).values()) == set(addresses),
                lambda agent=agent: f"new sessions go to {addresses}: {agent.status()}",
                poll_s=POLL_S,
            )

    def wait_moved(self, keys: list[str], address: str) -> None:
        """Waits until each agent has moved one of the sessions itself, and all agree on the results."""
        for agent, key in zip(self.agents, keys, strict=True):
            wait_until(
                lambda agent=agent, key=key: agent.backends([key])[key] in set(self.addresses) - {address},
                lambda agent=agent: f"the session leaves {address}: {agent.status()}",
                poll_s=POLL_S,
            )
            wait_until(lambda key=key: len(self.find_backends([key], "lookup")) == 1, "agreement", poll_s=POLL_S)

    def wait_confirmed(self, clients: list[Client], *states: str) -> None:
        """Waits until each cluster lists the backends with these states, and all agents have confirmed them."""
        expected = [(len(self.agents), (), dict(zip(self.addresses, states, strict=True)))] * len(clients)

        def summarize() -> list[object]:
            return [
                (service.balancers, service.unconfirmed, {each.address: each.state for each in service.backends})
                for client in clients
                for service in client.backends.list(sessions=False)
            ]

        wait_until(lambda: summarize() == expected, lambda: str(summarize()), poll_s=POLL_S)

    def check_states(self, *clients: Client) -> None:
        """Drains a backend through the first client, disables it through the last, and enables it through the first."""
        first, target, last = self.addresses
        self.wait_confirmed([*clients], "enabled", "enabled", "enabled")
        keys = self.create_sessions(target)
        clients[0].backends.set_state(target, "draining")
        self.wait_confirmed([*clients], "enabled", "draining", "enabled")
        assert self.find_backends(self.make_keys(20)) <= {first, last}
        assert self.find_backends(keys) == {target}

        clients[-1].backends.set_state(target, "disabled")
        self.wait_confirmed([*clients], "enabled", "disabled", "enabled")
        self.wait_moved(keys, target)

        clients[0].backends.set_state(target, "enabled")
        self.wait_confirmed([*clients], "enabled", "enabled", "enabled")
        self.wait_new_sessions(self.addresses)

    def check_failure(self) -> None:
        """Stops a backend until its sessions have moved."""
        failed = self.apps[2]
        keys = self.create_sessions(failed.address)
        others = self.create_sessions(self.addresses[0])
        failed.stop()
        self.wait_moved(keys, failed.address)
        assert self.find_backends(others) == {self.addresses[0]}
        failed.start()
        self.wait_new_sessions(self.addresses)


@pytest.fixture
def fleet(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Fleet]:
    with Site(tmp_path_factory.mktemp("site")) as site:
        yield Fleet(site)


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """Yields a node of the previous release, whose upgrade will be held."""
    with Cluster(tmp_path, 1, timers=FAST_TIMERS, environment=HOLD_UPGRADES) as cluster:
        select_version(cluster, 1, extract_release("0.7.0"))
        cluster.start()
        cluster.wait_cluster_version(HELD)
        yield cluster


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    with Client(cluster.endpoints(), timeout_s=60) as client:
        yield client


@pytest.mark.parametrize("nodes", ["previous", "held", "finalized"])
def test_mixed_agents_follow_states_and_failures(cluster: Cluster, client: Client, fleet: Fleet, nodes: str) -> None:
    fleet.start_agent(client, "0.7.0")
    if nodes != "previous":
        restart_with_version(cluster, 1, None)
    fleet.start_agent(client, __version__)
    if nodes == "finalized":
        assert client.cluster.finalize_upgrade() == LATEST
    fleet.check_states(client)
    fleet.check_failure()
    assert cluster.status(1)["rules"] == (LATEST if nodes == "finalized" else HELD)


def test_states_of_held_upgrade_survive_rollback(cluster: Cluster, client: Client, fleet: Fleet) -> None:
    enabled, drained, disabled = fleet.addresses
    restart_with_version(cluster, 1, None)
    for release in ("0.7.0", __version__):
        fleet.start_agent(client, release)
    fleet.wait_confirmed([client], "enabled", "enabled", "enabled")
    staying = fleet.create_sessions(drained)
    moving = fleet.create_sessions(disabled)
    client.backends.set_state(enabled, "draining")
    client.backends.set_state(enabled, "enabled")
    client.backends.set_state(drained, "draining")
    client.admin.snapshot()  # the previous release reads one state from a snapshot, and one from the log
    client.backends.set_state(disabled, "disabled")

    restart_with_version(cluster, 1, extract_release("0.7.0"))
    fleet.wait_confirmed([client], "enabled", "draining", "disabled")
    assert fleet.find_backends(fleet.make_keys(20)) == {enabled}
    assert fleet.find_backends(staying) == {drained}
    fleet.wait_moved(moving, disabled)

    for address in (drained, disabled):
        client.backends.set_state(address, "enabled")
    fleet.wait_confirmed([client], "enabled", "enabled", "enabled")
    fleet.wait_new_sessions(fleet.addresses)
    fleet.check_states(client)


def test_states_and_failures_cross_link_between_releases(tmp_path: Path, fleet: Fleet) -> None:
    with Datacenters(tmp_path, nodes=1, timers=TIMERS) as sites:
        select_version(sites["dc1"], 1, extract_release("0.7.0"))
        sites.start()
        sites["dc2"].wait_cluster_version(LATEST)
        sites.wait_links()
        old, new = sites.clients("dc1"), sites.clients("dc2")
        fleet.start_agent(old, "0.7.0")
        fleet.start_agent(new, __version__)
        fleet.check_states(old, new)
        fleet.check_states(new, old)
        new.backends.change_states(fleet.addresses[1], "draining", owner="ci", deadline_s=0.1)
        fleet.wait_confirmed([old, new], "enabled", "disabled", "enabled")
        new.backends.change_states(fleet.addresses[1], "enabled", owner="ci")
        fleet.wait_confirmed([old, new], "enabled", "enabled", "enabled")
        fleet.check_failure()


def test_agent_of_0_6_0_blocks_drain_and_shares_sessions(cluster: Cluster, client: Client, fleet: Fleet) -> None:
    restart_with_version(cluster, 1, None)
    client.cluster.finalize_upgrade()
    fleet.start_agent(client, __version__)
    (new,) = fleet.agents
    with Site(cluster.directory) as site, chdir(extract_release("0.6.0")):
        old = site.start_agent(client.endpoints, web_service(fleet.apps))
        client.backends.set_state(fleet.addresses[1], "draining")

        def list_unconfirmed() -> list[str]:
            return [cause.partition("): ")[2].replace(".dev0", "") for cause in client.backends.list()[0].unconfirmed]

        wait_until(
            lambda: list_unconfirmed() == ["does not follow drains (version 0.6.0)"], lambda: str(list_unconfirmed())
        )
        sessions = new.backends(fleet.make_keys(20))
        assert fleet.addresses[1] not in sessions.values()
        wait_until(lambda: old.backends(sessions, "lookup") == sessions)


def test_new_options_fail_until_upgrade_is_finalized(
    cluster: Cluster, client: Client, fleet: Fleet, capsys: pytest.CaptureFixture[str]
) -> None:
    def command(*arguments: str) -> tuple[int, str]:
        capsys.readouterr()
        return run(["-c", cluster.endpoint(1), "backend", *arguments]), "".join(capsys.readouterr())

    def check_refusal(cause: str, *arguments: str) -> None:
        status, output = command(*arguments)
        assert status == EXIT_FAILED
        assert cause in output
        fleet.wait_confirmed([client], "enabled", "disabled", "enabled")

    first, target, last = fleet.addresses
    fleet.start_agent(client, "0.7.0")
    fleet.wait_confirmed([client], "enabled", "enabled", "enabled")
    status, output = command("drain", target, "--wait", "1m")
    assert status == 0
    assert output.count("nodes of 0.7.0 do not count open connections") == 1
    assert [json.loads(command("disable", target, "-o", "json")[1])["changed"] for _ in range(2)] == [True, False]
    conditional = [("enable", target, "--owner", "ci"), ("drain", target, "--deadline", "1m")]
    for arguments in (
        *conditional,
        ("enable", target, first),
        ("enable", target, "--wait", "1m"),
        ("drain", target, "--wait", "1m", "--exclude", "lb1"),
    ):
        check_refusal("the nodes run 0.7.0", *arguments)
    assert "takes only IP:PORT" in command("enable", "127.0.0.1")[1]
    with RestClient(cluster.url(1)) as rest, pytest.raises(InvalidArgument, match="is not a field"):
        rest.backends.change_states(target, "enabled", owner="ci")
    assert command("drain", last)[0] == 0
    with mock.patch.object(Wait, "has_ended", mock.PropertyMock(side_effect=[False, True])):
        assert "waiting for another backend" in command("drain", first, "--wait", "1m")[1]
    assert command("enable", last)[0] == 0

    restart_with_version(cluster, 1, None)
    for arguments in conditional:
        check_refusal("rocinante upgrade finalize", *arguments)
    assert command("enable", target, first)[0] == 0

    client.cluster.finalize_upgrade()
    keys = fleet.create_sessions(target)
    status, output = command("drain", target, "--owner", "ci", "--deadline", "1s", "--wait", "1m")
    assert status == 0
    assert "its deadline cut 1 session and an unknown number of connections" in output
    fleet.wait_moved(keys, target)
