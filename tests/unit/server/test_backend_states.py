"""Tests the handler that sets a backend's state, on state machines with a manual clock and manual links."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from itertools import product
from types import SimpleNamespace

import pytest

from rocinante.errors import FailedPrecondition, ResourceExhausted
from rocinante.flows import FlowFilter
from rocinante.flows.key import KEY_V6_BYTES
from rocinante.flows.session import StatusKind, status_flow
from rocinante.flows.timeouts import TimeoutTable
from rocinante.flows.value import unpack_variable_fields
from rocinante.formats.backend_records import (
    ENABLE_MARKER_LIFETIME_MS,
    BackendIntent,
    decode_enable_marker,
    decode_intent,
)
from rocinante.formats.backends import BackendState
from rocinante.pb.v1 import backend_pb2
from rocinante.server.api.handlers.backends import set_state
from rocinante.server.auth.principal import UNRESTRICTED_PRINCIPAL
from rocinante.server.interfaces import ProposalOutcome, ReadPoint
from rocinante.state.command import CommandKind
from rocinante.tables.flow_commands import RowRange, encode_expire
from tests.unit.state.harness import copy_machine
from tests.unit.state.link_helpers import Cluster, FlowLink, linked_cluster, run_full_sync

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
            return TimeoutTable(None).fill_times_any_encoding(
                batch, self.clock.now_ms, records_max=10, bytes_max=10_000
            )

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


@pytest.fixture
def site() -> Site:
    return Site("dc1", Clock())


@pytest.fixture
def sites(site: Site) -> tuple[Site, Site]:
    """Two linked datacenters, which are partitioned except during `synchronize`."""
    pair = site, Site("dc2", site.clock)
    synchronize(pair)
    return pair


def synchronize(sites: tuple[Site, Site], *, is_live: bool = False) -> None:
    for source, subscriber in (sites, sites[::-1], sites):
        if is_live:
            FlowLink(source.cluster, subscriber.cluster, source.datacenter).import_live_changes()
        else:
            run_full_sync(source.cluster, subscriber.cluster, source.datacenter)


# --- partitions


@pytest.mark.parametrize("is_long", [False, True], ids=["short", "long with restarts"])
@pytest.mark.parametrize("later_site", [0, 1])
@pytest.mark.parametrize(("initial", "earlier", "later"), list(product([None, *BackendState], *[BackendState] * 2)))
def test_later_change_wins_after_partition(sites, initial, earlier, later, later_site: int, is_long: bool) -> None:
    if initial is not None:
        sites[0].set_state(initial)
        synchronize(sites)
    sites[1 - later_site].set_state(earlier)
    sites[later_site].set_state(later)
    if is_long:
        sites[0].clock.now_ms += ENABLE_MARKER_LIFETIME_MS - 10 * STEP_MS
        for site in sites:
            site.expire_records()
            site.cluster = Cluster(copy_machine(site.cluster.machine))
    synchronize(sites, is_live=not is_long)
    assert [site.get_state() for site in sites] == [later, later]

    sites[0].clock.now_ms += ENABLE_MARKER_LIFETIME_MS
    assert [site.get_state() for site in sites] == [later, later]
    for site in sites:
        site.expire_records()
    synchronize(sites)
    assert [site.get_state() for site in sites] == [later, later]
    if later is ENABLED:
        assert [site.cluster.machine.count_status_records() for site in sites] == [0, 0]


def test_enabling_deletes_intent_of_linked_datacenter(sites) -> None:
    """An intent that is only hidden would apply again if dc2 discarded its replica of dc1."""
    sites[1].set_state(DISABLED)
    synchronize(sites)
    sites[0].set_state(ENABLED)
    synchronize(sites)
    assert not sites[1].cluster.machine.list_flows(FlowFilter(origin="dc2"), 9, b"", 0).flows


def test_marker_names_the_change_in_no_state_that_0_7_0_knows(site: Site) -> None:
    site.set_state(ENABLED, reason="repaired")
    assert backend_pb2.BackendIntent.FromString(site.read_data(A)).state not in set(BackendState)
    assert decode_intent(site.read_data(A)) is None
    assert decode_enable_marker(site.read_data(A)) == BackendIntent(
        "web", A, ENABLED, "repaired", "", site.clock.now_ms
    )
    site.set_state(DRAINING)
    assert decode_enable_marker(site.read_data(A)) is None


def test_enabling_works_on_full_disk(site: Site) -> None:
    site.set_state(DISABLED)
    site.is_disk_full = True
    site.set_state(ENABLED)
    assert site.get_state() is ENABLED


# --- the last usable backend


def test_drain_of_last_backend_writes_nothing(site: Site) -> None:
    site.set_state(DRAINING, B)
    index = site.cluster.machine.position.index
    with pytest.raises(FailedPrecondition, match="last usable backend of web"):
        site.set_state(DRAINING)
    assert site.cluster.machine.position.index == index
    site.set_state(DRAINING, force=True)
    assert site.get_state() is DRAINING


def drain_concurrently(site: Site) -> None:
    """Drains A. A drain of B completes after the first check, and before the write is applied."""
    site.before_proposal.append(lambda: site.request(DRAINING, B))
    with pytest.raises(FailedPrecondition, match=f"{A} is the last usable backend"):
        site.set_state(DRAINING)


@pytest.mark.parametrize("was_enabled", [False, True])
def test_concurrent_drains_cannot_take_last_two_backends(site: Site, was_enabled: bool) -> None:
    if was_enabled:
        site.set_state(ENABLED)
    drain_concurrently(site)
    assert [site.get_state(address) for address in BACKENDS] == [ENABLED, DRAINING]


@pytest.mark.parametrize("was_enabled", [False, True])
def test_refused_drain_does_not_override_change_in_partitioned_datacenter(sites, was_enabled: bool) -> None:
    if was_enabled:
        sites[0].set_state(ENABLED)
    sites[1].set_state(DISABLED)
    drain_concurrently(sites[0])
    synchronize(sites, is_live=True)
    assert [site.get_state() for site in sites] == [DISABLED, DISABLED]


def test_refused_drain_keeps_later_change_of_same_backend(site: Site) -> None:
    async def do_nothing() -> None:
        """Follows the drain of B."""

    site.after_proposal += [do_nothing, lambda: site.request(DISABLED, force=True)]
    drain_concurrently(site)
    assert site.get_state() is DISABLED
