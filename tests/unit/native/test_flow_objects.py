"""Tests that the C extension converts protobuf flow objects exactly as `formats/flow_messages.py` does."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace

import pytest
from google.protobuf.message import DecodeError
from hypothesis import given
from hypothesis import strategies as st

from rocinante import native
from rocinante.flows import Backend, FlowRecord, FlowTuple, decode_batch, payload
from rocinante.flows.batch import peek_header
from rocinante.flows.key import IPV4_MAPPED_PREFIX
from rocinante.formats.flow_messages import encode_put_batch, record_to_message, records_from_messages
from rocinante.formats.flow_objects import encode_objects, parse_objects
from rocinante.native import fallback
from rocinante.pb.v1 import flow_pb2 as pb
from tests.unit.flows.strategies import flow_records

NOW_MS = 1 << 40
FLOW = FlowTuple.from_text("tcp 198.51.100.7:443 > 192.0.2.1:5")
PLAIN = FlowRecord(FLOW, backend=Backend(bytes(4), 80), reply=FLOW, mark=1 << 31, deadline_ms=7)
SAMPLES = [PLAIN, replace(PLAIN, backend_name="web", application_data=b"data")]


def parse_in_python(request):
    records = records_from_messages(pb.PutFlowsRequest.FromString(request).flows)
    return encode_put_batch(records), sum(0 < record.deadline_ms <= NOW_MS for record in records)


def decode_objects(batch):
    return list(pb.PutFlowsRequest.FromString(b"".join(b"\x12" + part for part in encode_objects(batch, "dc1"))).flows)


def iter_corruptions(data):
    for position in range(len(data)):
        yield data[:position]
        for bit in range(8):
            yield data[:position] + bytes([data[position] ^ 1 << bit]) + data[position + 1 :]


@pytest.mark.slow
@given(st.lists(flow_records(), min_size=1, max_size=3), st.randoms(use_true_random=False))
def test_objects_convert_as_in_python(compiled, records, rng):
    messages = [record_to_message(record, "ignored") for record in records]
    for flow in messages:
        for endpoint in (flow.original.source, flow.original.destination, flow.reply.source, flow.backend):
            if len(endpoint.address) == 4 and rng.random() < 0.3:
                endpoint.address = IPV4_MAPPED_PREFIX + endpoint.address
    request = pb.PutFlowsRequest(flows=messages, origin="dc1", early=True).SerializeToString()
    parsed = parse_objects(request, NOW_MS)
    assert parsed == parse_in_python(request)
    assert decode_objects(parsed.batch) == [record_to_message(record, "dc1") for record in decode_batch(parsed.batch)]


def test_fallback_encodes_the_same_objects(monkeypatch):
    monkeypatch.setattr(native, "compiled", fallback)
    assert decode_objects(encode_put_batch(SAMPLES)) == [record_to_message(record, "dc1") for record in SAMPLES]


@pytest.mark.parametrize("record", SAMPLES, ids=["fixed", "variable"])
def test_corrupted_request_is_declined_or_parsed_as_in_python(compiled, record):
    accepted = 0
    for request in iter_corruptions(pb.PutFlowsRequest(flows=[record_to_message(record)] * 2).SerializeToString()):
        if (parsed := parse_objects(request, NOW_MS)) is not None:
            with suppress(DecodeError):  # the router has rejected such a request before
                assert parsed == parse_in_python(request)
                accepted += 1
    assert accepted > 100


@pytest.mark.parametrize("record", SAMPLES, ids=["fixed", "variable"])
def test_corrupted_batch_is_never_read_past_its_end(compiled, record):
    batch = encode_put_batch([record])
    for records in iter_corruptions(bytes(payload(batch))):
        with suppress(ValueError):
            messages = native.compiled.encode_flow_objects(peek_header(batch).kind, records, b"")
            assert (len(messages), len(records)) in ((0, 0), (1, len(payload(batch))))
