"""Follows one service on behalf of HAProxy, and reports on it."""

import time
from collections.abc import Container
from typing import NamedTuple

from rocinante.agents.haproxy import constants
from rocinante.agents.haproxy.checked_servers import CheckedServers, HaproxyServer
from rocinante.agents.haproxy.server_checks import ServerChecks
from rocinante.agents.haproxy.unseen_sessions import UnseenSessions
from rocinante.agents.services.health_check import CheckPacer
from rocinante.backends.readiness import describe_proxy
from rocinante.backends.records import HAPROXY_AGENT, BalancerIdentity, encode_confirmation
from rocinante.backends.report import PlanReport, add_votes, compute_check_group, find_report_due_s
from rocinante.backends.settings import TCP_CHECK, RemoteProxy
from rocinante.backends.view import ServiceView
from rocinante.backends.votes import BackendEntry
from rocinante.client import Client
from rocinante.client.backends.follower import StatusFollower
from rocinante.client.backends.publisher import StatusPublisher

SavedServers = list[tuple[HaproxyServer, bool]]


class DrainOptions(NamedTuple):
    """As in `ServiceConfig`, for all services. They take precedence over the file."""

    forget_after_s: float = 0.0
    remote_proxy: RemoteProxy = RemoteProxy.WAIT


class ServiceResponder:
    """Confirms the states once each of HAProxy's servers has received them."""

    def __init__(
        self,
        client: Client,
        service: str,
        identity: BalancerIdentity,
        saved: SavedServers,
        options: DrainOptions,
        pacer: CheckPacer,
    ) -> None:
        self._service = service
        self._identity = identity
        self._options = options
        self.checks = ServerChecks(
            service, identity.instance, pacer, lambda: self.servers.expire_plan(time.monotonic())
        )
        self.servers = CheckedServers(saved, time.monotonic(), self.checks.make_plan)
        self.report = PlanReport()
        self._unseen = UnseenSessions(is_new_host=not saved)
        self._connect(client)

    @property
    def remote_proxy(self) -> RemoteProxy:
        settings = self._options.remote_proxy, self.checks.pool.config.remote_proxy
        return RemoteProxy.WARN if RemoteProxy.WARN in settings else RemoteProxy.WAIT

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
        servers, checks = self.servers, self.checks
        pool = checks.pool
        servers.expire_plan(now_s)
        entries = self._build_entries(view, now_s, empty_tables, is_replicating=is_replicating)
        problem = servers.find_problem(now_s, self.remote_proxy) if view.is_loaded else "it has not loaded the states"
        is_confirmed = servers.has_sent_all(view) and not pool.list_unverified()
        is_observer = bool(pool.records) or checks.lacks_service
        self.publisher.publish(
            entries,
            encode_confirmation(view.intents_digest, is_confirmed=is_confirmed),
            disruptions=view.disruptions,
            check_timeout_s=(pool.config.check or TCP_CHECK).timeout_s if is_observer else 0.0,
            check_group=compute_check_group(pool) if is_observer else 0,
            has_failover=pool.uses_standbys,
            due_s=find_report_due_s(pool, now_s),
            counts_connections=not servers.remote_peer or self.remote_proxy is RemoteProxy.WAIT,
            problem=problem or self.report.counter.problem,
            forget_after_s=self._options.forget_after_s or pool.config.forget_after_s,
            service_count=service_count,
            readiness=describe_proxy(self._find_takeover_problem(now_s, is_replicating=is_replicating)),
        )

    def _build_entries(
        self, view: ServiceView, now_s: float, empty_tables: Container[str], *, is_replicating: bool
    ) -> dict[str, BackendEntry]:
        servers = self.servers
        plan = servers.get_plan(view)
        names = servers.list_stick_servers(empty_tables)
        own = {server.address for server in servers if not server.is_guest}
        config = self.checks.config
        if is_replicating and view.is_loaded and config and any(server.is_generated for server in servers):
            self._unseen.record_replication(now_s, config.ttl_s, view.states.keys())
        entries = {address: BackendEntry(is_guest=True) for address in names}
        entries |= self.report.build_entries(view, plan, own, servers.select_countable(view, now_s), now_s)
        if self.checks.pool.records:
            entries = add_votes(entries, self.checks.pool, now_s)
        return {
            address: entry._replace(
                awaits_sessions=address in plan.out_of_service
                and (not is_replicating or self._unseen.may_exist(address, now_s)),
                stick_servers=names.get(address, ()),
            )
            for address, entry in entries.items()
        }

    def _find_takeover_problem(self, now_s: float, *, is_replicating: bool) -> str:
        if problem := self.servers.find_problem(now_s, RemoteProxy.WARN):
            return problem
        if self.checks.lacks_service:
            return "the agent's services file lacks the service, so it checks no backend: see the agent's log"
        if problem := self.checks.checker.trust.problem:
            return problem
        is_in_sync = is_replicating or not any(server.table for server in self.servers)
        return "" if is_in_sync else "HAProxy is not connected to its agent as a peer, or the cluster is unavailable"

    def close(self, *, withdraws: bool = True, is_serving: bool = True) -> None:
        self.follower.close()
        wait_s = constants.WITHDRAW_WAIT_S if is_serving else constants.RETIRE_WAIT_S
        self.publisher.close(wait_s, withdraws=withdraws, is_serving=is_serving)
