"""Tests that `client.limits` shares counts between clients, which stand for separate processes, through a real server
and state machine."""

from __future__ import annotations

import asyncio
import math
import subprocess
import sys
import threading
from collections.abc import Iterator
from typing import Any

import pytest

from rocinante.client import Client, limits_sync
from rocinante.client import aio
from rocinante.client.connection import Connection
from rocinante.client.sticks import STICK_PUT
from rocinante.errors import InvalidArgument, NotFound, Unavailable
from rocinante.pb.v1 import stick_pb2
from rocinante.ratelimit import COUNTS, REFUSALS, bounds, digest_of, window_at
from rocinante.ratelimit.entries import encode_count, entry_key
from rocinante.sticks import StickEntry, table_bytes
from rocinante.sticks.batch import encode_pairs, read_columns
from tests.integration.client.servers import PATIENCE_S, Cluster
from tests.support.polling import wait_until
from tests.support.tools import ROOT

DAY_S = 86_400
YEAR_S = 365 * DAY_S


@pytest.fixture
def other(one: Cluster) -> Iterator[Client]:
    with Client(one.endpoints, timeout_s=PATIENCE_S) as client:
        yield client


def left(client: Client, key: str | bytes = "ann") -> int:
    return client.limits.take("login", key, limit=100, window_s=DAY_S, units=0).left


def test_all_processes_together_get_so_much(client: Client, other: Client) -> None:
    for each in (client, other):
        each.limits.wait()
    taken = client.limits.take("login", "ann", limit=100, window_s=DAY_S, units=60)
    assert taken
    assert (taken.left, taken.limit, taken.units) == (40, 100, 60)
    assert 0 < taken.resets_s <= DAY_S
    wait_until(lambda: left(other) == 40)
    assert not other.limits.take("login", "ann", limit=100, window_s=DAY_S, units=41)
    assert other.limits.take("login", "ann", limit=100, window_s=DAY_S, units=40).left == 0
    wait_until(lambda: left(client) == 0)
    refused = client.limits.take("login", "ann", limit=100, window_s=DAY_S)
    assert not refused
    assert client.limits.give_back(refused) == 0
    assert client.limits.give_back(taken, 10) == 10
    wait_until(lambda: left(other) == 10)
    for name, key, window_s in (("login", "bob", DAY_S), ("logout", "ann", DAY_S), ("login", "ann", 2 * DAY_S)):
        assert client.limits.take(name, key, limit=1, window_s=window_s), "must be counted separately"


def test_a_budget_that_is_charged_afterwards(client: Client, other: Client) -> None:
    for each in (client, other):
        each.limits.wait()
    budget: dict[str, Any] = {"limit": 500, "window_s": DAY_S}
    assert client.limits.take("tokens", "ann", **budget, units=400, already_used=True).left == 100
    used = client.limits.take("tokens", "ann", **budget, units=200, already_used=True)
    assert (used.allowed, used.left) == (False, 0)
    wait_until(lambda: not other.limits.take("tokens", "ann", **budget, units=0))
    wait_until(lambda: [item.key for item in client.limits.limited()] == ["ann"])
    assert client.limits.give_back(used) == 200
    wait_until(lambda: other.limits.take("tokens", "ann", **budget, units=0).left == 100)


def test_counts_are_read_from_the_leader(three: Cluster) -> None:
    """The leader is the first node to know what is committed."""

    def endpoint_of(client: Client) -> str:
        watch = client.limits.exchange.reader.watch
        return watch.endpoint if watch is not None else ""

    three.lead(1)
    for _ in range(5):
        with Client(three.endpoints, timeout_s=PATIENCE_S) as client:
            client.limits.wait()
            assert endpoint_of(client) == three.endpoints[1]
    with Client(three.endpoints, timeout_s=PATIENCE_S) as client, Client(three.endpoints[0]) as other:
        for each in (client, other):
            each.limits.wait()
        three.lead(2)
        wait_until(lambda: endpoint_of(client) == three.endpoints[2])
        assert other.limits.take("login", "ann", limit=100, window_s=DAY_S, units=60)
        wait_until(lambda: left(client) == 40)


def test_urgent_counts_are_known_before_they_are_committed(client: Client, other: Client, one: Cluster) -> None:
    for each in (client, other):
        each.limits.wait()
    assert client.limits.take("login", "ann", limit=100, window_s=DAY_S)
    wait_until(lambda: left(other) == 99)
    one.node.be_slow()
    try:
        assert client.limits.take("login", "ann", limit=100, window_s=DAY_S, units=59)
        wait_until(lambda: left(other) == 40)
        (found,) = one.node.state_machine.sticks_list(COUNTS.name, None, 10, b"", one.node.now_ms(), None)[0]
        assert [data for _, data in zip(*read_columns(found.batch).pairs(), strict=True)] == [encode_count(1, 0)]
    finally:
        one.node.be_normal()
    assert client.limits.take("login", "ann", limit=100, window_s=DAY_S, units=30)
    wait_until(lambda: left(other) == 10)


def test_an_early_count_that_the_cluster_ignores_is_forgotten(client: Client, other: Client) -> None:
    """A front end that has missed a clear publishes a count from before it."""
    for each in (client, other):
        each.limits.wait()
    assert client.limits.take("login", "ann", limit=100, window_s=DAY_S, units=60)
    wait_until(lambda: left(other) == 40)
    (found,) = client.sticks.list(COUNTS.name)
    client.sticks.clear(COUNTS.name)
    wait_until(lambda: left(client) == left(other) == 100)
    batch = encode_pairs([found.key], [encode_count(70, 0)])
    late = stick_pb2.PutSticksRequest(batch=batch, definition=table_bytes(COUNTS), seen=1, early=True)
    assert client.limits.exchange.sticks._connection.write(STICK_PUT, late).entries == 0
    assert other.limits.take("login", "bob", limit=1, window_s=DAY_S)
    wait_until(lambda: left(client, "bob") == 99)
    wait_until(lambda: left(other) == 100)


def test_keys_of_any_bytes_and_length_are_counted(client: Client, other: Client) -> None:
    keys: list[str | bytes] = [b"", b"\0", b"\xff" * 100_000, b"\xff" * 100_001, "é", "a" * 5_000]
    for units, key in enumerate(keys, 1):
        assert client.limits.take(b"\xff", key, limit=100, window_s=DAY_S, units=units)
    for units, key in enumerate(keys, 1):

        def counted(key: str | bytes = key) -> int:
            return 100 - other.limits.take(b"\xff", key, limit=100, window_s=DAY_S, units=0).left

        wait_until(lambda units=units, counted=counted: counted() == units)  # type: ignore[misc]  # called immediately


def test_counts_outlive_the_process(client: Client, one: Cluster) -> None:
    with Client(one.endpoints, timeout_s=PATIENCE_S) as before:
        assert before.limits.take("login", "ann", limit=100, window_s=DAY_S, units=70)
        assert before.limits.take("login", "bob", limit=100, window_s=DAY_S)  # not urgent, so only the immediate close publishes it
    client.limits.wait()
    assert (left(client), left(client, "bob")) == (30, 99)


def test_decisions_go_on_without_a_cluster_and_are_counted_afterwards(
    client: Client, other: Client, one: Cluster
) -> None:
    for each in (client, other):
        each.limits.wait()
    assert client.limits.take("login", "ann", limit=100, window_s=DAY_S, units=10)
    wait_until(lambda: left(other) == 90)
    one.shut(0)
    for _ in range(20):
        assert client.limits.take("login", "ann", limit=100, window_s=DAY_S)
    assert left(client) == 70
    assert left(other) == 90, "must keep using the last known counts"
    one.open(0)
    wait_until(lambda: left(other) == 70)
    wait_until(lambda: client.limits.problem is None)


def test_nothing_is_lost_or_counted_twice_while_nodes_come_and_go(three: Cluster) -> None:
    with Client(three.endpoints, timeout_s=PATIENCE_S) as one, Client(three.endpoints, timeout_s=PATIENCE_S) as other:
        for door in (0, 1, 2, 0):
            for _ in range(100):
                for client in (one, other):
                    assert client.limits.take("login", "ann", limit=10_000, window_s=DAY_S)
            three.shut(door)
            for client in (one, other):
                assert client.limits.take("login", "ann", limit=10_000, window_s=DAY_S)
            three.open(door)

        def used(client: Client) -> int:
            return 10_000 - client.limits.take("login", "ann", limit=10_000, window_s=DAY_S, units=0).left

        wait_until(lambda: used(one) == used(other) == 808)
        with Client(three.endpoints, timeout_s=PATIENCE_S) as third:
            third.limits.wait()
            assert used(third) == 808


def test_cleared_counts_begin_anew(client: Client, other: Client) -> None:
    for each in (client, other):
        assert each.limits.take("login", "ann", limit=100, window_s=DAY_S, units=50)
    wait_until(lambda: left(client) == left(other) == 0)
    other.sticks.clear("rocinante/limits")
    wait_until(lambda: left(client) == left(other) == 100)
    assert client.limits.take("login", "ann", limit=100, window_s=DAY_S, units=30)
    wait_until(lambda: left(other) == 70)


def test_a_forked_child_counts_for_itself(client: Client, one: Cluster) -> None:
    """A web server may load the application, including its rate limiter, before it forks its workers."""
    program = f"""
import os
from rocinante.client import Client

client = Client({one.endpoints!r})
client.limits.front_end = "web"
child = os.fork()
taken = client.limits.take("login", "ann", limit=100, window_s={DAY_S}, units=20 if child else 30)
assert taken and taken.left <= 80, taken
client.close()
assert not child or os.waitpid(child, 0)[1] == 0
"""
    done = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    client.limits.wait()
    assert left(client) == 50


def test_counts_of_a_year_outlive_their_entries(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """Stick entries cannot live for a year, so any client that sees an entry about to expire before its window ends
    rewrites it."""
    window = window_at(YEAR_S, client.limits.now_ms())
    key = entry_key(window, digest_of(b"login", b"ann"), b"longgone")
    client.sticks.put(COUNTS, [StickEntry(key, encode_count(60, 0), 3_600_000)])
    monkeypatch.setattr(bounds, "RENEWED_MS", 7_200_000)  # the current year may be about to end
    client.limits.wait()
    assert client.limits.take("login", "ann", limit=100, window_s=YEAR_S, units=0).left == 40
    wait_until(lambda: (client.sticks.get(COUNTS.name, key.hex())[0].left_ms or 0) > 3_600_000)


def test_it_is_seen_who_is_limited(client: Client, other: Client) -> None:
    client.limits.front_end, other.limits.front_end = "lb1", "lb2"
    for _ in range(3):
        assert not client.limits.take("login", "ann", limit=0, window_s=DAY_S)
        assert not other.limits.take("login", b"\xff", limit=0, window_s=DAY_S)
    assert not other.limits.take("login", "ann", limit=0, window_s=DAY_S, units=2)
    wait_until(lambda: len(client.limits.limited()) == 2 and len(client.limits.limited()[0].front_ends) == 2)
    found = {each.key: each for each in client.limits.limited()}
    assert found["ann"].front_ends == {"lb1": 3, "lb2": 2}
    assert (found["ann"].name, found["ann"].limit, found["ann"].window_s, found["ann"].refused) == (
        "login",
        0,
        DAY_S,
        5,
    )
    assert found["\\xff"].refused == 3
    assert 0 < found["ann"].resets_ms <= DAY_S * 1000
    assert found["ann"].per_second > 0


def test_the_last_counts_before_a_limit_come_before_its_refusals(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Other processes keep allowing requests until they receive these counts."""
    written: list[str] = []
    is_writing, go_on, write = threading.Event(), threading.Event(), Connection.write

    def slow_write(connection: Connection, method: Any, request: Any, timeout_s: float | None = None) -> Any:
        if definition := getattr(request, "definition", b""):
            written.append("refusals" if REFUSALS.name.encode() in definition else "counts")
            is_writing.set()
            assert go_on.wait(PATIENCE_S)
        return write(connection, method, request, timeout_s)

    client.limits.wait()
    monkeypatch.setattr(limits_sync, "_ASIDE_S", PATIENCE_S)
    monkeypatch.setattr(Connection, "write", slow_write)
    assert client.limits.take("login", "ann", limit=2, window_s=DAY_S)
    assert is_writing.wait(PATIENCE_S)
    assert client.limits.take("login", "ann", limit=2, window_s=DAY_S)
    assert not client.limits.take("login", "ann", limit=2, window_s=DAY_S)
    go_on.set()
    wait_until(lambda: "refusals" in written)
    assert written[:3] == ["counts", "counts", "refusals"]


def test_somebody_who_is_limited_begins_anew(client: Client, other: Client) -> None:
    for each in (client, other):
        assert each.limits.take("login", "ann", limit=10, window_s=DAY_S, units=5)
        assert each.limits.take("login", "bob", limit=10, window_s=DAY_S, units=1)
    wait_until(lambda: left(client) == left(other) == 90)
    assert not client.limits.take("login", "ann", limit=10, window_s=DAY_S)
    wait_until(lambda: bool(client.limits.limited()))
    assert other.limits.clear("login", "ann") == 10
    wait_until(lambda: left(client) == left(other) == 100)
    assert left(client, "bob") == 98
    wait_until(lambda: other.limits.exchange.counts.keys == 2)
    assert other.limits.clear("login", "bob") == 2, "must also work for a key without rejections"
    with pytest.raises(NotFound, match="no usage is recorded"):
        other.limits.clear("login", "cid")


@pytest.mark.parametrize(("is_everybody", "is_read_anew"), [(False, False), (True, True)])
def test_a_clear_holds_for_a_front_end_that_was_cut_off(three: Cluster, is_everybody: bool, is_read_anew: bool) -> None:
    with (
        Client(three.endpoints[0], timeout_s=PATIENCE_S, discover=False) as here,
        Client(three.endpoints[1], timeout_s=PATIENCE_S, discover=False) as away,
    ):
        for each in (here, away):
            each.limits.wait()
            assert each.limits.take("login", "ann", limit=100, window_s=DAY_S, units=30)
        wait_until(lambda: left(here) == left(away) == 40)
        three.shut(1)
        assert away.limits.take("login", "ann", limit=100, window_s=DAY_S, units=40), "the partitioned client decides from its local counts"
        assert not here.limits.take("login", "ann", limit=100, window_s=DAY_S, units=50)
        wait_until(lambda: bool(here.limits.limited()))
        if is_everybody:
            here.sticks.clear(COUNTS.name)
        else:
            assert here.limits.clear("login", "ann") == 60
        wait_until(lambda: left(here) == 100)
        if is_read_anew:  # as after a long outage, when the nodes no longer retain the older changes
            watch = away.limits.exchange.reader.watch
            assert watch is not None
            watch.close()
        three.open(1)
        wait_until(lambda: left(away) == 100)
        assert away.limits.take("login", "ann", limit=100, window_s=DAY_S, units=5)
        assert here.limits.take("login", "ann", limit=100, window_s=DAY_S, units=6)
        wait_until(lambda: left(here) == left(away) == 89)
        with Client(three.endpoints[0], timeout_s=PATIENCE_S) as third:
            third.limits.wait()
            assert left(third) == 89


def test_what_cannot_be_is_said(client: Client) -> None:
    for wrong in (
        {"limit": -1},
        {"limit": 2**60},
        {"units": -1},
        {"limit": 1.5},
        {"units": 0.5},
        {"window_s": 0},
        {"window_s": 1.5},
        {"window_s": 2**31},
        {"key": 5},
        {"name": None},
    ):
        given = {"name": "login", "key": "ann", "limit": 1, "window_s": 60} | wrong
        with pytest.raises(InvalidArgument, match=next(iter(wrong)).replace("units", "limit")):
            client.limits.take(**given)  # type: ignore[arg-type]
    taken = client.limits.take("login", "ann", limit=1, window_s=60)
    for units in (2, -1, 0.5):
        with pytest.raises(InvalidArgument, match="units"):
            client.limits.give_back(taken, units)  # type: ignore[arg-type]


def test_without_a_cluster_it_says_why_it_waits(one: Cluster) -> None:
    one.shut(0)
    with Client(one.endpoints, timeout_s=0.2) as client:
        assert client.limits.take("login", "ann", limit=1, window_s=60)
        with pytest.raises(Unavailable, match=r"have not been loaded: .* after 0\.2 s"):
            client.limits.wait()


def test_an_event_loop_decides_without_await(client: Client, one: Cluster) -> None:
    async def main() -> None:
        async with aio.Client(one.endpoints, timeout_s=PATIENCE_S) as another:
            await another.limits.wait()
            taken = another.limits.take("login", "ann", limit=100, window_s=DAY_S, units=60)
            assert taken
            assert another.limits.give_back(taken, 10) == 10
            another.limits.front_end = "loop"
            assert (another.limits.front_end, another.limits.problem) == ("loop", None)
            assert await another.limits.limited() == ()

    asyncio.run(main())
    client.limits.wait()
    assert left(client) == 50
    assert client.limits.exchange.clock.error_ms < math.inf
