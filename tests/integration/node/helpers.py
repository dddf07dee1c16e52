"""Helpers for tests with real node processes: fast timers, background writers, HTTP requests, logs and metrics."""

import http.client
import json
import os
import signal
import ssl
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from types import TracebackType
from typing import Any, Final, Self, cast

import grpc
import pytest

from rocinante.client import Client
from rocinante.errors import RocinanteError
from rocinante.flows import FlowRecord, encode_batch
from rocinante.net.tokens import bearer_header, read_client_token, read_tokens
from rocinante.pb.etcd import rpc_pb2
from rocinante.pb.v1 import flow_pb2
from tests.support.ca import CertificateAuthority
from tests.support.cluster import ADDRESS, WAIT_TIMEOUT_S, Cluster, Status

FAST_TIMERS: Final = {"tickMs": 10, "heartbeatMs": 50, "electionMs": 1000}
"""Raft timers that detect failures quickly, but tolerate a node that is briefly starved of CPU. A leader whose process
has exited is replaced immediately regardless of the timers."""
COMMAND_TIMEOUT_S: Final = 120.0
CAMPAIGN_LOG_TEXT: Final = ": candidate in term"
"""Log fragment of a node that campaigned, as opposed to only requesting pre-votes. Tests check for it because a leader
change alone does not prove disruption: a busy host can cause a spurious election."""


class ConcurrentWriters:
    """Threads that each write a sequence of unique keys through the Python client, with its normal retries.

    with ConcurrentWriters(cluster, 4) as writers:
        …
    writers.check()
    """

    def __init__(self, cluster: Cluster, count: int, *, prefix: str, timeout_s: float = WAIT_TIMEOUT_S) -> None:
        self._cluster = cluster
        self._prefix = prefix
        self._timeout_s = timeout_s
        self._stop = threading.Event()
        self._lock = threading.Lock()
        self.value = ""
        """Value to write. If empty, each key is its own value."""
        self.acknowledged: dict[str, float] = {}
        """Maps each acknowledged key to the `time.monotonic()` of its response."""
        self.failed: dict[str, RocinanteError] = {}
        self._threads = [threading.Thread(target=self._run, args=(number,)) for number in range(count)]

    def _run(self, number: int) -> None:
        with Client(self._cluster.endpoints(), timeout_s=self._timeout_s) as client:
            sequence = 0
            while not self._stop.is_set():
                sequence += 1
                key = f"{self._prefix}/{number}/{sequence:06}"
                try:
                    client.kv.put(key, self.value or key)
                except RocinanteError as error:
                    with self._lock:
                        self.failed[key] = error
                else:
                    with self._lock:
                        self.acknowledged[key] = time.monotonic()

    def wait_more(self, count: int, timeout_s: float = WAIT_TIMEOUT_S) -> None:
        """Waits until `count` more writes are acknowledged."""
        target = len(self.acknowledged) + count
        self._cluster.wait_until(
            lambda: len(self.acknowledged) >= target, f"{count} more writes are acknowledged", timeout_s
        )

    def __enter__(self) -> Self:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()

    def check(self) -> None:
        """Asserts that no write failed, that every running node applied each acknowledged write exactly once, and that
        the state digests match."""
        assert self.acknowledged
        assert not self.failed, f"{len(self.failed)} writes failed, such as {next(iter(self.failed.items()))}"
        self._cluster.wait_equal_digests()
        for number in self._cluster.running():
            versions = get_local_versions(self._cluster, number, self._prefix)
            lost = self.acknowledged.keys() - versions.keys()
            assert not lost, f"node{number} lost {len(lost)} acknowledged writes, such as {min(lost)}"
            assert set(versions.values()) == {1}, f"node{number} has keys that were written more than once"


def get_local_versions(cluster: Cluster, number: int, prefix: str) -> dict[str, int]:
    """Returns the version of each key under `prefix` in the node's local state."""
    request = rpc_pb2.RangeRequest(
        key=f"{prefix}/".encode(), range_end=f"{prefix}0".encode(), serializable=True, keys_only=True
    )
    response = cluster.call(number, "/etcdserverpb.KV/Range", request, rpc_pb2.RangeResponse, timeout_s=WAIT_TIMEOUT_S)
    return {kv.key.decode(): kv.version for kv in response.kvs}


def send_rest(
    cluster: Cluster,
    number: int,
    method: str,
    path: str,
    body: object = None,
    extra_headers: Mapping[str, str] | None = None,
    *,
    timeout_ms: int = 10_000,
) -> RestResponse:
    """Sends one HTTP request to a node. `body` is encoded as JSON unless it is bytes."""
    connection = http.client.HTTPConnection(ADDRESS, cluster.nodes[number].rest, timeout=timeout_ms / 1000 + 10)
    headers = {"Rocinante-Timeout-Ms": str(timeout_ms), **(extra_headers or {})}
    if body is not None and not isinstance(body, bytes):
        body = json.dumps(body).encode()
        headers["Content-Type"] = "application/json"
    try:
        connection.request(method, path, body, headers)
        response = connection.getresponse()
        return RestResponse(response.status, response.read())
    finally:
        connection.close()


def run_cli(*args: str, **environment: str) -> subprocess.CompletedProcess[str]:
    """Runs the `rocinante` command and captures its output."""
    command = [sys.executable, "-m", "rocinante", *args]
    return subprocess.run(
        command,
        env={**os.environ, **environment},
        capture_output=True,
        text=True,
        timeout=COMMAND_TIMEOUT_S,
        check=False,
    )


class RestResponse:
    def __init__(self, status: int, body: bytes) -> None:
        self.status = status
        self.body = body

    @property
    def json(self) -> dict[str, Any]:
        parsed: dict[str, Any] = json.loads(self.body)
        return parsed

    @property
    def error(self) -> tuple[str, str]:
        """The code and message of an error response."""
        error = self.json["error"]
        return error["code"], error["message"]


def get_metrics(cluster: Cluster, number: int) -> dict[str, float]:
    """Returns the samples of `/metrics`, keyed by metric name and labels, without the `rocinante_` prefix."""
    samples: dict[str, float] = {}
    for line in send_rest(cluster, number, "GET", "/metrics").body.decode().splitlines():
        if line and not line.startswith("#"):
            name, _, value = line.rpartition(" ")
            samples[name.removeprefix("rocinante_")] = float(value)
    return samples


def log_since(cluster: Cluster, number: int, offset: int = 0) -> str:
    """Returns the node's log starting at byte `offset`."""
    return cluster.nodes[number].log.read_bytes()[offset:].decode(errors="replace")


def log_size(cluster: Cluster, number: int) -> int:
    return cluster.nodes[number].log.stat().st_size


def wait_log(cluster: Cluster, number: int, text: str, offset: int = 0, timeout_s: float = WAIT_TIMEOUT_S) -> None:
    cluster.wait_until(lambda: text in log_since(cluster, number, offset), f"node{number} logs {text!r}", timeout_s)


def wait_drained(cluster: Cluster, number: int, *extra_names: str) -> None:
    """Waits until the node's request queues are empty. Polling is needed because the node periodically proposes the
    cluster time."""
    names = ("ingress_proposals", "ingress_bytes", "proposals_waiting", *extra_names)

    def is_drained() -> bool:
        values = get_metrics(cluster, number)
        return all(values[name] == 0 for name in names)

    cluster.wait_until(is_drained, f"the request queues of node{number} are empty")


def make_leader(cluster: Cluster, number: int) -> None:
    """Transfers leadership to a node, and retries if another node is elected instead."""

    def try_transfer() -> bool:
        send_rest(cluster, number, "POST", "/v1/admin/transfer", {"to": f"node{number}"})
        return cluster.leader() == number

    cluster.wait_until(try_transfer, f"node{number} is the leader")


def expect_flows_rejected(cluster: Cluster, number: int, records: Sequence[FlowRecord]) -> str:
    """Writes flows that exceed the node's quota and returns the error message.

    Sends a single request, because a client would retry until its timeout and might not learn the outcome of the last
    attempt."""
    (batch,) = encode_batch(records)
    request = flow_pb2.PutFlowsRequest(batch=batch)
    with pytest.raises(grpc.RpcError) as exc_info:
        cluster.call(number, "/rocinante.v1.Flow/Put", request, flow_pb2.PutFlowsResponse)
    error: Any = exc_info.value
    assert error.code() is grpc.StatusCode.RESOURCE_EXHAUSTED
    return str(error.details())


def other_nodes(cluster: Cluster, *numbers: int) -> list[int]:
    return [number for number in cluster.nodes if number not in numbers]


def put_many(cluster: Cluster, count: int, *, prefix: str, value: bytes = b"v", node: int | None = None) -> None:
    """Writes `count` keys in large transactions through one node, by default the leader."""
    target_node = node if node is not None else cluster.wait_leader()
    step = min(100, 1_000_000 // (len(value) + 50))
    for first in range(0, count, step):
        puts = [
            rpc_pb2.RequestOp(request_put=rpc_pb2.PutRequest(key=f"{prefix}/{number:06}".encode(), value=value))
            for number in range(first, min(count, first + step))
        ]
        cluster.call(
            target_node, "/etcdserverpb.KV/Txn", rpc_pb2.TxnRequest(success=puts), rpc_pb2.TxnResponse, WAIT_TIMEOUT_S
        )


def put_entries(cluster: Cluster, count: int, *, prefix: str, value: bytes = b"v") -> None:
    """Writes keys one at a time until the log has grown by `count` entries."""
    leader = cluster.wait_leader()
    with Client(cluster.endpoint(leader), discover=False, timeout_s=WAIT_TIMEOUT_S) as client:
        first = int(str(cluster.status(leader)["commit"]))
        sequence = 0
        while True:
            client.kv.put(f"{prefix}/{sequence:06}", value)
            sequence += 1
            if sequence >= count and int(str(cluster.status(leader)["commit"])) >= first + count:
                return


def put_until_compacted(cluster: Cluster, *, prefix: str) -> None:
    """Writes until every running node has compacted the entries that a stopped node needs. The leader briefly retains
    them in case that node returns."""
    # Upper bound of the stopped node's last index.
    last = max(int(str(status["last_index"])) for status in cluster.statuses().values())
    sequence = 0
    while any(int(str(status["first_index"])) <= last + 1 for status in cluster.statuses().values()):
        put_entries(cluster, 100, prefix=f"{prefix}/{sequence}")
        sequence += 1


def repair_cluster(cluster: Cluster) -> None:
    """Repairs the cluster after a test, so that all nodes are running, ready and connected, and agree on a leader."""
    for number, node in cluster.nodes.items():
        if node.paused:
            cluster.resume(number)
        if not node.running:
            cluster.start(number, wait=False)
    for number in cluster.nodes:
        if (status := cluster.nodes[number].status(10.0)) is not None and not status["grpc_enabled"]:
            send_rest(cluster, number, "POST", "/v1/admin/grpc", {"enabled": True})
    for number in cluster.nodes:
        cluster.wait_ready(number)
    cluster.wait_leader()

    def is_connected() -> bool:
        statuses = cluster.statuses()
        return len(statuses) == len(cluster.nodes) and all(
            len(status["peers"]) == len(cluster.nodes) - 1  # type: ignore[arg-type]
            and all(peer["connected"] for peer in status["peers"])  # type: ignore[attr-defined]
            and not status["alarms"]
            and status["leader"] is not None
            for status in statuses.values()
        )

    cluster.wait_until(is_connected, "all nodes are connected and have no alarms")


def put_with_session(
    cluster: Cluster, number: int, key: str, value: str, session: int, seq: int
) -> rpc_pb2.PutResponse:
    """Sends one put with a client session and no retries. Returns the response without its node-specific header
    fields."""
    request = rpc_pb2.PutRequest(key=key.encode(), value=value.encode(), prev_kv=True)
    with grpc.insecure_channel(cluster.endpoint(number)) as channel:
        put = channel.unary_unary(
            "/etcdserverpb.KV/Put",
            request_serializer=rpc_pb2.PutRequest.SerializeToString,
            response_deserializer=rpc_pb2.PutResponse.FromString,
        )
        response: rpc_pb2.PutResponse = put(
            request,
            timeout=WAIT_TIMEOUT_S,
            metadata=[("rocinante-session", f"{session:016x}"), ("rocinante-seq", str(seq))],
            wait_for_ready=True,
        )
    response.header.ClearField("member_id")
    response.header.ClearField("raft_term")
    return response


def get_json(cluster: Cluster, number: int, path: str) -> dict[str, Any]:
    with urllib.request.urlopen(f"{cluster.url(number)}{path}", timeout=10) as response:
        body: dict[str, Any] = json.load(response)
    return body


def get_event_texts(cluster: Cluster, number: int) -> list[str]:
    return [event["text"] for event in get_json(cluster, number, "/v1/history/events")["events"]]


def get_status_int(cluster: Cluster, node: int, key: str) -> int:
    return int(str(cluster.status(node)[key]))


@contextmanager
def background_writes(client: Client, name: str) -> Iterator[list[int]]:
    """Writes continuously in the background and asserts that every write succeeds. Yields the list of written
    numbers."""
    acknowledged: list[int] = []
    failed: list[RocinanteError] = []
    stop = threading.Event()

    def write() -> None:
        while not stop.is_set():
            try:
                client.kv.put(f"{name}/{len(acknowledged)}", str(len(acknowledged)))
            except RocinanteError as error:
                failed.append(error)
                return
            acknowledged.append(len(acknowledged))

    writer = threading.Thread(target=write)
    writer.start()
    try:
        yield acknowledged
    finally:
        stop.set()
        writer.join()
    assert not failed, failed[0]
    assert client.kv.range(name, prefix=True, count_only=True).count == len(acknowledged)


def install_secret(cluster: Cluster, content: str) -> str:
    """Replaces the cluster's secret, and lets the test's status requests use it. Returns the node token."""
    file = cluster.config.with_suffix(".secret")
    staged = file.with_suffix(".new")
    staged.touch(mode=0o600)
    staged.write_text(content)
    staged.replace(file)
    for node in cluster.nodes.values():
        node.headers = bearer_header(read_tokens(file).presented)
        node.tls = None if read_tokens(file).anonymous else ssl.create_default_context(cafile=file)
    return read_client_token(file)


def reload_config(cluster: Cluster, number: int, expected: str) -> None:
    """Sends SIGHUP to a node and waits until it logs `expected` once more."""
    log = cluster.nodes[number].log
    before = log.read_text().count(expected)
    os.kill(cluster.pid(number), signal.SIGHUP)
    cluster.wait_until(lambda: log.read_text().count(expected) > before, f"node{number}: {expected}")


def are_connected(cluster: Cluster) -> bool:
    """Returns whether all nodes are connected to each other. Every node must accept the test's status requests."""
    statuses = [node.status() for node in cluster.nodes.values()]
    return all(status is not None and are_peers_connected(status) for status in statuses)


def are_peers_connected(status: Status) -> bool:
    return all(peer["connected"] for peer in cast(list[dict[str, bool]], status["peers"]))


def configure_tls(cluster: Cluster, number: int, authority: CertificateAuthority, *, plain: bool) -> None:
    """Writes a configuration file for one node, with its own certificate."""
    node = cluster.nodes[number]
    files = authority.files(node.name)
    tls = {"authority": str(files.authority), "certificate": str(files.certificate), "key": str(files.key)}
    cluster.options["tls"] = {**tls, "plain": plain}
    node.config = cluster.directory / f"{node.name}.yaml"
    cluster.write_config(node.config)


def get_alarms(cluster: Cluster, number: int) -> str:
    return " ".join(str(alarm) for alarm in cluster.status(number)["alarms"])  # type: ignore[attr-defined]
