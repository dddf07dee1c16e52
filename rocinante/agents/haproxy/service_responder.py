"""Follows one service on behalf of HAProxy, and reports on it."""

import time
from collections.abc import Container
from typing import NamedTuple

from rocinante.agents.haproxy import constants
from rocinante.agents.haproxy.checked_servers import CheckedServers, HaproxyServer
from rocinante.backends.readiness import describe_proxy
from rocinante.backends.records import HAPROXY_AGENT, BalancerIdentity, encode_confirmation
from rocinante.backends.report import PlanReport
from rocinante.backends.settings import RemoteProxy
from rocinante.client import Client
from rocinante.client.backends.follower import StatusFollower
from rocinante.client.backends.publisher import StatusPublisher

SavedServers = list[tuple[HaproxyServer, bool]]


class DrainOptions(NamedTuple):
    """As in `ServiceConfig`, for all services."""

    forget_after_s: float = 0.0
    remote_proxy: RemoteProxy = RemoteProxy.WAIT


class ServiceResponder:
    """Confirms the states once each of HAProxy's servers has received them."""

    def __init__(
        self, client: Client, service: str, identity: BalancerIdentity, saved: SavedServers, options: DrainOptions
    ) -> None:
        self._service = service
        self._identity = identity
        self._options = options
        self.servers = CheckedServers(saved, time.monotonic())
        self.report = PlanReport()
        self._out_of_service: set[str] = set()
        self.returning: set[str] = set()
        """The backends that are in service again, but have not accepted a connection since. HAProxy does not share the
        results of its checks, so a deployment would otherwise go on after a backend that did not start."""
        self._connect(client)

    def _connect(self, client: Client) -> None:
        connection = client._connection
        self.follower = StatusFollower(connection, self._service, self._identity.instance, lambda: None)
        self.publisher = StatusPublisher(connection, self._service, HAPROXY_AGENT, self._identity)
        self.follower.start()

    def replace_client(self, client: Client) -> None:
        self.close(withdraws=False)
        self._connect(client)

    def publish(
        self, now_s: float, empty_tables: Container[str], *, is_replicating: bool, service_count: int = 0
    ) -> None:
        """Writes the report, even before the states are loaded, because the previous process's may be outdated."""
        view = self.follower.view
        servers = self.servers
        plan = servers.get_plan(view)
        names = servers.list_stick_servers(empty_tables)
        entries = self.report.build_entries(view, plan, names, servers.select_countable(view, now_s), now_s)
        previous, self._out_of_service = self._out_of_service, set(plan.out_of_service)
        local = {server.address for server in servers if server.is_local}
        self.returning = (self.returning | previous) & (local - self._out_of_service)
        for address, entry in entries.items():
            entries[address] = entry._replace(
                awaits_sessions=not is_replicating and address in plan.out_of_service,
                stick_servers=names.get(address, ()),
                is_flapping=address in self.returning,
            )
        remote_proxy = self._options.remote_proxy
        problem = servers.find_problem(now_s, remote_proxy) if view.is_loaded else "it has not loaded the states"
        self.publisher.publish(
            entries,
            encode_confirmation(view.intents_digest, is_confirmed=servers.has_sent_all(view)),
            disruptions=view.disruptions,
            counts_connections=not servers.remote_peer or remote_proxy is RemoteProxy.WAIT,
            problem=problem or self.report.counter.problem,
            forget_after_s=self._options.forget_after_s,
            service_count=service_count,
            readiness=describe_proxy(self._find_takeover_problem(now_s, is_replicating=is_replicating)),
        )

    def _find_takeover_problem(self, now_s: float, *, is_replicating: bool) -> str:
        if problem := self.servers.find_problem(now_s, RemoteProxy.WARN):
            return problem
        is_in_sync = is_replicating or not any(server.table for server in self.servers)
        return "" if is_in_sync else "HAProxy is not connected to its agent as a peer, or the cluster is unavailable"

    def close(self, *, withdraws: bool = True, is_serving: bool = True) -> None:
        self.follower.close()
        wait_s = constants.WITHDRAW_WAIT_S if is_serving else constants.RETIRE_WAIT_S
        self.publisher.close(wait_s, withdraws=withdraws, is_serving=is_serving)
