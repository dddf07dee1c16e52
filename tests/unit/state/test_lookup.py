"""Tests that a packed lookup returns the same flows and origins as single lookups, for every record kind.

Flows stored with IPv4-mapped addresses (::ffff:192.0.2.1) must be found, counted and deleted as IPv4 flows."""

import random

import numpy as np
import pytest

from rocinante.errors import InvalidArgument, ResourceExhausted
from rocinante.flows import (
    Backend,
    FlowFilter,
    FlowRecord,
    FlowTuple,
    check_records,
    decode_batch,
    encode_batch,
    packed,
    unpack_record,
    validate_batch,
)
from rocinante.flows.batch import build_fixed_width_batch, payload, split_payload
from rocinante.flows.ipv4_mapped import to_mapped_keys, unmap_batch, widen_values
from rocinante.flows.key import alternate_key
from rocinante.flows.layout import VARIABLE_RECORD_FLAG
from rocinante.state.command import CommandKind
from rocinante.tables.flow_commands import encode_delete, encode_put
from rocinante.tables.flow_lookup import BulkLookupResult
from tests.unit.state.harness import Driver
from tests.unit.state.link_helpers import delete_where, put

NOW_MS = 1_000


def make_record(number: int, is_ipv6: bool, **fields: object) -> FlowRecord:
    text = (
        (f"[2001:db8::{number:x}]:1", "[2001:db8::ffff]:2")
        if is_ipv6
        else (f"10.0.{number // 256}.{number % 256}:1", "10.9.9.9:2")
    )
    return FlowRecord(FlowTuple.from_text("tcp", *text), **fields)  # type: ignore[arg-type]


def lookup_singly(driver: Driver, keys: list[bytes], origin: str = "") -> list[tuple[str, FlowRecord] | None]:
    found = [driver.machine.get_flows([key], NOW_MS, origin)[0] for key in keys]
    return [None if entry is None else (entry.origin, unpack_record(entry.key, entry.value)) for entry in found]


def lookup_packed(driver: Driver, keys: list[bytes], origin: str = "") -> list[tuple[str, FlowRecord] | None]:
    return decode_packed_flows(driver.machine.lookup_packed_flows(b"".join(keys), NOW_MS, origin))


def decode_packed_flows(response: BulkLookupResult) -> list[tuple[str, FlowRecord] | None]:
    """Decodes a packed lookup response as specified in docs/internals/flow-format.md."""
    fixed = iter(decode_batch(response.batch) if response.batch else [])
    variable = iter(decode_batch(response.variable) if response.variable else [])
    results = [
        None if mark == 0 else (response.origins[(mark & 0x7F) - 1], next(variable if mark & 0x80 else fixed))
        for mark in response.found
    ]
    assert next(fixed, None) is None
    assert next(variable, None) is None
    return results


@pytest.mark.parametrize("is_ipv6", [False, True], ids=["IPv4", "IPv6"])
@pytest.mark.parametrize("origins", [1, 3])
def test_packed_lookup_matches_single_lookups(is_ipv6: bool, origins: int) -> None:
    """Covers every record kind, expired and live flows, missing flows, and flows in several origins with different
    update times."""
    rng = random.Random(7)
    table = Driver()
    for origin_number in range(origins):
        records = []
        for number in range(600):
            if rng.random() < 0.3:
                continue
            flow = make_record(
                number, is_ipv6, updated_ms=rng.randrange(5), deadline_ms=rng.choice([0, 0, 999, 1000, 1001])
            )
            if rng.random() < 0.2:
                flow.backend_name = "web"
            if rng.random() < 0.2:
                flow.backend = Backend(bytes(16), 7)
            records.append(flow)
        put(table, f"dc{origin_number}", *records)
    keys = [make_record(number, is_ipv6).key for number in range(650)]
    rng.shuffle(keys)
    keys += keys[:50]  # a request may contain duplicate keys
    expected = lookup_singly(table, keys)
    assert lookup_packed(table, keys) == expected
    assert {None if entry is None else entry[0] for entry in expected} == {
        None,
        *(f"dc{origin_number}" for origin_number in range(origins)),
    }
    assert lookup_packed(table, keys, "dc0") == lookup_singly(table, keys, "dc0")
    assert lookup_packed(table, keys, "nowhere") == [None] * len(keys)


def test_packed_lookup_spans_multiple_chunks() -> None:
    table = Driver()
    put(table, "dc1", *(make_record(number, False, mark=number) for number in range(5_000)))
    keys = [make_record(number, False).key for number in range(5_001)]
    found = lookup_packed(table, keys)
    assert [None if entry is None else entry[1].mark for entry in found] == [*range(5_000), None]


VALID_KEY = make_record(1, False).key


@pytest.mark.parametrize(
    ("packed", "message"),
    [
        (b"", "packed_keys: the 0 bytes"),
        (
            VALID_KEY[:-1],
            r"packed_keys: the 15 bytes are not a sequence of IPv4 keys \(16 bytes each\) or IPv6 keys "
            r"\(40 bytes each\)",
        ),
        (VALID_KEY + make_record(1, True).key, "packed_keys: the 56 bytes"),
        (VALID_KEY[:2] + b"\5" + VALID_KEY[3:], "packed_keys: the 16 bytes"),
        (
            VALID_KEY + VALID_KEY[:4] + b"\xff" + VALID_KEY[5:],
            r"packed_keys\[1\]: the endpoints are not in canonical order",
        ),
        (VALID_KEY + VALID_KEY[:2] + b"\6" + VALID_KEY[3:], r"packed_keys\[1\]: family 6"),
        (VALID_KEY + VALID_KEY[:3] + b"\1" + VALID_KEY[4:], r"packed_keys\[1\]: for ICMP"),
        (VALID_KEY * 32_769, "packed_keys: has 32769 keys, but a lookup accepts at most 32768"),
    ],
)
def test_invalid_packed_keys_error_names_position(packed: bytes, message: str) -> None:
    with pytest.raises(InvalidArgument, match=message):
        Driver().machine.lookup_packed_flows(packed, NOW_MS)


@pytest.mark.slow
def test_oversized_lookup_response_is_rejected() -> None:
    table = Driver()
    records = [make_record(number, False, application_data=bytes(1024)) for number in range(9_000)]
    put(table, "dc1", *records)
    with pytest.raises(ResourceExhausted, match="page through fewer keys"):
        table.machine.lookup_packed_flows(b"".join(flow.key for flow in records), NOW_MS)


BOUNDS = {"records_max": 1000, "bytes_max": 1 << 20}


def flow(number: int, *, v6_backend: bool = False) -> FlowRecord:
    address = bytes.fromhex("20010db8000000000000000000000005") if v6_backend else bytes((10, 0, 0, number % 5))
    return FlowRecord(
        FlowTuple.from_text("tcp", f"192.0.2.{number}:1000", "198.51.100.1:443"),
        updated_ms=5,
        backend=Backend(address, 8443),
        reply=FlowTuple.from_text("tcp", "10.0.0.1:8443", f"192.0.2.{number}:1000"),
    )


def encode_mapped_batch(*records: FlowRecord) -> bytes:
    """Returns the batch that a third-party client would build from IPv4-mapped socket addresses."""
    (batch,) = encode_batch(records)
    keys, values = split_payload(payload(batch), 16)
    mapped = build_fixed_width_batch(to_mapped_keys(keys), widen_values(values))
    check_records(mapped, validate_batch(mapped, **BOUNDS), backend_name_bytes_max=255, application_data_bytes_max=99)
    return mapped


@pytest.fixture
def driver() -> Driver:
    """Returns a driver with flows 1 to 9 stored as IPv4-mapped, 10 to 19 as IPv4, flow 3 in both forms, and one IPv6
    flow."""
    result = Driver()
    result.do(CommandKind.FLOW_PUT, encode_put("dc1", encode_mapped_batch(*map(flow, range(1, 10)))))
    (v6,) = encode_batch([FlowRecord(FlowTuple.from_text("udp", "[2001:db8::1]:5", "[2001:db8::2]:5"), updated_ms=1)])
    result.do(CommandKind.FLOW_PUT, encode_put("dc1", v6))
    for batch in encode_batch([flow(3), *map(flow, range(10, 20))]):
        result.do(CommandKind.FLOW_PUT, encode_put("dc1", batch))
    return result


def test_get_finds_flows_by_ipv4_or_ipv4_mapped_key(driver: Driver) -> None:
    for keys in ([flow(n).key for n in range(1, 21)], [alternate_key(flow(n).key) for n in range(1, 21)]):
        *found, missing = driver.machine.get_flows(keys, 10)
        assert missing is None
        assert [unpack_record(entry.key, entry.value) for entry in found if entry] == [flow(n) for n in range(1, 20)]


@pytest.mark.parametrize("mapped", [False, True])
def test_packed_lookup_finds_flows_by_ipv4_or_ipv4_mapped_key(driver: Driver, mapped: bool) -> None:
    driver.do(CommandKind.FLOW_PUT, encode_put("dc2", encode_batch([flow(30, v6_backend=True)])[0]))
    keys = [flow(n).key for n in (1, 3, 15, 21, 30)]
    response = driver.machine.lookup_packed_flows(b"".join(map(alternate_key, keys)) if mapped else b"".join(keys), 10)
    assert [bool(mark) for mark in response.found] == [True, True, True, False, True]
    assert response.found[4] & VARIABLE_RECORD_FLAG
    assert decode_batch(response.batch) == [flow(1), flow(3), flow(15)]
    assert decode_batch(response.variable) == [flow(30, v6_backend=True)]
    assert response.origins[(response.found[4] & ~VARIABLE_RECORD_FLAG) - 1] == "dc2"


@pytest.mark.parametrize(
    ("conditions", "count"),
    [
        ({"address": ["192.0.2.0/28"]}, 16),
        ({"address": ["::ffff:192.0.2.1"]}, 1),
        ({"backend": "10.0.0.1"}, 4),
        ({"backend": "10.0.0.0/30"}, 16),
        ({"backend": "10.0.0.0/30", "address": ["192.0.2.1", "192.0.2.19"]}, 1),
        ({"backend": "2001:db8::/32"}, 0),
    ],
    ids=str,
)
def test_list_and_delete_filters_match_flows_with_ipv4_mapped_addresses(
    driver: Driver, conditions: dict[str, object], count: int
) -> None:
    flow_filter = FlowFilter.parse(**conditions)  # type: ignore[arg-type]
    assert len(driver.machine.list_flows(flow_filter, 100, b"", 10).flows) == count
    assert delete_where(driver, flow_filter).deleted == count
    assert driver.machine.count_flow_records() == 21 - count


def test_delete_removes_flow_under_both_ipv4_and_ipv4_mapped_keys(driver: Driver) -> None:
    keys = driver.machine.resolve_stored_flow_keys([flow(1).key, flow(3).key, flow(15).key, flow(25).key], "dc1")
    assert len(keys) == 6
    assert driver.do(CommandKind.FLOW_DELETE, encode_delete("dc1", keys)) == 4


def test_batch_is_converted_to_ipv4_only_if_all_addresses_are_ipv4_mapped() -> None:
    records = [flow(n) for n in range(1, 200)]
    stored, (plain,) = encode_mapped_batch(*records), encode_batch(records)
    assert unmap_batch(stored) == plain
    assert unmap_batch(packed(stored)) == packed(plain)
    (v6,) = encode_batch([FlowRecord(FlowTuple.from_text("udp", "[2001:db8::1]:5", "[2001:db8::2]:5"))])
    mixed = build_fixed_width_batch(
        *(
            np.concatenate(both)
            for both in zip(split_payload(payload(stored), 40), split_payload(payload(v6), 40), strict=True)
        )
    )
    for batch in (plain, v6, mixed, packed(mixed), packed(plain)):
        assert unmap_batch(batch) is batch
