"""Tests that docs/internals/flow-format.md matches the code: its test vectors, tables and limits."""

import json
import re
from pathlib import Path
from typing import Any

import pytest

from rocinante import limits
from rocinante.flows import (
    Backend,
    FlowFlag,
    FlowRecord,
    FlowTuple,
    TcpState,
    decode_batch,
    encode_batch,
    packed,
    unpacked,
)
from rocinante.flows.key import parse_endpoint
from rocinante.flows.layout import NARROW_BYTES, WIDE_BYTES
from tests.unit.flows import reference_encoder
from tests.unit.flows.reference_flows import NUMERIC_FIELDS, to_reference_flow

DOCUMENT = (Path(__file__).parents[3] / "docs" / "internals" / "flow-format.md").read_text()
VECTORS = re.findall(r"### (.+?)\n+```json\n(.+?)```\n+```hex\n(.+?)```", DOCUMENT, flags=re.S)


def parse_record(fields: dict[str, Any]) -> FlowRecord:
    def parse_tuple(text: str, zone: int) -> FlowTuple:
        protocol, source, _, destination = text.split()
        return FlowTuple.from_text(protocol, source, destination, zone)

    flags = FlowFlag(0)
    for name in fields.pop("flags", []):
        flags |= FlowFlag[name]
    zone = fields.pop("zone", 0)
    result = FlowRecord(
        original=parse_tuple(fields.pop("original"), zone),
        tcp_state=TcpState[fields.pop("tcp_state", "NONE")],
        flags=flags,
        **{name: fields.pop(name, 0) for name in NUMERIC_FIELDS},
    )
    if "reply" in fields:
        result.reply = parse_tuple(fields.pop("reply"), zone)
    if "backend" in fields:
        result.backend = Backend(*parse_endpoint(fields.pop("backend"), "backend"))
    result.backend_name = fields.pop("backend_name", "")
    result.application_data = bytes.fromhex(fields.pop("application_data", ""))
    assert not fields, f"the vector has unknown fields: {fields}"
    return result


def test_documented_examples_cover_every_batch_kind() -> None:
    assert {bytes.fromhex(batch)[5] for _, _, batch in VECTORS} == {1, 2, 3, 4, 5}


@pytest.mark.parametrize(("text", "batch"), [pytest.param(*rest, id=name) for name, *rest in VECTORS])
def test_documented_example_matches_encoder_and_decoder(text: str, batch: str) -> None:
    flows = [parse_record(fields) for fields in json.loads(text)]
    documented = bytes.fromhex(batch)
    fixed = bytes(unpacked(documented))
    assert (
        encode_batch(flows) == reference_encoder.encode_batches([to_reference_flow(flow) for flow in flows]) == [fixed]
    )
    assert decode_batch(fixed) == flows
    if documented != fixed:
        assert packed(fixed) == documented
        assert reference_encoder.pack_batch(fixed) == documented


def test_document_lists_all_flags_and_states() -> None:
    rows = re.findall(r"^\| \d+ \((0x[0-9a-f]+)\) \| (\w+) \|", DOCUMENT, flags=re.M)
    flags = {name: int(bit, 16) for bit, name in rows}
    assert flags == {flag.name: flag.value for flag in FlowFlag}
    (states,) = re.findall(r"u8 tcp_state \| (.+?) \|", DOCUMENT)
    assert states == ", ".join(f"{int(state)} {state.name}" for state in TcpState)


def test_documented_sizes_and_limits_match_code() -> None:
    assert f"({NARROW_BYTES} bytes, behind an IPv4 key only)" in DOCUMENT
    assert f"in the *wide* one ({WIDE_BYTES} bytes)" in DOCUMENT
    assert f"{limits.FLOW_BATCH_RECORDS_MAX:,} records and {limits.FLOW_BATCH_BYTES_MAX >> 20} MiB a batch" in DOCUMENT
    assert f"{limits.FLOW_BACKEND_NAME_BYTES_MAX} bytes of backend name" in DOCUMENT
    assert f"{limits.FLOW_APPLICATION_DATA_BYTES_MAX:,} of application data" in DOCUMENT
