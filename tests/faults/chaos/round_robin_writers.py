"""Writers that use all nodes round-robin and never retry a rejected write, like the etcd clients of Kubernetes.

Such clients see errors if a node accepts their connections while it cannot serve requests."""

import threading
import time
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Any, Final

import grpc

from rocinante.pb.etcd import rpc_pb2

PUT_TIMEOUT_S: Final = 30.0
_CHANNEL_OPTIONS: Final = (
    ("grpc.lb_policy_name", "round_robin"),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1_000),
)


@dataclass(slots=True)
class WriteOutcomes:
    acknowledged: dict[str, float] = field(default_factory=dict)
    """Maps each acknowledged key to the `time.time()` of its response."""
    failed: dict[str, str] = field(default_factory=dict)
    """Maps each failed key to its error."""

    def longest_gap_s(self) -> float:
        times = sorted(self.acknowledged.values())
        return max((after - before for before, after in pairwise(times)), default=0.0)


class RoundRobinWriters:
    """Writer threads that use grpcio directly. It retries on another node only if the first node certainly did not
    process the request. Each key is its own value."""

    def __init__(self, endpoints: list[str], prefix: str, count: int) -> None:
        self._channel = grpc.insecure_channel("ipv4:" + ",".join(endpoints), options=_CHANNEL_OPTIONS)
        self._put = self._channel.unary_unary(
            "/etcdserverpb.KV/Put",
            request_serializer=rpc_pb2.PutRequest.SerializeToString,
            response_deserializer=rpc_pb2.PutResponse.FromString,
        )
        self.outcomes, self._stopped = WriteOutcomes(), threading.Event()
        self._threads = [threading.Thread(target=self._write, args=(f"{prefix}/{number}",)) for number in range(count)]
        for thread in self._threads:
            thread.start()

    def _write(self, prefix: str) -> None:
        sequence = 0
        while not self._stopped.is_set():
            key, sequence = f"{prefix}/{sequence:08}", sequence + 1
            try:
                self._put(rpc_pb2.PutRequest(key=key.encode(), value=key.encode()), timeout=PUT_TIMEOUT_S)
            except grpc.RpcError as error:
                rpc_error: Any = error
                self.outcomes.failed[key] = f"{rpc_error.code().name}: {rpc_error.details()}"
            else:
                self.outcomes.acknowledged[key] = time.time()

    def stop(self) -> WriteOutcomes:
        """Stops the writers after their current write and returns the outcomes of all writes."""
        self._stopped.set()
        for thread in self._threads:
            thread.join()
        self._channel.close()
        return self.outcomes
