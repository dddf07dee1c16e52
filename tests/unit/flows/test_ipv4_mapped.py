"""Tests that IPv4-mapped addresses (::ffff:192.0.2.1), which dual-stack sockets report, are treated as IPv4 in every
input form."""

from __future__ import annotations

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
from rocinante.flows.key import plain_key, twin

PLAIN = FlowTuple.from_text("tcp", "192.0.2.1:41234", "198.51.100.7:443", zone=3)
FRONT = bytes(10) + b"\xff\xff"
MAPPED = PLAIN._replace(source=FRONT + PLAIN.source, destination=FRONT + PLAIN.destination)
REPLY = FlowTuple.from_text("tcp", "10.0.0.5:8443", "192.0.2.1:41234", zone=3)
MAPPED_REPLY = REPLY._replace(source=FRONT + REPLY.source, destination=FRONT + REPLY.destination)
V6 = bytes.fromhex("20010db8000000000000000000000001")


def test_text_bytes_and_keys_are_one_flow() -> None:
    assert FlowTuple.from_text("tcp", "[::ffff:192.0.2.1]:41234", "[::ffff:c633:6407]:443", zone=3) == PLAIN
    assert FlowTuple.from_text("tcp", "192.0.2.1:41234", "[::ffff:198.51.100.7]:443", zone=3) == PLAIN
    assert MAPPED.key() == PLAIN.key() == MAPPED.turned().key()
    assert MAPPED.reversed == PLAIN.reversed
    stored = twin(PLAIN.key())
    assert (len(stored), twin(stored), plain_key(stored)) == (40, PLAIN.key(), PLAIN.key())
    assert unpack_key(stored, reverse=PLAIN.reversed) == PLAIN


def test_a_mapped_address_beside_one_of_ipv6_stays_what_it_is() -> None:
    mixed = MAPPED._replace(destination=V6)
    assert (mixed.plain(), twin(mixed.key()), len(mixed.key())) == (mixed, b"", 40)
    assert str(mixed) == "tcp [::ffff:192.0.2.1]:41234 > [2001:db8::1]:443 zone 3"


def test_records_become_ipv4_as_a_whole() -> None:
    plain = FlowRecord(PLAIN, backend=Backend(b"\x0a\0\0\5", 8443), reply=REPLY)
    mapped = FlowRecord(MAPPED, backend=Backend(FRONT + b"\x0a\0\0\5", 8443), reply=MAPPED_REPLY)
    assert encode_batch([mapped]) == encode_batch([plain])
    assert plain.plain() is plain


def test_columns_become_ipv4_too() -> None:
    ends = {"protocol": 6, "source_port": 41234, "destination_port": 443, "zone": 3}
    rows = np.frombuffer(MAPPED.source + V6, np.uint8).reshape(2, 16)
    others = np.frombuffer(MAPPED.destination + V6, np.uint8).reshape(2, 16)
    v4, v6 = encode_columns(FlowColumns(source=rows, destination=others, **ends))
    assert v4 == encode_batch([FlowRecord(PLAIN)])[0]
    assert decode_batch(v6)[0].original.source == V6
    assert encode_keys(FlowColumns(source=rows[:1], destination=others[:1], **ends)) == PLAIN.key()


def test_columns_whose_backend_is_ipv6_stay_columns() -> None:
    """Columns cannot represent an IPv4 flow with an IPv6 backend."""
    flows = FlowColumns(
        source=[MAPPED.source], destination=[MAPPED.destination], protocol=6, backend=[V6], backend_port=1
    )
    (batch,) = encode_columns(flows)
    assert (batch[5], decode_batch(batch)[0].backend) == (2, Backend(V6, 1))
