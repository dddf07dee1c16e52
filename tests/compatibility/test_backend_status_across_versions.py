"""Tests that agents of the previous release and of this version follow drains and failures with the nodes of both."""

from collections.abc import Iterator
from contextlib import chdir
from pathlib import Path

import pytest

from rocinante import __version__
from rocinante.client import Client
from rocinante.state.cluster_versions import OLDEST_SERVED_VERSION
from tests.compatibility.released import PREVIOUS_RELEASE, extract_release
from tests.integration.agents.affinity.harness import Agent, Site, web_service
from tests.integration.links.sites import TIMERS
from tests.integration.node.helpers import FAST_TIMERS
from tests.support.cluster import Cluster
from tests.support.datacenters import Datacenters
from tests.support.node_versions import restart_with_version, select_version
from tests.support.polling import wait_until
from tests.support.tools import ROOT

pytestmark = pytest.mark.slow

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


def test_mixed_agents_follow_states_through_upgrade_and_rollback(tmp_path: Path, fleet: Fleet) -> None:
    previous = extract_release(PREVIOUS_RELEASE)
    enabled, drained, disabled = fleet.addresses
    with (
        Cluster(tmp_path, 1, timers=FAST_TIMERS) as cluster,
        Client(cluster.endpoints(), timeout_s=60) as client,
    ):
        select_version(cluster, 1, previous)
        cluster.start()
        cluster.wait_cluster_version(OLDEST_SERVED_VERSION.number)
        for release in (PREVIOUS_RELEASE, __version__):
            fleet.start_agent(client, release)
        fleet.check_states(client)

        restart_with_version(cluster, 1, None)
        fleet.check_states(client)
        fleet.check_failure()
        staying = fleet.create_sessions(drained)
        moving = fleet.create_sessions(disabled)
        client.backends.set_state(drained, "draining")
        client.admin.snapshot()  # the previous release reads one state from a snapshot, and one from the log
        client.backends.set_state(disabled, "disabled")

        restart_with_version(cluster, 1, previous)
        fleet.wait_confirmed([client], "enabled", "draining", "disabled")
        assert fleet.find_backends(fleet.make_keys(20)) == {enabled}
        assert fleet.find_backends(staying) == {drained}
        fleet.wait_moved(moving, disabled)


def test_states_and_failures_cross_link_between_releases(tmp_path: Path, fleet: Fleet) -> None:
    with Datacenters(tmp_path, nodes=1, timers=TIMERS) as sites:
        select_version(sites["dc1"], 1, extract_release(PREVIOUS_RELEASE))
        sites.start()
        sites.wait_links()
        old, new = sites.clients("dc1"), sites.clients("dc2")
        fleet.start_agent(old, PREVIOUS_RELEASE)
        fleet.start_agent(new, __version__)
        fleet.check_states(old, new)
        fleet.check_states(new, old)
        new.backends.change_states(fleet.addresses[1], "draining", owner="ci", deadline_s=0.1)
        fleet.wait_confirmed([old, new], "enabled", "disabled", "enabled")
        new.backends.change_states(fleet.addresses[1], "enabled", owner="ci")
        fleet.wait_confirmed([old, new], "enabled", "enabled", "enabled")
        fleet.check_failure()
