"""Tests that the benchmarks generate valid flow batches and compute their statistics correctly."""

from __future__ import annotations

from array import array
from collections import Counter

import numpy as np
import pytest

from rocinante.client import EventKind, FlowChange
from rocinante.flows import check_records, decode_batch, unpacked, validate_batch
from rocinante.flows.columnar import is_packed
from rocinante.limits import FLOW_BATCH_BYTES_MAX, FLOW_BATCH_RECORDS_MAX, WRITER_PACK_RECORDS_MIN
from rocinante.pb.v1 import flow_pb2
from rocinante.tools.bench import traffic
from rocinante.tools.bench.bounds import BENCH_FLOWS_MAX
from rocinante.tools.bench.failover import Checked, read
from rocinante.tools.bench.load import Calls
from rocinante.tools.bench.payloads import Encoding, FlowKind, Made, Pattern, Supply, moment, passed_s, stamp_of
from rocinante.tools.bench.stats import NodeFigures, latency_of, longest_gap_s
from rocinante.tools.bench.worker_pool import together

ZONE = 7
NOW_MS = 1_700_000_000_000
END_MS = NOW_MS + 3_600_000
BOUNDS = {"records_max": FLOW_BATCH_RECORDS_MAX, "bytes_max": FLOW_BATCH_BYTES_MAX}


def pattern(kind: FlowKind, records: int = 50, encoding: Encoding = Encoding.PLAIN) -> Pattern:
    return Pattern(kind, records, zone=ZONE, deadline_ms=END_MS, updated_ms=NOW_MS, encoding=encoding)


@pytest.mark.parametrize("first", [0, 1_000, (1 << 24) - 10, BENCH_FLOWS_MAX - 50])
@pytest.mark.parametrize("kind", list(FlowKind))
def test_a_request_is_a_batch_that_every_node_takes(kind: FlowKind, first: int) -> None:
    made = pattern(kind)
    batch = flow_pb2.PutFlowsRequest.FromString(made.request(first, 12_345)).batch
    assert batch == made.batch(first, 12_345)
    info = validate_batch(batch, **BOUNDS)
    check_records(batch, info, backend_name_bytes_max=255, application_data_bytes_max=1024)
    assert info.count == 50
    records = list(decode_batch(batch))
    assert {(record.original.zone, record.mark) for record in records} == {(ZONE, 12_345)}
    assert all(NOW_MS - traffic.AGE_MS_MAX < record.updated_ms <= NOW_MS for record in records)
    assert all(record.deadline_ms > END_MS for record in records), "flows must not expire during the benchmark"
    assert b"".join(record.key for record in records) == made.keys(range(first, first + 50))
    assert len({record.key for record in records}) == 50
    numbers, stamps = made.read(batch)
    assert numbers.tolist() == list(range(first, first + 50))
    assert set(stamps.tolist()) == {12_345}
    assert stamp_of(batch, ZONE) == (12_345, 50)
    assert stamp_of(batch, ZONE + 1) is None


@pytest.mark.parametrize("kind", list(FlowKind))
def test_a_packed_request_stands_for_the_same_records(kind: FlowKind) -> None:
    made, plain = pattern(kind, 600, Encoding.PACKED), pattern(kind, 600)
    for stamp in (7, 0xFFFF_FFFF):
        sent = flow_pb2.PutFlowsRequest.FromString(made.request(5, stamp)).batch
        assert bytes(unpacked(sent, **BOUNDS)) == plain.batch(5, stamp)
        assert is_packed(sent) is (kind is not FlowKind.VARIABLE), "only the variable kind has no packed form"
    small = pattern(kind, WRITER_PACK_RECORDS_MIN - 1, Encoding.PACKED)
    assert small.made(0, request=False).stamped(1) == small.batch(0, 1), "small batches stay unpacked, as in the client's writer"


def test_a_request_that_is_sent_again_has_another_stamp_and_else_the_same() -> None:
    made = pattern(FlowKind.IPV4, 600, Encoding.PACKED).made(0, request=False)
    one, other = made.stamped(1), made.stamped(2)
    assert len(one) == len(other)
    assert [stamp_of(bytes(unpacked(batch, **BOUNDS)), ZONE) for batch in (one, other)] == [(1, 600), (2, 600)]


def test_the_records_are_a_mix() -> None:
    """Checks the shares of the traffic mix, and that the packed record size is realistic as a result."""
    records = list(decode_batch(pattern(FlowKind.IPV4, 4_096).batch(0, 1)))
    tcp = [record for record in records if record.original.protocol == 6]
    assert len(tcp) / len(records) == pytest.approx(0.73, abs=0.05)
    for state, (share, _) in traffic.TCP_STATES.items():
        assert sum(record.tcp_state is state for record in tcp) / len(tcp) == pytest.approx(share / 100, abs=0.03)
    assert len({record.original.source[:3] for record in records}) > 900, "prefixes"
    servers = Counter(record.original.destination for record in records)
    assert len(servers) > 60
    assert servers.most_common(1)[0][1] > 5 * len(records) / len(servers), "a few servers must get most flows"
    assert all(32_768 <= record.original.source_port < 49_152 for record in records)
    packets = sorted(record.packets_original for record in records)
    assert packets[len(packets) // 2] * 50 < packets[-1], "a few flows must carry most packets"
    assert 0.6 < sum(record.backend is not None for record in records) / len(records) < 0.8
    seconds = {(record.deadline_ms - END_MS + NOW_MS - record.updated_ms) // 1000 for record in records}
    assert {10, 30, 60, 120, 432_000} == seconds
    packed_batch = pattern(FlowKind.IPV4, 4_096, Encoding.PACKED).made(0, request=False)
    assert 35 < len(packed_batch) / 4_096 < 45


@pytest.mark.parametrize("kind", [FlowKind.IPV4, FlowKind.IPV6])
def test_no_two_flows_have_one_key(kind: FlowKind) -> None:
    made = pattern(kind)
    keys = made.keys(np.arange(200_000))
    assert len({keys[at : at + made.key_bytes] for at in range(0, len(keys), made.key_bytes)}) == 200_000


def test_a_flow_that_is_written_again_has_other_counters() -> None:
    made = pattern(FlowKind.IPV4, 64)
    once, again = (list(decode_batch(made.batch(first, 1, most=2_048))) for first in (0, 2_048))
    assert [record.key for record in once] == [record.key for record in again]
    assert sum(a.bytes_original == b.bytes_original for a, b in zip(once, again, strict=True)) < 5


def test_moments_are_stamps() -> None:
    for at_s in (0.0, 12.5, 42_949.6, 1e6):
        assert passed_s(moment(at_s), at_s + 0.25) == pytest.approx(0.25, abs=2e-5)


def test_what_is_made_before_is_what_would_be_made() -> None:
    made = pattern(FlowKind.IPV4, 10)

    def make(number: int) -> Made:
        return made.made(10 * number, 40)

    updates, new = Supply(make, period=4), Supply(make)
    for supply in (updates, new):
        supply.prepare(range(6))
        assert [supply.take(number, 3) for number in range(8)] == [make(number).stamped(3) for number in range(8)]
    assert (updates.made_late, new.made_late) == (0, 2)


def test_numbers_begin_anew_behind_the_table() -> None:
    made = pattern(FlowKind.IPV4, 8)
    assert made.read(made.batch(4, 1, most=10))[0].tolist() == [4, 5, 6, 7, 8, 9, 0, 1]


def test_percentiles_are_of_every_value() -> None:
    latency = latency_of(np.arange(1000, 0, -1) / 1000)
    assert [latency[name] for name in ("p50_ms", "p90_ms", "p99_ms", "p99_9_ms", "max_ms")] == [
        500,
        900,
        990,
        999,
        1000,
    ]
    assert latency["mean_ms"] == pytest.approx(500.5)
    assert latency_of([])["max_ms"] == 0


@pytest.mark.parametrize(
    ("times", "expected"),
    [
        ([1, 2, 3, 4, 9, 9.5, 10.5], 5),  # The gap from 4 to 9.
        ([1, 9.9, 30], 20.1),  # A gap that extends past the end counts in full.
        ([12], 12),  # No event in the interval: from its start to the next event.
        ([], 10),
        ([-5, 1, 2], 8),  # No later event: up to the end of the interval.
    ],
)
def test_the_longest_gap(times: list[float], expected: float) -> None:
    assert longest_gap_s(times, 0, 10) == pytest.approx(expected)


def test_costs_are_what_came_in_between() -> None:
    before = NodeFigures("node1", {"cpu_s": 5.0, "log_bytes": 100.0, "memory_bytes": 7.0}, 10.0)
    after = NodeFigures("node1", {"cpu_s": 6.0, "log_bytes": 300.0, "memory_bytes": 9.0}, 20.0)
    found = after.since(before)
    assert (found.since_s, found.at_s, found.values["memory_bytes"]) == (10.0, 20.0, 9.0)
    assert found.per_million(500_000) == {"cpu_s": 2.0, "log_bytes": 400.0}
    assert found.per_million(0) == {}


def test_the_calls_of_all_processes_count() -> None:
    one = Calls(array("d", [0, 0]), array("d", [0.001, 0.003]), errors=Counter({"UNAVAILABLE": 1}), seconds=2.0)
    two = Calls(array("d", [0, 0]), array("d", [0.002, 0.010]), errors=Counter(UNAVAILABLE=1, CANCELLED=3), seconds=4.0)
    calls = together([one, two])
    assert (len(calls.ended_s), dict(calls.errors)) == (4, {"UNAVAILABLE": 2, "CANCELLED": 3})
    assert [calls.latency[name] for name in ("p50_ms", "max_ms", "mean_ms")] == [2.0, 10.0, 4.0]
    assert calls.per_second == 1.0  # 4 calls in concurrent processes, of which the slowest ran for 4 s.


def test_the_checker_counts_what_came_twice_or_after_a_later_one() -> None:
    made = pattern(FlowKind.IPV4, 10)
    batches = [
        made.batch(0, 1),
        made.batch(10, 1),
        made.batch(0, 2),
        made.batch(0, 2),
        made.batch(10, 3),
        made.batch(10, 2),
    ]
    changes = [FlowChange(EventKind.PUT, index, "dc1", (), batch, ()) for index, batch in enumerate(batches, 1)]
    seen, last = Checked(), np.zeros(20, np.int64)
    read(changes, made, last, seen)
    assert (seen.changes, seen.twice) == (60, 20)
