"""Tests that users of PHP, MCP and Socket.IO keep their sessions through faults in two datacenters.

nginx and Envoy run in dc1, and Caddy in dc2. Each has its own agent. The agents have different weights, so that they
cannot agree by hashing. Envoy's agent has no mirror. For the deployment, each datacenter also has an HAProxy, and
users hold WebSockets and event streams (deployment.py). `make logins` runs this test."""

from contextlib import ExitStack

import pytest

from tests.integration.agents.affinity.deployment import SHOP, Deployment
from tests.integration.agents.affinity.generated import needs_proxies
from tests.integration.agents.affinity.logins import PHP_SERVICES, REALTIME_SERVICES, Users, start_php, start_realtime
from tests.integration.links.sites import linked_sites, preserve_disk, start_cluster
from tests.support.polling import wait_until
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, needs_proxies, requires("php", "haproxy"), pytest.mark.timeout(900)]
DATACENTERS = {"nginx": "dc1", "envoy": "dc1", "caddy": "dc2"}
LOGINS_MAX = 300


class Scenario:
    def __init__(self, site, directory):
        self.site = site
        self.sites = site.enter_context(linked_sites(directory))
        self.php = [start_php(site) for _ in range(3)]
        self.realtime = [start_realtime(site) for _ in range(2)]
        self.deployment = Deployment(site)
        self.agents = {
            kind: site.start_agent(
                self.sites[name].endpoints(), self.list_services(kind), "--timeout=3", "--wait=5", is_managed=True
            )
            for kind, name in DATACENTERS.items()
        }
        self.wait_until_shared([])
        self.users = Users(site, self.agents)

    def list_services(self, kind):
        def list_backends(servers):
            favorite = servers[-1 - list(DATACENTERS).index(kind) % len(servers)]
            return [{"address": server.address, "weight": 4 if server is favorite else 1} for server in servers]

        php = {"backends": list_backends(self.php), "check": {"path": "/", "timeout": "30s"}}
        realtime = {"backends": list_backends(self.realtime)}
        services = {name: key | php for name, key in PHP_SERVICES.items()}
        services |= {name: key | realtime for name, key in REALTIME_SERVICES.items()}
        # With equal weights, a few logins reach every backend through every proxy.
        services |= {"shop": SHOP | php | {"backends": [server.address for server in self.deployment.servers]}}
        return {name: service | {"mirror": kind != "envoy"} for name, service in services.items()}

    def wait_until_shared(self, browsers):
        """Waits for the link's lag, within which a user must not change datacenters."""
        for agent in self.agents.values():
            agent.wait_status(ready=True, waiting=0)
            for user in browsers:
                key = user.cookies.get(PHP_SERVICES[user.service].get("cookie"), user.name)
                wait_until(
                    lambda: agent.call("lookup", key, service=user.service).text.strip() == user.backend,  # noqa: B023
                    f"a session of {user.service} to reach the agent on port {agent.port}",
                )

    def log_in_everywhere(self):
        users = self.users
        browsers = users.log_in(5, "nginx", "envoy") + users.log_in(5, "envoy", "nginx") + users.log_in(5, "caddy")
        addresses = {server.address for server in self.php}
        while {user.backend for user in browsers} != addresses:  # the choices are random
            assert len(browsers) < LOGINS_MAX, "a backend gets no users"
            browsers += users.log_in(1, "nginx")
        self.wait_until_shared(browsers)

    def restart_and_kill_agents(self):
        with self.users.browsing():
            for agent in self.agents.values():
                for stop in (agent.stop, agent.kill):
                    stop()
                    agent.start()

    def kill_proxy(self):
        """Spares the Socket.IO site, because a session of Socket.IO ends with its connection."""
        with self.users.browsing("envoy", "caddy"), ExitStack() as restarts:
            for service in (*PHP_SERVICES, "tools"):
                self.users.proxies["nginx", service].kill()
                restarts.callback(self.users.proxies["nginx", service].start)
        self.wait_until_shared([])

    def add_backend(self):
        self.php.append(start_php(self.site))
        self.agents["nginx"].reload(self.list_services("nginx"))
        self.log_in_everywhere()
        with self.users.browsing():
            for kind in ("envoy", "caddy"):
                self.agents[kind].reload(self.list_services(kind))

    def stop_cluster(self):
        with self.users.browsing():
            self.sites["dc1"].kill(1)
            browsers = self.users.log_in(3, "nginx")
            for kind in ("nginx", "envoy"):
                self.agents[kind].kill()
                self.agents[kind].start()
            self.users.assert_logged_in(["nginx"])
            start_cluster(self.sites["dc1"])
            self.wait_until_shared(browsers)

    def lose_and_restore_datacenter(self, disk):
        """dc2's agent sees one request of each user who has logged in at dc1 meanwhile, and queues a guess."""
        restore_disk = preserve_disk(self.sites["dc2"], disk)
        self.sites["dc2"].kill(1)
        self.sites.partition("dc1", "dc2")
        browsers = self.users.log_in(5, "nginx")
        for user in browsers:
            assert user.open(self.users.proxies["caddy", user.service].port).status == 200
        assert self.agents["caddy"].status()["waiting"] > 0
        with self.users.browsing("nginx", "envoy"):
            restore_disk()
            start_cluster(self.sites["dc2"])
            self.users.assert_logged_in(["nginx"])
            self.sites.heal("dc1", "dc2")
            self.sites.wait_links()
            self.wait_until_shared(self.users.browsers)
        self.users.assert_logged_in()

    def kill_backend(self):
        users = self.users
        lost = [user for user in users.browsers if user.backend == self.php[0].address]
        users.browsers = [user for user in users.browsers if user not in lost]
        assert self.realtime[0].address in users.realtime_backends
        users.realtime_backends = [
            None if name == self.realtime[0].address else name for name in users.realtime_backends
        ]
        with users.browsing():
            self.php[0].kill()
            self.realtime[0].kill()
            for user, kind in zip(lost, users.kinds * len(lost), strict=False):
                assert not users.is_logged_in(user, kind)
                user.log_in(*[users.proxies[kind, user.service].port] * 2)
            self.php[0].start()
            self.wait_until_shared(lost)
            users.browsers += lost


@pytest.mark.extended
def test_only_users_of_a_dead_backend_are_logged_out(site, tmp_path):
    scenario = Scenario(site, tmp_path)
    scenario.log_in_everywhere()
    scenario.restart_and_kill_agents()
    scenario.add_backend()
    scenario.stop_cluster()
    for disk in ("unchanged", "empty", "backup"):
        scenario.lose_and_restore_datacenter(disk)
    with scenario.deployment.running(scenario.sites, scenario.agents):
        scenario.kill_proxy()
        scenario.kill_backend()
    scenario.users.assert_logged_in()
