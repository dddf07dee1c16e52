"""What a balancer sends to Rocinante and to Redis. Where Redis has several ways, it gets the cheapest."""

import random
import subprocess
import sys
from abc import ABC, abstractmethod
from collections.abc import Collection
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Any, Final

from rocinante.client import Client, FlowSelection, constants
from rocinante.client.affinity.reporter import seconds_until_report
from rocinante.client.flow_messages import FLOW_DELETE, FLOW_UPDATE, FLOW_WATCH, FLOW_WRITE
from rocinante.client.methods import REPORT_AGENT
from rocinante.client.streams import RESUMABLE_METADATA
from rocinante.flows import FlowRecord, encode_batch, service_address
from rocinante.flows.batch import build_batch, encode_record
from rocinante.flows.layout import HEADER_BYTES, KEY_V4_BYTES
from rocinante.pb.v1 import cluster_pb2, flow_pb2
from rocinante.server.api.grpc.constants import WATCH_SENDS_PER_S, WATCH_UNPACED_SENDS
from rocinante.tools.bench.clusters import BenchmarkCluster
from rocinante.version import __version__
from tests.benchmarks.fleet.flows import SERVICE_ADDRESS, SESSION_SERVICE, make_flow, make_placeholder
from tests.benchmarks.fleet.generator import BalancerConnection, FleetFailure, LoadGenerator, Templates
from tests.benchmarks.fleet.wire import (
    TIMEOUT_S,
    TTL_MS,
    GrpcConnection,
    Protocol,
    RawConnection,
    Request,
    encode_command,
    frame_message,
)
from tests.benchmarks.systems import (
    FLOWS_TOKEN,
    SERVICE_TOKEN,
    TOKEN,
    RedisCluster,
    RocinanteCluster,
    create_tls_files,
)
from tests.support.balancers import make_report
from tests.support.ports import HOST
from tests.support.seeds import SEED

_ROW: Final = encode_batch([make_placeholder()])[0][HEADER_BYTES:]
"""The key and value of a record. All systems store these 90 bytes."""
_KEY: Final = _ROW[:KEY_V4_BYTES]
_VALUE: Final = _ROW[KEY_V4_BYTES:]
_SCOPED_SERVICES: Final = (*(f"service{number}" for number in range(7)), SESSION_SERVICE)
_REQUEST_TIMEOUT_S: Final = constants.AFFINITY_REQUEST_TIMEOUT_S


def _build_object(record: FlowRecord) -> flow_pb2.FlowRecord:
    flow, backend = record.original, record.backend
    assert backend is not None
    source = flow_pb2.Endpoint(address=flow.source, port=flow.source_port)
    destination = flow_pb2.Endpoint(address=flow.destination, port=flow.destination_port)
    return flow_pb2.FlowRecord(
        original=flow_pb2.Tuple(zone=flow.zone, protocol=flow.protocol, source=source, destination=destination),
        backend=flow_pb2.Endpoint(address=backend.address, port=backend.port),
    )


class Target(ABC):
    """A running system. Claims go to the leader, and watches to the followers in turn."""

    system: BenchmarkCluster
    leader: str
    followers: list[str]
    leader_pid: int
    protocol: Protocol
    options: Collection[str] = ()

    def list_pids(self) -> list[int]:
        """Returns the processes whose CPU time counts."""
        return list(self.system.pids())

    @abstractmethod
    def get_templates(self, *, has_mirrors: bool, has_sessions: bool) -> Templates:
        """Returns the encoders of a balancer's requests."""

    @abstractmethod
    def connect_balancers(self, count: int) -> list[BalancerConnection]:
        """Opens connections for claims and releases."""

    @abstractmethod
    def connect_watch(
        self, endpoint: str, port: int | None, session: int, *, is_mirror: bool
    ) -> tuple[RawConnection, Request]:
        """Opens a connection for the watch of the balancer that writes in `session`. Only Rocinante is measured with a
        filter, or watched without a mirror."""

    @abstractmethod
    def count_flows(self) -> int:
        """Returns the number of generated flows that the system stores."""

    def verify(self) -> None:
        """Raises FleetFailure if the system did not run as intended."""
        if isinstance(self.system, RocinanteCluster) and self.system.endpoint("leader") != self.leader:
            raise FleetFailure("the leader changed, so the wrong process was measured")


class RocinanteTarget(Target):
    system: RocinanteCluster

    def __init__(
        self, stack: ExitStack, directory: Path, tree: Path | None = None, options: Collection[str] = ()
    ) -> None:
        self.tree = tree
        self.options = options
        self.protocol = Protocol.UNARY if "unary" in options else Protocol.DATA_FRAMES
        self._audit_file = directory / "audit.log"
        auth = {"auditFile": str(self._audit_file)} if "audit" in options else {}
        tls = create_tls_files(directory) if "tls" in options else None
        services = _SCOPED_SERVICES if "scoped" in options else ()
        self.system = RocinanteCluster(directory, tree=tree, tls=tls, services=services, auth=auth)
        self.client_options = self.system.client_options
        self._watch_token, self._write_token = (TOKEN, SERVICE_TOKEN if services else FLOWS_TOKEN) if tls else ("", "")
        stack.enter_context(self.system)
        leader = self.system.wait_for_leader()
        self.followers = self.system.endpoints()
        self.leader = self.followers.pop(leader)
        self.leader_pid = self.system.pids()[leader]
        self.client = stack.enter_context(Client(self.leader, timeout_s=TIMEOUT_S, **self.client_options))
        self.client.flows.renew([make_flow(0)], 1)  # waits until the cluster version allows conditional writes
        self._random = random.Random(SEED)

    def get_templates(self, *, has_mirrors: bool, has_sessions: bool) -> Templates:
        record = make_placeholder(is_session=has_sessions)
        return Templates(partial(self._encode_releases, record), partial(self._encode_claims, record))

    def _encode_releases(self, record: FlowRecord, count: int) -> bytes:
        request = flow_pb2.DeleteFlowsRequest(await_links=True)
        if "flows" in self.options:
            request.tuples.extend([_build_object(record).original] * count)
        else:
            request.keys.extend([record.key] * count)
        return self._encode_request("delete", request)

    def _encode_claims(self, record: FlowRecord, count: int) -> bytes:
        request = flow_pb2.UpdateFlowsRequest(
            if_absent=True, if_unassigned=True, fields=["backend"], ttl_ms=TTL_MS, await_links=True
        )
        if "flows" in self.options:
            request.flows.extend([_build_object(record)] * count)
        else:
            kind, row = encode_record(record)
            request.batch = build_batch(kind, count, [row] * count)
        return self._encode_request("update", request)

    def _encode_request(self, field: str, request: Any) -> bytes:
        if self.protocol is not Protocol.UNARY:  # the generator fills in the request ID
            timeout_ms = round(1000 * _REQUEST_TIMEOUT_S)
            request = flow_pb2.WriteFlowsRequest(session=1, seq=1, ack=1, timeout_ms=timeout_ms, **{field: request})
        return frame_message(request)

    def connect_balancers(self, count: int) -> list[BalancerConnection]:
        connections = [GrpcConnection(self.leader, self._write_token) for _ in range(count)]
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
        return BalancerConnection(connection, session, connection.start_stream(FLOW_WRITE.path))

    def connect_watch(
        self, endpoint: str, port: int | None, session: int, *, is_mirror: bool
    ) -> tuple[RawConnection, Request]:
        connection = GrpcConnection(endpoint, self._watch_token)
        request = flow_pb2.WatchFlowsRequest(
            filter=flow_pb2.FlowFilter(port=[port] if port else []),
            batches=True,
            pieces=True,
            snapshot=is_mirror,
            reassignments=not is_mirror,
            heartbeats=True,
            merged=True,
            may_reload=is_mirror,
            packed=True,
            holder=None if is_mirror else flow_pb2.FlowHolder(sessions=[session], omits_own=True),
            await_links=True,
        )
        return connection, Request(
            frame_message(request), connection.encode_headers(FLOW_WATCH.path, *RESUMABLE_METADATA)
        )

    def connect_reporter(self) -> RawConnection:
        """Opens a balancer's connection for its other calls, because the write stream has one of its own."""
        return GrpcConnection(self.leader, self._write_token)

    def start_periodic_calls(self, generator: LoadGenerator, connection: RawConnection) -> None:
        """Schedules the calls that an affinity makes even when it is idle."""
        assert isinstance(connection, GrpcConnection)
        number = self._random.randrange(1, 1 << 22)
        report = make_report(number, version=__version__, pid=4_000 + number, lag_ms=300, claims=100_000)
        request = Request(
            frame_message(report), connection.encode_headers(REPORT_AGENT.path, timeout_s=_REQUEST_TIMEOUT_S)
        )
        generator.repeat_call(connection, request, seconds_until_report(number), constants.AFFINITY_REPORT_INTERVAL_S)

    def count_flows(self) -> int:
        addresses = (SERVICE_ADDRESS, service_address(SESSION_SERVICE))
        return sum(self.client.flows.count(FlowSelection(address=address)).flows for address in addresses)

    def verify(self) -> None:
        super().verify()
        if "audit" in self.options:
            with self._audit_file.open() as lines:
                if sum(1 for _ in lines) < 2:  # the constructor's renewal is the first
                    raise FleetFailure("the audit log lacks the claims")


class RedisTarget(Target):
    """A batch is one pipeline: one `DEL` of the released flows, `SET NX GET` for each new one, one `PUBLISH` of both if
    there are mirrors, and `WAIT` for the replica."""

    system: RedisCluster
    protocol = Protocol.REDIS

    def __init__(self, stack: ExitStack, directory: Path, *, has_tls: bool = False) -> None:
        self._has_tls = has_tls
        tls = create_tls_files(directory) if has_tls else None
        self.system = stack.enter_context(RedisCluster(directory, nodes=2, tls=tls))
        self.system.disable_log_rewrites()
        self.leader, *self.followers = self.system.endpoints()
        self.leader_pid = self.system.pids()[0]

    def get_templates(self, *, has_mirrors: bool, has_sessions: bool) -> Templates:
        claim = encode_command(b"SET", _KEY, _VALUE, b"NX", b"GET", b"PX", b"%d" % TTL_MS)
        return Templates(
            releases=lambda count: encode_command(b"DEL", *[_KEY] * count),
            claims=lambda count: claim * count,
            published_releases=(lambda count: _KEY * count) if has_mirrors else None,
            published_claims=(lambda count: _ROW * count) if has_mirrors else None,
        )

    def connect_balancers(self, count: int) -> list[BalancerConnection]:
        return [BalancerConnection(RawConnection(self.leader, has_tls=self._has_tls)) for _ in range(count)]

    def connect_watch(
        self, endpoint: str, port: int | None, session: int, *, is_mirror: bool
    ) -> tuple[RawConnection, Request]:
        assert (port, is_mirror) == (None, True)
        return RawConnection(endpoint, has_tls=self._has_tls), Request(encode_command(b"SUBSCRIBE", b"flows"))

    def count_flows(self) -> int:
        return int(min(self.system.key_counts()))


class MergingRedisTarget(RedisTarget):
    """A relay on the replica merges the publications, with the pause of a follower that serves 100 mirrors."""

    def __init__(self, stack: ExitStack, directory: Path, *, has_tls: bool = False) -> None:
        super().__init__(stack, directory, has_tls=has_tls)
        replica = f"{HOST}:{self.system.ports[1]}"  # in plaintext, because a follower merges within its process
        pause_s = (100 - WATCH_UNPACED_SENDS) / WATCH_SENDS_PER_S
        command = [sys.executable, str(Path(__file__).with_name("redis_relay.py")), replica, str(pause_s)]
        self._relay = stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
        stack.callback(self._relay.kill)
        if self._relay.stdout is None or not self._relay.stdout.readline():
            raise FleetFailure("the relay did not start")

    def list_pids(self) -> list[int]:
        return [*super().list_pids(), self._relay.pid]

    def connect_watch(
        self, endpoint: str, port: int | None, session: int, *, is_mirror: bool
    ) -> tuple[RawConnection, Request]:
        return RawConnection(endpoint, has_tls=self._has_tls), Request(encode_command(b"SUBSCRIBE", b"merge"))
