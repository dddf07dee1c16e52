"""Valid encoded batches, and a helper that corrupts them."""

from rocinante.flows import Backend, FlowRecord, FlowTuple, TcpState, encode_batch

V4 = FlowTuple.from_text("tcp", "10.0.0.2:1234", "10.0.0.1:80")
V6 = FlowTuple.from_text("tcp", "[::2]:1234", "[::1]:80")


def encode_one(record: FlowRecord) -> bytes:
    (batch,) = encode_batch([record])
    return batch


VALID_V4_BATCH = encode_one(FlowRecord(V4, backend=Backend(b"\1\2\3\4", 5)))
VALID_V6_BATCH = encode_one(FlowRecord(V6, tcp_state=TcpState.ESTABLISHED))
VALID_VARIABLE_BATCH = encode_one(FlowRecord(V4, backend_name="web", application_data=b"data"))


def overwrite(batch: bytes, offset: int, replacement: bytes) -> bytes:
    return batch[:offset] + replacement + batch[offset + len(replacement) :]
