"""Tests of `client.flows.cut` by selection and by flow, over gRPC and REST."""

from __future__ import annotations

import pytest

from rocinante.client import Client, FlowSelection, RestClient
from rocinante.errors import InvalidArgument
from rocinante.flows import FlowRecord, TcpState
from rocinante.flows.extensions import CUT_BY_COMMAND_MS, is_cut_off
from tests.integration.client.flow_helpers import FULL, NOW_MS, tcp

WITH_REPLY = [tcp(number, reply=tcp(number).original.turned(), deadline_ms=NOW_MS + 9_000_000) for number in range(30)]


def cut_off(client: Client | RestClient) -> list[FlowRecord]:
    return [entry.record for entry in client.flows.list() if is_cut_off(entry.record)]


def test_by_a_selection(client: Client) -> None:
    client.flows.put([*WITH_REPLY, FULL, tcp(99, tcp_state=TcpState.TIME_WAIT)])
    steps: list[int] = []
    done = client.flows.cut(FlowSelection(port=[40003, 40004, 5353]), on_progress=steps.append)
    assert (done.cut, steps) == (3, [3])
    records = cut_off(client)
    assert {record.original.source_port for record in records} == {40003, 40004, 5353}
    assert all(record.deadline_ms > NOW_MS + CUT_BY_COMMAND_MS for record in records), "must be retained for gateways that are offline"
    assert all(record.tcp_state is TcpState.CLOSE or record.reply is None for record in records)
    (udp,) = (record for record in records if record.original.protocol == 17)
    assert (udp.backend, udp.backend_name, udp.mark) == (FULL.backend, FULL.backend_name, FULL.mark)
    assert client.flows.cut(FlowSelection(port=40003)).cut == 0, "the flow is already cut"
    assert client.flows.cut(FlowSelection(), everything=True).cut == 28, "a closed connection does not need to be cut"


def test_by_name(client: Client) -> None:
    client.flows.put(WITH_REPLY)
    assert client.flows.cut(WITH_REPLY[0].original.turned()).cut == 1
    assert client.flows.cut([WITH_REPLY[0].key, WITH_REPLY[1].key.hex(), tcp(200)]).cut == 1
    assert len(cut_off(client)) == 2


def test_of_several_datacenters_it_is_one_connection(client: Client) -> None:
    for origin in ("", "dc2"):
        client.flows.put(WITH_REPLY[:3], origin=origin)
    assert client.flows.cut(FlowSelection(address="198.51.100.7")).cut == 3
    assert all(entry is not None and is_cut_off(entry.record) for entry in client.flows.get(WITH_REPLY[:3]))


def test_without_a_condition_it_must_be_meant(client: Client) -> None:
    client.flows.put(WITH_REPLY[:1])
    with pytest.raises(InvalidArgument, match="everything=True"):
        client.flows.cut(FlowSelection())
    assert not cut_off(client)


def test_over_rest(rest: RestClient) -> None:
    rest.flows.put([*WITH_REPLY, FULL])
    assert rest.flows.cut(FlowSelection(port=[40003, 40004])).cut == 2
    assert rest.flows.cut([WITH_REPLY[3], WITH_REPLY[5]]).cut == 1
    with pytest.raises(InvalidArgument, match="all: must be true to cut all connections"):
        rest.flows.cut(FlowSelection())
    assert rest.flows.cut(FlowSelection(), everything=True).cut == 28
    assert len(cut_off(rest)) == 31
