"""Builds transactions and flow records for authorization tests."""

from rocinante.flows import FlowRecord, FlowTuple
from rocinante.pb.etcd import rpc_pb2 as etcd


def make_txn(*operations: etcd.RequestOp, compare: bytes = b"/b/c") -> etcd.TxnRequest:
    return etcd.TxnRequest(compare=[etcd.Compare(key=compare)], failure=operations)


def make_flow(zone: int, source: str = "192.0.2.1:1") -> FlowRecord:
    return FlowRecord(FlowTuple.from_text("tcp", source, "[2001:db8::1]:2" if "[" in source else "192.0.2.2:2", zone))
