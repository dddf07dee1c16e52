"""Tests that stick tables, including rate limit counters, converge across two datacenters, also after a partition."""

from pathlib import Path

import pytest

from rocinante.client import Client
from tests.support.datacenters import Datacenters
from tests.support.link_data import WEB_TABLE, make_stick_entry, read_stick_table
from tests.support.polling import wait_until

pytestmark = pytest.mark.slow


def remaining_quota(client: Client) -> int:
    return client.limits.take("login", "ann", limit=100, window_s=86_400, units=0).remaining


def test_stick_tables_converge_with_last_write_wins(tmp_path: Path) -> None:
    with Datacenters(tmp_path, nodes=1) as datacenters:
        datacenters.start()
        dc1, dc2 = datacenters.clients("dc1"), datacenters.clients("dc2")
        datacenters["dc1"].wait_cluster_version(2)
        # Replicated by the full sync.
        dc1.sticks.put(WEB_TABLE, [make_stick_entry(number, "s1") for number in range(100)])
        datacenters.wait_links()
        dc1.sticks.put(WEB_TABLE, [make_stick_entry(100, "s1")], until="applied:dc2")
        assert len(read_stick_table(dc2)) == 101
        with dc2.sticks.watch("web", from_index=dc2.cluster.status().applied) as changes:
            dc1.sticks.put(WEB_TABLE, [make_stick_entry(7, "s2")], writer="lb1")
            change = next(changes)
            assert (change.datacenter, change.writer, change.entries[0].data) == (
                "dc1",
                "lb1",
                make_stick_entry(7, "s2").data,
            )

        assert dc1.limits.take("login", "ann", limit=100, window_s=86_400, units=30)
        wait_until(lambda: remaining_quota(dc2) == 70)
        datacenters.partition("dc1", "dc2")
        assert dc1.limits.take("login", "ann", limit=100, window_s=86_400, units=5)
        assert dc2.limits.take("login", "ann", limit=100, window_s=86_400, units=20)
        assert remaining_quota(dc2) == 50, "dc2 must keep using the last replicated counts"
        dc1.sticks.put(WEB_TABLE, [make_stick_entry(1, "s3"), make_stick_entry(2, "s3")])
        dc2.sticks.put(WEB_TABLE, [make_stick_entry(2, "s4"), make_stick_entry(3, "s4")])
        assert dc1.sticks.clear("web", "0.0.0.5").cleared == 1
        datacenters.heal()
        datacenters.wait_links()
        dc1.sticks.put(WEB_TABLE, [make_stick_entry(101, "s1")], until="applied:dc2")
        dc2.sticks.put(WEB_TABLE, [make_stick_entry(102, "s1")], until="applied:dc1")
        wait_until(lambda: remaining_quota(dc1) == remaining_quota(dc2) == 45)
        assert read_stick_table(dc1) == read_stick_table(dc2)
        assert len(read_stick_table(dc1)) == 102
        assert [read_stick_table(dc1)[number.to_bytes(4)][2:] for number in (1, 2, 3)] == [b"s3", b"s4", b"s4"]
