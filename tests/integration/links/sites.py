"""Helpers for tests that lose and recover datacenters of one node each.

Flows are identified by a number, and the versions of a flow by its packet counter.
"""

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
from tests.integration.links.traffic import flow_id, read_events
from tests.support.cluster import Cluster
from tests.support.datacenters import Datacenters, Link
from tests.support.link_data import make_flow

CONVERGE_TIMEOUT_S: Final = 30.0
POLL_INTERVAL_S: Final = 0.05
TIMERS: Final = {"tickMs": 10, "heartbeatMs": 30, "electionMs": 300}
"""Short timers speed up the start, and a single node cannot lose an election."""
THREE_SITES: Final = ("dc1", "dc2", "dc3")

FlowVersions = dict[int, int]
"""Flow number → packet counter."""


@contextmanager
def linked_sites(directory: Path, names: tuple[str, ...] = ("dc1", "dc2"), **options: Any) -> Iterator[Datacenters]:
    """Starts datacenters of one node each and waits until all links are live."""
    with Datacenters(directory, names, nodes=1, timers=TIMERS, **options) as sites:
        sites.start()
        sites.wait_links()
        yield sites


def flow_versions(numbers: Iterable[int], version: int = 1) -> FlowVersions:
    return dict.fromkeys(numbers, version)


def make_records(flows: FlowVersions, ahead_ms: int = 0) -> list[FlowRecord]:
    """Builds flow records as written by a client whose clock is `ahead_ms` ahead."""
    flow_records = (make_flow(number, version) for number, version in flows.items())
    return [replace(record, updated_ms=record.updated_ms + ahead_ms) for record in flow_records]


def make_tuples(numbers: Iterable[int]) -> list[FlowTuple]:
    return [make_flow(number).original for number in numbers]


def visible_flows(client: Client) -> FlowVersions:
    """Returns the version that a lookup finds for each flow in the table, regardless of its origin."""
    listed = {entry.record.original for entry in client.flows.list()}
    flow_records = [entry.record for entry in client.flows.get(listed) if entry] if listed else []
    return {int.from_bytes(record.original.source[1:]): record.packets_original for record in flow_records}


def wait_equal(observe: Callable[[], object], expected: object, description: str) -> None:
    """Polls until `observe()` returns `expected`."""
    deadline = time.monotonic() + CONVERGE_TIMEOUT_S
    while (observed := observe()) != expected:
        assert time.monotonic() < deadline, f"{description}: expected {expected!r}, observed {observed!r}"
        time.sleep(POLL_INTERVAL_S)


def wait_flows(clients: Mapping[str, Client], expected: FlowVersions) -> None:
    """Waits until lookups find exactly the expected flows in every datacenter."""

    def differences() -> dict[str, str]:
        actual = {name: visible_flows(client) for name, client in clients.items()}
        return {name: _describe_difference(flows, expected) for name, flows in actual.items() if flows != expected}

    wait_equal(differences, {}, "differences from the expected flows")


def _describe_difference(actual: FlowVersions, expected: FlowVersions) -> str:
    kinds = {
        "missing": expected.keys() - actual.keys(),
        "unexpected": actual.keys() - expected.keys(),
        "with a different version": {
            number for number in actual.keys() & expected if actual[number] != expected[number]
        },
    }
    return ", ".join(
        f"{len(numbers)} {kind} ({min(numbers)} to {max(numbers)})" for kind, numbers in kinds.items() if numbers
    )


def wait_converged(sites: Datacenters, expected: FlowVersions) -> None:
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

    This does not wait for the status Healthy, which follows up to LINK_RESOLVE_DELAY_MS later.
    """
    for name, other in itertools.permutations(sites, 2):
        wait_link(sites, name, other, state="live", outState="live", outAhead=False, diverged=False)


def get_health_summary(cluster: Cluster) -> str:
    status: Any = cluster.status(1)
    return str(status["headline"]["text"])


def assert_no_spurious_events(
    client: Client, since_index: int, *, live: Iterable[int], ended: Iterable[int], last: int
) -> None:
    """Asserts that a watch delivered no removal of a live flow and no write of an ended flow before flow `last`
    arrived."""
    with client.flows.watch(from_index=since_index) as changes:
        events = read_events(changes, last)
    removed = [number for number in live if any(kind is not EventKind.PUT for kind, _ in events[flow_id(number)])]
    revived = [number for number in ended if any(kind is EventKind.PUT for kind, _ in events[flow_id(number)])]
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

    def restore_disk() -> None:
        if disk != "unchanged":
            cluster.wipe(1)
        if disk == "backup":
            options = ["--config", str(cluster.config), "--name", "node1", "--data-dir", str(data)]
            assert run(["snapshot", "restore", str(saved), *options, "--lineage", "second"]) == 0
        elif disk == "volume":
            saved.rename(data)

    return restore_disk


def start_cluster(cluster: Cluster) -> None:
    cluster.start()
    cluster.wait_leader()
