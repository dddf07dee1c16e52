"""Tests that IPv4-mapped addresses (::ffff:192.0.2.1), which dual-stack sockets report, are treated as IPv4 in every
input form."""

import numpy as np

from rocinante.flows import (
    Backend,
    FlowColumns,
    FlowRecord,
    FlowTuple,
    decode_batch,
    encode_batch,
    encode_columns,
    encode_keys,
    unpack_key,
)
from rocinante.flows.key import alternate_key, unmap_key

IPV4_FLOW = FlowTuple.from_text("tcp", "192.0.2.1:41234", "198.51.100.7:443", zone=3)
MAPPED_PREFIX = bytes(10) + b"\xff\xff"
MAPPED = IPV4_FLOW._replace(source=MAPPED_PREFIX + IPV4_FLOW.source, destination=MAPPED_PREFIX + IPV4_FLOW.destination)
REPLY = FlowTuple.from_text("tcp", "10.0.0.5:8443", "192.0.2.1:41234", zone=3)
MAPPED_REPLY = REPLY._replace(source=MAPPED_PREFIX + REPLY.source, destination=MAPPED_PREFIX + REPLY.destination)
V6 = bytes.fromhex("20010db8000000000000000000000001")


def test_mapped_and_ipv4_tuples_are_equivalent() -> None:
    assert FlowTuple.from_text("tcp", "[::ffff:192.0.2.1]:41234", "[::ffff:c633:6407]:443", zone=3) == IPV4_FLOW
    assert FlowTuple.from_text("tcp", "192.0.2.1:41234", "[::ffff:198.51.100.7]:443", zone=3) == IPV4_FLOW
    assert MAPPED.key() == IPV4_FLOW.key() == MAPPED.turned().key()
    assert MAPPED.reversed == IPV4_FLOW.reversed
    stored = alternate_key(IPV4_FLOW.key())
    assert (len(stored), alternate_key(stored), unmap_key(stored)) == (40, IPV4_FLOW.key(), IPV4_FLOW.key())
    assert unpack_key(stored, reverse=IPV4_FLOW.reversed) == IPV4_FLOW


def test_mapped_address_with_ipv6_peer_stays_ipv6() -> None:
    mixed = MAPPED._replace(destination=V6)
    assert (mixed.plain(), alternate_key(mixed.key()), len(mixed.key())) == (mixed, b"", 40)
    assert str(mixed) == "tcp [::ffff:192.0.2.1]:41234 > [2001:db8::1]:443 zone 3"


def test_all_record_addresses_are_unmapped() -> None:
    ipv4_record = FlowRecord(IPV4_FLOW, backend=Backend(b"\x0a\0\0\5", 8443), reply=REPLY)
    mapped = FlowRecord(MAPPED, backend=Backend(MAPPED_PREFIX + b"\x0a\0\0\5", 8443), reply=MAPPED_REPLY)
    assert encode_batch([mapped]) == encode_batch([ipv4_record])
    assert ipv4_record.plain() is ipv4_record


def test_column_addresses_are_unmapped() -> None:
    common_fields = {"protocol": 6, "source_port": 41234, "destination_port": 443, "zone": 3}
    sources = np.frombuffer(MAPPED.source + V6, np.uint8).reshape(2, 16)
    destinations = np.frombuffer(MAPPED.destination + V6, np.uint8).reshape(2, 16)
    v4, v6 = encode_columns(FlowColumns(source=sources, destination=destinations, **common_fields))
    assert v4 == encode_batch([FlowRecord(IPV4_FLOW)])[0]
    assert decode_batch(v6)[0].original.source == V6
    assert (
        encode_keys(FlowColumns(source=sources[:1], destination=destinations[:1], **common_fields)) == IPV4_FLOW.key()
    )


def test_columns_with_ipv6_backend_stay_mapped() -> None:
    """Columns cannot represent an IPv4 flow with an IPv6 backend."""
    flows = FlowColumns(
        source=[MAPPED.source], destination=[MAPPED.destination], protocol=6, backend=[V6], backend_port=1
    )
    (batch,) = encode_columns(flows)
    assert (batch[5], decode_batch(batch)[0].backend) == (2, Backend(V6, 1))
