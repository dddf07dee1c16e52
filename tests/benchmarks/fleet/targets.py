"""What a balancer sends to Rocinante, etcd and Redis. Where a baseline has several ways, it gets the cheapest."""

from __future__ import annotations

import random
from abc import ABC, abstractmethod
from collections.abc import Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final

from rocinante.client import Client, FlowSelection, constants
from rocinante.client.affinity.reporter import seconds_until_report
from rocinante.client.flow_messages import FLOW_DELETE, FLOW_GET, FLOW_UPDATE, FLOW_WATCH, FLOW_WRITE
from rocinante.client.methods import REPORT_AGENT
from rocinante.client.streams import RESUMABLE_METADATA
from rocinante.flows import FlowRecord, FlowTuple, encode_batch
from rocinante.flows.batch import HEADER_BYTES
from rocinante.flows.key import KEY_V4_BYTES
from rocinante.net.http2_extension_frames import ALLOWED_METADATA
from rocinante.pb.etcd import rpc_pb2
from rocinante.pb.v1 import cluster_pb2, flow_pb2
from rocinante.version import __version__
from tests.benchmarks.fleet.generator import BATCH_FLOWS_MAX, BalancerConnection, FleetFailure, LoadGenerator, Templates
from tests.benchmarks.fleet.wire import (
    BACKEND,
    SERVICE_ADDRESS,
    TIMEOUT_S,
    TTL_MS,
    GrpcConnection,
    Protocol,
    RawConnection,
    Request,
    encode_command,
    frame_message,
    make_flow,
)
from tests.benchmarks.systems import BenchmarkCluster, EtcdCluster, RedisCluster, RocinanteCluster
from tests.benchmarks.tls_auth import TOKEN, SecuredCluster
from tests.support.balancers import make_report
from tests.support.ports import HOST
from tests.support.seeds import SEED

_RECORDS: Final = [FlowRecord(make_flow(number), backend=BACKEND) for number in range(BATCH_FLOWS_MAX)]
_ROWS: Final = [batch[HEADER_BYTES:] for record in _RECORDS for batch in encode_batch([record])]
"""Key and value of each record. All systems store and deliver these 90 bytes."""
_KEYS: Final = [row[:KEY_V4_BYTES] for row in _ROWS]
_REQUEST_TIMEOUT_S: Final = constants.AFFINITY_REQUEST_TIMEOUT_S


class Target(ABC):
    """A running system. Claims go to the leader, and watches to the followers in turn."""

    system: BenchmarkCluster | RedisCluster
    leader: str
    followers: list[str]
    leader_pid: int
    protocol: Protocol

    @abstractmethod
    def get_templates(self, *, has_mirrors: bool) -> Templates:
        """Returns the encoders of a balancer's requests."""

    @abstractmethod
    def connect_balancers(self, count: int) -> list[BalancerConnection]:
        """Opens connections for claims and releases."""

    @abstractmethod
    def connect_watch(self, endpoint: str, port: int | None, *, is_mirror: bool) -> tuple[RawConnection, Request]:
        """Opens a connection for a watch. Only Rocinante is measured with a filter, or watched without a mirror."""

    @abstractmethod
    def count_flows(self) -> int:
        """Returns the number of generated flows that the system stores."""


class RocinanteTarget(Target):
    system: RocinanteCluster

    def __init__(
        self,
        stack: ExitStack,
        directory: Path,
        tree: Path | None = None,
        protocol: Protocol = Protocol.DIRECT_FRAMES,
        *,
        is_secured: bool = False,
    ) -> None:
        self.tree = tree
        self.protocol = protocol
        self.system = SecuredCluster(directory, tree) if is_secured else RocinanteCluster(directory, tree=tree)
        stack.enter_context(self.system)
        self._token = TOKEN if is_secured else ""
        self.client_options: dict[str, Any] = {}
        if isinstance(self.system, SecuredCluster):
            self.client_options = {"cacert": self.system.ca_path, "token": TOKEN}
        leader = self.system.wait_for_leader()
        self.followers = self.system.endpoints()
        self.leader = self.followers.pop(leader)
        self.leader_pid = self.system.pids()[leader]
        self.client = stack.enter_context(Client(self.leader, timeout_s=TIMEOUT_S, **self.client_options))
        self.client.flows.renew([make_flow(0)], 1)  # waits until the cluster version allows conditional writes
        self._needs_polls = str(self.system.cluster.status(1)["version"]).startswith("0.5.")
        self._random = random.Random(SEED)

    def get_templates(self, *, has_mirrors: bool) -> Templates:
        return self.build_templates(_RECORDS)

    def build_templates(self, records: Sequence[FlowRecord]) -> Templates:
        keys = [record.key for record in records]
        return Templates(partial(self._encode_releases, keys), partial(self._encode_claims, records))

    def _encode_releases(self, keys: Sequence[bytes], count: int) -> bytes:
        return self._encode_request("delete", flow_pb2.DeleteFlowsRequest(keys=keys[:count], await_links=True))

    def _encode_claims(self, records: Sequence[FlowRecord], count: int) -> bytes:
        (batch,) = encode_batch(records[:count])
        request = flow_pb2.UpdateFlowsRequest(
            batch=batch, if_absent=True, if_unassigned=True, fields=["backend"], ttl_ms=TTL_MS, await_links=True
        )
        return self._encode_request("update", request)

    def _encode_request(self, field: str, request: Any) -> bytes:
        if self.protocol is not Protocol.UNARY:  # the generator fills in the request ID
            timeout_ms = round(1000 * _REQUEST_TIMEOUT_S)
            request = flow_pb2.WriteFlowsRequest(session=1, seq=1, ack=1, timeout_ms=timeout_ms, **{field: request})
        return frame_message(request)

    def connect_balancers(self, count: int, token: str = "") -> list[BalancerConnection]:
        is_direct = self.protocol is Protocol.DIRECT_FRAMES
        token = token or self._token
        connections = [GrpcConnection(self.leader, token, has_direct_frames=is_direct) for _ in range(count)]
        for connection in connections:
            connection.start_call("/rocinante.v1.Cluster/OpenSession", cluster_pb2.OpenSessionRequest())
        return [
            self._prepare_writes(
                connection, cluster_pb2.OpenSessionResponse.FromString(connection.finish_call()).session
            )
            for connection in connections
        ]

    def _prepare_writes(self, connection: GrpcConnection, session: int) -> BalancerConnection:
        if self.protocol is Protocol.UNARY:
            metadata = ("rocinante-session", f"{session:016x}")
            release, claim = (
                connection.encode_headers(method.path, metadata, timeout_s=_REQUEST_TIMEOUT_S)
                for method in (FLOW_DELETE, FLOW_UPDATE)
            )
            return BalancerConnection(connection, session, release_headers=release, claim_headers=claim)
        if self.protocol is Protocol.DATA_FRAMES:
            return BalancerConnection(connection, session, connection.start_stream(FLOW_WRITE.path))
        stream = connection.start_stream(FLOW_WRITE.path, ALLOWED_METADATA)
        if ALLOWED_METADATA not in (response := connection.receive_metadata()).items():
            raise FleetFailure(f"the node has no write stream with direct frames ({response}); use --systems unary")
        return BalancerConnection(connection, session, stream)

    def connect_watch(self, endpoint: str, port: int | None, *, is_mirror: bool) -> tuple[RawConnection, Request]:
        connection = GrpcConnection(endpoint, self._token)
        request = flow_pb2.WatchFlowsRequest(
            filter=flow_pb2.FlowFilter(port=[port] if port else []),
            batches=True,
            pieces=True,
            snapshot=is_mirror,
            reassignments=not is_mirror,
            heartbeats=True,
            merged=True,
            may_reload=is_mirror,
            await_links=True,
        )
        return connection, Request(
            frame_message(request), connection.encode_headers(FLOW_WATCH.path, *RESUMABLE_METADATA)
        )

    def start_periodic_calls(self, generator: LoadGenerator, connection: RawConnection) -> None:
        """Schedules the calls that an affinity makes even when it is idle."""
        assert isinstance(connection, GrpcConnection)
        if self._needs_polls:  # these nodes send no heartbeats
            poll = flow_pb2.GetFlowsRequest(packed_keys=FlowTuple(0, 0, bytes(4), 0, bytes(4), 0).key())
            request = Request(
                frame_message(poll), connection.encode_headers(FLOW_GET.path, timeout_s=_REQUEST_TIMEOUT_S)
            )
            interval_s = constants.MIRROR_POLL_INTERVAL_S
            generator.repeat_call(connection, request, self._random.uniform(0, interval_s), interval_s)
        else:  # 0.5.0 rejects reports, so a real affinity rarely sends them there
            number = self._random.randrange(1, 1 << 22)
            report = make_report(number, version=__version__, pid=4_000 + number, lag_ms=300, claims=100_000)
            request = Request(
                frame_message(report), connection.encode_headers(REPORT_AGENT.path, timeout_s=_REQUEST_TIMEOUT_S)
            )
            generator.repeat_call(
                connection, request, seconds_until_report(number), constants.AFFINITY_REPORT_INTERVAL_S
            )

    def count_flows(self) -> int:
        return self.client.flows.count(FlowSelection(address=SERVICE_ADDRESS)).flows


class EtcdTarget(Target):
    """A batch is one transaction that puts all keys if none exists, and otherwise reads them. Keys have no lease."""

    protocol = Protocol.UNARY

    def __init__(self, stack: ExitStack, directory: Path) -> None:
        self.system = stack.enter_context(EtcdCluster(directory, 3, f"--max-txn-ops={BATCH_FLOWS_MAX}"))
        self.followers = list(self.system.endpoints())
        leader = self.system.wait_for_leader()
        self.leader = self.followers.pop(leader)
        self.leader_pid = self.system.pids()[leader]

    def get_templates(self, *, has_mirrors: bool) -> Templates:
        return Templates(None, self._encode_claims)

    def _encode_claims(self, count: int) -> bytes:
        request = rpc_pb2.TxnRequest()
        for row in _ROWS[:count]:
            key = row[:KEY_V4_BYTES]
            request.compare.add(key=key, version=0)
            request.success.add(request_put=rpc_pb2.PutRequest(key=key, value=row[KEY_V4_BYTES:]))
            request.failure.add(request_range=rpc_pb2.RangeRequest(key=key))
        return frame_message(request)

    def connect_balancers(self, count: int) -> list[BalancerConnection]:
        balancers: list[BalancerConnection] = []
        for _ in range(count):
            connection = GrpcConnection(self.leader)
            connection.start_call("/etcdserverpb.Maintenance/Status", rpc_pb2.StatusRequest())  # fills the HPACK table
            connection.finish_call()
            headers = connection.encode_headers("/etcdserverpb.KV/Txn", timeout_s=_REQUEST_TIMEOUT_S)
            balancers.append(BalancerConnection(connection, claim_headers=headers))
        return balancers

    def connect_watch(self, endpoint: str, port: int | None, *, is_mirror: bool) -> tuple[RawConnection, Request]:
        assert (port, is_mirror) == (None, True)
        connection = GrpcConnection(endpoint)
        request = rpc_pb2.WatchRequest(create_request=rpc_pb2.WatchCreateRequest(key=b"\0", range_end=b"\1"))
        return connection, Request(
            frame_message(request), connection.encode_headers("/etcdserverpb.Watch/Watch"), is_last=False
        )

    def count_flows(self) -> int:
        connection = GrpcConnection(self.leader)
        with connection.socket:
            connection.start_call(
                "/etcdserverpb.KV/Range", rpc_pb2.RangeRequest(key=b"\0", range_end=b"\1", count_only=True)
            )
            return rpc_pb2.RangeResponse.FromString(connection.finish_call()).count


class RedisTarget(Target):
    """A batch is one pipeline: one `DEL` of the released flows, `SET NX GET` for each new one, one `PUBLISH` of both if
    there are mirrors, and `WAIT` for the replica."""

    system: RedisCluster
    protocol = Protocol.REDIS

    def __init__(self, stack: ExitStack, directory: Path) -> None:
        self.system = stack.enter_context(RedisCluster(directory, nodes=2))
        self.system.disable_log_rewrites()
        self.leader, *self.followers = (f"{HOST}:{port}" for port in self.system.ports)
        self.leader_pid = self.system.pids()[0]

    def get_templates(self, *, has_mirrors: bool) -> Templates:
        options = (b"NX", b"GET", b"PX", b"%d" % TTL_MS)
        claims = [encode_command(b"SET", row[:KEY_V4_BYTES], row[KEY_V4_BYTES:], *options) for row in _ROWS]
        return Templates(
            releases=lambda count: encode_command(b"DEL", *_KEYS[:count]),
            claims=lambda count: b"".join(claims[:count]),
            published_releases=(lambda count: b"".join(_KEYS[:count])) if has_mirrors else None,
            published_claims=(lambda count: b"".join(_ROWS[:count])) if has_mirrors else None,
        )

    def connect_balancers(self, count: int) -> list[BalancerConnection]:
        return [BalancerConnection(RawConnection(self.leader)) for _ in range(count)]

    def connect_watch(self, endpoint: str, port: int | None, *, is_mirror: bool) -> tuple[RawConnection, Request]:
        assert (port, is_mirror) == (None, True)
        return RawConnection(endpoint), Request(encode_command(b"SUBSCRIBE", b"flows"))

    def count_flows(self) -> int:
        return int(min(self.system.key_counts()))
