"""Tests the conversion between protobuf flow objects and the binary format, against that of `FlowRecord` objects."""

from dataclasses import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from rocinante.errors import InvalidArgument
from rocinante.flows import Backend, FlowError, FlowRecord, FlowTuple, decode_batch, iter_pairs, validate_batch
from rocinante.flows.batch import build_fixed_width_batch, encode_single_batch, payload, split_batch
from rocinante.flows.dtypes import FIXED_KINDS, SLOT_BYTES
from rocinante.flows.ipv4_mapped import to_mapped_keys, widen_values
from rocinante.flows.key import IPV4_MAPPED_PREFIX
from rocinante.formats.flow_messages import encode_objects, record_to_message
from rocinante.formats.flow_objects import encode_keys, encode_messages, encode_repeated_field, expand_results
from rocinante.pb.v1 import flow_pb2 as pb
from tests.unit.flows.strategies import flow_records

pytestmark = pytest.mark.kernel
FLOW = FlowTuple.from_text("tcp 198.51.100.7:443 > 192.0.2.1:5")
PLAIN = FlowRecord(FLOW, backend=Backend(bytes(4), 80), reply=FLOW, mark=1 << 31, deadline_ms=7)


def decode_objects(batch):
    info = validate_batch(batch, records_max=999, bytes_max=len(batch))
    messages = encode_messages([("dc1", key, value) for key, value in iter_pairs(batch, info)])
    fields = b"".join(b"\x0a" + message for message in messages)
    if key_bytes := FIXED_KINDS.get(info.kind):
        assert encode_repeated_field(0x0A, "dc1", bytes(payload(batch)), key_bytes, SLOT_BYTES[key_bytes]) == fields
    return list(pb.ListFlowsResponse.FromString(fields).flows)


@settings(max_examples=40)
@given(st.lists(flow_records(), min_size=1, max_size=3), st.randoms(use_true_random=False))
def test_objects_convert_like_records(records, rng):
    messages = [record_to_message(record, "ignored") for record in records]
    for flow in messages:
        for endpoint in (flow.original.source, flow.original.destination, flow.reply.source, flow.backend):
            if len(endpoint.address) == 4 and rng.random() < 0.3:
                endpoint.address = IPV4_MAPPED_PREFIX + endpoint.address
    batch = encode_objects(pb.PutFlowsRequest(flows=messages, origin="dc1", early=True))
    assert batch == encode_single_batch(records)
    assert decode_objects(batch) == [record_to_message(record, "dc1") for record in decode_batch(batch)]
    request = pb.DeleteFlowsRequest(tuples=[flow.original for flow in messages], keys=[b"other"])
    assert encode_keys(request) == [record.key for record in records]


@settings(max_examples=40)
@given(st.lists(flow_records(), min_size=1, max_size=3), flow_records(), st.integers(1, 40))
def test_update_results_list_each_flow_with_its_origin(records, other, repeats):
    origins = ["dc1", "d" * 63]
    batch = encode_single_batch(records * repeats)
    live = decode_batch(batch)
    packed = pb.PackedFlows(origins=origins, found=bytes([0, *[2] * len(live)]), batch=batch)
    results = [{}, *[{"applied": True, "flow": record_to_message(record, origins[1])} for record in live]]
    if batch[5] in FIXED_KINDS:
        packed.variable = encode_single_batch([replace(other, backend_name="name")])
        packed.found += b"\x81"
        results.append({"flow": record_to_message(decode_batch(packed.variable)[0], "dc1")})
    else:
        packed = pb.PackedFlows(origins=origins, found=bytes([0, *[0x82] * len(live)]), variable=batch)
    applied = bytes("applied" in result for result in results)
    response = pb.UpdateFlowsResponse(index=7, applied=applied, packed=packed, history=b"h").SerializeToString()
    expected = pb.UpdateFlowsResponse(index=7, results=results, history=b"h")
    assert list(map(pb.UpdateFlowsResponse.FromString, expand_results([response] * 2))) == [expected] * 2


def test_short_messages_and_long_ones_fit_in_their_batch():
    shortest = FlowRecord(FlowTuple(0, 0, bytes(4), 0, bytes(4), 0))
    records = [shortest] * 50 + [replace(PLAIN, backend_name="é" * 127, application_data=bytes(1024))]
    request = pb.PutFlowsRequest(flows=map(record_to_message, records))
    assert decode_batch(encode_objects(request)) == records
    records.append(replace(PLAIN, application_data=bytes(20_000)))
    assert decode_objects(encode_single_batch(records)) == [record_to_message(record, "dc1") for record in records]


def test_unknown_and_repeated_fields_are_read_as_protobuf_reads_them():
    flow = record_to_message(PLAIN).SerializeToString() + b"\xf8\x07\x01" + pb.FlowRecord(mark=9).SerializeToString()
    request = pb.PutFlowsRequest.FromString(b"\xf8\x07\x01" + (b"\x12" + bytes((len(flow),)) + flow) * 2)
    assert decode_batch(encode_objects(request)) == [replace(PLAIN, mark=9)] * 2


def test_flow_that_is_stored_under_mapped_addresses_is_returned_as_ipv4():
    keys, values = split_batch(encode_single_batch([PLAIN]), 1)
    mapped = build_fixed_width_batch(to_mapped_keys(keys), widen_values(values))
    assert decode_objects(mapped) == [record_to_message(PLAIN, "dc1")]


@pytest.mark.parametrize(
    ("change", "field"),
    [
        ({"original": {"zone": 1 << 16}}, "original.zone"),
        ({"original": {"protocol": 256}}, "original.protocol"),
        ({"original": {"protocol": 1}}, "original.destination.port"),
        ({"original": {"source": {"address": b"123"}}}, "original.source.address"),
        ({"original": {"destination": {"address": bytes(16)}}}, "original.destination.address"),
        ({"original": {"source": {"port": 1 << 16}}}, "original.source.port"),
        ({"reply": {"destination": {"port": 1 << 16}}}, "reply.destination.port"),
        ({"reply": {"zone": 1}}, "reply.zone"),
        ({"reply": {"protocol": 17}}, "reply.protocol"),
        ({"tcp_state": 10}, "tcp_state"),
        ({"flags": 512}, "flags"),
        ({"backend": {"address": b"12345"}}, "backend.address"),
        ({"backend": {"port": 1 << 16}}, "backend.port"),
        ({"backend_name": "x" * 256}, "backend_name"),
        ({"application_data": bytes(1025)}, "application_data"),
    ],
)
def test_invalid_object_is_reported_with_its_index_and_field(change, field):
    invalid = record_to_message(PLAIN)
    invalid.MergeFrom(pb.FlowRecord(**change))
    with pytest.raises(InvalidArgument) as raised:
        encode_objects(pb.UpdateFlowsRequest(flows=[record_to_message(PLAIN), invalid]))
    assert raised.value.field == f"flows[1].{field}"


def test_missing_flows_and_tuples_are_reported():
    with pytest.raises(InvalidArgument, match="flows: must contain 1 to"):
        encode_objects(pb.PutFlowsRequest())
    with pytest.raises(InvalidArgument, match=r"flows\[0\].original: missing"):
        encode_objects(pb.PutFlowsRequest(flows=[{"mark": 1}]))
    with pytest.raises(FlowError) as raised:
        encode_keys(pb.GetFlowsRequest(tuples=[record_to_message(PLAIN).original, {}]))
    assert (raised.value.index, raised.value.field) == (1, "source.address")
