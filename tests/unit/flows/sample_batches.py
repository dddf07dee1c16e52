"""Valid encoded batches, and a helper that corrupts them."""

from __future__ import annotations

from rocinante.flows import Backend, FlowRecord, FlowTuple, TcpState, encode_batch

V4 = FlowTuple.from_text("tcp", "10.0.0.2:1234", "10.0.0.1:80")
V6 = FlowTuple.from_text("tcp", "[::2]:1234", "[::1]:80")


def one(record: FlowRecord) -> bytes:
    (batch,) = encode_batch([record])
    return batch


GOOD_V4 = one(FlowRecord(V4, backend=Backend(b"\1\2\3\4", 5)))
GOOD_V6 = one(FlowRecord(V6, tcp_state=TcpState.ESTABLISHED))
GOOD_VARIABLE = one(FlowRecord(V4, backend_name="web", application_data=b"data"))


def poke(batch: bytes, at: int, new: bytes) -> bytes:
    return batch[:at] + new + batch[at + len(new) :]
