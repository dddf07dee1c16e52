"""Tests the backend in the records of gateways."""

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from rocinante.agents.conntrack.entry import ICMP_ECHO_TYPES, ConntrackStatus
from rocinante.agents.conntrack.record_codec import add_backend, entry_to_record, record_to_entry, strip_backend
from rocinante.agents.conntrack.record_conversion import make_end_record
from rocinante.agents.conntrack.roles import GatewayRole
from rocinante.flows import Backend, TcpState, decode_batch, encode_batch, parse_address, unpack_record
from rocinante.flows.extensions import ExtensionKind, build_cut_batch, pack_extensions
from rocinante.flows.layout import NARROW_BYTES, WIDE_BYTES
from rocinante.flows.value import pack_value
from tests.support.conntrack_entries import IPV6_ADDRESSES, NOW, STATUS_ASSURED, entries, entry
from tests.unit.agents.conntrack.fakes import FakeGateway

pytestmark = pytest.mark.kernel

HELPER = pack_extensions({ExtensionKind.HELPER: b"ftp"})
DNAT = entry(reply_source=parse_address("10.0.0.5", ""), reply_source_port=8443, status=STATUS_ASSURED | 0x30)
DNAT_V6 = DNAT._replace(**IPV6_ADDRESSES | {"reply_source": parse_address("2001:db8:1::5", "")})
LAYOUTS = [item._replace(extras=extras) for item in (DNAT, DNAT_V6) for extras in (b"", HELPER)]


def write(connection):
    gateway = FakeGateway()
    gateway.local_flows.on_entry(connection)
    (record,) = gateway.flush()
    return gateway, record


@given(entries(), st.sampled_from([b"", HELPER]), st.booleans())
def test_backend_matches_the_general_encoder_and_can_be_removed(source, extras, has_dnat):
    connection = source._replace(extras=extras, status=source.status | has_dnat * ConntrackStatus.DST_NAT)
    key, plain = entry_to_record(connection, NOW, 0)
    expected = unpack_record(key, plain)
    is_open = connection.tcp_state not in (TcpState.TIME_WAIT, TcpState.CLOSE)
    value = add_backend(key, plain)
    if has_dnat and is_open:
        port = 0 if connection.protocol in ICMP_ECHO_TYPES else connection.reply_source_port
        expected.backend = Backend(expected.reply.source, port)
    assert unpack_record(key, value) == expected
    if len(expected.reply.source) == len(connection.source):  # decoding converts IPv4-mapped addresses
        assert value == pack_value(expected, narrow=len(plain) == NARROW_BYTES, tail=len(plain) > WIDE_BYTES)
    assert strip_backend(value) == plain
    assert record_to_entry(key, value, NOW) == record_to_entry(key, plain, NOW)


@pytest.mark.parametrize("connection", LAYOUTS)
def test_gateway_names_the_backend_until_the_connection_closes(connection):
    gateway, record = write(connection)
    assert record.backend == Backend(connection.reply_source, 8443)
    assert len(gateway.remote_flows) == 0, "the gateway must recognize its own record"
    gateway.scan(connection)
    assert gateway.flush() == []
    gateway.local_flows.on_entry(connection._replace(tcp_state=TcpState.FIN_WAIT))
    assert [item.backend for item in gateway.flush()] == [record.backend]
    gateway.local_flows.on_entry(connection._replace(tcp_state=TcpState.TIME_WAIT))
    assert [item.backend for item in gateway.flush()] == [None]


@pytest.mark.parametrize("protocol", [6, 17])
@pytest.mark.parametrize("connection", LAYOUTS)
def test_final_and_cut_records_name_no_backend(connection, protocol):
    connection = connection._replace(protocol=protocol)
    key, value = entry_to_record(connection, NOW, 0)
    assert unpack_record(key, add_backend(key, make_end_record(value, NOW))).backend is None
    batch, _ = build_cut_batch([(key, add_backend(key, value))], NOW)
    assert [item.backend for item in decode_batch(batch)] == [None]
    gateway, _ = write(connection)
    gateway.local_flows.on_destroy(connection, deleter_port=7)
    assert [item.backend for item in gateway.flush()] == [None]


def test_uncommitted_record_is_stored_without_its_backend():
    _, record = write(DNAT)
    gateway = FakeGateway()
    (batch,) = encode_batch([record])
    (key,) = gateway.remote_flows.apply_uncommitted_batch(batch, NOW, 1.0)
    assert unpack_record(key, gateway.remote_flows.get(key)) == replace(record, backend=None)


@pytest.mark.parametrize("connection", LAYOUTS)
def test_replica_is_not_rewritten(connection):
    gateway = FakeGateway()
    gateway.set_role(GatewayRole.ACTIVE)
    gateway.receive(write(connection)[1])
    gateway.install_remote_flow()
    gateway.scan(connection)
    assert gateway.flush() == []
