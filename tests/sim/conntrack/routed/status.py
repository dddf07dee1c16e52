"""The status records of a datacenter, and the parts of the client with which an agent reads and writes them.

The leader's index and vote counting, and the agent's follower and publisher, are the real code."""

from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from functools import lru_cache
from math import inf
from typing import TYPE_CHECKING, Final

from rocinante.backends.evacuation.records import MoveRecord, decode_move_record
from rocinante.backends.evidence import NodeKnowledge
from rocinante.backends.failover import ServiceFacts
from rocinante.backends.failover_status import check_failover, read_service_facts
from rocinante.backends.index import ServiceIndex, StatusIndex
from rocinante.backends.return_addresses import list_retired_return_addresses, list_return_addresses
from rocinante.backends.status import describe_backends
from rocinante.backends.upkeep import list_forgettable
from rocinante.backends.verdict_planner import VerdictPlanner
from rocinante.backends.view import StatusRecord, StatusRecords
from rocinante.client import EventKind, FlowChange
from rocinante.errors import Unavailable
from rocinante.flows import Backend, FlowRecord, FlowTuple
from rocinante.flows.session import StatusKind
from rocinante.flows.value import pack_value, times_ms, unpack_record, unpack_variable_fields
from rocinante.formats.backends import ServiceStatus
from rocinante.formats.datacenter_links import LinkState, LinkView
from rocinante.formats.failover import FailoverStatus
from rocinante.tables.flow_rows import StoredFlow
from tests.sim.scheduler import Scheduler, current_host

from .links import LinkedCluster

if TYPE_CHECKING:
    from rocinante.agents.services.session_store import AffinitySettings

    from .host import RoutedGateway

_PLAN_DELAY_S: Final = 0.2
_MIRRORED_KINDS: Final = (StatusKind.INTENT, StatusKind.VERDICT)


@lru_cache(256)
def _decode_move(value: bytes) -> MoveRecord | None:
    return decode_move_record(unpack_variable_fields(value)[1])


class StatusCluster(LinkedCluster):
    """Stores the listings and status records, and writes the verdicts as a leader does."""

    def __init__(self, scheduler: Scheduler, name: str) -> None:
        super().__init__(scheduler, name)
        self._index = StatusIndex()
        self._planner = VerdictPlanner(name, 0.0)
        self._changed: dict[bytes, None] = {}
        self._plan_at = inf
        self._statuses: dict[str, tuple[object, ServiceStatus]] = {}
        self._facts: tuple[float, list[ServiceFacts]] = -inf, []
        self.mirrors: list[FakeStatusMirror] = []

    def set_up(self, up: bool) -> None:
        self.up = up
        if up:
            self._planner = VerdictPlanner(self.name, self.scheduler.now)
            self._schedule_plan(_PLAN_DELAY_S)

    def put_records(self, records: Iterable[FlowRecord], ttl_s: float = 0.0) -> None:
        now_ms = self.now_ms()
        dated = (
            replace(record, updated_ms=now_ms, deadline_ms=record.deadline_ms or now_ms + int(1000 * ttl_s))
            for record in records
        )
        self.write((record.key, pack_value(record, narrow=False, tail=True)) for record in dated)

    def get_service(self, name: str) -> ServiceIndex | None:
        return self._index.services.get(name)

    def describe(self, name: str) -> list[ServiceStatus]:
        """Returns the fields of `backend list` that an agent reads."""
        if (service := self.get_service(name)) is None:
            return []
        addresses = list_return_addresses(service)
        retired = list_retired_return_addresses(service)
        version = service.revision, service.record_count, addresses, retired
        if name not in self._statuses or self._statuses[name][0] != version:
            backends = tuple(describe_backends(service, self.name, self.now_ms()))
            status = ServiceStatus(
                name, len(service.balancers), (), backends, return_addresses=addresses, retired_return_addresses=retired
            )
            self._statuses[name] = version, status
        return [self._statuses[name][1]]

    def list_links(self) -> list[LinkView]:
        states = {True: LinkState.LIVE, False: LinkState.DOWN}
        return [
            LinkView(name, name, states[link.is_live], out_state=states[self.outgoing[name].is_live])
            for name, link in self.incoming.items()
        ]

    def read_facts(self) -> list[ServiceFacts]:
        if self._facts[0] != self.scheduler.now:
            node = NodeKnowledge(self.name, self.now_ms(), self.list_links(), self.incoming, has_all_agents=True)
            facts = [read_service_facts(service, (), node) for service in self._index.services.values()]
            self._facts = self.scheduler.now, facts
        return self._facts[1]

    def check_failover(self, without: Sequence[str]) -> FailoverStatus:
        return check_failover(self.read_facts(), without, self.now_ms())

    def list_move_records(self) -> list[MoveRecord]:
        """Returns those that a mirror gets now. The index follows later."""
        keys = {key for table in self.tables.values() for key in table if int.from_bytes(key[-2:]) == StatusKind.INTENT}
        return [record for key in sorted(keys) if (value := self.get(key)) and (record := _decode_move(value))]

    def list_hosts(self) -> set[str]:
        return {item.report.host for service in self._index.services.values() for item in service.balancers.values()}

    def forget(self, place: str) -> None:
        for service in self._index.services.values():
            self.delete(tuple(key for keys in list_forgettable(service, place, ()).values() for key in keys))

    def _publish_records(self, origin: str, records: dict[bytes, bytes]) -> None:
        for key in records:
            self._note_change(key)

    def _publish_removal(self, origin: str, key: bytes, kind: EventKind) -> None:
        self._note_change(key)

    def _note_change(self, key: bytes) -> None:
        kind = int.from_bytes(key[-2:])
        if kind != StatusKind.VOTES:
            self._changed[key] = None
            self._schedule_plan(_PLAN_DELAY_S)
        for mirror in self.mirrors:
            mirror.note_change(key, kind)

    def _schedule_plan(self, delay_s: float) -> None:
        if (due_at := self.scheduler.now + delay_s) < self._plan_at:
            self._plan_at = due_at
            self.scheduler.schedule(delay_s, None, "plan", self._plan)

    def _plan(self) -> None:
        now = self.scheduler.now
        if now < self._plan_at:
            return
        self._plan_at = inf
        if not self.up:
            return
        newest = [(key, self.find_newest(key)) for key in self._changed]
        self._changed.clear()
        self._index.update(((key, item and StoredFlow(item[0], key, item[1])) for key, item in newest), self.now_ms())
        plan = self._planner.plan(self._index, now, self.now_ms())
        if plan.puts:
            self.put_records(plan.puts)
        self.delete(tuple(plan.deletions))
        self._schedule_plan(max(plan.due_s - now, _PLAN_DELAY_S))


class FakeServiceClient:
    """Replaces the `Client` of an agent process, with its `backends` and its connection."""

    endpoints = ()
    closed = False

    def __init__(self, host: RoutedGateway) -> None:
        self.host = host
        self.client = self.backends = self._connection = self.caller = self.router = self
        self.seeds = ()

    def connect(self) -> StatusCluster:
        if not self.host.reaches_cluster:
            raise Unavailable("no node can be reached")
        return self.host.datacenter.status

    def put(self, records: Iterable[FlowRecord], ttl: float, timeout_s: float) -> None:
        self.connect().put_records(records, ttl)

    def delete(self, flows: Iterable[FlowTuple], timeout_s: float) -> None:
        self.connect().delete(tuple(flow.key() for flow in flows))

    def links(self, timeout_s: float) -> list[LinkView]:
        return self.connect().list_links()

    def list(self, name: str, **_: object) -> Iterable[ServiceStatus]:
        return self.connect().describe(name)

    def close(self) -> None:
        self.closed = True


class FakeStatusMirror:
    """Replaces the watch of a `StatusFollower`."""

    problem = None
    history_changes = 0

    def __init__(
        self,
        client: FakeServiceClient,
        _selection: object,
        address: bytes,
        bytes_max: int,
        on_change: Callable[[FlowChange], None],
    ) -> None:
        self._client = client
        self._address = address
        self._on_change = on_change
        self._process = current_host()
        self._cluster = client.host.datacenter.status
        self._records: dict[bytes, StatusRecord] | None = None
        self._wants_votes = self._is_outdated = self.closed = False
        self._last_contact_at = -inf
        self._cluster.mirrors.append(self)
        self._process.on_exit.append(lambda: self._cluster.mirrors.remove(self))
        self._schedule_load()

    @property
    def age_s(self) -> float:
        now = self._cluster.scheduler.now
        if self._client.host.reaches_cluster:
            if self._is_outdated:
                self._load()
            self._last_contact_at = now
        return now - self._last_contact_at

    def get_records(self) -> StatusRecords:
        if self._records is None:
            raise Unavailable("the records have not been loaded")
        return StatusRecords(self._records, self._cluster.name, self._wants_votes)

    def request_votes(self, wants_votes: bool) -> None:
        if wants_votes != self._wants_votes:
            self._wants_votes = wants_votes
            self._schedule_load()

    def end_without_waiting(self) -> None:
        self.closed = True

    def note_change(self, key: bytes, kind: int) -> None:
        if not self._is_outdated and self._is_selected(key, kind):
            self._schedule_load()

    def _is_selected(self, key: bytes, kind: int) -> bool:
        return (kind in _MIRRORED_KINDS or (self._wants_votes and kind == StatusKind.VOTES)) and self._address in key

    def _schedule_load(self) -> None:
        self._is_outdated = True
        self._cluster.scheduler.schedule(self._client.host.options.latency_max_s, self._process, "status", self._load)

    def _load(self) -> None:
        if not (self._is_outdated and self._client.host.reaches_cluster):
            return
        self._is_outdated = False
        keys = {key: int.from_bytes(key[-2:]) for table in self._cluster.tables.values() for key in table}
        self._records = {
            key: StatusRecord(kind, times_ms(value)[1], unpack_variable_fields(value)[1])
            for key, kind in keys.items()
            if self._is_selected(key, kind) and (value := self._cluster.get(key))
        }
        self._on_change(FlowChange(EventKind.SYNCED, 0))


class FakeListingStore:
    """Replaces the `SessionStore` of a service, in which a kernel balancer keeps only listings."""

    def __init__(self, _name: str, settings: AffinitySettings, *_: object) -> None:
        assert isinstance(settings.client, FakeServiceClient)
        self.client: FakeServiceClient = settings.client
        self.affinity = self
        self._ttl_s = settings.ttl_s
        self._known: dict[FlowTuple, Backend] = {}

    @property
    def ready(self) -> bool:
        return self.client.host.reaches_cluster

    @property
    def problem(self) -> Unavailable | None:
        return None if self.ready else Unavailable("no node can be reached")

    def get(self, flow: FlowTuple) -> Backend | None:
        return self._known.get(flow)

    async def load(self, wait_s: float) -> bool:
        await current_host().wait_until(lambda: self.ready, wait_s)
        return self.ready

    async def claim(self, flow: FlowTuple, choice: Backend) -> Backend:
        if self.ready:
            self.client.connect().put_records([FlowRecord(flow, backend=choice)], self._ttl_s)
            self._known[flow] = choice
        return choice

    async def find(self, flow: FlowTuple) -> Backend | None:
        if flow not in self._known and (value := self.client.connect().get(key := flow.key())):
            backend = unpack_record(key, value).backend
            assert backend is not None
            self._known[flow] = backend
        return self._known.get(flow)

    find_without_use = find

    def needs_handover(self, _settings: AffinitySettings) -> bool:
        return False

    def prune_saved_records(self) -> None:
        """Listings are not saved."""

    async def flush(self) -> None:
        """No write is ever queued."""

    close = flush
