"""Tests of the loss and return of a datacenter and of overloaded links, as observed by clients and operators."""

import math
import random
import time
from dataclasses import replace
from pathlib import Path
from typing import Final

import pytest

from rocinante.client import FlowSelection
from rocinante.flows import FlowColumns
from rocinante.tables.constants import TOMBSTONES_MIN
from tests.integration.links.sites import (
    THREE_SITES,
    TIMERS,
    assert_no_spurious_events,
    flow_versions,
    get_health_summary,
    linked_sites,
    make_records,
    make_tuples,
    preserve_disk,
    start_cluster,
    visible_flows,
    wait_converged,
    wait_equal,
    wait_in_sync,
    wait_link,
)
from tests.support.datacenters import Datacenters, list_origin_flows
from tests.support.link_data import WEB_TABLE, make_flow, make_stick_entry, read_shared_keys, read_stick_table

pytestmark = pytest.mark.slow

SKEW_MS: Final = 180_000
CAPACITY: Final = {"max": 1_000}
LAST_FLOW: Final = 9_999
"""The number of a flow that is written after everything else."""
UPDATE_BYTES_MAX: Final = 35


def kill_site(sites: Datacenters, name: str) -> None:
    """Kills a datacenter and waits until the others have noticed."""
    sites[name].kill(1)
    for other in set(sites) - {name}:
        wait_link(sites, other, name, state="down")


def make_updates(count: int, rng: random.Random) -> FlowColumns:
    """Builds IPv4 updates with scattered clients and random counters, as a load balancer sends them."""

    def random_counters(limit: int) -> list[int]:
        return [rng.randrange(1, limit) for _ in range(count)]

    return FlowColumns(
        protocol="tcp",
        source=[rng.getrandbits(32) for _ in range(count)],
        source_port=[rng.randrange(1024, 65_536) for _ in range(count)],
        destination="198.51.100.7",
        destination_port=443,
        backend="10.0.0.5",
        backend_port=8443,
        tcp_state="ESTABLISHED",
        packets_original=random_counters(5_000),
        packets_reply=random_counters(5_000),
        bytes_original=random_counters(10**6),
        bytes_reply=random_counters(10**7),
    )


# --- capacity


def test_full_subscriber_applies_updates_and_later_syncs_skipped_flows(tmp_path: Path) -> None:
    with linked_sites(tmp_path, own={"dc2": {"flows": CAPACITY}}) as sites:
        dc1, dc2 = sites.clients("dc1"), sites.clients("dc2")
        dc1.flows.put(make_records(flow_versions(range(900))))
        wait_converged(sites, flow_versions(range(900)))

        dc1.flows.put(make_records(flow_versions(range(1_000, 1_200))))
        wait_link(sites, "dc2", "dc1", state="down")
        assert "out of capacity" in sites.links("dc2")["dc1"]["problem"]
        assert sites.links("dc2")["dc1"]["outOfCapacity"]
        dc1.flows.put(make_records(flow_versions(range(10), 2) | flow_versions([1_200])))
        dc1.flows.delete(make_tuples(range(10, 15)))
        wait_equal(
            lambda: visible_flows(dc2), flow_versions(range(10), 2) | flow_versions(range(15, 900)), "flows in dc2"
        )
        assert not get_health_summary(sites["dc2"]).startswith("Healthy")

        dc1.flows.delete(make_tuples(range(15, 900)))
        wait_converged(sites, flow_versions(range(10), 2) | flow_versions(range(1_000, 1_201)))
        wait_in_sync(sites)


def test_link_leaves_bytes_for_local_writers_and_catches_up(tmp_path: Path) -> None:
    with linked_sites(tmp_path, own={"dc2": {"flows": {"maxBytes": 1 << 20}}}) as sites:
        dc1 = sites.clients("dc1")
        dc1.flows.put(make_records(flow_versions(range(100, 12_000))))
        assert "flows.maxBytes" in wait_link(sites, "dc2", "dc1", state="down")["problem"]
        sites.clients("dc2").flows.put(make_records(flow_versions(range(100))))
        dc1.flows.delete(make_tuples(range(100, 11_900)))
        wait_converged(sites, flow_versions([*range(100), *range(11_900, 12_000)]))
        wait_in_sync(sites)


def test_takeover_during_partition_revives_no_flow(tmp_path: Path) -> None:
    with linked_sites(tmp_path) as sites:
        dc1 = sites.clients("dc1")
        dc2 = sites.clients("dc2")
        dc1.flows.put(make_records(flow_versions(range(29))))
        dc1.flows.put(replace(make_flow(29), backend="10.0.0.9:80"), until="applied:dc2")
        sites.partition("dc1", "dc2")
        assert dc2.control_link("dc1", "takeover").flows == 30
        assert dc2.flows.delete_where(FlowSelection(backend="10.0.0.9:80")).deleted == 1
        dc1.flows.delete(make_tuples(range(20)))
        others = make_updates(TOMBSTONES_MIN + 5_000, random.Random(1))
        dc1.flows.put(others)
        index = dc1.flows.delete_where(FlowSelection(backend="10.0.0.5:8443")).index  # evicts the first tombstones
        sites.heal()
        wait_in_sync(sites)
        dc2.flows.put(make_flow(LAST_FLOW), until="applied:dc1")
        wait_converged(sites, flow_versions([*range(20, 29), LAST_FLOW]))
        assert_no_spurious_events(dc1, index, live=range(20, 29), ended=range(20), last=LAST_FLOW)


@pytest.mark.parametrize("takeover", [True, False], ids=["takeover", "no-takeover"])
def test_taking_over_flows_of_failed_site_does_not_count_them_twice(tmp_path: Path, takeover: bool) -> None:
    with linked_sites(tmp_path, flows=CAPACITY) as sites:
        dc1, dc2 = sites.clients("dc1"), sites.clients("dc2")
        dc1.flows.put(make_records(flow_versions(range(400))), until="applied:dc2")
        dc2.flows.put(make_records(flow_versions(range(400, 750))), until="applied:dc1")
        kill_site(sites, "dc1")
        if takeover:
            assert dc2.control_link("dc1", "takeover").flows == 400
        dc2.flows.put(make_records(flow_versions(range(400), 2)))
        dc2.flows.put(make_records(flow_versions(range(750, 850))))
        expected = flow_versions(range(400), 2) | flow_versions(range(400, 850))
        assert visible_flows(dc2) == expected

        start_cluster(sites["dc1"])  # no `link resume`
        wait_in_sync(sites)
        dc1.flows.put(make_flow(LAST_FLOW), until="applied:dc2")
        wait_converged(sites, expected | {LAST_FLOW: 1})


# --- clock skew


def test_write_supersedes_record_with_future_timestamp(tmp_path: Path) -> None:
    with linked_sites(tmp_path) as sites:
        dc1, dc2 = sites.clients("dc1"), sites.clients("dc2")
        dc1.flows.put(make_records(flow_versions(range(4)), SKEW_MS), until="applied:dc2")
        dc2.flows.put([make_flow(0, 2), replace(make_flow(1, 2), updated_ms=0), make_flow(2, 2)], until="applied:dc1")
        assert visible_flows(dc1) == visible_flows(dc2) == {0: 2, 1: 2, 2: 2, 3: 1}

        dc1.flows.put(make_flow(0, 3), until="applied:dc2")
        assert dc2.flows.delete(make_tuples([2, 3])).deleted == 2
        assert visible_flows(dc2) == {0: 3, 1: 2}
        wait_converged(sites, {0: 3, 1: 2})


@pytest.mark.parametrize("takeover", [True, False], ids=["takeover", "no-takeover"])
def test_failover_writes_survive_return_of_site_with_clock_skew(tmp_path: Path, takeover: bool) -> None:
    with linked_sites(tmp_path) as sites:
        dc1, dc2 = sites.clients("dc1"), sites.clients("dc2")
        dc1.flows.put(make_records(flow_versions(range(100)), SKEW_MS), until="applied:dc2")
        kill_site(sites, "dc1")
        dc2.flows.put(make_records(flow_versions(range(30), 2)))
        assert dc2.flows.delete(make_tuples(range(80, 90))).deleted == 10
        if takeover:
            dc2.control_link("dc1", "takeover")
        dc2.flows.put(make_records(flow_versions(range(30, 60), 2)))
        assert dc2.flows.delete(make_tuples(range(90, 100))).deleted == 10
        expected = flow_versions(range(60), 2) | flow_versions(range(60, 80))
        assert visible_flows(dc2) == expected

        start_cluster(sites["dc1"])
        wait_in_sync(sites)
        dc2.flows.put(make_flow(LAST_FLOW - 1), until="applied:dc1")
        dc1.flows.put(make_flow(LAST_FLOW), until="applied:dc2")
        wait_converged(sites, expected | flow_versions([LAST_FLOW - 1, LAST_FLOW]))


# --- a site returns without its latest writes


@pytest.mark.parametrize(("disk", "first"), [("empty", "dc3"), ("empty", "both"), ("backup", "dc3"), ("volume", "dc3")])
def test_returning_site_recovers_from_newest_replica(tmp_path: Path, disk: str, first: str) -> None:
    """dc3's replica of dc1 is older than dc2's. `first` is the site that dc1 reaches first."""
    with linked_sites(tmp_path, THREE_SITES) as sites:
        dc1, dc2 = sites.clients("dc1"), sites.clients("dc2")
        dc1.flows.put(make_records(flow_versions(range(80))), until="applied:dc3")
        restore_disk = preserve_disk(sites["dc1"], disk)
        dc1.flows.put(make_records(flow_versions(range(80, 100))), until="applied:dc3")
        older = flow_versions(range(100))
        sites.partition("dc1", "dc3")
        dc1.flows.delete(make_tuples(range(50)))
        dc1.flows.put(make_records(flow_versions(range(90, 300), 2)), until="applied:dc2")
        newer = flow_versions(range(50, 90)) | flow_versions(range(90, 300), 2)
        kill_site(sites, "dc1")
        since_index = dc2.cluster.status().applied
        restore_disk()

        sites.partition("dc1", "dc2")
        if first == "both":
            sites.heal()
        else:
            sites.heal("dc1", first)
        start_cluster(sites["dc1"])
        wait_equal(lambda: visible_flows(dc1), older if first == "dc3" else newer, f"flows recovered from {first}")
        dc1.flows.put(make_flow(300))
        sites.heal()

        wait_converged(sites, newer | {300: 1})
        wait_in_sync(sites)
        dc1.flows.put(make_flow(LAST_FLOW), until="applied:dc2")
        wait_converged(sites, newer | flow_versions([300, LAST_FLOW]))
        assert_no_spurious_events(dc2, since_index, live=newer, ended=range(50), last=LAST_FLOW)


def test_returning_site_recovers_from_interrupted_first_sync(tmp_path: Path) -> None:
    with Datacenters(tmp_path, nodes=1, timers=TIMERS) as sites:
        sites.partition_one_way("dc2", "dc1")
        sites.start()
        dc1, dc2, count = sites.clients("dc1"), sites.clients("dc2"), 40_000
        dc1.flows.put(make_records(flow_versions(range(count))))
        sites.throttle(400_000)
        sites.heal()
        sites["dc2"].wait_until(lambda: sites.links("dc2")["dc1"]["flows"] > 0, "the first flows have arrived")
        sites.partition("dc1", "dc2")
        kill_site(sites, "dc1")
        received = list_origin_flows(dc2, "dc1").keys()
        assert 0 < len(received) < count

        sites["dc1"].wipe(1)
        sites.throttle(math.inf)
        sites.heal()
        start_cluster(sites["dc1"])
        wait_in_sync(sites)
        assert list_origin_flows(dc1, "dc1").keys() == list_origin_flows(dc2, "dc1").keys() == received


@pytest.mark.parametrize("writes", [True, False], ids=["writes-while-isolated", "idle"])
@pytest.mark.parametrize("disk", ["volume", "backup"])
def test_rolled_back_site_recovers_all_data_types(tmp_path: Path, disk: str, writes: bool) -> None:
    with linked_sites(tmp_path, links={"keys": ["shared/"]}) as sites:
        dc1, dc2 = sites.clients("dc1"), sites.clients("dc2")
        for name in ("kept", "updated", "deleted"):
            dc1.kv.put(f"shared/{name}", "old")
        dc1.sticks.put(WEB_TABLE, [make_stick_entry(1, "old"), make_stick_entry(2, "old")])
        dc1.flows.put(make_records(flow_versions(range(100))), until="applied:dc2")
        restore_disk = preserve_disk(sites["dc1"], disk)

        dc1.kv.put("shared/updated", "new")
        dc1.kv.put("shared/created", "new")
        dc1.kv.delete("shared/deleted")
        dc1.sticks.put(WEB_TABLE, [make_stick_entry(2, "new"), make_stick_entry(3, "new")])
        dc1.flows.delete(make_tuples(range(30)))
        dc1.flows.put(make_records(flow_versions(range(70, 130), 2)), until="applied:dc2")
        flows = flow_versions(range(30, 70)) | flow_versions(range(70, 130), 2)
        values = {b"shared/kept": b"old", b"shared/updated": b"new", b"shared/created": b"new"}
        entries = [make_stick_entry(1, "old"), make_stick_entry(2, "new"), make_stick_entry(3, "new")]
        wait_equal(lambda: read_shared_keys(dc2), values, "keys in dc2")
        kill_site(sites, "dc1")
        since_index = dc2.cluster.status().applied
        restore_disk()

        sites.partition("dc1", "dc2")
        start_cluster(sites["dc1"])
        if writes:
            isolated = flow_versions([30, 70, *range(200, 280)], 3)
            for record in make_records(isolated):  # one log entry each, so that the log passes dc2's position
                dc1.flows.put(record)
            dc1.flows.delete(make_tuples([31]))
            dc1.kv.put("shared/isolated", "new")
            dc1.sticks.put(WEB_TABLE, [make_stick_entry(4, "new")])
            flows |= isolated
            del flows[31]
            values[b"shared/isolated"] = b"new"
            entries.append(make_stick_entry(4, "new"))
        sites.heal()

        wait_converged(sites, flows)
        wait_equal(lambda: [read_shared_keys(dc1), read_shared_keys(dc2)], [values] * 2, "keys")
        wait_equal(
            lambda: [read_stick_table(dc1), read_stick_table(dc2)],
            [{stick_entry.key: stick_entry.data for stick_entry in entries}] * 2,
            "stick entries",
        )
        wait_in_sync(sites)
        dc1.flows.put(make_flow(LAST_FLOW), until="applied:dc2")
        assert visible_flows(dc1) == visible_flows(dc2) == flows | {LAST_FLOW: 1}
        assert_no_spurious_events(dc2, since_index, live=flows, ended=range(30), last=LAST_FLOW)


# --- status and bandwidth


def test_source_reports_paused_link_after_restart(tmp_path: Path) -> None:
    with linked_sites(tmp_path) as sites:
        dc1, dc2 = sites.clients("dc1"), sites.clients("dc2")
        dc2.control_link("dc1", "pause")
        wait_link(sites, "dc1", "dc2", outState="paused")
        sites["dc1"].kill(1)
        start_cluster(sites["dc1"])
        dc1.flows.put(make_flow(1))
        wait_link(sites, "dc1", "dc2", state="live", outState="paused")
        wait_equal(lambda: get_health_summary(sites["dc1"]).startswith("Healthy"), False, "dc1 reports Healthy")
        assert sites.links("dc2")["dc1"]["state"] == "paused"
        assert visible_flows(dc2) == {}

        dc2.control_link("dc1", "resume")
        wait_converged(sites, {1: 1})
        wait_in_sync(sites)


def test_lag_includes_delay_on_saturated_network(tmp_path: Path) -> None:
    with linked_sites(tmp_path) as sites:
        dc1, dc2, rng = sites.clients("dc1"), sites.clients("dc2"), random.Random(1)
        dc1.flows.put(make_flow(0, 0), until="applied:dc2")
        sites.throttle(30_000)
        written_s: list[float] = []

        def add_load_and_measure_lag_s() -> float:
            """Adds load, and returns the age of the oldest write that dc2 lacks."""
            dc1.flows.put(make_updates(500, rng))
            dc1.flows.put(make_flow(0, len(written_s) + 1))
            written_s.append(time.monotonic())
            marker = dc2.flows.get(make_flow(0))
            assert marker is not None
            missing = written_s[marker.record.packets_original :]
            return time.monotonic() - missing[0] if missing else 0.0

        sites["dc2"].wait_until(lambda: add_load_and_measure_lag_s() > 5, "dc2's replica lags by 5 s")
        link = sites.links("dc2")["dc1"]
        assert link["state"] != "down", link
        assert 3_000 <= link["lagMs"] <= 1_000 * (time.monotonic() - written_s[0] + 2), link


def test_batched_flow_update_uses_at_most_35_bytes_on_wire(tmp_path: Path) -> None:
    """The byte count includes gRPC and HTTP/2 framing and the subscriber's acknowledgments."""
    with linked_sites(tmp_path) as sites:
        dc1, dc2, rng = sites.clients("dc1"), sites.clients("dc2"), random.Random(1)
        dc1.flows.put(make_updates(100, rng), until="applied:dc2")
        before = sites.forwarded_bytes("dc2", "dc1")
        for _ in range(30):  # waiting for each batch keeps the link from merging them
            dc1.flows.put(make_updates(100, rng), until="applied:dc2")
        assert (sites.forwarded_bytes("dc2", "dc1") - before) / 3_000 <= UPDATE_BYTES_MAX
        assert dc2.flows.count().flows == 3_100
