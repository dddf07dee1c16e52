"""A state machine with the backend directory of a node, and writers of status records, on a clock that a test moves."""

from collections.abc import Iterable, Mapping
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

from rocinante.backends.records import (
    AFFINITY_AGENT,
    BackendIntent,
    BalancerReport,
    encode_intent,
    encode_report,
    parse_backend_address,
)
from rocinante.backends.verdict_planner import VerdictPlan, VerdictPlanner, read_verdict
from rocinante.backends.votes import BackendEntry, Vote
from rocinante.flows import FlowRecord, encode_batch
from rocinante.flows.session import StatusKind, listing_flow, status_flow
from rocinante.formats.backends import BackendState, BackendStatus
from rocinante.formats.datacenter_links import LinkView
from rocinante.server.monitoring.backends import BackendDirectory
from rocinante.server.monitoring.balancers import BalancerRegistry
from rocinante.state import command
from rocinante.state.command import CommandKind
from rocinante.state.machine import StateMachine
from rocinante.tables.flow_commands import encode_delete, encode_put
from tests.support.local_node import with_latest_cluster_version

START_MS = 1_800_000_000_000
A, B, C = "10.0.0.1:80", "10.0.0.2:80", "10.0.0.3:80"
UP = BackendEntry(Vote.UP)
PASSING = BackendEntry(Vote.PASSING)
DEAD = BackendEntry(Vote.DEAD, since_ms=START_MS, cause="connection refused")
WAIT_S = 3.0
"""The time that observers get to respond, with the check timeout of `report`."""


class StatusNode:
    """The part of `NodeInterface` that `BackendDirectory` uses. It is the leader of dc1 unless `is_leader` is unset."""

    def __init__(self, state: StateMachine | None = None) -> None:
        self.now_s = 0.0
        self.is_leader = True
        self.state = state or with_latest_cluster_version(StateMachine())
        self.link_views: list[LinkView] = []
        self.links = SimpleNamespace(link_statuses=lambda: self.link_views)
        self.balancers = BalancerRegistry(lambda: self.now_s)
        self.directory = BackendDirectory(self, lambda: self.now_s)  # type: ignore[arg-type]
        self.planner = VerdictPlanner("dc1", -60.0)

    def now_ms(self) -> int:
        return START_MS + round(1000 * self.now_s)

    def summary(self) -> Any:
        return self.status()

    def status(self) -> Any:
        return SimpleNamespace(id=1, leader=1 if self.is_leader else 2, datacenter="dc1")

    def apply(self, kind: CommandKind, *bodies: bytes) -> None:
        """Applies one log entry with a command for each body."""
        data = command.pack_commands([command.encode_command(kind, 0, 0, 0, body) for body in bodies])
        for _, _, result in self.state.apply(self.state.position.index + 1, 1, data).outcomes:
            assert not isinstance(result, Exception), result

    def put(self, records: Iterable[FlowRecord], origin: str = "dc1") -> None:
        dated = [replace(record, updated_ms=record.updated_ms or self.now_ms()) for record in records]
        self.apply(CommandKind.FLOW_PUT, *(encode_put(origin, batch) for batch in encode_batch(dated)))

    def delete(self, *keys: bytes, origin: str = "") -> None:
        self.apply(CommandKind.FLOW_DELETE, encode_delete(origin, keys))

    def report(
        self, instance: int, entries: Mapping[str, BackendEntry], origin: str = "dc1", **fields: Any
    ) -> list[FlowRecord]:
        report = BalancerReport(instance, 1000, entries, "web", AFFINITY_AGENT, f"lb{instance}", instance)
        report = report._replace(**fields)
        records = encode_report(report.service, StatusKind.REPORT, report, 0)
        self.put(records, origin)
        return records

    def list_backend(self, address: str, origin: str = "dc1") -> None:
        backend = parse_backend_address(address)
        self.put([FlowRecord(listing_flow("web", backend), backend=backend)], origin)

    def set_state(self, address: str, state: BackendState, origin: str = "dc1", **fields: Any) -> BackendIntent:
        intent = BackendIntent("web", address, state, changed_ms=self.now_ms())._replace(**fields)
        self.put([encode_intent(intent)], origin)
        return intent

    def delete_intent(self, address: str) -> None:
        self.delete(status_flow("web", StatusKind.INTENT, address).key())

    def get_backend(self, address: str = A) -> BackendStatus:
        ((backend,),) = [item.backends for item in self.directory.list_services("web", address, counts_sessions=True)]
        return backend

    def get_unconfirmed(self) -> tuple[str, ...]:
        return self.directory.list_services("web")[0].unconfirmed

    def publish(self) -> VerdictPlan:
        """Counts the votes, applies the planned writes, and returns them."""
        with self.directory.feed.open_index() as index:
            plan = self.planner.plan(index, self.now_s, self.now_ms())
        if plan.puts:
            self.put(plan.puts)
        if plan.deletions:
            self.delete(*plan.deletions)
        return plan

    def get_verdict(self) -> Any:
        """Publishes the verdict on `web` and returns it, or None if there is none."""
        self.publish()
        with self.directory.feed.open_index() as index:
            return read_verdict(index.services["web"], "dc1") if "web" in index.services else None
