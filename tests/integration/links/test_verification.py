"""Tests of background verification: a subscriber compares its replica with the source by digest and repairs
differences."""

import itertools
from collections.abc import Iterator
from dataclasses import replace
from typing import Final

import pytest

from tests.integration.links.sites import (
    flow_versions,
    linked_sites,
    make_records,
    make_tuples,
    wait_equal,
    wait_in_sync,
    wait_link,
)
from tests.support.datacenters import Datacenters, list_origin_flows
from tests.support.link_data import make_flow

pytestmark = pytest.mark.slow

PATTERN: Final = b"\x5a\xc3\x96\x0f"
CORRUPTED: Final = b"\x5a\xc3\x96\x1f"
FIELDS_WITH_PATTERN: Final = {
    "counter": {"bytes_reply": int.from_bytes(PATTERN)},
    "key": {"original": make_flow(0).original._replace(destination=PATTERN)},
    "application-data": {"application_data": PATTERN},
}


@pytest.fixture(scope="module")
def sites(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Datacenters]:
    with linked_sites(tmp_path_factory.mktemp("verification"), links={"verifySeconds": 1}) as sites:
        yield sites


def link_counters(sites: Datacenters, field: str) -> list[int]:
    """Returns a counter of the link in each direction."""
    return [sites.links("dc1")["dc2"][field], sites.links("dc2")["dc1"][field]]


def verified_since(sites: Datacenters, before: list[int], times: int) -> bool:
    return all(
        current >= previous + times
        for current, previous in zip(link_counters(sites, "verificationsTotal"), before, strict=True)
    )


def test_verification_finds_no_mismatch_under_load(sites: Datacenters) -> None:
    """Both sites write, and some flows move to the other site or are deleted there."""
    dc1, dc2 = sites.clients("dc1"), sites.clients("dc2")
    before = {
        field: link_counters(sites, field) for field in ("verificationsTotal", "mismatchesTotal", "fullSyncsTotal")
    }
    rounds = itertools.count(1)

    def write_until_verified() -> bool:
        iteration = next(rounds)
        writer, remote = (dc1, dc2) if iteration % 2 else (dc2, dc1)
        first = 100 * iteration
        writer.flows.put(make_records(flow_versions(range(first, first + 40), iteration)))
        writer.flows.put([make_flow(number, iteration, ttl_s=0.5) for number in range(first + 40, first + 60)])
        remote.flows.put(make_records(flow_versions(range(first - 100, first - 90), iteration)))
        writer.flows.put(make_records(flow_versions(range(first - 90, first - 80), iteration)))
        remote.flows.delete(make_tuples(range(first - 80, first - 70)))
        writer.flows.delete(make_tuples(range(first - 85, first - 82)) + make_tuples(range(first - 70, first - 65)))
        return verified_since(sites, before["verificationsTotal"], 6)

    sites["dc1"].wait_until(write_until_verified, "six verifications under load")
    loaded = link_counters(sites, "verificationsTotal")
    sites["dc1"].wait_until(lambda: verified_since(sites, loaded, 2), "two verifications after the load")
    assert link_counters(sites, "mismatchesTotal") == before["mismatchesTotal"]
    assert link_counters(sites, "fullSyncsTotal") == before["fullSyncsTotal"]
    assert not any(link_counters(sites, "diverged"))


@pytest.mark.parametrize("field", FIELDS_WITH_PATTERN)
def test_verification_repairs_corrupted_flow(sites: Datacenters, field: str) -> None:
    """The forwarder flips one bit of one record on its way to dc2."""
    dc1, dc2 = sites.clients("dc1"), sites.clients("dc2")
    dc1.flows.delete_where(everything=True)
    dc1.flows.put(make_records(flow_versions(range(1, 50))), until="applied:dc2")
    mismatches = sites.links("dc2")["dc1"]["mismatchesTotal"]
    sites.corrupt("dc2", "dc1", PATTERN, CORRUPTED)
    dc1.flows.put(replace(make_flow(0), **FIELDS_WITH_PATTERN[field]))
    source = list_origin_flows(dc1, "dc1")

    wait_link(sites, "dc2", "dc1", mismatchesTotal=mismatches + 1)
    wait_equal(lambda: list_origin_flows(dc2, "dc1") == source, True, "dc2's replica equals the source")
    wait_link(sites, "dc2", "dc1", state="live", diverged=False)
    assert sites.links("dc2")["dc1"]["mismatchesTotal"] == mismatches + 1
    assert list_origin_flows(dc1, "dc1") == source
    wait_in_sync(sites)
