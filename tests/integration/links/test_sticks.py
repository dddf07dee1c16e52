"""Tests that stick tables, including rate limit counters, converge across two datacenters, also after a partition."""

from __future__ import annotations

from pathlib import Path

from rocinante.client import Client
from tests.support.datacenters import Datacenters
from tests.support.link_data import WEB, entry, table
from tests.support.polling import wait_until


def left(client: Client) -> int:
    return client.limits.take("login", "ann", limit=100, window_s=86_400, units=0).left


def test_each_has_what_the_other_wrote_and_the_last_write_counts(tmp_path: Path) -> None:
    with Datacenters(tmp_path, nodes=1) as datacenters:
        datacenters.start()
        here, there = datacenters.clients("dc1"), datacenters.clients("dc2")
        datacenters["dc1"].wait_rules(2)
        here.sticks.put(WEB, [entry(number, "s1") for number in range(100)])  # replicated by the full sync
        datacenters.wait_links()
        here.sticks.put(WEB, [entry(100, "s1")], until="applied:dc2")
        assert len(table(there)) == 101
        with there.sticks.watch("web", from_index=there.cluster.status().applied) as changes:
            here.sticks.put(WEB, [entry(7, "s2")], writer="lb1")
            change = next(changes)
            assert (change.datacenter, change.writer, change.entries[0].data) == ("dc1", "lb1", entry(7, "s2").data)

        assert here.limits.take("login", "ann", limit=100, window_s=86_400, units=30)
        wait_until(lambda: left(there) == 70)
        datacenters.cut("dc1", "dc2")
        assert here.limits.take("login", "ann", limit=100, window_s=86_400, units=5)
        assert there.limits.take("login", "ann", limit=100, window_s=86_400, units=20)
        assert left(there) == 50, "dc2 must keep using the last replicated counts"
        here.sticks.put(WEB, [entry(1, "s3"), entry(2, "s3")])
        there.sticks.put(WEB, [entry(2, "s4"), entry(3, "s4")])
        assert here.sticks.clear("web", "0.0.0.5").cleared == 1
        datacenters.mend()
        datacenters.wait_links()
        here.sticks.put(WEB, [entry(101, "s1")], until="applied:dc2")
        there.sticks.put(WEB, [entry(102, "s1")], until="applied:dc1")
        wait_until(lambda: left(here) == left(there) == 45)
        assert table(here) == table(there)
        assert len(table(here)) == 102
        assert [table(here)[number.to_bytes(4)][2:] for number in (1, 2, 3)] == [b"s3", b"s4", b"s4"]
