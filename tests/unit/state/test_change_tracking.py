"""Tests for flow change tracking, which lets a disconnected datacenter catch up incrementally."""

from __future__ import annotations

import random

import numpy as np
import pytest

from rocinante import limits
from rocinante.errors import OutOfRange
from rocinante.flows import times_ms
from rocinante.state.command import Kind
from rocinante.state.machine import StateMachine
from rocinante.tables import bounds
from rocinante.tables.flow_commands import Rows, encode_expire
from rocinante.tables.mmap_array import changed_since
from tests.unit.state.harness import content, copy, digest
from tests.unit.state.link_helpers import Cluster, Link, delete, driver, flow, linked, place, put, table


def change(cluster: Cluster, some: random.Random, entries: int) -> None:
    for time_ms in range(entries):
        flows = [flow(some.randrange(300), time_ms, some.choice((0, 50, 90))) for _ in range(some.choice((1, 40)))]
        (delete if some.random() < 0.3 else put)(cluster, "dc1", *flows)


@pytest.mark.parametrize(
    ("changed", "place", "index", "is_since"),
    [
        (8, 7, 9, True),
        (7, 7, 9, False),
        (9, 9, 9, False),
        ((1 << 32) - 1, (1 << 32) - 2, (1 << 32) + 5, True),
        ((1 << 32) - 1, (1 << 32) - 1, (1 << 32) + 5, False),
        ((1 << 32) + 5, (1 << 32) - 1, (1 << 32) + 5, True),
    ],
)
def test_it_is_known_of_a_row_whether_it_changed_behind_a_place(
    changed: int, place: int, index: int, is_since: bool
) -> None:
    """Includes positions at which the 32-bit indexes wrap around."""
    rows = np.array([changed & 0xFFFFFFFF], np.uint32)
    assert changed_since(rows, place, index).tolist() == [is_since]


def test_all_nodes_remember_the_same_whatever_snapshot_they_began_with() -> None:
    cluster, some = linked(), random.Random(4)
    change(cluster, some, 40)
    other = StateMachine()
    other.restore(content(cluster.machine))
    assert digest(other) == digest(cluster.machine)
    with cluster.machine.freeze() as frozen:
        expected, begun = digest(cluster.machine), len(cluster.log)
        change(cluster, some, 40)
        assert frozen.digest() == expected
    for number, data in enumerate(cluster.log[begun:], other.position.index + 1):
        other.apply(number, 1, data)
    assert digest(other) == digest(cluster.machine) == digest(copy(cluster.machine))


def test_who_has_no_links_remembers_nothing_and_who_begins_anew_forgets() -> None:
    alone, cluster = driver(), linked()
    for one in (alone, cluster):
        change(one, random.Random(4), 9)
    assert len(b"".join(content(alone.machine))) < len(b"".join(content(cluster.machine)))
    cluster.machine.skip(1000, 1000)
    assert digest(copy(cluster.machine)) == digest(cluster.machine)
    for store in cluster.machine._state.tables.all_rows():
        assert not store.changed[: store.used].any()


# --- catching up after a disconnect


def cut(*numbers: int) -> tuple[Cluster, Cluster, Link]:
    """Returns a source cluster with these flows, a replica that has imported them, and the link between the two."""
    source, here = linked(), driver()
    link = Link(source, here, "dc1")
    put(source, "dc1", *(flow(number, 1, 1000) for number in numbers or range(100)))
    link.live()
    return source, here, link


def catch_up(link: Link) -> None:
    link.source.history.clear()
    for _ in link.changed():
        pass


def test_what_changed_travels_once_and_what_was_deleted_is_gone() -> None:
    source, here, link = cut()
    for time_ms in range(2, 1002):
        put(source, "dc1", flow(3, time_ms, 2000))
    delete(source, "dc1", flow(1), flow(7), flow(2))
    put(source, "dc1", flow(2, 5, 1000), flow(200, 5))
    catch_up(link)
    assert table(here.machine) == table(source.machine)
    assert link.records == 3 + 2, "expected three live flows and two tombstones"
    assert place(here) == (7, source.machine.position.index, 0)


def test_who_has_an_older_copy_is_told_of_a_flow_that_got_an_earlier_end_and_ended() -> None:
    """A flow that expired at the deadline known to the replica is not sent, because the replica expires it too."""
    source, here, link = cut()
    put(source, "dc1", flow(1, 2, 50), flow(7, 2, 50), flow(4, 2, 60), flow(5, 3, 50))
    put(source, "dc1", flow(4, 3, 2000), flow(5, 4, 70))
    for key_bytes in (16, 40):
        source.do(Kind.FLOW_EXPIRE, encode_expire(70, Rows("dc1", key_bytes, 0, 100)))
    catch_up(link)
    assert table(here.machine) == table(source.machine)
    assert link.records == 1 + 3
    source.do(Kind.FLOW_EXPIRE, encode_expire(1000, Rows("dc1", 16, 0, 100)))
    link.records = 0
    catch_up(link)
    assert link.records == 0


def test_beyond_a_share_of_the_flows_nobody_knows_what_is_gone(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "TRACES_MIN", 30)
    monkeypatch.setattr(bounds, "TRACE_PIECE_BYTES", 10)
    source, _, link = cut()
    machine, begun = source.machine, place(link.here).index
    for number in range(40):
        delete(source, "dc1", flow(number))
        put(source, "dc1", flow(number, 2))
    now = machine.position.index
    assert not machine.knows_changes("dc1", begun)
    assert machine.knows_changes("dc1", now - 40)
    assert machine.knows_changes("dc2", begun), "each origin has its own tombstones"
    assert not machine.knows_changes("dc1", now + 1)
    with pytest.raises(OutOfRange, match=r"deletions of origin .* are no longer available"):
        machine.export_piece("dc1", b"", 0, begun)
    assert copy(machine).knows_changes("dc1", now - 40)
    assert not copy(machine).knows_changes("dc1", begun)


@pytest.mark.parametrize("seed", range(4))
def test_whoever_was_away_has_what_the_source_has_whatever_changed_meanwhile(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(limits, "FLOW_BATCH_ROWS", 8)
    monkeypatch.setattr(bounds, "TRACE_PIECE_BYTES", 900)
    some, now_ms = random.Random(seed), 0
    source, here, link = cut(*range(150))

    def write() -> None:
        nonlocal now_ms
        now_ms += some.randrange(20)
        lives = some.choices((0, now_ms + 5, now_ms + 40, now_ms + 2000), k=20)
        put(source, "dc1", *(flow(some.randrange(200), now_ms, life) for life in lives))
        put(source, "dc1", flow(some.randrange(200), now_ms, now_ms + 30, backend_name="x" * 9))
        if some.random() < 0.4:
            delete(source, "dc1", *(flow(some.randrange(200)) for _ in range(9)))
        for key_bytes in (16, 40):
            source.do(Kind.FLOW_EXPIRE, encode_expire(now_ms, Rows("dc1", key_bytes, 0, 400)))

    def live(cluster: Cluster) -> dict[bytes, bytes]:
        found = table(cluster.machine)
        return {key: value for key, value in found.items() if not 0 < times_ms(value)[0] <= now_ms}

    for _ in range(6):
        for _ in range(some.randrange(8)):
            write()
        source.history.clear()
        for _ in link.changed():
            if some.random() < 0.1:
                write()
            if some.random() < 0.02:
                break  # the next sync restarts from the previous position
        else:
            link.live()
            assert live(here) == live(source)
    for _ in link.changed():
        pass
    assert live(here) == live(source)
