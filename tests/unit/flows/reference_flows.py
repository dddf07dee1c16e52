"""Converts flow records to the input of the reference encoder."""

from rocinante.flows import FlowRecord
from tests.unit.flows import reference_encoder

NUMERIC_FIELDS = (
    "deadline_ms",
    "updated_ms",
    "mark",
    "packets_original",
    "bytes_original",
    "packets_reply",
    "bytes_reply",
)


def to_reference_flow(record: FlowRecord) -> reference_encoder.ReferenceFlow:
    """Converts a flow record to the input type of the reference encoder."""
    original, reply = record.original, record.reply
    return reference_encoder.ReferenceFlow(
        zone=original.zone,
        protocol=original.protocol,
        source=(original.source, original.source_port),
        destination=(original.destination, original.destination_port),
        state=int(record.tcp_state),
        flags=int(record.flags),
        deadline_ms=record.deadline_ms,
        updated_ms=record.updated_ms,
        mark=record.mark,
        counters=(record.packets_original, record.bytes_original, record.packets_reply, record.bytes_reply),
        backend=None if record.backend is None else (record.backend.address, record.backend.port),
        reply=None
        if reply is None
        else ((reply.source, reply.source_port), (reply.destination, reply.destination_port)),
        name=record.backend_name,
        data=record.application_data,
    )
