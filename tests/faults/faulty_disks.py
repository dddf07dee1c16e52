"""Test rig that gives each node a disk with injectable faults, and helpers for the faults that use it.

Each node keeps its data on its own small file system (disk.py) and runs with the fault injection library (preload.py),
which is inactive until a fault adds a rule. The disk, corruption, power and snapshot faults can therefore share
clusters.

    disks = node_disks(ctx)
    disks[leader].injector.fail(Operation.SYNC, errno.EIO)
    disks[leader].volume.fill()
"""

from __future__ import annotations

import contextlib
import http.client
import json
import urllib.error
import urllib.request
from collections.abc import Iterator, Mapping
from dataclasses import dataclass
from random import Random
from typing import Any, Final
from weakref import WeakKeyDictionary

from rocinante.errors import RocinanteError
from tests.faults.cluster import NetworkCluster
from tests.faults.disk import MIB, Disk, sweep, unusable
from tests.faults.preload import FaultyDisk
from tests.faults.registry import Scene
from tests.support.cluster import NodeProcess, Status

DISK_BYTES: Final = 128 * MIB
RESERVE_BYTES: Final = 8 * MIB
OPTIONS: Final[Mapping[str, object]] = {
    "storage": {"compactEntries": 300, "keepEntries": 50, "diskReserveBytes": RESERVE_BYTES}
}
"""Cluster options that trigger a snapshot every second or two, so that each fault overlaps with some, and set a disk
reserve that suits the small volumes."""
REST_TIMEOUT_S: Final = 30.0
EXIT_S: Final = 90.0


@dataclass(frozen=True, slots=True)
class NodeDisk:
    volume: Disk
    calls: FaultyDisk


_DISKS: Final[WeakKeyDictionary[NetworkCluster, dict[int, NodeDisk]]] = WeakKeyDictionary()


def disks_of(scene: Scene) -> dict[int, NodeDisk]:
    """Returns the disk of each node, keyed by node number."""
    return _DISKS[scene.cluster]


@contextlib.contextmanager
def own_disks(cluster: NetworkCluster) -> Iterator[None]:
    """Test rig that gives each node its own disk for as long as its process may run."""
    sweep()
    with contextlib.ExitStack() as stack:
        _DISKS[cluster] = {number: _equip(node, stack) for number, node in cluster.nodes.items()}
        yield


def _equip(node: NodeProcess, stack: contextlib.ExitStack) -> NodeDisk:
    place = node.data.with_name(f"{node.name}-disk")
    # Without loop devices, the fault injection library simulates the faults that need a real file system.
    make = Disk.tmpfs if unusable() else Disk.ext4
    volume = stack.enter_context(make(place, DISK_BYTES))
    node.data = place / "data"
    calls = FaultyDisk(node.data, node.log.with_suffix(".control"))
    stack.callback(calls.close)
    node.environment.update(calls.environment())
    return NodeDisk(volume, calls)


# --- helpers shared by several faults


def cut_power(scene: Scene, *numbers: int) -> bool:
    """Cuts the power of these nodes simultaneously.

    Returns True if their file systems were shut down. Returns False if the processes were only killed, in which case
    `restore_power` discards their unsynced data."""
    disks = disks_of(scene)
    real = all(disks[number].volume.kind == "ext4" for number in numbers) and scene.random.random() < 0.5
    for number in numbers:
        scene.cluster.may_die(number)
    if real:
        for number in numbers:
            disks[number].volume.cut_power()
    scene.cluster.kill_at_once(numbers)
    return real


def restore_power(scene: Scene, *numbers: int, real: bool) -> None:
    """Puts the disks of these nodes into the state after a power failure, without starting the nodes."""
    for number in numbers:
        disk = disks_of(scene)[number]
        if real:
            disk.volume.restore_power()
            disk.calls.all_is_synced()
            scene.note(f"node{number} lost power")
        else:
            lost = disk.calls.power_cut(Random(scene.random.random()))
            scene.note(f"node{number} lost power: {'; '.join(lost) or 'no unsynced data'}")


def ends_with(scene: Scene, number: int, status: int, because: str) -> None:
    """Waits for the node to exit on its own, and asserts that its exit status is `status`."""
    got = scene.cluster.wait_exit(number, EXIT_S)
    if got != status:
        raise AssertionError(
            f"node{number} exited with status {got}, expected {status}: {because}\n{scene.cluster.nodes[number].tail(5)}"
        )


def lead(scene: Scene, number: int) -> None:
    """Transfers leadership to the node, retrying until it is the leader."""
    identity = scene.cluster.identity(number)

    def leads() -> bool:
        with contextlib.suppress(RocinanteError):  # there may be no leader at the moment
            scene.cluster.client.cluster.transfer(identity)
        return scene.cluster.leader() == number

    scene.cluster.wait_until(leads, f"node{number} is the leader")


def forget(scene: Scene, number: int) -> None:
    """Drops a removed and stopped node from the test cluster, so that a later node can reuse its number."""
    if scene.cluster.nodes[number].running:
        raise AssertionError(f"node{number} is still running")
    scene.cluster.wipe(number)
    del scene.cluster.nodes[number]


def refuses_to_start(scene: Scene, number: int) -> tuple[int, str]:
    """Starts a node that is expected to fail, and returns its exit status and its output other than log lines."""
    log = scene.cluster.nodes[number].log
    offset = log.stat().st_size
    scene.cluster.start(number, wait=False)
    status = scene.cluster.wait_exit(number, EXIT_S)
    return status, spoken(log.read_bytes()[offset:].decode(errors="replace"))


def spoken(text: str) -> str:
    """Returns a node's output without the log lines, which start with a timestamp."""
    return "\n".join(line for line in text.splitlines() if not line.startswith("20"))


def ask(node: NodeProcess, method: str, path: str, body: object = None) -> tuple[int, Any]:
    """Sends one HTTP request to a node. Returns the status (0 if there was no response) and the body, parsed as JSON if
    possible."""
    data = None if body is None else body if isinstance(body, bytes) else json.dumps(body).encode()
    headers = {"Rocinante-Timeout-Ms": "2000"}
    if data is not None and data is not body:
        headers["Content-Type"] = "application/json"
    request = urllib.request.Request(node.url + path, data=data, method=method, headers=headers)
    try:
        with urllib.request.urlopen(request, timeout=REST_TIMEOUT_S) as response:
            status, content = response.status, response.read()
    except urllib.error.HTTPError as refusal:
        status, content = refusal.code, refusal.read()
    except (OSError, http.client.HTTPException) as error:
        return 0, str(error)
    try:
        return status, json.loads(content)
    except ValueError:
        return status, content.decode(errors="replace")


def alarms(status: Status | None) -> str:
    """Returns a node's alarms as one string, which is empty if it has none or did not respond."""
    if status is None:
        return ""
    rows = status["alarms"]
    assert isinstance(rows, list)
    return "; ".join(rows)
