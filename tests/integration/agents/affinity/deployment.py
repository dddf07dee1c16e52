"""Runs the manual's deployment script against PHP backends, while users come and go at every kind of proxy."""

from __future__ import annotations

import itertools
import os
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from rocinante.client import Client
from rocinante.flows.session import SESSION_ZONE, StatusKind
from rocinante.formats.backend_records import decode_report
from tests.integration.agents.affinity.browser import Browser
from tests.integration.agents.affinity.generated import start_generated
from tests.integration.agents.affinity.harness import Site, load_recipe
from tests.integration.agents.affinity.logins import start_php
from tests.support.polling import wait_until

TTL = "6s"
SHOP = {"cookie": "route", "issued": True, "ttl": TTL}
THINK_TIME_S = 0.2
REQUESTS_PER_VISIT = 20
"""A visit outlasts the script's commands, so a restart that does not wait for the sessions logs users out."""
RESTART_APP = 'restart_app() { echo "restart $1"; read -r _; }\n'


def count_complete_reports(client: Client, addresses: set[str]) -> int:
    """Returns the number of balancers that have reported all of these backends."""
    entries = client.flows.list(zone=SESSION_ZONE, port=int(StatusKind.REPORT))
    reports = [decode_report(entry.record.application_data) for entry in entries]
    return len({report.instance for report in reports if report.entries.keys() >= addresses})


class Deployment:
    def __init__(self, site: Site) -> None:
        self.site = site
        self.servers = [start_php(site) for _ in range(3)]
        self.logins = Counter()
        self._is_done = threading.Event()

    def replace_backends(self, sites, agents) -> None:
        ports = [server.port for server in self.servers]
        proxies = [start_generated(self.site, kind, agent, "shop").port for kind, agent in agents.items()]
        haproxies = [
            self.site.start_haproxy(*self.site.start_haproxy_agent(sites[name].endpoints()), ports, "shop", TTL).port
            for name in sites
        ]
        # Users of the agents change proxies and datacenters with each request. HAProxy has sessions of its own.
        routes = [proxies[start:] + proxies[:start] for start in range(len(proxies))] + [[port] for port in haproxies]
        routes *= 3
        addresses = {server.address for server in self.servers}
        with Client(sites["dc1"].endpoints()) as client, ThreadPoolExecutor(len(routes)) as pool:
            # HAProxy names its servers one by one. Until it has, a drain could look like that of its last backend.
            wait_until(lambda: count_complete_reports(client, addresses) == len(agents) + len(haproxies), poll_s=0.2)
            visitors = [pool.submit(self._keep_visiting, route) for route in routes]
            try:
                wait_until(lambda: self.logins.keys() == addresses, "logins at all backends")
                assert self._run_script(sites["dc1"].endpoints()) == [server.address for server in self.servers]
                self.logins.clear()
                wait_until(lambda: self.logins.keys() == addresses, "new logins at all backends")
            finally:
                self._is_done.set()
                for visitor in visitors:
                    visitor.result()

    def _keep_visiting(self, route: list[int]) -> None:
        ports = itertools.cycle(route)
        while True:
            user = Browser("shop")
            user.log_in(next(ports), next(ports))
            self.logins[user.backend] += 1
            for port in itertools.islice(ports, REQUESTS_PER_VISIT):
                assert user.is_logged_in(port), (route, port, user.backend)
                if self._is_done.wait(THINK_TIME_S):
                    return

    def _run_script(self, endpoints: list[str]) -> list[str]:
        """Returns the backends that the script has had restarted. Each loses its sessions."""
        script = load_recipe("deploy.sh", backend_ports=[server.port for server in self.servers]).replace("2h", "3m")
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        environment = os.environ | {"ROCINANTE_CLUSTER": ",".join(endpoints), "PATH": path}
        restarted = []
        with subprocess.Popen(
            ["sh", "-c", RESTART_APP + script],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=environment,
        ) as process:
            for line in process.stdout:
                for server in self.servers:
                    if line == f"restart {server.address}\n":
                        server.kill()
                        for session in server.directory.glob("sess_*"):
                            session.unlink()
                        server.start()
                        restarted.append(server.address)
                        print(file=process.stdin, flush=True)
        assert process.returncode == 0
        return restarted
