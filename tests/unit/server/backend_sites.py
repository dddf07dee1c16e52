"""Datacenters for the handlers of backend states: state machines with a manual clock and manual links."""

import asyncio
from collections.abc import Awaitable, Callable
from types import SimpleNamespace

from rocinante.backends.records import (
    decode_intent,
)
from rocinante.errors import ResourceExhausted
from rocinante.flows.layout import KEY_V6_BYTES
from rocinante.flows.session import StatusKind, status_flow
from rocinante.flows.timeouts import TimeoutTable
from rocinante.flows.value import unpack_variable_fields
from rocinante.formats.backends import BackendState
from rocinante.server.api.handlers.backends import set_state
from rocinante.server.auth.principal import UNRESTRICTED_PRINCIPAL
from rocinante.server.interfaces import ProposalOutcome, ReadPoint
from rocinante.state.command import CommandKind
from rocinante.tables.flow_commands import RowRange, encode_expire
from tests.unit.state.link_helpers import FlowLink, linked_cluster, run_full_sync

A, B = BACKENDS = "10.0.0.1:80", "10.0.0.2:80"
ENABLED, DRAINING, DISABLED = BackendState.ENABLED, BackendState.DRAINING, BackendState.DISABLED
STEP_MS = 1_000


class Clock:
    now_ms = 1_800_000_000_000


class Site:
    """A datacenter whose service `web` has two healthy backends. It acts as a request's context, and as its node's
    backend directory."""

    principal = UNRESTRICTED_PRINCIPAL

    def __init__(self, datacenter: str, clock: Clock) -> None:
        self.datacenter = datacenter
        self.clock = clock
        self.cluster = linked_cluster()
        self.before_proposal: list[Callable[[], Awaitable[object]]] = []
        """What happens between the next proposals and their log entries."""
        self.after_proposal: list[Callable[[], Awaitable[object]]] = []
        self.is_disk_full = False

    @property
    def node(self) -> SimpleNamespace:
        def prepare_flows(batch: bytes) -> bytes:
            return TimeoutTable(None).fill_times(batch, self.clock.now_ms)

        return SimpleNamespace(
            state=self.cluster.machine,
            now_ms=lambda: self.clock.now_ms,
            prepare_flows=prepare_flows,
            monitor=SimpleNamespace(backends=self),
        )

    async def read(self, *, linearizable: bool) -> ReadPoint:
        return ReadPoint(self.cluster.machine.position.index, 0)

    async def offload(self, work: Callable[[], object]) -> object:
        return work()

    async def propose(self, kind: CommandKind, body: bytes, *, is_multi_command: bool = False) -> ProposalOutcome:
        if self.is_disk_full and kind in (CommandKind.FLOW_PUT, CommandKind.FLOW_PUT_IF):
            raise ResourceExhausted("the disk is full")
        if self.before_proposal:
            await self.before_proposal.pop(0)()
        result = self.cluster.do(kind, body)
        if self.after_proposal:
            await self.after_proposal.pop(0)()
        return ProposalOutcome(self.cluster.machine.position.index, 1, result)

    def find_backend(self, service: str, address: str) -> dict[str, SimpleNamespace]:
        return {"web": SimpleNamespace(is_usable=self.get_state(address) is ENABLED)}

    def explain_stranding(self, service: str, *addresses: str) -> str:
        return "" if any(self.get_state(other) is ENABLED for other in BACKENDS if other not in addresses) else service

    def read_data(self, address: str) -> bytes:
        key = status_flow("web", StatusKind.INTENT, address).key()
        (flow,) = self.cluster.machine.get_flows([key], self.clock.now_ms)
        return b"" if flow is None else unpack_variable_fields(flow.value)[1]

    def get_state(self, address: str = A) -> BackendState:
        intent = decode_intent(self.read_data(address))
        return ENABLED if intent is None else intent.state

    async def request(self, state: BackendState, address: str = A, **options: object) -> None:
        self.clock.now_ms += STEP_MS
        await set_state(self, address=address, state=state, **options)

    def set_state(self, state: BackendState, address: str = A, **options: object) -> None:
        asyncio.run(self.request(state, address, **options))

    def expire_records(self) -> None:
        for origin in self.cluster.machine.count_flows_by_origin():
            rows = RowRange(origin, KEY_V6_BYTES, 0, 100)
            self.cluster.do(CommandKind.FLOW_EXPIRE, encode_expire(self.clock.now_ms, rows))


def synchronize(sites: tuple[Site, Site], *, is_live: bool = False) -> None:
    for source, subscriber in (sites, sites[::-1], sites):
        if is_live:
            FlowLink(source.cluster, subscriber.cluster, source.datacenter).import_live_changes()
        else:
            run_full_sync(source.cluster, subscriber.cluster, source.datacenter)
