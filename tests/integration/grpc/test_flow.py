"""Tests of the rocinante.v1.Flow service, except for Watch, over a real socket."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

from rocinante import limits
from rocinante.flows import FlowRecord, FlowTuple, encode_batch, packed
from rocinante.formats import flow_messages
from rocinante.pb.v1 import cluster_pb2
from rocinante.pb.v1 import flow_pb2 as pb
from rocinante.server.api.grpc.call import Calls
from rocinante.server.api.handlers.flows import INLINE_RECORDS_MAX
from rocinante.state.command import Kind
from rocinante.tables import bounds
from rocinante.tables.flow_commands import encode_put
from tests.integration.grpc.flow_calls import DELETE, GET, LIST, PUT, put_batch, put_objects, record, record_v6
from tests.integration.grpc.raw_client import Wire
from tests.support.local_node import LocalNode


def get(wire: Wire, *tuples: FlowTuple, **more: object) -> pb.GetFlowsResponse:
    messages = [flow_messages.tuple_to_message(one) for one in tuples]
    return wire.call(GET, pb.GetFlowsRequest(tuples=messages, **more), pb.GetFlowsResponse)  # type: ignore[arg-type]


def list_all(wire: Wire, page: int = 2, **conditions: object) -> list[pb.FlowRecord]:
    found: list[pb.FlowRecord] = []
    cursor = b""
    while True:
        request = pb.ListFlowsRequest(filter=pb.FlowFilter(**conditions), limit=page, cursor=cursor)  # type: ignore[arg-type]
        answer = wire.call(LIST, request, pb.ListFlowsResponse)
        assert len(answer.flows) <= page
        found.extend(answer.flows)
        cursor = answer.cursor
        if not cursor:
            return found


def test_a_batch_is_found_by_either_direction_and_by_key(wire: Wire, node: LocalNode) -> None:
    written = put_batch(wire, record(1), record(2))
    assert (written.records, written.leader) == (2, node.member.id)
    original = record(1).original
    found = get(wire, original, original.turned(), record(9).original, keys=[record(2).key])
    assert [one.found for one in found.results] == [True, True, False, True]
    flow = found.results[0].flow
    assert flow_messages.record_from_message(flow) == record(1)
    assert (flow.origin, flow.id) == ("dc1", record(1).key.hex())
    assert found.index >= written.index
    assert found.leader == node.member.id


def test_objects_of_all_kinds_come_back_as_they_were(wire: Wire, node: LocalNode) -> None:
    records = [record(1), record_v6(1), record(2, backend_name="web-1", application_data=b"\0\xff"), record(3, mark=7)]
    proposals = node.proposals
    assert put_objects(wire, *records).records == 4
    assert node.proposals == proposals + 1  # a single command, even for mixed record kinds
    found = get(wire, *(one.original for one in records))
    assert [flow_messages.record_from_message(one.flow) for one in found.results] == records


def test_a_request_whose_fields_stand_in_another_order(wire: Wire) -> None:
    """A node extracts a leading `batch` field without parsing the request, but clients may serialize the fields in any
    order."""
    (first,), (second,) = encode_batch([record(1)]), encode_batch([record(2), record(3)])
    batch, other = (pb.PutFlowsRequest(batch=one).SerializeToString() for one in (first, second))
    origin = pb.PutFlowsRequest(origin="dc2").SerializeToString()
    for raw, records, owner in ((origin + batch, 1, "dc2"), (batch + origin, 1, "dc2"), (batch + other, 2, "dc1")):
        assert wire.call(PUT, raw, pb.PutFlowsResponse).records == records
        assert owner in {flow.origin for flow in list_all(wire, origin=owner)}
    assert wire.fail(PUT, batch[:-1]).code == "INVALID_ARGUMENT"


def test_a_large_batch_of_objects_and_of_bytes(wire: Wire, node: LocalNode) -> None:
    records = _many(2000)
    assert put_objects(wire, *records).records == 2000
    assert put_batch(wire, *records).records == 2000
    assert node.state.flows_count() == 2000
    assert len(get(wire, *(one.original for one in records)).results) == 2000


def _many(count: int, **more: object) -> list[FlowRecord]:
    tuples = (FlowTuple.from_text("tcp", f"10.0.{n // 250}.{n % 250}:1", "10.9.9.9:2") for n in range(count))
    return [FlowRecord(one, updated_ms=1, **more) for one in tuples]  # type: ignore[arg-type]


@pytest.mark.parametrize(
    ("count", "more", "pack", "on_the_loop"),
    [
        (INLINE_RECORDS_MAX, {}, False, True),
        (INLINE_RECORDS_MAX, {}, True, True),
        (INLINE_RECORDS_MAX + 1, {}, False, False),
        (INLINE_RECORDS_MAX, {"application_data": b"variable"}, False, False),
        (100, {"application_data": b"variable"}, False, True),
    ],
    ids=["fixed", "packed", "over the limit", "many variable", "few variable"],
)
def test_what_is_checked_quickly_is_checked_on_the_loop(
    wire: Wire, monkeypatch: pytest.MonkeyPatch, count: int, more: dict[str, object], pack: bool, on_the_loop: bool
) -> None:
    handed_over: list[object] = []
    offload = Calls.offload

    async def noticed(self: Calls, work: Callable[..., Any], *arguments: Any) -> Any:
        handed_over.append(work)
        return await offload(self, work, *arguments)

    monkeypatch.setattr(Calls, "offload", noticed)
    (batch,) = encode_batch(_many(count, **more))
    request = pb.PutFlowsRequest(batch=bytes(packed(batch)) if pack else batch)
    assert wire.call(PUT, request, pb.PutFlowsResponse).records == count
    assert (not handed_over) is on_the_loop


def test_stale_answers_need_no_leader(wire: Wire, node: LocalNode) -> None:
    put_batch(wire, record(1))
    node.be_without_leader()
    answer = get(wire, record(1).original, consistency=pb.STALE)
    assert answer.results[0].found
    assert answer.age_ms == 0
    listed = wire.call(LIST, pb.ListFlowsRequest(consistency=pb.STALE), pb.ListFlowsResponse)
    assert len(listed.flows) == 1
    refused = wire.fail(GET, pb.GetFlowsRequest(keys=[record(1).key]))
    assert refused.code == "UNAVAILABLE"
    assert wire.fail(LIST, pb.ListFlowsRequest()).code == "UNAVAILABLE"


GOOD = encode_batch([record(1)])[0]
MESSAGE = flow_messages.record_to_message(record(1))


def changed(**fields: object) -> pb.FlowRecord:
    message = pb.FlowRecord()
    message.CopyFrom(MESSAGE)
    message.MergeFrom(pb.FlowRecord(**fields))  # type: ignore[arg-type]
    return message


REFUSED = [
    (PUT, pb.PutFlowsRequest(), "flows: must contain 1 to 65536 flows, got 0"),
    (PUT, pb.PutFlowsRequest(batch=GOOD, flows=[MESSAGE]), "flows: specify either batch or flows, not both"),
    (PUT, pb.PutFlowsRequest(batch=b"XXXX" + GOOD[4:]), "batch.magic: b'XXXX' is not b'RFB1'"),
    (PUT, pb.PutFlowsRequest(batch=GOOD[:-1]), "batch: 89 bytes of records; 1 × 90 are expected"),
    (PUT, pb.PutFlowsRequest(batch=GOOD[:50] + b"\xff" + GOOD[51:]), "batch[0].tcp_state"),
    (PUT, pb.PutFlowsRequest(flows=[MESSAGE, pb.FlowRecord()]), "flows[1].original: missing"),
    (PUT, pb.PutFlowsRequest(flows=[changed(tcp_state=77)]), "flows[0].tcp_state: must be between 0 and 9, got 77"),
    (
        PUT,
        pb.PutFlowsRequest(flows=[changed(original=pb.Tuple(zone=65536))]),
        "flows[0].original.zone: 65536 is not",
    ),
    (
        PUT,
        pb.PutFlowsRequest(flows=[changed(original=pb.Tuple(source=pb.Endpoint(address=b"abc")))]),
        "flows[0].original.source.address: has 3 bytes; an address must have 4 or 16",
    ),
    (
        PUT,
        pb.PutFlowsRequest(flows=[changed(application_data=bytes(limits.FLOW_APPLICATION_DATA_BYTES_MAX + 1))]),
        "flows[0].application_data: must be at most 1024 bytes, got 1025",
    ),
    (PUT, pb.PutFlowsRequest(flows=[changed(backend_name="x" * 256)]), "flows[0].backend_name: 256 bytes; at most 255"),
    (PUT, pb.PutFlowsRequest(batch=GOOD, origin="x" * 64), "origin: 64 bytes; at most 63"),
    (GET, pb.GetFlowsRequest(), "tuples: must list 1 to 10000 tuples and keys in total, not 0"),
    (GET, pb.GetFlowsRequest(keys=[b"short"]), "keys[0]: 5 bytes; a key has 16 (IPv4) or 40 (IPv6)"),
    (GET, pb.GetFlowsRequest(tuples=[pb.Tuple()]), "tuples[0].source.address: has 0 bytes; an address must have 4 or 16"),
    (GET, pb.GetFlowsRequest(keys=[record(1).key], consistency=7), "consistency: must be LINEARIZABLE (0) or STALE (1), not 7"),  # type: ignore[arg-type]
    (LIST, pb.ListFlowsRequest(limit=10_001), "limit: must be at most 10000, not 10001"),
    (LIST, pb.ListFlowsRequest(cursor=b"x"), "cursor"),
    (LIST, pb.ListFlowsRequest(filter=pb.FlowFilter(address=["nonsense"])), "filter.address[0]: 'nonsense' is not"),
    (LIST, pb.ListFlowsRequest(filter=pb.FlowFilter(port=[70000])), "filter.port[0]: 70000 is not in 0 to 65535"),
    (DELETE, pb.DeleteFlowsRequest(), "tuples: must list 1 to 10000 tuples and keys in total, not 0"),
    (DELETE, pb.DeleteFlowsRequest(keys=[b""]), "keys[0]: 0 bytes"),
    (DELETE, pb.DeleteFlowsRequest(filter=pb.FlowFilter(port=[1]), keys=[b"x"]), "filter: specify either"),
    (DELETE, pb.DeleteFlowsRequest(filter=pb.FlowFilter(origin="dc1")), "filter.origin: must be empty"),
    (GET, pb.GetFlowsRequest(packed_keys=record(1).key, keys=[record(1).key]), "packed_keys: specify either"),
]


@pytest.mark.parametrize(("path", "request_", "text"), REFUSED, ids=[case[2][:40] for case in REFUSED])
def test_bad_input_is_refused_by_field_and_changes_nothing(
    wire: Wire, node: LocalNode, path: str, request_: pb.PutFlowsRequest, text: str
) -> None:
    proposals = node.proposals
    refused = wire.fail(path, request_)
    assert refused.code == "INVALID_ARGUMENT"
    assert refused.text.startswith(text), refused.text
    assert node.proposals == proposals


def test_an_oversized_batch_is_refused(wire: Wire, node: LocalNode) -> None:
    refused = wire.fail(PUT, pb.PutFlowsRequest(batch=bytes(limits.FLOW_BATCH_BYTES_MAX + 1)))
    assert refused[:2] == ("INVALID_ARGUMENT", f"batch: {limits.FLOW_BATCH_BYTES_MAX + 1} bytes; at most 8388608")


def test_a_retried_batch_is_applied_once(wire: Wire, node: LocalNode) -> None:

    path = "/rocinante.v1.Cluster/OpenSession"
    opened = wire.call(path, cluster_pb2.OpenSessionRequest(), cluster_pb2.OpenSessionResponse)
    metadata = [("rocinante-session", f"{opened.session:016x}"), ("rocinante-seq", "1")]
    delete = pb.DeleteFlowsRequest(keys=[record(1).key])
    put_batch(wire, record(1))
    first = wire.call(DELETE, delete, pb.DeleteFlowsResponse, metadata=metadata)
    again = wire.call(DELETE, delete, pb.DeleteFlowsResponse, metadata=metadata)
    assert first.deleted == again.deleted == 1


def test_only_a_datacenter_can_own_what_is_written_but_others_can_be_deleted(wire: Wire, node: LocalNode) -> None:
    (batch,) = encode_batch([record(1)])
    odd = "dc 2\n"
    for request in (
        pb.PutFlowsRequest(batch=batch),
        pb.PutFlowsRequest(flows=[flow_messages.record_to_message(record(1))]),
    ):
        request.origin = odd
        assert wire.fail(PUT, request).text.startswith("origin: 'dc 2")
    node.propose(Kind.FLOW_PUT, encode_put(odd, batch)).result(10)  # bypasses validation, which older releases did not have
    assert [flow.origin for flow in list_all(wire, origin=odd)] == [odd]
    gone = wire.call(DELETE, pb.DeleteFlowsRequest(keys=[record(1).key], origin=odd), pb.DeleteFlowsResponse)
    assert gone.deleted == 1


def test_mapped_addresses_are_those_of_ipv4_in_every_request(wire: Wire) -> None:
    front = bytes(10) + b"\xff\xff"
    plain = record(1).original
    mapped = pb.Tuple(
        protocol=6,
        source=pb.Endpoint(address=front + plain.source, port=plain.source_port),
        destination=pb.Endpoint(address=front + plain.destination, port=plain.destination_port),
    )
    request = pb.PutFlowsRequest(flows=[pb.FlowRecord(original=mapped, updated_ms=1)])
    wire.call(PUT, request, pb.PutFlowsResponse)
    (found,) = get(wire, plain).results
    assert found.flow.id == plain.key().hex()
    (found,) = wire.call(GET, pb.GetFlowsRequest(tuples=[mapped]), pb.GetFlowsResponse).results
    assert found.flow.original == flow_messages.tuple_to_message(plain)
    answer = wire.call(DELETE, pb.DeleteFlowsRequest(tuples=[mapped]), pb.DeleteFlowsResponse)
    assert answer.deleted == 1


def test_a_client_session_names_one_command_and_is_not_used_up(wire: Wire, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bounds, "FLOW_EXPIRE_ROWS_MAX", 10)
    put_batch(wire, *(record(number) for number in range(1, 36)))
    session = [("rocinante-session", f"{7:016x}"), ("rocinante-seq", "1")]
    request = pb.DeleteFlowsRequest(all=True)
    assert wire.call(DELETE, request, pb.DeleteFlowsResponse, metadata=session).deleted == 35


# --- WaitApplied

WAIT = "/rocinante.v1.Flow/WaitApplied"


def test_what_is_applied_is_answered_at_once(wire: Wire) -> None:
    index = put_batch(wire, record(1)).index
    for asked in (0, 1, index):
        answer = wire.call(WAIT, pb.WaitAppliedRequest(index=asked), pb.WaitAppliedResponse)
        assert answer.index == index


def test_the_write_ends_the_wait_and_is_seen_by_a_stale_read(wire: Wire) -> None:
    index = put_batch(wire, record(1)).index + 1
    waiting = wire.future(WAIT, pb.WaitAppliedRequest(index=index), pb.WaitAppliedResponse)
    with ThreadPoolExecutor(1) as other:
        written = other.submit(put_batch, wire, record(1))
        assert waiting.result(30).index >= index
        found = wire.call(GET, pb.GetFlowsRequest(packed_keys=record(1).key, consistency=pb.STALE), pb.GetFlowsResponse)
        assert found.packed.found == b"\1"
        assert written.result(30).index == index


@pytest.mark.parametrize(("asked_ms", "call_s"), [(100, 3600.0), (0, 0.5)])
def test_a_wait_that_is_not_met_ends_at_the_earlier_of_its_bounds(wire: Wire, asked_ms: int, call_s: float) -> None:
    request = pb.WaitAppliedRequest(index=10**6, timeout_ms=asked_ms)
    failure = wire.fail(WAIT, request, timeout_s=call_s)
    assert failure.code in ("UNAVAILABLE", "DEADLINE_EXCEEDED")
    if asked_ms:
        assert "timed out waiting for this node to apply" in failure.text


def test_a_node_that_is_not_ready_says_so(wire: Wire, node: LocalNode) -> None:
    node.be_not_ready()
    assert wire.fail(WAIT, pb.WaitAppliedRequest(index=1)).code == "UNAVAILABLE"
