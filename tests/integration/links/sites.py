"""Helpers for tests that lose and recover datacenters of one node each.

Flows are identified by a number, and the versions of a flow by its packet counter.
"""

from __future__ import annotations

import itertools
import shutil
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from rocinante.cli.main import run
from rocinante.client import Client, EventKind
from rocinante.flows import FlowRecord, FlowTuple
from tests.integration.links.traffic import id_of, read
from tests.support.cluster import Cluster
from tests.support.datacenters import Datacenters, Link
from tests.support.link_data import flow

CONVERGE_S: Final = 30.0
POLL_S: Final = 0.05
TIMERS: Final = {"tickMs": 10, "heartbeatMs": 30, "electionMs": 300}
"""Short timers speed up the start, and a single node cannot lose an election."""
THREE: Final = ("dc1", "dc2", "dc3")

Versions = dict[int, int]
"""Flow number → packet counter."""


@contextmanager
def linked(directory: Path, names: tuple[str, ...] = ("dc1", "dc2"), **options: Any) -> Iterator[Datacenters]:
    """Starts datacenters of one node each and waits until all links are live."""
    with Datacenters(directory, names, nodes=1, timers=TIMERS, **options) as sites:
        sites.start()
        sites.wait_links()
        yield sites


def versions(numbers: Iterable[int], version: int = 1) -> Versions:
    return dict.fromkeys(numbers, version)


def records(flows: Versions, ahead_ms: int = 0) -> list[FlowRecord]:
    """Builds flow records as written by a client whose clock is `ahead_ms` ahead."""
    made = (flow(number, version) for number, version in flows.items())
    return [replace(record, updated_ms=record.updated_ms + ahead_ms) for record in made]


def tuples(numbers: Iterable[int]) -> list[FlowTuple]:
    return [flow(number).original for number in numbers]


def visible(client: Client) -> Versions:
    """Returns the version that a lookup finds for each flow in the table, regardless of its origin."""
    listed = {entry.record.original for entry in client.flows.list()}
    found = [entry.record for entry in client.flows.get(listed) if entry] if listed else []
    return {int.from_bytes(record.original.source[1:]): record.packets_original for record in found}


def wait_equal(observe: Callable[[], object], expected: object, what: str) -> None:
    """Polls until `observe()` returns `expected`."""
    deadline = time.monotonic() + CONVERGE_S
    while (observed := observe()) != expected:
        assert time.monotonic() < deadline, f"{what}: expected {expected!r}, observed {observed!r}"
        time.sleep(POLL_S)


def wait_flows(clients: Mapping[str, Client], expected: Versions) -> None:
    """Waits until lookups find exactly the expected flows in every datacenter."""

    def differences() -> dict[str, str]:
        found = {name: visible(client) for name, client in clients.items()}
        return {name: _difference(flows, expected) for name, flows in found.items() if flows != expected}

    wait_equal(differences, {}, "differences from the expected flows")


def _difference(found: Versions, expected: Versions) -> str:
    kinds = {
        "missing": expected.keys() - found.keys(),
        "unexpected": found.keys() - expected.keys(),
        "with a different version": {number for number in found.keys() & expected if found[number] != expected[number]},
    }
    return ", ".join(f"{len(some)} {kind} ({min(some)} to {max(some)})" for kind, some in kinds.items() if some)


def wait_converged(sites: Datacenters, expected: Versions) -> None:
    """Waits until all running datacenters have exactly the expected flows."""
    wait_flows({name: sites.clients(name) for name in sites if sites[name].running()}, expected)


def wait_link(sites: Datacenters, name: str, other: str, **expected: object) -> Link:
    """Waits until the link from datacenter `name` to `other` has the expected field values, and returns the link."""
    link: Link = {}

    def matches() -> bool:
        link.update(sites.links(name).get(other, {}))
        return all(link.get(field) == value for field, value in expected.items())

    wait_equal(lambda: matches() or link, True, f"{expected} in {name}'s link to {other}")
    return link


def wait_in_sync(sites: Datacenters) -> None:
    """Waits until all links are live in both directions, with no recovery or repair pending.

    This does not wait for the status Healthy, which follows up to LINK_STEADY_MS later.
    """
    for name, other in itertools.permutations(sites, 2):
        wait_link(sites, name, other, state="live", outState="live", outAhead=False, diverged=False)


def headline(cluster: Cluster) -> str:
    status: Any = cluster.status(1)
    return str(status["headline"]["text"])


def assert_undisturbed(
    client: Client, since_index: int, *, live: Iterable[int], ended: Iterable[int], last: int
) -> None:
    """Asserts that a watch delivered no removal of a live flow and no write of an ended flow before flow `last`
    arrived."""
    with client.flows.watch(from_index=since_index) as changes:
        events = read(changes, last)
    removed = [number for number in live if any(kind is not EventKind.PUT for kind, _ in events[id_of(number)])]
    revived = [number for number in ended if any(kind is EventKind.PUT for kind, _ in events[id_of(number)])]
    assert (removed, revived) == ([], [])


def preserve_disk(cluster: Cluster, disk: str) -> Callable[[], None]:
    """Saves the running node's current state, and returns a function that restores it after the node has been killed.

    `disk` is "unchanged", "empty", "backup" (`snapshot save` and `restore`) or "volume" (a copy of the data
    directory)."""
    data, saved = cluster.nodes[1].data, cluster.directory / "saved"
    if disk == "backup":
        assert run(["snapshot", "save", str(saved), "-c", cluster.endpoint(1)]) == 0
    elif disk == "volume":
        cluster.pause(1)  # a volume snapshot is atomic
        shutil.copytree(data, saved)
        cluster.resume(1)

    def put_back() -> None:
        if disk != "unchanged":
            cluster.wipe(1)
        if disk == "backup":
            options = ["--config", str(cluster.config), "--name", "node1", "--data-dir", str(data)]
            assert run(["snapshot", "restore", str(saved), *options, "--lineage", "second"]) == 0
        elif disk == "volume":
            saved.rename(data)

    return put_back


def start(cluster: Cluster) -> None:
    cluster.start()
    cluster.wait_leader()
