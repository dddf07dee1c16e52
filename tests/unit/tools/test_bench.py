"""Tests that the benchmarks generate valid flow batches and compute their statistics correctly."""

from array import array
from collections import Counter

import numpy as np
import pytest

from rocinante.client import EventKind, FlowChange
from rocinante.flows import check_records, decode_batch, unpacked, validate_batch
from rocinante.flows.columnar import is_columnar
from rocinante.limits import FLOW_BATCH_BYTES_MAX, FLOW_BATCH_RECORDS_MAX, WRITER_PACK_RECORDS_MIN
from rocinante.pb.v1 import flow_pb2
from rocinante.tools.bench import synthetic_flows
from rocinante.tools.bench.constants import BENCH_FLOWS_MAX
from rocinante.tools.bench.failover import FailoverWatchResult, count_watch_events
from rocinante.tools.bench.load import CallStats
from rocinante.tools.bench.payloads import (
    BatchEncoding,
    BatchGenerator,
    BatchTemplate,
    FlowKind,
    PrebuiltBatchSupply,
    read_stamp,
    seconds_since_stamp,
    time_to_stamp,
)
from rocinante.tools.bench.stats import NodeMetricsSample, longest_gap_s, summarize_latency
from rocinante.tools.bench.worker_pool import merge_results

ZONE = 7
NOW_MS = 1_700_000_000_000
END_MS = NOW_MS + 3_600_000
BATCH_LIMITS = {"records_max": FLOW_BATCH_RECORDS_MAX, "bytes_max": FLOW_BATCH_BYTES_MAX}


def create_generator(
    kind: FlowKind, records: int = 50, encoding: BatchEncoding = BatchEncoding.PLAIN
) -> BatchGenerator:
    return BatchGenerator(kind, records, zone=ZONE, deadline_ms=END_MS, updated_ms=NOW_MS, encoding=encoding)


@pytest.mark.parametrize("first", [0, 1_000, (1 << 24) - 10, BENCH_FLOWS_MAX - 50])
@pytest.mark.parametrize("kind", list(FlowKind))
def test_generated_request_is_valid_batch(kind: FlowKind, first: int) -> None:
    generator = create_generator(kind)
    batch = flow_pb2.PutFlowsRequest.FromString(generator.build_request(first, 12_345)).batch
    assert batch == generator.build_batch(first, 12_345)
    info = validate_batch(batch, **BATCH_LIMITS)
    check_records(batch, info, backend_name_bytes_max=255, application_data_bytes_max=1024)
    assert info.count == 50
    records = list(decode_batch(batch))
    assert {(record.original.zone, record.mark) for record in records} == {(ZONE, 12_345)}
    assert all(NOW_MS - synthetic_flows.AGE_MS_MAX < record.updated_ms <= NOW_MS for record in records)
    assert all(record.deadline_ms > END_MS for record in records), "flows must not expire during the benchmark"
    assert b"".join(record.key for record in records) == generator.pack_keys(range(first, first + 50))
    assert len({record.key for record in records}) == 50
    numbers, stamps = generator.parse_batch(batch)
    assert numbers.tolist() == list(range(first, first + 50))
    assert set(stamps.tolist()) == {12_345}
    assert read_stamp(batch, ZONE) == (12_345, 50)
    assert read_stamp(batch, ZONE + 1) is None


@pytest.mark.parametrize("kind", list(FlowKind))
def test_packed_request_equals_plain_records(kind: FlowKind) -> None:
    generator, plain = create_generator(kind, 600, BatchEncoding.PACKED), create_generator(kind, 600)
    for stamp in (7, 0xFFFF_FFFF):
        sent = flow_pb2.PutFlowsRequest.FromString(generator.build_request(5, stamp)).batch
        assert bytes(unpacked(sent, **BATCH_LIMITS)) == plain.build_batch(5, stamp)
        assert is_columnar(sent) is (kind is not FlowKind.VARIABLE), "only the variable kind has no packed form"
    small = create_generator(kind, WRITER_PACK_RECORDS_MIN - 1, BatchEncoding.PACKED)
    assert small.build_template(0, request=False).with_write_marker(1) == small.build_batch(0, 1), (
        "small batches stay unpacked, as in the client's writer"
    )


def test_changing_write_marker_keeps_batch_size_and_record_count() -> None:
    template = create_generator(FlowKind.IPV4, 600, BatchEncoding.PACKED).build_template(0, request=False)
    one, other = template.with_write_marker(1), template.with_write_marker(2)
    assert len(one) == len(other)
    assert [read_stamp(bytes(unpacked(batch, **BATCH_LIMITS)), ZONE) for batch in (one, other)] == [(1, 600), (2, 600)]


def test_records_follow_traffic_mix() -> None:
    """Checks the shares of the traffic mix, and that the packed record size is realistic as a result."""
    records = list(decode_batch(create_generator(FlowKind.IPV4, 4_096).build_batch(0, 1)))
    tcp = [record for record in records if record.original.protocol == 6]
    assert len(tcp) / len(records) == pytest.approx(0.73, abs=0.05)
    for state, (share, _) in synthetic_flows.TCP_STATES.items():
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
    packed_batch = create_generator(FlowKind.IPV4, 4_096, BatchEncoding.PACKED).build_template(0, request=False)
    assert 35 < len(packed_batch) / 4_096 < 45


@pytest.mark.parametrize("kind", [FlowKind.IPV4, FlowKind.IPV6])
def test_flow_keys_are_unique(kind: FlowKind) -> None:
    generator = create_generator(kind)
    keys = generator.pack_keys(np.arange(200_000))
    assert (
        len({keys[offset : offset + generator.key_bytes] for offset in range(0, len(keys), generator.key_bytes)})
        == 200_000
    )


def test_rewritten_flow_has_different_counters() -> None:
    generator = create_generator(FlowKind.IPV4, 64)
    first_write, second_write = (
        list(decode_batch(generator.build_batch(first, 1, wrap_at=2_048))) for first in (0, 2_048)
    )
    assert [record.key for record in first_write] == [record.key for record in second_write]
    assert sum(a.bytes_original == b.bytes_original for a, b in zip(first_write, second_write, strict=True)) < 5


def test_elapsed_time_is_recovered_from_encoded_timestamp() -> None:
    for at_s in (0.0, 12.5, 42_949.6, 1e6):
        assert seconds_since_stamp(time_to_stamp(at_s), at_s + 0.25) == pytest.approx(0.25, abs=2e-5)


def test_prebuilt_batches_equal_on_demand_batches() -> None:
    generator = create_generator(FlowKind.IPV4, 10)

    def build_template(number: int) -> BatchTemplate:
        return generator.build_template(10 * number, 40)

    updates, new = PrebuiltBatchSupply(build_template, period=4), PrebuiltBatchSupply(build_template)
    for supply in (updates, new):
        supply.prepare(range(6))
        assert [supply.take_batch(number, 3) for number in range(8)] == [
            build_template(number).with_write_marker(3) for number in range(8)
        ]
    assert (updates.unprepared_batches, new.unprepared_batches) == (0, 2)


def test_flow_numbers_wrap_at_table_size() -> None:
    generator = create_generator(FlowKind.IPV4, 8)
    assert generator.parse_batch(generator.build_batch(4, 1, wrap_at=10))[0].tolist() == [4, 5, 6, 7, 8, 9, 0, 1]


def test_percentiles_use_all_samples() -> None:
    latency = summarize_latency(np.arange(1000, 0, -1) / 1000)
    assert [latency[name] for name in ("p50_ms", "p90_ms", "p99_ms", "p99_9_ms", "max_ms")] == [
        500,
        900,
        990,
        999,
        1000,
    ]
    assert latency["mean_ms"] == pytest.approx(500.5)
    assert summarize_latency([])["max_ms"] == 0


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
def test_longest_gap_handles_interval_boundaries(times: list[float], expected: float) -> None:
    assert longest_gap_s(times, 0, 10) == pytest.approx(expected)


def test_resource_usage_per_record_is_computed_from_metric_deltas() -> None:
    before = NodeMetricsSample("node1", {"cpu_s": 5.0, "log_bytes": 100.0, "memory_bytes": 7.0}, 10.0)
    after = NodeMetricsSample("node1", {"cpu_s": 6.0, "log_bytes": 300.0, "memory_bytes": 9.0}, 20.0)
    delta = after.delta_since(before)
    assert (delta.since_s, delta.sampled_s, delta.values["memory_bytes"]) == (10.0, 20.0, 9.0)
    assert delta.cost_per_million_records(500_000) == {"cpu_s": 2.0, "log_bytes": 400.0}
    assert delta.cost_per_million_records(0) == {}


def test_call_stats_merge_across_processes() -> None:
    one = CallStats(array("d", [0, 0]), array("d", [0.001, 0.003]), errors=Counter({"UNAVAILABLE": 1}), seconds=2.0)
    two = CallStats(
        array("d", [0, 0]), array("d", [0.002, 0.010]), errors=Counter(UNAVAILABLE=1, CANCELLED=3), seconds=4.0
    )
    calls = merge_results([one, two])
    assert (len(calls.ended_s), dict(calls.errors)) == (4, {"UNAVAILABLE": 2, "CANCELLED": 3})
    assert [calls.latency[name] for name in ("p50_ms", "max_ms", "mean_ms")] == [2.0, 10.0, 4.0]
    assert calls.per_second == 1.0  # 4 calls in concurrent processes, of which the slowest ran for 4 s.


def test_checker_counts_duplicate_and_reordered_changes() -> None:
    generator = create_generator(FlowKind.IPV4, 10)
    batches = [
        generator.build_batch(0, 1),
        generator.build_batch(10, 1),
        generator.build_batch(0, 2),
        generator.build_batch(0, 2),
        generator.build_batch(10, 3),
        generator.build_batch(10, 2),
    ]
    changes = [FlowChange(EventKind.PUT, index, "dc1", (), batch, ()) for index, batch in enumerate(batches, 1)]
    result, last = FailoverWatchResult(), np.zeros(20, np.int64)
    count_watch_events(changes, generator, last, result)
    assert (result.changes, result.duplicates) == (60, 20)
