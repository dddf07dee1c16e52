"""Clients that generate the load. Each executes one call at a time and records its outcome.

They model three kinds of users. `SingleNodeClient` uses etcd's gRPC API on one node without a session, so that a
partitioned node really receives requests and each write is sent only once. `RetryingClient` is the Python client, with
all nodes, a session and retries. `RestKeyClient` is its REST counterpart."""

import time
from abc import ABC, abstractmethod
from collections.abc import Callable
from typing import Any, Final

import grpc
from google.protobuf.message import Message

from rocinante.client import Client
from rocinante.client.rest import RestClient
from rocinante.client.transport import classify_grpc_status
from rocinante.client.txn import Txn, put, value, version
from rocinante.errors import Code, OutcomeUnknown, ResourceExhausted, RocinanteError, Unavailable
from rocinante.flows import FlowRecord, FlowTuple, TcpState
from rocinante.flows.timeouts import NO_DEADLINE
from rocinante.pb.etcd import rpc_pb2
from tests.faults.history import FLOW_READ, FLOW_WRITE, RecordedCall
from tests.support.rpc import RawRpcClient

TIMEOUT_S: Final = 1.0
TRY_TIMEOUT_S: Final = 0.4
FLOWS_PER_CLIENT: Final = 20
_EXPECTED_CODES: Final = (Code.UNAVAILABLE, Code.RESOURCE_EXHAUSTED)

_NOT_SENT: Final = ("failed to connect to all addresses", "connections to all backends failing")
"""Prefixes of the gRPC errors for a request that was never sent because there was no connection."""


class KeyClient(ABC):
    """Base class of key-value load clients. Subclasses define one method per operation, which returns the call's output
    and revision."""

    supported_ops: tuple[str, ...] = ("get", "put", "delete", "cas")
    key_prefix = ""
    """Clients with the same prefix operate on the same registers."""

    def __init__(self, name: str) -> None:
        self.name = name

    def execute(self, call: RecordedCall) -> None:
        """Executes a call and stores its outcome in it."""
        _record_outcome(call, lambda: getattr(self, f"_{call.op}")(call))

    @abstractmethod
    def close(self) -> None: ...


class _CallFailed(Exception):
    """A raw gRPC call failed. The `unknown` flag is set if it may have been applied anyway."""

    def __init__(self, unknown: bool, error: RocinanteError) -> None:
        super().__init__(error.message)
        self.unknown = unknown
        self.error = error


def _record_outcome(call: RecordedCall, execute: Callable[[], tuple[object, int]]) -> None:
    """Runs `execute` and stores the timing, result, outcome and failure reason in `call`."""
    call.start_s = time.monotonic()
    try:
        call.output, call.revision = execute()
        call.outcome = "ok"
    except _CallFailed as failure:
        call.outcome, call.reason = "unknown" if failure.unknown else "refused", str(failure)
        if failure.error.code not in (*_EXPECTED_CODES, Code.DEADLINE_EXCEEDED):
            call.outcome = "error"
    except OutcomeUnknown as error:
        call.outcome, call.reason = "unknown", error.message
    except (Unavailable, ResourceExhausted) as error:
        call.outcome, call.reason = "refused", error.message
    except RocinanteError as error:
        call.outcome, call.reason = "error", f"{error.code}: {error.message}"
    call.end_s = time.monotonic()


def _build_cas_txn(txn: Txn, call: RecordedCall) -> Txn:
    condition = version(call.key) == 0 if call.expected is None else value(call.key) == call.expected
    return txn.when(condition).then(put(call.key, call.value or ""))


class SingleNodeClient(KeyClient):
    """A load client that sends etcd gRPC requests to one node, without a session or retries."""

    def __init__(self, name: str, endpoint: str) -> None:
        super().__init__(name)
        self._endpoint = endpoint
        self._rpc = RawRpcClient()

    def _call[R: Message](self, method: str, request: Message, response: type[R]) -> R:
        try:
            return self._rpc.call(self._endpoint, f"/etcdserverpb.KV/{method}", request, response, TIMEOUT_S)
        except grpc.RpcError as error:
            text = error.details() or ""
            failure = classify_grpc_status(error.code().name, text, error.trailing_metadata() or (), method)
            raise _CallFailed(failure.outcome_unknown and not text.startswith(_NOT_SENT), failure.error) from None

    def _get(self, call: RecordedCall) -> tuple[object, int]:
        response = self._call("Range", rpc_pb2.RangeRequest(key=call.key.encode()), rpc_pb2.RangeResponse)
        return response.kvs[0].value.decode() if response.kvs else None, response.header.revision

    def _put(self, call: RecordedCall) -> tuple[object, int]:
        request = rpc_pb2.PutRequest(key=call.key.encode(), value=(call.value or "").encode())
        return None, self._call("Put", request, rpc_pb2.PutResponse).header.revision

    def _delete(self, call: RecordedCall) -> tuple[object, int]:
        request = rpc_pb2.DeleteRangeRequest(key=call.key.encode())
        return None, self._call("DeleteRange", request, rpc_pb2.DeleteRangeResponse).header.revision

    def _cas(self, call: RecordedCall) -> tuple[object, int]:
        response = self._call("Txn", _build_cas_txn(Txn(), call).request(), rpc_pb2.TxnResponse)
        return bool(response.succeeded), response.header.revision

    def close(self) -> None:
        self._rpc.close()


class RetryingClient(KeyClient):
    """A load client that uses the Python gRPC client, which follows the leader and retries."""

    def __init__(self, name: str, endpoints: list[str]) -> None:
        super().__init__(name)
        self.client = Client(endpoints, timeout_s=TIMEOUT_S, try_timeout_s=TRY_TIMEOUT_S)

    def _get(self, call: RecordedCall) -> tuple[object, int]:
        response = self.client.kv.range(call.key)
        return response.items[0].value.decode() if response.items else None, response.revision

    def _put(self, call: RecordedCall) -> tuple[object, int]:
        return None, self.client.kv.put(call.key, call.value or "").revision

    def _delete(self, call: RecordedCall) -> tuple[object, int]:
        return None, self.client.kv.delete(call.key).revision

    def _cas(self, call: RecordedCall) -> tuple[object, int]:
        response = _build_cas_txn(self.client.kv.txn(), call).commit()
        return response.succeeded, response.revision

    def close(self) -> None:
        self.client.close()


class RestKeyClient(KeyClient):
    """A load client that uses the Python REST client, which does not support transactions."""

    supported_ops = ("get", "put", "delete")

    def __init__(self, name: str, urls: list[str]) -> None:
        super().__init__(name)
        self._client = RestClient(urls, timeout_s=TIMEOUT_S, try_timeout_s=TRY_TIMEOUT_S)

    def _get(self, call: RecordedCall) -> tuple[object, int]:
        item = self._client.kv.get(call.key)
        return item.value.decode() if item is not None else None, 0

    def _put(self, call: RecordedCall) -> tuple[object, int]:
        return None, self._client.kv.put(call.key, call.value or "").revision

    def _delete(self, call: RecordedCall) -> tuple[object, int]:
        return None, self._client.kv.delete(call.key).revision

    def close(self) -> None:
        self._client.close()


class FlowClaimClient(KeyClient):
    """A load client that uses flows as registers whose value is the backend name. `cas` claims a flow or moves it to
    another backend."""

    key_prefix = "flow of "

    def __init__(self, name: str, endpoints: list[str]) -> None:
        super().__init__(name)
        self._client = Client(endpoints, timeout_s=TIMEOUT_S, try_timeout_s=TRY_TIMEOUT_S)

    def _build_record(self, call: RecordedCall) -> FlowRecord:
        _, round_, number = call.key.split("/")
        flow = FlowTuple(0, 6, bytes([203, 0, 113, int(number)]), int(round_) % 0xFFFF, bytes([198, 51, 100, 7]), 443)
        return FlowRecord(flow, backend_name=call.value or "", deadline_ms=NO_DEADLINE)

    def _get(self, call: RecordedCall) -> tuple[object, int]:
        entry = self._client.flows.get(self._build_record(call))
        return entry and entry.record.backend_name, 0

    def _put(self, call: RecordedCall) -> tuple[object, int]:
        self._client.flows.put(self._build_record(call))
        return None, 0

    def _delete(self, call: RecordedCall) -> tuple[object, int]:
        self._client.flows.delete(self._build_record(call))
        return None, 0

    def _cas(self, call: RecordedCall) -> tuple[object, int]:
        outcome = self._client.flows.put(
            self._build_record(call), if_absent=call.expected is None, if_backend=call.expected
        )
        return outcome.applied, 0

    def close(self) -> None:
        self._client.close()


class FlowWriter:
    """A load client that repeatedly writes its own batch of flows with an increasing counter."""

    def __init__(self, number: int, endpoints: list[str]) -> None:
        self.name = f"flows-{number}"
        self._number = number
        self._client = Client(endpoints, timeout_s=TIMEOUT_S, try_timeout_s=TRY_TIMEOUT_S)

    def execute(self, call: RecordedCall, zone: int) -> None:
        """Executes a call: `flow-put` writes the counter `call.value`, and `flow-get` reads the counters of all
        records."""
        records = self._build_records(zone, int(call.value or 0))
        if call.op == FLOW_WRITE:
            _record_outcome(call, lambda: (self._client.flows.put(records).records, 0))
        elif call.op == FLOW_READ:
            _record_outcome(call, lambda: (self._read_counters(records), 0))

    def _read_counters(self, records: list[FlowRecord]) -> Any:
        entries = self._client.flows.get([record.original for record in records])
        return [0 if entry is None else _decode_counter(entry.record) for entry in entries]

    def _build_records(self, zone: int, counter: int) -> list[FlowRecord]:
        return [
            FlowRecord(
                FlowTuple(zone, 6, bytes([192, 0, 2, self._number]), 1024 + port, bytes([198, 51, 100, 7]), 443),
                tcp_state=TcpState.ESTABLISHED,
                packets_original=counter,
                bytes_original=counter * 100,
                packets_reply=counter,
                bytes_reply=counter * 1000,
            )
            for port in range(FLOWS_PER_CLIENT)
        ]

    def close(self) -> None:
        self._client.close()


def _decode_counter(record: FlowRecord) -> int:
    """Returns the counter encoded in a record's four traffic counters, or -1 if they disagree."""
    counter = record.packets_original
    is_consistent = (record.bytes_original, record.packets_reply, record.bytes_reply) == (
        counter * 100,
        counter,
        counter * 1000,
    )
    return counter if is_consistent else -1
