"""Tests of `client.flows.cut` by selection and by flow, over gRPC and REST."""

import pytest

from rocinante.client import Client, FlowSelection, RestClient
from rocinante.errors import InvalidArgument
from rocinante.flows import FlowRecord, TcpState
from rocinante.flows.extensions import OPERATOR_CUT_RETENTION_MS, is_cut
from tests.integration.client.flow_helpers import FULL_RECORD, NOW_MS, tcp_record

WITH_REPLY = [
    tcp_record(number, reply=tcp_record(number).original.turned(), deadline_ms=NOW_MS + 9_000_000)
    for number in range(30)
]


def list_cut_records(client: Client | RestClient) -> list[FlowRecord]:
    return [entry.record for entry in client.flows.list() if is_cut(entry.record)]


def test_flow_cut_terminates_connections_matching_filter(client: Client) -> None:
    client.flows.put([*WITH_REPLY, FULL_RECORD, tcp_record(99, tcp_state=TcpState.TIME_WAIT)])
    progress: list[int] = []
    result = client.flows.cut(FlowSelection(port=[40003, 40004, 5353]), on_progress=progress.append)
    assert (result.cut, progress) == (3, [3])
    records = list_cut_records(client)
    assert {record.original.source_port for record in records} == {40003, 40004, 5353}
    assert all(record.deadline_ms > NOW_MS + OPERATOR_CUT_RETENTION_MS for record in records), (
        "must be retained for gateways that are offline"
    )
    assert all(record.tcp_state is TcpState.CLOSE or record.reply is None for record in records)
    (udp,) = (record for record in records if record.original.protocol == 17)
    assert (udp.backend, udp.backend_name, udp.mark) == (
        FULL_RECORD.backend,
        FULL_RECORD.backend_name,
        FULL_RECORD.mark,
    )
    assert client.flows.cut(FlowSelection(port=40003)).cut == 0, "the flow is already cut"
    assert client.flows.cut(FlowSelection(), everything=True).cut == 28, "a closed connection does not need to be cut"


def test_flow_cut_terminates_connections_given_by_tuple_or_key(client: Client) -> None:
    client.flows.put(WITH_REPLY)
    assert client.flows.cut(WITH_REPLY[0].original.turned()).cut == 1
    assert client.flows.cut([WITH_REPLY[0].key, WITH_REPLY[1].key.hex(), tcp_record(200)]).cut == 1
    assert len(list_cut_records(client)) == 2


def test_cut_counts_flow_once_across_datacenters(client: Client) -> None:
    for origin in ("", "dc2"):
        client.flows.put(WITH_REPLY[:3], origin=origin)
    assert client.flows.cut(FlowSelection(address="198.51.100.7")).cut == 3
    assert all(entry is not None and is_cut(entry.record) for entry in client.flows.get(WITH_REPLY[:3]))


def test_flow_cut_terminates_connections_over_rest(rest: RestClient) -> None:
    rest.flows.put([*WITH_REPLY, FULL_RECORD])
    assert rest.flows.cut(FlowSelection(port=[40003, 40004])).cut == 2
    assert rest.flows.cut([WITH_REPLY[3], WITH_REPLY[5]]).cut == 1
    with pytest.raises(InvalidArgument, match="everything=True"):
        rest.flows.cut(FlowSelection())
    assert rest.flows.cut(FlowSelection(), everything=True).cut == 28
    assert len(list_cut_records(rest)) == 31
