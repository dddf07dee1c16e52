"""Tests replication in both directions between a datacenter that runs 0.4.0 and one that runs this version."""

from __future__ import annotations

import itertools
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from rocinante import __version__
from rocinante.state.versions import NEWEST
from tests.compatibility.released import released
from tests.integration.links.sites import (
    TIMERS,
    records,
    start,
    tuples,
    versions,
    visible,
    wait_converged,
    wait_equal,
    wait_link,
)
from tests.support.datacenters import Datacenters
from tests.support.link_data import WEB, entry, flow, keys, table
from tests.support.node_versions import use

RELEASE: Final = "0.4.0"
OLD, NEW = "dc1", "dc2"
DIRECTIONS: Final = tuple(itertools.permutations((OLD, NEW)))


@pytest.fixture
def sites(tmp_path: Path) -> Iterator[Datacenters]:
    """Starts one old and one new site. Only the new site verifies its replica, because 0.4.0 lacks that option."""
    shared = {"keys": ["shared/"]}
    own = {NEW: {"links": {**shared, "verifySeconds": 1}}}
    with Datacenters(tmp_path, nodes=1, timers=TIMERS, links=shared, own=own) as sites:
        use(sites[OLD], 1, released(RELEASE))
        sites.start()
        sites[NEW].wait_rules(NEWEST.number)
        sites.wait_links()
        wait_equal(lambda: sites.links(NEW)[OLD]["version"].startswith(RELEASE), True, f"{OLD} runs {RELEASE}")
        wait_link(sites, OLD, NEW, version=__version__)
        yield sites


def populate(sites: Datacenters) -> dict[int, int]:
    """Writes flows and a key at each site, deletes some of the flows, and returns the remaining flows."""
    for first, (source, reader) in zip((0, 1_000), DIRECTIONS, strict=True):
        client = sites.clients(source)
        client.kv.put(f"shared/{source}", source)
        client.flows.put(records(versions(range(first, first + 200))))
        client.flows.delete(tuples(range(first + 150, first + 200)))
        client.flows.put(flow(first), until=f"applied:{reader}")
    return versions([*range(150), *range(1_000, 1_150)])


def assert_replicating(sites: Datacenters, flows: dict[int, int]) -> None:
    """Asserts that both sites have the data from `populate`, and that new writes replicate in both directions."""
    wait_converged(sites, flows)
    values = {f"shared/{name}".encode(): name.encode() for name in sites}
    wait_equal(lambda: [keys(sites.clients(name)) for name in sites], [values] * 2, "keys")
    for name, other in DIRECTIONS:
        wait_link(sites, name, other, state="live", outState="live")
    for number, (source, reader) in enumerate(DIRECTIONS, 5_000):
        sites.clients(source).flows.put(flow(number), until=f"applied:{reader}")
        flows = flows | {number: 1}
        assert visible(sites.clients(reader)) == flows
    assert sites.links(NEW)[OLD]["mismatchesTotal"] == 0


@pytest.mark.parametrize(("source", "reader"), DIRECTIONS, ids=["old-to-new", "new-to-old"])
def test_mixed_link_replicates_flows_keys_and_stick_entries(sites: Datacenters, source: str, reader: str) -> None:
    here, there = sites.clients(source), sites.clients(reader)
    here.flows.put(records(versions(range(100))), until=f"applied:{reader}")
    assert visible(there) == versions(range(100))

    here.flows.delete(tuples(range(10)))
    here.flows.put(records(versions(range(10, 20), 2)), until=f"applied:{reader}")
    assert visible(there) == versions(range(10, 20), 2) | versions(range(20, 100))

    # The subscriber takes over some flows, deletes some of them, and the source takes others back.
    there.flows.put(records(versions(range(20, 50), 3)), until=f"applied:{source}")
    there.flows.delete(tuples(range(20, 30)))
    here.flows.put(records(versions(range(40, 50), 4)), until=f"applied:{reader}")
    flows = versions(range(10, 20), 2) | versions(range(30, 40), 3) | versions(range(40, 50), 4)
    flows |= versions(range(50, 100))
    wait_converged(sites, flows)

    sites.cut(source, reader)
    here.flows.delete(tuples(range(90, 100)))
    here.flows.put(records(versions(range(100, 200))))
    here.kv.put("shared/kept", "1")
    here.kv.put("shared/deleted", "1")
    here.sticks.put(WEB, [entry(1, "s1")])
    sites.mend()
    flows = {number: version for number, version in flows.items() if number < 90} | versions(range(100, 200))
    wait_converged(sites, flows)
    wait_equal(lambda: keys(there), {b"shared/kept": b"1", b"shared/deleted": b"1"}, "keys")
    here.kv.delete("shared/deleted")
    there.kv.put("shared/kept", "2")
    wait_equal(lambda: [keys(here), keys(there)], [{b"shared/kept": b"2"}] * 2, "keys")
    wait_equal(lambda: list(table(there).values()), [entry(1, "s1").data], "stick entries")

    # The new version can delete a flow regardless of which site wrote it.
    assert sites.clients(NEW).flows.delete(tuples(range(150, 200))).deleted == 50
    wait_converged(sites, {number: version for number, version in flows.items() if number < 150})
    assert sites.links(NEW)[OLD]["mismatchesTotal"] == 0


@pytest.mark.parametrize("lost", [OLD, NEW], ids=["old", "new"])
def test_empty_site_recovers_from_other_version(sites: Datacenters, lost: str) -> None:
    flows = populate(sites)
    sites[lost].kill(1)
    sites[lost].wipe(1)
    start(sites[lost])
    assert_replicating(sites, flows)


def test_upgraded_site_keeps_flows_and_resumes_links(sites: Datacenters) -> None:
    flows = populate(sites)
    assert sites[OLD].stop(1) == 0
    sites.clients(NEW).flows.delete(tuples([1_000]))
    sites.clients(NEW).flows.put(flow(1, 2))
    del flows[1_000]
    use(sites[OLD], 1, None)
    start(sites[OLD])
    sites[OLD].wait_rules(NEWEST.number)
    wait_link(sites, NEW, OLD, version=__version__)
    wait_equal(lambda: sites.links(NEW)[OLD]["verificationsTotal"] > 0, True, "the upgraded site is verified")
    assert_replicating(sites, flows | {1: 2})
