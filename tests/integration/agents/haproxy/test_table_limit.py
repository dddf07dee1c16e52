"""Tests of the workaround for a HAProxy that has more tables than it scans in one pass and therefore fails to push some
changes."""

from __future__ import annotations

from functools import partial
from pathlib import Path

import pytest

from rocinante.agents.haproxy import bounds, table_limit_workaround
from rocinante.agents.haproxy.protocol import CONFIRM, FINISHED, RESYNC, Ack, Control, Event, Stick, ack, define, frame
from rocinante.agents.haproxy.table_limit_workaround import AGAIN_S, TABLES_AT_ONCE, ManyTables
from rocinante.sticks import table_bytes
from tests.integration.agents.haproxy.fake_cluster import MemoryCluster
from tests.integration.agents.haproxy.fake_peer import COUNTERS, Dialler
from tests.integration.agents.haproxy.processes import Agent, LoadBalancer, wait_until
from tests.support.tools import requires

TABLES = 450


def has_tables(cluster: MemoryCluster, count: int) -> bool:
    return len(cluster.tables) == count


@requires("haproxy")
def test_a_change_in_any_of_many_tables_is_pushed(tmp_path: Path) -> None:
    text = "".join(
        f"backend b{n}\n  stick-table type ip size 100 expire 1h store gpc0 peers cluster\n" for n in range(TABLES)
    )
    cluster = MemoryCluster()
    with Agent(cluster) as agent:
        balancer = LoadBalancer(tmp_path, "lb1", agent.port, text, {})
        balancer.start()
        try:
            wait_until(lambda: agent.figures.load_balancers == 1, "HAProxy is connected")
            for written, number in enumerate((0, TABLES - 1, TABLES // 2, 3), 1):
                balancer.ask(f"set table b{number} key 192.0.2.1 data.gpc0 {number + 1}")
                wait_until(partial(has_tables, cluster, written), f"the entry of b{number} is written")
            wait_until(lambda: not agent.figures.waiting, "all entries are written")
            assert (agent.figures.written, agent.figures.ended) == (4, 0), "each entry is written once"
        finally:
            balancer.stop()


def test_it_is_helped_on_while_it_owes_an_answer_and_only_then(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(table_limit_workaround, "_SILENT_S", 1.0)
    tables = ManyTables()
    assert not tables.note(10.0, owes=True, said_s=0.0)
    assert not tables.note(11.4, owes=True, said_s=10.5)
    assert tables.note(11.6, owes=True, said_s=10.5)
    assert not tables.is_due(11.6, 0, is_resync=False)
    tables.gets_stuck = True
    assert not tables.is_due(11.6, 101, is_resync=False), "pending entries would be pushed again"
    assert tables.is_due(11.6, 0, is_resync=True)
    assert tables.help(11.6, {100: 7, 105: 3}, is_resync=True).startswith(CONFIRM + ack(100, 6) + ack(200, 0xFFFF_FFFF))
    assert not tables.is_due(11.6 + AGAIN_S / 2, 0, is_resync=False)
    assert tables.is_due(11.7 + AGAIN_S, 0, is_resync=False)
    assert not tables.note(20.0, owes=False, said_s=10.5)
    assert not tables.note(20.1, owes=True, said_s=10.5)
    assert not tables.is_due(20.1, 0, is_resync=True), "a resync that is making progress is not interrupted"


def update(number: int, table: int = 100) -> bytes:
    """Encodes an update. The default table is one of those that the workaround makes HAProxy push again."""
    return define(table, table_bytes(COUNTERS)) + frame(Stick.UPDATE, number.to_bytes(4) + b"\0\0\0\1" + b"\5")


def test_what_is_pushed_again_is_not_written_and_one_that_confirms_late_is_left_in_peace(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(table_limit_workaround, "_SILENT_S", 0.1)
    with Agent(MemoryCluster()) as agent, Dialler(agent.port) as one:
        assert one.welcomed()

        def hears(wanted: Event) -> None:
            while (event := one.next()) != wanted:
                assert event is not None

        one.send(RESYNC)
        hears(Control(FINISHED))
        one.send(update(1))
        hears(Ack(100, 1))
        hears(Ack(100, 0))
        one.send(update(1))
        hears(Ack(100, 1))
        assert agent.figures.written == 1
        one.send(CONFIRM + update(2))
        hears(Ack(100, 2))
        assert agent.figures.written == 2
        assert one.says_nothing(2 * AGAIN_S)


def test_the_first_update_of_a_new_process_is_none_that_is_pushed_again(monkeypatch: pytest.MonkeyPatch) -> None:
    """In a container, the new process has the same name and PID as the previous one, which had pushed one update."""
    monkeypatch.setattr(table_limit_workaround, "_SILENT_S", 0.1)
    monkeypatch.setattr(bounds, "HANDS_OVER_S", float("-inf"))
    table = TABLES_AT_ONCE + 1
    with Agent(MemoryCluster()) as agent:
        with Dialler(agent.port) as last:
            assert last.welcomed()
            last.send(RESYNC + update(1, table))
            while last.next() != Ack(100, 0xFFFF_FFFF):
                assert agent.figures.load_balancers, "the peer stays connected until the workaround runs"
        wait_until(lambda: not agent.figures.load_balancers, "the peer disconnected")
        with Dialler(agent.port) as new:
            assert new.welcomed()
            new.send(update(1, table) + FINISHED)
            assert new.next() == Control(CONFIRM), "the agent had requested a resync"
            new.send(update(1, table))
            while new.next() != Ack(table, 1):
                assert agent.figures.load_balancers
            assert agent.figures.written == 2
