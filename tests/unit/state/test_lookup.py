"""Tests that a packed lookup returns the same flows and origins as single lookups, for every record kind.

Flows stored with IPv4-mapped addresses (::ffff:192.0.2.1) must be found, counted and deleted as IPv4 flows."""

from __future__ import annotations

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
from rocinante.flows.batch import fixed_batch, payload, split
from rocinante.flows.ipv4_mapped import plain_batch, widened, with_mapped
from rocinante.flows.key import twin
from rocinante.state.command import Kind
from rocinante.tables.flow_commands import encode_delete, encode_put
from rocinante.tables.flow_lookup import IN_VARIABLE, PackedFlows
from tests.unit.state.harness import Driver
from tests.unit.state.link_helpers import delete_where, put

NOW_MS = 1_000


def record(at: int, wide: bool, **more: object) -> FlowRecord:
    text = (f"[2001:db8::{at:x}]:1", "[2001:db8::ffff]:2") if wide else (f"10.0.{at // 256}.{at % 256}:1", "10.9.9.9:2")
    return FlowRecord(FlowTuple.from_text("tcp", *text), **more)  # type: ignore[arg-type]


def one_by_one(driver: Driver, keys: list[bytes], origin: str = "") -> list[tuple[str, FlowRecord] | None]:
    found = [driver.machine.flows_get([key], NOW_MS, origin)[0] for key in keys]
    return [None if one is None else (one.origin, unpack_record(one.key, one.value)) for one in found]


def together(driver: Driver, keys: list[bytes], origin: str = "") -> list[tuple[str, FlowRecord] | None]:
    return opened(driver.machine.flows_lookup(b"".join(keys), NOW_MS, origin))


def opened(answer: PackedFlows) -> list[tuple[str, FlowRecord] | None]:
    """Decodes a packed lookup response as specified in docs/internals/flow-format.md."""
    fixed = iter(decode_batch(answer.batch) if answer.batch else [])
    variable = iter(decode_batch(answer.variable) if answer.variable else [])
    made = [
        None if mark == 0 else (answer.origins[(mark & 0x7F) - 1], next(variable if mark & 0x80 else fixed))
        for mark in answer.found
    ]
    assert next(fixed, None) is None
    assert next(variable, None) is None
    return made


@pytest.mark.parametrize("wide", [False, True], ids=["IPv4", "IPv6"])
@pytest.mark.parametrize("origins", [1, 3])
def test_as_one_by_one(wide: bool, origins: int) -> None:
    """Covers every record kind, expired and live flows, missing flows, and flows in several origins with different
    update times."""
    rng = random.Random(7)
    table = Driver()
    for number in range(origins):
        some = []
        for at in range(600):
            if rng.random() < 0.3:
                continue
            flow = record(at, wide, updated_ms=rng.randrange(5), deadline_ms=rng.choice([0, 0, 999, 1000, 1001]))
            if rng.random() < 0.2:
                flow.backend_name = "web"
            if rng.random() < 0.2:
                flow.backend = Backend(bytes(16), 7)
            some.append(flow)
        put(table, f"dc{number}", *some)
    keys = [record(at, wide).key for at in range(650)]
    rng.shuffle(keys)
    keys += keys[:50]  # a request may contain duplicate keys
    expected = one_by_one(table, keys)
    assert together(table, keys) == expected
    assert {None if one is None else one[0] for one in expected} == {
        None,
        *(f"dc{number}" for number in range(origins)),
    }
    assert together(table, keys, "dc0") == one_by_one(table, keys, "dc0")
    assert together(table, keys, "nowhere") == [None] * len(keys)


def test_over_several_pieces() -> None:
    table = Driver()
    put(table, "dc1", *(record(at, False, mark=at) for at in range(5_000)))
    keys = [record(at, False).key for at in range(5_001)]
    found = together(table, keys)
    assert [None if one is None else one[1].mark for one in found] == [*range(5_000), None]


GOOD = record(1, False).key


@pytest.mark.parametrize(
    ("packed", "told"),
    [
        (b"", "packed_keys: the 0 bytes"),
        (GOOD[:-1], r"packed_keys: the 15 bytes are not a sequence of IPv4 keys \(16 bytes each\) or IPv6 keys \(40 bytes each\)"),
        (GOOD + record(1, True).key, "packed_keys: the 56 bytes"),
        (GOOD[:2] + b"\5" + GOOD[3:], "packed_keys: the 16 bytes"),
        (GOOD + GOOD[:4] + b"\xff" + GOOD[5:], r"packed_keys\[1\]: the endpoints are not in canonical order"),
        (GOOD + GOOD[:2] + b"\6" + GOOD[3:], r"packed_keys\[1\]: family 6"),
        (GOOD + GOOD[:3] + b"\1" + GOOD[4:], r"packed_keys\[1\]: for ICMP"),
        (GOOD * 32_769, "packed_keys: has 32769 keys, but a lookup accepts at most 32768"),
    ],
)
def test_what_are_no_keys_is_refused_by_number(packed: bytes, told: str) -> None:
    with pytest.raises(InvalidArgument, match=told):
        Driver().machine.flows_lookup(packed, NOW_MS)


def test_an_answer_that_would_be_too_large_is_refused() -> None:
    table = Driver()
    some = [record(at, False, application_data=bytes(1024)) for at in range(9_000)]
    put(table, "dc1", *some)
    with pytest.raises(ResourceExhausted, match="page through fewer keys"):
        table.machine.flows_lookup(b"".join(flow.key for flow in some), NOW_MS)


BOUNDS = {"records_max": 1000, "bytes_max": 1 << 20}


def flow(number: int, *, v6_backend: bool = False) -> FlowRecord:
    address = bytes.fromhex("20010db8000000000000000000000005") if v6_backend else bytes((10, 0, 0, number % 5))
    return FlowRecord(
        FlowTuple.from_text("tcp", f"192.0.2.{number}:1000", "198.51.100.1:443"),
        updated_ms=5,
        backend=Backend(address, 8443),
        reply=FlowTuple.from_text("tcp", "10.0.0.1:8443", f"192.0.2.{number}:1000"),
    )


def as_stored(*records: FlowRecord) -> bytes:
    """Returns the batch that a third-party client would build from IPv4-mapped socket addresses."""
    (batch,) = encode_batch(records)
    keys, values = split(payload(batch), 16)
    made = fixed_batch(with_mapped(keys), widened(values))
    check_records(made, validate_batch(made, **BOUNDS), backend_name_bytes_max=255, application_data_bytes_max=99)
    return made


@pytest.fixture
def driver() -> Driver:
    """Returns a driver with flows 1 to 9 stored as IPv4-mapped, 10 to 19 as IPv4, flow 3 in both forms, and one IPv6
    flow."""
    made = Driver()
    made.do(Kind.FLOW_PUT, encode_put("dc1", as_stored(*map(flow, range(1, 10)))))
    (v6,) = encode_batch([FlowRecord(FlowTuple.from_text("udp", "[2001:db8::1]:5", "[2001:db8::2]:5"), updated_ms=1)])
    made.do(Kind.FLOW_PUT, encode_put("dc1", v6))
    for batch in encode_batch([flow(3), *map(flow, range(10, 20))]):
        made.do(Kind.FLOW_PUT, encode_put("dc1", batch))
    return made


def test_each_is_found_by_its_key(driver: Driver) -> None:
    for keys in ([flow(n).key for n in range(1, 21)], [twin(flow(n).key) for n in range(1, 21)]):
        *found, missing = driver.machine.flows_get(keys, 10)
        assert missing is None
        assert [unpack_record(one.key, one.value) for one in found if one] == [flow(n) for n in range(1, 20)]


@pytest.mark.parametrize("mapped", [False, True])
def test_each_is_found_by_packed_keys(driver: Driver, mapped: bool) -> None:
    driver.do(Kind.FLOW_PUT, encode_put("dc2", encode_batch([flow(30, v6_backend=True)])[0]))
    keys = [flow(n).key for n in (1, 3, 15, 21, 30)]
    answer = driver.machine.flows_lookup(b"".join(map(twin, keys)) if mapped else b"".join(keys), 10)
    assert [bool(mark) for mark in answer.found] == [True, True, True, False, True]
    assert answer.found[4] & IN_VARIABLE
    assert decode_batch(answer.batch) == [flow(1), flow(3), flow(15)]
    assert decode_batch(answer.variable) == [flow(30, v6_backend=True)]
    assert answer.origins[(answer.found[4] & ~IN_VARIABLE) - 1] == "dc2"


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
def test_filters_mean_them_and_delete_them(driver: Driver, conditions: dict[str, object], count: int) -> None:
    asked = FlowFilter.parse(**conditions)  # type: ignore[arg-type]
    assert len(driver.machine.flows_list(asked, 100, b"", 10).flows) == count
    assert delete_where(driver, asked).deleted == count
    assert driver.machine.flows_count() == 21 - count


def test_a_flow_is_deleted_under_every_key_that_it_has(driver: Driver) -> None:
    keys = driver.machine.flows_stored([flow(1).key, flow(3).key, flow(15).key, flow(25).key], "dc1")
    assert len(keys) == 6
    assert driver.do(Kind.FLOW_DELETE, encode_delete("dc1", keys)) == 4


def test_a_batch_between_mapped_addresses_alone_becomes_ipv4() -> None:
    records = [flow(n) for n in range(1, 200)]
    stored, (plain,) = as_stored(*records), encode_batch(records)
    assert plain_batch(stored) == plain
    assert plain_batch(packed(stored)) == packed(plain)
    (v6,) = encode_batch([FlowRecord(FlowTuple.from_text("udp", "[2001:db8::1]:5", "[2001:db8::2]:5"))])
    mixed = fixed_batch(
        *(np.concatenate(both) for both in zip(split(payload(stored), 40), split(payload(v6), 40), strict=True))
    )
    for batch in (plain, v6, mixed, packed(mixed), packed(plain)):
        assert plain_batch(batch) is batch
