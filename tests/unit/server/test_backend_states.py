"""Tests the handler that sets a backend's state, on state machines with a manual clock and manual links."""

from itertools import product

import pytest

from rocinante.backends.records import (
    ENABLE_MARKER_LIFETIME_MS,
    BackendIntent,
    decode_enable_marker,
    decode_intent,
)
from rocinante.errors import FailedPrecondition
from rocinante.flows import FlowFilter
from rocinante.formats.backends import BackendState
from rocinante.pb.v1 import backend_pb2
from tests.unit.server.backend_sites import (
    BACKENDS,
    DISABLED,
    DRAINING,
    ENABLED,
    STEP_MS,
    A,
    B,
    Clock,
    Site,
    synchronize,
)
from tests.unit.state.harness import copy_machine
from tests.unit.state.link_helpers import Cluster


@pytest.fixture
def site() -> Site:
    return Site("dc1", Clock())


@pytest.fixture
def sites(site: Site) -> tuple[Site, Site]:
    """Two linked datacenters, which are partitioned except during `synchronize`."""
    pair = site, Site("dc2", site.clock)
    synchronize(pair)
    return pair


# --- partitions


@pytest.mark.slow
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
