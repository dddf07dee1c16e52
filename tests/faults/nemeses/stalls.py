"""Faults that can stall a node while its process keeps running."""

import contextlib
import shutil
import socket
from collections.abc import Iterator
from typing import Final
from weakref import WeakKeyDictionary

from rocinante.pb.etcd import rpc_pb2
from tests.faults.cluster import NetworkCluster
from tests.faults.faulty_disks import http_request, node_disks
from tests.faults.nemeses.disks import LIVENESS_FAILED, STEPPED_DOWN, disk_fault
from tests.faults.preload import Operation
from tests.faults.registry import FaultContext, LogPattern, fault
from tests.support.log_pipe import LogPipe

FOREVER_S: Final = 3600.0
STALL_DURATION_S: Final = (7.0, 12.0)
"""Longer than a node takes to report a stall."""
DISK_ALARM: Final = r"ALARM: the disk has stalled: a sync of the log in \S+/data "
CONFLICT_ALARM: Final = "ALARM: the committed log conflicts"
CONNECT_TIMEOUT_S: Final = 15.0
WATCHES_MAX: Final = 900
"""More than a node accepts, but below this process's file descriptor limit."""
WATCH_BATCH_SIZE: Final = 50
_WATCH_BODY: Final = b'{"create_request": {"key": "cXVpZXQ="}}'
_WATCH_HEADERS: Final = b"POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n" % len(_WATCH_BODY)
_PIPES: Final[WeakKeyDictionary[NetworkCluster, dict[int, LogPipe]]] = WeakKeyDictionary()


def _block_syncs(ctx: FaultContext, *numbers: int) -> Iterator[None]:
    """Blocks all syncs of these nodes until the fault is healed."""
    ctx.mark_faulted(*numbers)
    rules = [node_disks(ctx)[number].injector.slow(Operation.SYNC, FOREVER_S) for number in numbers]
    yield
    for number in numbers:
        ctx.wait_logged(DISK_ALARM, number)
    for rule in rules:
        ctx.record_hits(rule.hits)
        rule.clear()


@disk_fault(
    "disk-stalls-leader",
    lasts_s=STALL_DURATION_S,
    gap_s_max=5.0,
    stalls=True,
    expects=[LogPattern("faulted", STEPPED_DOWN)],
    forbids=[LogPattern("faulted", r"candidate in term")],
    tolerates=[LIVENESS_FAILED],
)
def disk_stalls_leader(ctx: FaultContext) -> Iterator[None]:
    """Blocks the leader's syncs indefinitely. Another node takes over, and leases still expire."""
    leader = ctx.leader()
    cluster, other = ctx.cluster, ctx.others(leader)[0]
    stall = _block_syncs(ctx, leader)
    next(stall)
    grant = rpc_pb2.LeaseGrantRequest(TTL=2)
    lease = cluster.call(other, "/etcdserverpb.Lease/LeaseGrant", grant, rpc_pb2.LeaseGrantResponse).ID
    yield
    request = rpc_pb2.LeaseLeasesRequest()
    leases = cluster.call(other, "/etcdserverpb.Lease/LeaseLeases", request, rpc_pb2.LeaseLeasesResponse).leases
    if lease in [remaining.ID for remaining in leases]:
        raise AssertionError(f"a 2 s lease did not expire while the disk of node{leader} was stalled")
    next(stall, None)


@disk_fault(
    "disk-stalls-followers",
    lasts_s=STALL_DURATION_S,
    stalls=True,
    expects=[LogPattern("others", "ALARM: the node cannot serve requests")],
    tolerates=[LIVENESS_FAILED],
)
def disk_stalls_followers(ctx: FaultContext) -> Iterator[None]:
    """Blocks the syncs of all followers indefinitely. The leader gets heartbeat responses but cannot commit."""
    yield from _block_syncs(ctx, *ctx.others(ctx.leader()))


@contextlib.contextmanager
def log_pipe_rig(cluster: NetworkCluster) -> Iterator[None]:
    """Test rig that redirects each node's log output to a pipe."""
    with contextlib.ExitStack() as stack:
        pipes = _PIPES[cluster] = {}
        for number, node in cluster.nodes.items():
            pipes[number] = stack.enter_context(LogPipe(node.log))
            node.output = pipes[number].path
        yield


@fault("log-unread", rig=log_pipe_rig, gap_s_max=5.0)
def log_unread(ctx: FaultContext) -> Iterator[None]:
    """Stops reading all log pipes during a leadership transfer. Requests continue, and the lines arrive later."""
    cluster, leader = ctx.cluster, ctx.leader()
    ctx.mark_faulted(*ctx.numbers)
    for pipe in _PIPES[cluster].values():
        pipe.stall()
    cluster.client.cluster.transfer(cluster.node_id(ctx.others(leader)[0]))
    yield
    for pipe in _PIPES[cluster].values():
        pipe.resume()
    ctx.wait_logged("transferring leadership to", leader)


@fault("many-watches", gap_s_max=5.0)
def many_watches(ctx: FaultContext) -> Iterator[None]:
    """Opens JSON watches on a node until it rejects one. The node must keep serving other requests."""
    node = ctx.cluster.nodes[ctx.mark_faulted(ctx.random.choice(ctx.numbers))]
    with contextlib.ExitStack() as stack:
        for _ in range(WATCHES_MAX // WATCH_BATCH_SIZE):
            address = (node.address, node.rest)
            batch = [
                stack.enter_context(socket.create_connection(address, CONNECT_TIMEOUT_S))
                for _ in range(WATCH_BATCH_SIZE)
            ]
            for connection in batch:
                connection.sendall(_WATCH_HEADERS + _WATCH_BODY)
            accepted = sum(connection.recv(4096).startswith(b"HTTP/1.1 200") for connection in batch)
            ctx.record_hits(accepted)
            if accepted < len(batch):
                ctx.add_note(f"{ctx.hits} watches")
                break
        else:
            raise AssertionError(f"{node.name} accepted {WATCHES_MAX} watches")
        yield
        if (status := http_request(node, "PUT", "/v1/kv/watched", b"1")[0]) != 200:
            raise AssertionError(f"{node.name} responded to a put with {status} while the watches were open")


@fault("member-rolled-back", sizes=[3], loses_writes=True, tolerates=[CONFLICT_ALARM])
def member_rolled_back(ctx: FaultContext) -> Iterator[None]:
    """Restores a member from an old copy, which helps elect a leader. The node with lost writes reports a conflict."""
    cluster, old_leader = ctx.cluster, ctx.mark_faulted(ctx.leader())
    rolled_back, lagging = ctx.others(old_leader)
    cluster.wait_until(
        lambda: not any(status["alarms"] for status in cluster.statuses().values()), "all nodes can vote"
    )
    cluster.stop(rolled_back)
    copy = shutil.copytree(cluster.nodes[rolled_back].data, cluster.directory / "old-copy")
    cluster.start(rolled_back)
    cluster.wait_applied()
    cluster.stop(lagging)
    for number in range(20):
        cluster.put(old_leader, f"lost/{number}", "acknowledged")
    cluster.kill_simultaneously([old_leader, rolled_back])
    cluster.wipe(rolled_back)
    copy.rename(cluster.nodes[rolled_back].data)
    cluster.start(rolled_back, lagging)
    cluster.wait_leader()
    cluster.start(old_leader, wait=False)
    ctx.wait_logged(CONFLICT_ALARM, old_leader)
    yield
    cluster.stop(old_leader)
    cluster.wipe(old_leader)
    cluster.start(old_leader, wait=False)
