"""Faults that can stall a node while its process keeps running."""

from __future__ import annotations

import contextlib
import shutil
import socket
from collections.abc import Iterator
from typing import Final
from weakref import WeakKeyDictionary

from rocinante.pb.etcd import rpc_pb2
from tests.faults.cluster import NetworkCluster
from tests.faults.faulty_disks import ask, disks_of
from tests.faults.nemeses.disks import NOT_LIVE, STEPPED_DOWN, disk_fault
from tests.faults.preload import Operation
from tests.faults.registry import Expect, Scene, fault
from tests.support.log_pipe import LogPipe

FOREVER_S: Final = 3600.0
LASTS_S: Final = (7.0, 12.0)
"""Longer than a node takes to report a stall."""
DISK_ALARM: Final = r"ALARM: the disk has stalled: a sync of the log in \S+/data "
CONFLICT: Final = "ALARM: the committed log conflicts"
CONNECT_S: Final = 15.0
WATCHES_MAX: Final = 900
"""More than a node accepts, but below this process's file descriptor limit."""
WATCHES_AT_ONCE: Final = 50
_WATCH_BODY: Final = b'{"create_request": {"key": "cXVpZXQ="}}'
_WATCH: Final = b"POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n" % len(_WATCH_BODY)
_PIPES: Final[WeakKeyDictionary[NetworkCluster, dict[int, LogPipe]]] = WeakKeyDictionary()


def _hang(scene: Scene, *numbers: int) -> Iterator[None]:
    """Blocks all syncs of these nodes until the fault is healed."""
    scene.fault(*numbers)
    rules = [disks_of(scene)[number].calls.slow(Operation.SYNC, FOREVER_S) for number in numbers]
    yield
    for number in numbers:
        scene.wait_logged(DISK_ALARM, number)
    for rule in rules:
        scene.hit(rule.hits)
        rule.clear()


@disk_fault(
    "disk-stalls-leader",
    lasts_s=LASTS_S,
    gap_s_max=5.0,
    stalls=True,
    expects=[Expect("faulted", STEPPED_DOWN)],
    forbids=[Expect("faulted", r"candidate in term")],
    tolerates=[NOT_LIVE],
)
def disk_stalls_leader(scene: Scene) -> Iterator[None]:
    """Blocks the leader's syncs indefinitely. Another node takes over, and leases still expire."""
    leader = scene.leader()
    cluster, other = scene.cluster, scene.others(leader)[0]
    hang = _hang(scene, leader)
    next(hang)
    grant = rpc_pb2.LeaseGrantRequest(TTL=2)
    lease = cluster.call(other, "/etcdserverpb.Lease/LeaseGrant", grant, rpc_pb2.LeaseGrantResponse).ID
    yield
    request = rpc_pb2.LeaseLeasesRequest()
    left = cluster.call(other, "/etcdserverpb.Lease/LeaseLeases", request, rpc_pb2.LeaseLeasesResponse).leases
    if lease in [each.ID for each in left]:
        raise AssertionError(f"a 2 s lease did not expire while the disk of node{leader} was stalled")
    next(hang, None)


@disk_fault(
    "disk-stalls-followers",
    lasts_s=LASTS_S,
    stalls=True,
    expects=[Expect("others", "ALARM: the node cannot serve requests")],
    tolerates=[NOT_LIVE],
)
def disk_stalls_followers(scene: Scene) -> Iterator[None]:
    """Blocks the syncs of all followers indefinitely. The leader gets heartbeat responses but cannot commit."""
    yield from _hang(scene, *scene.others(scene.leader()))


@contextlib.contextmanager
def log_pipes(cluster: NetworkCluster) -> Iterator[None]:
    """Test rig that redirects each node's log output to a pipe."""
    with contextlib.ExitStack() as stack:
        pipes = _PIPES[cluster] = {}
        for number, node in cluster.nodes.items():
            pipes[number] = stack.enter_context(LogPipe(node.log))
            node.output = pipes[number].path
        yield


@fault("log-unread", rig=log_pipes, gap_s_max=5.0)
def log_unread(scene: Scene) -> Iterator[None]:
    """Stops reading all log pipes during a leadership transfer. Requests continue, and the lines arrive later."""
    cluster, leader = scene.cluster, scene.leader()
    scene.fault(*scene.numbers)
    for pipe in _PIPES[cluster].values():
        pipe.stall()
    cluster.client.cluster.transfer(cluster.identity(scene.others(leader)[0]))
    yield
    for pipe in _PIPES[cluster].values():
        pipe.resume()
    scene.wait_logged("transferring leadership to", leader)


@fault("many-watches", gap_s_max=5.0)
def many_watches(scene: Scene) -> Iterator[None]:
    """Opens JSON watches on a node until it rejects one. The node must keep serving other requests."""
    node = scene.cluster.nodes[scene.fault(scene.random.choice(scene.numbers))]
    with contextlib.ExitStack() as stack:
        for _ in range(WATCHES_MAX // WATCHES_AT_ONCE):
            address = (node.address, node.rest)
            batch = [stack.enter_context(socket.create_connection(address, CONNECT_S)) for _ in range(WATCHES_AT_ONCE)]
            for connection in batch:
                connection.sendall(_WATCH + _WATCH_BODY)
            accepted = sum(connection.recv(4096).startswith(b"HTTP/1.1 200") for connection in batch)
            scene.hit(accepted)
            if accepted < len(batch):
                scene.note(f"{scene.hits} watches")
                break
        else:
            raise AssertionError(f"{node.name} accepted {WATCHES_MAX} watches")
        yield
        if (status := ask(node, "PUT", "/v1/kv/watched", b"1")[0]) != 200:
            raise AssertionError(f"{node.name} responded to a put with {status} while the watches were open")


@fault("member-rolled-back", sizes=[3], loses_writes=True, tolerates=[CONFLICT])
def member_rolled_back(scene: Scene) -> Iterator[None]:
    """Restores a member from an old copy, which helps elect a leader. The node with lost writes reports a conflict."""
    cluster, holder = scene.cluster, scene.fault(scene.leader())
    rolled_back, behind = scene.others(holder)
    cluster.wait_until(lambda: not any(each["alarms"] for each in cluster.statuses().values()), "all nodes can vote")
    cluster.stop(rolled_back)
    copy = shutil.copytree(cluster.nodes[rolled_back].data, cluster.directory / "old-copy")
    cluster.start(rolled_back)
    cluster.wait_applied()
    cluster.stop(behind)
    for number in range(20):
        cluster.put(holder, f"lost/{number}", "acknowledged")
    cluster.kill_at_once([holder, rolled_back])
    cluster.wipe(rolled_back)
    copy.rename(cluster.nodes[rolled_back].data)
    cluster.start(rolled_back, behind)
    cluster.wait_leader()
    cluster.start(holder, wait=False)
    scene.wait_logged(CONFLICT, holder)
    yield
    cluster.stop(holder)
    cluster.wipe(holder)
    cluster.start(holder, wait=False)
