"""Tests that `client.limits` shares counts between clients, which stand for separate processes, through a real server
and state machine."""

import asyncio
import math
import subprocess
import sys
import threading
from typing import Any

import pytest

from rocinante.client import Client, aio, rate_limit_sync
from rocinante.client.connection import Connection
from rocinante.client.stick_tables import STICK_PUT
from rocinante.errors import InvalidArgument, NotFound, Unavailable
from rocinante.pb.v1 import stick_pb2
from rocinante.ratelimit import COUNTS_TABLE, REJECTIONS_TABLE, compute_key_digest, constants, get_window_id
from rocinante.ratelimit.counter_encoding import encode_count, make_entry_key
from rocinante.stick_tables import StickEntry, table_bytes
from rocinante.stick_tables.batch import decode_stick_columns, encode_pairs
from tests.integration.client.servers import WAIT_TIMEOUT_S, InProcessCluster
from tests.support.polling import wait_until
from tests.support.tools import ROOT

DAY_S = 86_400
YEAR_S = 365 * DAY_S


def remaining_units(client: Client, key: str | bytes = "ann") -> int:
    return client.limits.take("login", key, limit=100, window_s=DAY_S, units=0).remaining


@pytest.mark.slow
def test_limit_is_shared_by_all_processes(client: Client, other: Client) -> None:
    for peer in (client, other):
        peer.limits.wait()
    taken = client.limits.take("login", "ann", limit=100, window_s=DAY_S, units=60)
    assert taken
    assert (taken.remaining, taken.limit, taken.units) == (40, 100, 60)
    assert 0 < taken.resets_s <= DAY_S
    wait_until(lambda: remaining_units(other) == 40)
    assert not other.limits.take("login", "ann", limit=100, window_s=DAY_S, units=41)
    assert other.limits.take("login", "ann", limit=100, window_s=DAY_S, units=40).remaining == 0
    wait_until(lambda: remaining_units(client) == 0)
    rejected = client.limits.take("login", "ann", limit=100, window_s=DAY_S)
    assert not rejected
    assert client.limits.refund(rejected) == 0
    assert client.limits.refund(taken, 10) == 10
    wait_until(lambda: remaining_units(other) == 10)
    for name, key, window_s in (("login", "bob", DAY_S), ("logout", "ann", DAY_S), ("login", "ann", 2 * DAY_S)):
        assert client.limits.take(name, key, limit=1, window_s=window_s), "must be counted separately"


def test_usage_recorded_after_the_fact_can_exceed_rate_limit(client: Client, other: Client) -> None:
    for peer in (client, other):
        peer.limits.wait()
    budget: dict[str, Any] = {"limit": 500, "window_s": DAY_S}
    assert client.limits.take("tokens", "ann", **budget, units=400, already_used=True).remaining == 100
    used = client.limits.take("tokens", "ann", **budget, units=200, already_used=True)
    assert (used.allowed, used.remaining) == (False, 0)
    wait_until(lambda: not other.limits.take("tokens", "ann", **budget, units=0))
    wait_until(lambda: [item.key for item in client.limits.limited()] == ["ann"])
    assert client.limits.refund(used) == 200
    wait_until(lambda: other.limits.take("tokens", "ann", **budget, units=0).remaining == 100)


@pytest.mark.slow
def test_rate_limit_counter_watch_follows_leader(three_nodes: InProcessCluster) -> None:
    """The leader is the first node to know what is committed."""

    def watch_endpoint(client: Client) -> str:
        watch = client.limits.exchange.reader.watch
        return watch.endpoint if watch is not None else ""

    three_nodes.transfer_leadership(1)
    for _ in range(5):
        with Client(three_nodes.endpoints, timeout_s=WAIT_TIMEOUT_S) as client:
            client.limits.wait()
            assert watch_endpoint(client) == three_nodes.endpoints[1]
    with Client(three_nodes.endpoints, timeout_s=WAIT_TIMEOUT_S) as client, Client(three_nodes.endpoints[0]) as other:
        for peer in (client, other):
            peer.limits.wait()
        three_nodes.transfer_leadership(2)
        wait_until(lambda: watch_endpoint(client) == three_nodes.endpoints[2])
        assert other.limits.take("login", "ann", limit=100, window_s=DAY_S, units=60)
        wait_until(lambda: remaining_units(client) == 40)


def test_large_counter_increase_reaches_other_clients_before_commit(
    client: Client, other: Client, single_node: InProcessCluster
) -> None:
    for peer in (client, other):
        peer.limits.wait()
    assert client.limits.take("login", "ann", limit=100, window_s=DAY_S)
    wait_until(lambda: remaining_units(other) == 99)
    single_node.node.be_slow()
    try:
        assert client.limits.take("login", "ann", limit=100, window_s=DAY_S, units=59)
        wait_until(lambda: remaining_units(other) == 40)
        (stored,) = single_node.node.state_machine.list_stick_entries(
            COUNTS_TABLE.name, None, 10, b"", single_node.node.now_ms(), None
        )[0]
        assert [data for _, data in zip(*decode_stick_columns(stored.batch).pairs(), strict=True)] == [
            encode_count(1, 0)
        ]
    finally:
        single_node.node.be_normal()
    assert client.limits.take("login", "ann", limit=100, window_s=DAY_S, units=30)
    wait_until(lambda: remaining_units(other) == 10)


@pytest.mark.slow
def test_uncommitted_counter_update_from_before_clear_is_discarded(client: Client, other: Client) -> None:
    """A front end that has missed a clear publishes a count from before it."""
    for peer in (client, other):
        peer.limits.wait()
    assert client.limits.take("login", "ann", limit=100, window_s=DAY_S, units=60)
    wait_until(lambda: remaining_units(other) == 40)
    (entry,) = client.sticks.list(COUNTS_TABLE.name)
    client.sticks.clear(COUNTS_TABLE.name, everything=True)
    wait_until(lambda: remaining_units(client) == remaining_units(other) == 100)
    batch = encode_pairs([entry.key], [encode_count(70, 0)])
    late = stick_pb2.PutSticksRequest(batch=batch, definition=table_bytes(COUNTS_TABLE), seen=1, early=True)
    assert client.limits.exchange.sticks._connection.write(STICK_PUT, late).entries == 0
    assert other.limits.take("login", "bob", limit=1, window_s=DAY_S)
    wait_until(lambda: remaining_units(client, "bob") == 99)
    wait_until(lambda: remaining_units(other) == 100)


def test_limit_keys_are_binary_safe(client: Client, other: Client) -> None:
    keys: list[str | bytes] = [b"", b"\0", b"\xff" * 100_000, b"\xff" * 100_001, "é", "a" * 5_000]
    for units, key in enumerate(keys, 1):
        assert client.limits.take(b"\xff", key, limit=100, window_s=DAY_S, units=units)
    for units, key in enumerate(keys, 1):

        def counted(key: str | bytes = key) -> int:
            return 100 - other.limits.take(b"\xff", key, limit=100, window_s=DAY_S, units=0).remaining

        wait_until(lambda units=units, counted=counted: counted() == units)  # type: ignore[misc]  # called immediately


def test_counts_outlive_process(client: Client, single_node: InProcessCluster) -> None:
    with Client(single_node.endpoints, timeout_s=WAIT_TIMEOUT_S) as earlier_client:
        assert earlier_client.limits.take("login", "ann", limit=100, window_s=DAY_S, units=70)
        # Not urgent, so only the immediate close publishes it.
        assert earlier_client.limits.take("login", "bob", limit=100, window_s=DAY_S)
    client.limits.wait()
    assert (remaining_units(client), remaining_units(client, "bob")) == (30, 99)


def test_decisions_during_outage_are_published_later(
    client: Client, other: Client, single_node: InProcessCluster
) -> None:
    for peer in (client, other):
        peer.limits.wait()
    assert client.limits.take("login", "ann", limit=100, window_s=DAY_S, units=10)
    wait_until(lambda: remaining_units(other) == 90)
    single_node.stop_server(0)
    for _ in range(20):
        assert client.limits.take("login", "ann", limit=100, window_s=DAY_S)
    assert remaining_units(client) == 70
    assert remaining_units(other) == 90, "must keep using the last known counts"
    single_node.start_server(0)
    wait_until(lambda: remaining_units(other) == 70)
    wait_until(lambda: client.limits.problem is None)


@pytest.mark.slow
def test_counts_stay_exact_across_node_restarts(three_nodes: InProcessCluster) -> None:
    with (
        Client(three_nodes.endpoints, timeout_s=WAIT_TIMEOUT_S) as first,
        Client(three_nodes.endpoints, timeout_s=WAIT_TIMEOUT_S) as other,
    ):
        for node_index in (0, 1, 2, 0):
            for _ in range(100):
                for client in (first, other):
                    assert client.limits.take("login", "ann", limit=10_000, window_s=DAY_S)
            three_nodes.stop_server(node_index)
            for client in (first, other):
                assert client.limits.take("login", "ann", limit=10_000, window_s=DAY_S)
            three_nodes.start_server(node_index)

        def used(client: Client) -> int:
            return 10_000 - client.limits.take("login", "ann", limit=10_000, window_s=DAY_S, units=0).remaining

        wait_until(lambda: used(first) == used(other) == 808)
        with Client(three_nodes.endpoints, timeout_s=WAIT_TIMEOUT_S) as third:
            third.limits.wait()
            assert used(third) == 808


@pytest.mark.slow
def test_clearing_table_resets_counts(client: Client, other: Client) -> None:
    for peer in (client, other):
        assert peer.limits.take("login", "ann", limit=100, window_s=DAY_S, units=50)
    wait_until(lambda: remaining_units(client) == remaining_units(other) == 0)
    other.sticks.clear("rocinante/limits", everything=True)
    wait_until(lambda: remaining_units(client) == remaining_units(other) == 100)
    assert client.limits.take("login", "ann", limit=100, window_s=DAY_S, units=30)
    wait_until(lambda: remaining_units(other) == 70)


@pytest.mark.slow
def test_forked_child_counts_separately(client: Client, single_node: InProcessCluster) -> None:
    """A web server may load the application, including its rate limiter, before it forks its workers."""
    program = f"""
import os
from rocinante.client import Client

client = Client({single_node.endpoints!r})
client.limits.front_end = "web"
child = os.fork()
taken = client.limits.take("login", "ann", limit=100, window_s={DAY_S}, units=20 if child else 30)
assert taken and taken.remaining <= 80, taken
client.close()
assert not child or os.waitpid(child, 0)[1] == 0
"""
    result = subprocess.run([sys.executable, "-c", program], cwd=ROOT, capture_output=True, text=True, check=False)
    assert (result.returncode, result.stderr) == (0, "")
    client.limits.wait()
    assert remaining_units(client) == 50


@pytest.mark.slow
def test_yearly_rate_limit_counter_is_renewed_before_expiry(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    """Stick entries cannot live for a year, so any client that sees an entry about to expire before its window ends
    rewrites it."""
    window = get_window_id(YEAR_S, client.limits.now_ms())
    key = make_entry_key(window, compute_key_digest(b"login", b"ann"), b"longgone")
    client.sticks.put(COUNTS_TABLE, [StickEntry(key, encode_count(60, 0), 3_600_000)])
    monkeypatch.setattr(constants, "RENEWAL_THRESHOLD_MS", 7_200_000)  # the current year may be about to end
    client.limits.wait()
    assert client.limits.take("login", "ann", limit=100, window_s=YEAR_S, units=0).remaining == 40
    wait_until(lambda: (client.sticks.get(COUNTS_TABLE.name, key.hex())[0].ttl_ms or 0) > 3_600_000)


@pytest.mark.slow
def test_rate_limiter_lists_throttled_keys_with_rejection_counts(client: Client, other: Client) -> None:
    client.limits.front_end, other.limits.front_end = "lb1", "lb2"
    for _ in range(3):
        assert not client.limits.take("login", "ann", limit=0, window_s=DAY_S)
        assert not other.limits.take("login", b"\xff", limit=0, window_s=DAY_S)
    assert not other.limits.take("login", "ann", limit=0, window_s=DAY_S, units=2)
    wait_until(lambda: sum(item.refused for item in client.limits.limited()) == 8)
    by_key = {item.key: item for item in client.limits.limited()}
    assert by_key["ann"].front_ends == {"lb1": 3, "lb2": 2}
    assert (by_key["ann"].name, by_key["ann"].limit, by_key["ann"].window_s, by_key["ann"].refused) == (
        "login",
        0,
        DAY_S,
        5,
    )
    assert by_key["\\xff"].refused == 3
    assert 0 < by_key["ann"].resets_ms <= DAY_S * 1000
    assert by_key["ann"].per_second > 0


def test_usage_counters_are_published_before_rejection_statistics(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Other processes keep allowing requests until they receive these counts."""
    written: list[str] = []
    is_writing, resume, write = threading.Event(), threading.Event(), Connection.write

    def slow_write(connection: Connection, method: Any, request: Any, timeout_s: float | None = None) -> Any:
        if definition := getattr(request, "definition", b""):
            written.append("refusals" if REJECTIONS_TABLE.name.encode() in definition else "counts")
            is_writing.set()
            assert resume.wait(WAIT_TIMEOUT_S)
        return write(connection, method, request, timeout_s)

    client.limits.wait()
    monkeypatch.setattr(rate_limit_sync, "_HOUSEKEEPING_DELAY_S_MAX", WAIT_TIMEOUT_S)
    monkeypatch.setattr(Connection, "write", slow_write)
    assert client.limits.take("login", "ann", limit=2, window_s=DAY_S)
    assert is_writing.wait(WAIT_TIMEOUT_S)
    assert client.limits.take("login", "ann", limit=2, window_s=DAY_S)
    assert not client.limits.take("login", "ann", limit=2, window_s=DAY_S)
    resume.set()
    wait_until(lambda: "refusals" in written)
    assert written[:3] == ["counts", "counts", "refusals"]


@pytest.mark.slow
def test_clear_resets_single_key(client: Client, other: Client) -> None:
    for peer in (client, other):
        assert peer.limits.take("login", "ann", limit=10, window_s=DAY_S, units=5)
        assert peer.limits.take("login", "bob", limit=10, window_s=DAY_S, units=1)
    wait_until(lambda: remaining_units(client) == remaining_units(other) == 90)
    assert not client.limits.take("login", "ann", limit=10, window_s=DAY_S)
    wait_until(lambda: bool(client.limits.limited()))
    assert other.limits.clear("login", "ann") == 10
    wait_until(lambda: remaining_units(client) == remaining_units(other) == 100)
    assert remaining_units(client, "bob") == 98
    wait_until(lambda: other.limits.exchange.counts.key_count == 2)
    assert other.limits.clear("login", "bob") == 2, "must also work for a key without rejections"
    with pytest.raises(NotFound, match="no usage is recorded"):
        other.limits.clear("login", "cid")


@pytest.mark.slow
@pytest.mark.parametrize(("clear_all", "force_reload"), [(False, False), (True, True)])
def test_counter_reset_applies_to_partitioned_client(
    three_nodes: InProcessCluster, clear_all: bool, force_reload: bool
) -> None:
    with (
        Client(three_nodes.endpoints[0], timeout_s=WAIT_TIMEOUT_S, discover=False) as connected,
        Client(three_nodes.endpoints[1], timeout_s=WAIT_TIMEOUT_S, discover=False) as partitioned,
    ):
        for peer in (connected, partitioned):
            peer.limits.wait()
            assert peer.limits.take("login", "ann", limit=100, window_s=DAY_S, units=30)
        wait_until(lambda: remaining_units(connected) == remaining_units(partitioned) == 40)
        three_nodes.stop_server(1)
        assert partitioned.limits.take("login", "ann", limit=100, window_s=DAY_S, units=40), (
            "the partitioned client decides from its local counts"
        )
        assert not connected.limits.take("login", "ann", limit=100, window_s=DAY_S, units=50)
        wait_until(lambda: bool(connected.limits.limited()))
        if clear_all:
            connected.sticks.clear(COUNTS_TABLE.name, everything=True)
        else:
            assert connected.limits.clear("login", "ann") == 60
        wait_until(lambda: remaining_units(connected) == 100)
        if force_reload:  # as after a long outage, when the nodes no longer retain the older changes
            watch = partitioned.limits.exchange.reader.watch
            assert watch is not None
            watch.close()
        three_nodes.start_server(1)
        wait_until(lambda: remaining_units(partitioned) == 100)
        assert partitioned.limits.take("login", "ann", limit=100, window_s=DAY_S, units=5)
        assert connected.limits.take("login", "ann", limit=100, window_s=DAY_S, units=6)
        wait_until(lambda: remaining_units(connected) == remaining_units(partitioned) == 89)
        with Client(three_nodes.endpoints[0], timeout_s=WAIT_TIMEOUT_S) as third:
            third.limits.wait()
            assert remaining_units(third) == 89


def test_limits_reject_invalid_arguments(client: Client) -> None:
    for invalid in (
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
        kwargs = {"name": "login", "key": "ann", "limit": 1, "window_s": 60} | invalid
        with pytest.raises(InvalidArgument, match=next(iter(invalid)).replace("units", "limit")):
            client.limits.take(**kwargs)  # type: ignore[arg-type]
    taken = client.limits.take("login", "ann", limit=1, window_s=60)
    for units in (2, -1, 0.5):
        with pytest.raises(InvalidArgument, match="units"):
            client.limits.refund(taken, units)  # type: ignore[arg-type]


@pytest.mark.slow
def test_wait_for_counters_times_out_with_reason_during_outage(single_node: InProcessCluster) -> None:
    single_node.stop_server(0)
    with Client(single_node.endpoints, timeout_s=0.2) as client:
        assert client.limits.take("login", "ann", limit=1, window_s=60)
        with pytest.raises(Unavailable, match=r"have not been loaded: .* after 0\.2 s"):
            client.limits.wait()


def test_asyncio_rate_limit_check_is_synchronous(client: Client, single_node: InProcessCluster) -> None:
    async def main() -> None:
        async with aio.Client(single_node.endpoints, timeout_s=WAIT_TIMEOUT_S) as async_client:
            await async_client.limits.wait()
            taken = async_client.limits.take("login", "ann", limit=100, window_s=DAY_S, units=60)
            assert taken
            assert async_client.limits.refund(taken, 10) == 10
            async_client.limits.front_end = "loop"
            assert (async_client.limits.front_end, async_client.limits.problem) == ("loop", None)
            assert await async_client.limits.limited() == ()

    asyncio.run(main())
    client.limits.wait()
    assert remaining_units(client) == 50
    assert client.limits.exchange.clock.error_ms < math.inf
