"""Tests of filling in the missing update time and deadline of a flow record.

The timeout depends on the zone, the protocol and the state. Batch processing must agree with per-record processing."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante.flows import (
    FlowFlag,
    FlowRecord,
    FlowTuple,
    TcpState,
    decode_batch,
    encode_batch,
    packed,
    unpacked,
)
from rocinante.flows.timeouts import NO_DEADLINE, TIMEOUT_NAMES, TimeoutTable
from tests.unit.flows.strategies import flow_records

pytestmark = pytest.mark.kernel

NOW_MS = 1_800_000_000_000
DEFAULT = {name: 100 + number for number, name in enumerate(TIMEOUT_NAMES)}
TIMEOUTS = TimeoutTable(DEFAULT, {3: {**DEFAULT, "udp": 7, "tcp_established": 9}, 65_535: dict.fromkeys(DEFAULT, 5)})


def make_flow(protocol: str | int, *, zone: int = 0, address: str = "192.0.2.1", **fields: object) -> FlowRecord:
    other = "198.51.100.1" if "." in address else "2001:db8::2"
    endpoints = (f"[{address}]:7", f"[{other}]:7") if ":" in address else (f"{address}:7", f"{other}:7")
    return FlowRecord(FlowTuple.from_text(str(protocol), *endpoints, zone), updated_ms=NOW_MS, **fields)  # type: ignore[arg-type]


def with_times_filled(*flows: FlowRecord, timeouts: TimeoutTable = TIMEOUTS) -> list[FlowRecord]:
    """Fills in the times of flows of any kind, and returns the flows in the order of `encode_batch`."""
    result = []
    for batch in encode_batch(flows):
        result += decode_batch(timeouts.fill_times(batch, NOW_MS))
    return result


def timeout_seconds(record: FlowRecord) -> float:
    (filled,) = with_times_filled(record)
    return (filled.deadline_ms - NOW_MS) / 1000


@pytest.mark.parametrize("state", TcpState)
def test_tcp_timeout_depends_on_state(state: TcpState) -> None:
    assert timeout_seconds(make_flow("tcp", tcp_state=state)) == DEFAULT[f"tcp_{state.name.lower()}"]
    assert (
        timeout_seconds(make_flow("tcp", address="2001:db8::1", tcp_state=state))
        == DEFAULT[f"tcp_{state.name.lower()}"]
    )
    assert (
        timeout_seconds(make_flow("tcp", tcp_state=state, backend_name="web")) == DEFAULT[f"tcp_{state.name.lower()}"]
    )


@pytest.mark.parametrize(
    ("protocol", "before", "after"),
    [
        # protocol, timeout before a reply was seen, timeout after a reply was seen
        ("udp", "udp", "udp_stream"),
        (136, "udp", "udp_stream"),
        (47, "gre", "gre_stream"),
        ("icmp", "icmp", "icmp"),
        (58, "icmpv6", "icmpv6"),
        ("sctp", "sctp", "sctp"),
        (33, "dccp", "dccp"),
        (89, "generic", "generic"),
        (255, "generic", "generic"),
    ],
)
def test_non_tcp_timeout_by_protocol_and_reply(protocol: str | int, before: str, after: str) -> None:
    assert timeout_seconds(make_flow(protocol)) == DEFAULT[before]
    assert timeout_seconds(make_flow(protocol, flags=FlowFlag.SEEN_REPLY)) == DEFAULT[after]
    assert timeout_seconds(make_flow(protocol, flags=FlowFlag.SEEN_REPLY, application_data=b"x")) == DEFAULT[after]


@pytest.mark.parametrize(("zone", "expected"), [(0, DEFAULT["udp"]), (3, 7), (4, DEFAULT["udp"]), (65_535, 5)])
def test_zone_overrides_default_timeout(zone: int, expected: int) -> None:
    assert timeout_seconds(make_flow("udp", zone=zone)) == expected


@pytest.mark.parametrize(
    ("updated_ms", "expected_s"),
    [
        (NOW_MS, 100),
        (NOW_MS - 99_000, 1),  # measured from the last update
        (0, 100),  # measured from now if there is no update time,
        (NOW_MS - 100_000, 100),  # if the deadline would already have passed,
        (1_000, 100),
        (NOW_MS + 60_000, 100),  # or if the update time is in the future
        (2**64 - 1, 100),
    ],
)
def test_deadline_starts_at_update_time_or_now(updated_ms: int, expected_s: int) -> None:
    timeouts = TimeoutTable(dict.fromkeys(DEFAULT, 100))
    fixed, variable = with_times_filled(
        replace(make_flow("tcp"), updated_ms=updated_ms),
        replace(make_flow("udp", application_data=b"x"), updated_ms=updated_ms),
        timeouts=timeouts,
    )
    assert [record.deadline_ms - NOW_MS for record in (fixed, variable)] == [expected_s * 1000] * 2
    assert fixed.updated_ms == variable.updated_ms == (updated_ms or NOW_MS)


def test_explicit_deadline_is_preserved() -> None:
    explicit = [replace(make_flow("udp"), deadline_ms=deadline) for deadline in (1, NOW_MS + 5, NO_DEADLINE)]
    (batch,) = encode_batch(explicit)
    assert TIMEOUTS.fill_times(batch, NOW_MS) is batch, "a complete batch must not be copied"
    mixed = [explicit[0], make_flow("udp"), explicit[1], make_flow("icmp"), explicit[2]]
    assert [record.deadline_ms - NOW_MS for record in with_times_filled(*mixed)] == [
        1 - NOW_MS,
        DEFAULT["udp"] * 1000,
        5,
        DEFAULT["icmp"] * 1000,
        NO_DEADLINE - NOW_MS,
    ]


@pytest.mark.slow
@given(st.lists(flow_records(), min_size=1, max_size=40))
def test_batch_timeouts_agree_with_per_record_lookup(flows: list[FlowRecord]) -> None:
    for batch in encode_batch(flows):
        before = decode_batch(batch)
        for original_record, filled in zip(before, decode_batch(TIMEOUTS.fill_times(batch, NOW_MS)), strict=True):
            timeout_ms = TIMEOUTS.timeout_ms(
                original_record.original.zone,
                original_record.original.protocol,
                original_record.tcp_state,
                seen_reply=bool(original_record.flags & FlowFlag.SEEN_REPLY),
            )
            start_ms = (
                original_record.updated_ms if NOW_MS - timeout_ms < original_record.updated_ms <= NOW_MS else NOW_MS
            )
            expected = replace(original_record, updated_ms=original_record.updated_ms or NOW_MS)
            assert filled == (
                expected if original_record.deadline_ms else replace(expected, deadline_ms=start_ms + timeout_ms)
            )


@pytest.mark.slow
@given(st.lists(flow_records(), min_size=1, max_size=40))
def test_only_update_time_is_filled_when_no_timeouts_are_configured(flows: list[FlowRecord]) -> None:
    for batch in encode_batch(flows):
        filled = TimeoutTable(None).fill_times(batch, NOW_MS)
        assert decode_batch(filled) == [
            replace(original_record, updated_ms=original_record.updated_ms or NOW_MS)
            for original_record in decode_batch(batch)
        ]
        assert TimeoutTable(None).fill_times(filled, NOW_MS) is filled


def test_packed_batch_gets_same_times_as_unpacked() -> None:
    for address in ("192.0.2.1", "2001:db8::1"):
        flows = [
            make_flow("udp", address=address, zone=zone, mark=zone << 20, bytes_reply=zone << 30) for zone in range(40)
        ]
        flows[7].deadline_ms = 9
        (fixed,) = encode_batch(flows)
        packed_batch = packed(fixed)
        assert packed_batch is not fixed
        filled = TIMEOUTS.fill_times(packed_batch, NOW_MS)
        assert filled == packed(TIMEOUTS.fill_times(fixed, NOW_MS))
        assert unpacked(filled) == TIMEOUTS.fill_times(fixed, NOW_MS)
        assert TIMEOUTS.fill_times(filled, NOW_MS) is filled, "a complete batch must not be copied"
