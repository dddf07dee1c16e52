"""Runs the manual's deployment script, and then a drain with a deadline, against backends that lose their logins in a
restart. Users come and go at every kind of proxy, and others hold WebSockets and event streams."""

import itertools
import json
import os
import re
import subprocess
import sys
import threading
import time
from collections.abc import Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

from rocinante.backends.records import decode_report
from rocinante.client import BackendState, Client
from rocinante.flows.session import SESSION_ZONE, StatusKind
from tests.integration.agents.affinity.browser import Browser
from tests.integration.agents.affinity.generated import start_generated
from tests.integration.agents.affinity.harness import Agent, Server, Site, load_recipe
from tests.integration.agents.affinity.logins import APPS
from tests.integration.agents.affinity.streams import STREAM_KINDS, Stream
from tests.support.datacenters import Datacenters
from tests.support.polling import wait_until

TTL_S = 6
SHOP = {"cookie": "route", "issued": True, "ttl": f"{TTL_S}s"}
THINK_TIME_S = 0.2
REQUESTS_PER_VISIT = 20
"""A visit outlasts the script's commands, so a restart that does not wait for the sessions logs users out."""
FIRST_HOLD_S = 3.5 * TTL_S
"""How long the first backend's streams continue during its drain. By then, a drain that counts only requests has ended.
The other backends' streams are older still when their drains begin, so they need to outlast only the visits."""
HOLD_S = TTL_S
DEADLINE_S = 2 * TTL_S + 1
"""Longer than a session lives without its connection."""
DATACENTER_COUNT = 2
"""The nodes add up the connections of all hosts. This machine is a host of each datacenter, so it counts twice."""
THREADS_MAX = 600
"""Each stream has one."""
NODE_NICENESS = -15
RESTART_APP = 'restart_app() { echo "restart $1"; read -r _; }\n'


def count_complete_reports(client: Client, addresses: set[str]) -> int:
    """Returns the number of balancers that have reported all of these backends."""
    entries = client.flows.list(zone=SESSION_ZONE, port=int(StatusKind.REPORT))
    reports = [decode_report(entry.record.application_data) for entry in entries]
    return len({report.instance for report in reports if report.entries.keys() >= addresses})


def reserve_cpu(sites: Datacenters) -> None:
    """Gives the nodes the CPU time that they would have on hosts of their own. Otherwise they share two cores equally
    with dozens of proxies and applications, and a burst of writes can wait longer than the `ttl`. Requires root."""
    for name in sites:
        for thread in Path(f"/proc/{sites[name].pid(1)}/task").iterdir():
            with suppress(PermissionError, ProcessLookupError):
                os.setpriority(os.PRIO_PROCESS, int(thread.name), NODE_NICENESS)


def start_shop(site: Site) -> Server:
    directory, port = site.allocate()
    site.run(server := Server(directory, port, sys.executable, [APPS / "shop.py", port]))
    return server


def restart(server: Server) -> None:
    server.kill()
    server.start()


def end_streams(streams: list[Stream]) -> tuple[list[Stream], list[Stream]]:
    """Closes the streams, and sends each user's next request. Returns those that were cut, and those logged out.

    No user waits for another, because a session outlives its connection only by the `ttl`."""

    def end(stream: Stream) -> tuple[bool, bool]:
        stream.close()
        return stream.was_cut(), not stream.is_logged_in()

    with ThreadPoolExecutor(len(streams)) as pool:
        were_cut, were_logged_out = zip(*pool.map(end, streams), strict=True)
    return list(itertools.compress(streams, were_cut)), list(itertools.compress(streams, were_logged_out))


class Deployment:
    def __init__(self, site: Site) -> None:
        self.site = site
        self.servers = [start_shop(site) for _ in range(3)]
        self._addresses = {server.address for server in self.servers}
        self._cleanup = site.enter_context(ExitStack())
        self._pool = self._cleanup.enter_context(ThreadPoolExecutor(THREADS_MAX))
        self._has_no_visitors = threading.Event()

    @contextmanager
    def running(self, sites: Datacenters, agents: Mapping[str, Agent]) -> Iterator[None]:
        """Deploys in the background, because that is mostly waiting. The agents and clusters must stay up."""
        reserve_cpu(sites)
        self._start_proxies(sites, agents)
        result = self._pool.submit(lambda: (self._replace_backends(), self._cut_at_deadline()))
        try:
            yield
        finally:
            result.result()

    def _start_proxies(self, sites: Datacenters, agents: Mapping[str, Agent]) -> None:
        site = self.site
        shop = SHOP | {"backends": [server.address for server in self.servers]}
        proxies = [start_generated(site, kind, agent, "shop").port for kind, agent in agents.items()]
        haproxies = [
            site.start_haproxy(*site.start_haproxy_agent(sites[name].endpoints()), {"shop": shop}).port
            for name in sites
        ]
        # Users of the agents change proxies and datacenters with each request. HAProxy has sessions of its own.
        self._routes = [proxies[start:] + proxies[:start] for start in range(len(proxies))]
        self._routes += [[port] for port in haproxies]
        endpoints = sites["dc1"].endpoints()
        self._client = site.enter_context(Client(endpoints))
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        self._environment = os.environ | {"ROCINANTE_CLUSTER": ",".join(endpoints), "PATH": path}
        # HAProxy names its servers one by one. Until it has, a drain could look like that of its last backend.
        wait_until(lambda: count_complete_reports(self._client, self._addresses) == len(self._routes), poll_s=0.2)

    def _replace_backends(self) -> None:
        """Fails if the script cuts a connection or logs a user out."""
        streams = self._open_streams()
        holds = zip(self.servers, (FIRST_HOLD_S, HOLD_S, HOLD_S), strict=True)
        with self._visiting():
            endings = {
                server: self._pool.submit(self._hold_streams, server.address, streams, hold_s)
                for server, hold_s in holds
            }
            restarted = []
            for server in self._run_script():
                restart(server)
                restarted.append(server)
                cut, logged_out = endings[server].result()
                assert not cut, cut
                assert not logged_out, logged_out
                if server is self.servers[-1]:
                    self._has_no_visitors.set()  # so that `_cut_at_deadline` knows all users of this backend
        assert restarted == self.servers, [server.address for server in restarted]

    def _cut_at_deadline(self) -> None:
        """Fails unless the command reports the users who lose their streams and their logins."""
        server = self.servers[-1]
        streams = self._open_streams()
        arguments = ["backend", "drain", server.address, "-o", "json", f"--deadline={DEADLINE_S}s", "--wait=3m"]
        report = json.loads(subprocess.check_output(["rocinante", *arguments], env=self._environment))
        restart(server)
        cut, logged_out = end_streams(streams)
        expected = [stream for stream in streams if stream.user.backend == server.address]
        assert cut == expected, set(cut) ^ set(expected)
        assert logged_out == expected, set(logged_out) ^ set(expected)
        # Each balancer can have one connection without a user: a health check, or the idle one that HAProxy keeps in
        # its pool beside a stream.
        assert 0 <= report["cut_connections"] / DATACENTER_COUNT - len(cut) <= len(self._routes), (report, cut)
        assert report["cut_sessions"] == len(logged_out), (report, logged_out)

    def _open_streams(self) -> list[Stream]:
        """Logs users in until each proxy has each kind of stream to each backend. Every user gets a stream."""

        def open_at(route: list[int]) -> list[Stream]:
            streams = []
            counts = dict.fromkeys(self._addresses, 0)
            while min(counts.values()) < len(STREAM_KINDS):
                assert len(streams) < THREADS_MAX // len(self._routes), (route, counts)
                user = Browser("shop")
                user.log_in(route[0], route[0])
                kind = STREAM_KINDS[counts[user.backend] % len(STREAM_KINDS)]
                streams.append(stream := Stream(self._pool, user, kind, route))
                self._cleanup.callback(stream.close)
                counts[user.backend] += 1
            return streams

        return list(itertools.chain(*self._pool.map(open_at, self._routes)))

    def _hold_streams(self, address: str, streams: list[Stream], hold_s: float) -> tuple[list[Stream], list[Stream]]:
        """Ends a backend's streams `hold_s` after its drain has begun."""
        while not self._has_no_visitors.wait(0.5):
            (service,) = self._client.backends.list("shop", address, sessions=False)
            if service.backends[0].state is BackendState.DRAINING:
                time.sleep(hold_s)
                break
        return end_streams([stream for stream in streams if stream.user.backend == address])

    @contextmanager
    def _visiting(self) -> Iterator[None]:
        visitors = [self._pool.submit(self._keep_visiting, route) for route in self._routes * 2]
        try:
            yield
        finally:
            self._has_no_visitors.set()
            for visitor in visitors:
                visitor.result()

    def _keep_visiting(self, route: list[int]) -> None:
        ports = itertools.cycle(route)
        while True:
            user = Browser("shop")
            user.log_in(next(ports), next(ports))
            for port in itertools.islice(ports, REQUESTS_PER_VISIT):
                assert user.is_logged_in(port), (route, port, user.backend)
                if self._has_no_visitors.wait(THINK_TIME_S):
                    return

    def _run_script(self) -> Iterator[Server]:
        """Yields each backend that the script wants restarted, and then lets the script continue."""
        script = load_recipe("services/deploy.sh", backend_ports=[server.port for server in self.servers])
        script = re.sub(r"--wait \w+", "--wait 3m", script)
        requests = {f"restart {server.address}\n": server for server in self.servers}
        with subprocess.Popen(
            ["sh", "-c", RESTART_APP + script],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            env=self._environment,
        ) as process:
            for line in process.stdout:
                if line in requests:
                    yield requests[line]
                    print(file=process.stdin, flush=True)
        assert process.returncode == 0
