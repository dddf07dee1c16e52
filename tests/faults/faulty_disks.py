"""Test rig that gives each node a disk with injectable faults, and helpers for the faults that use it.

Each node keeps its data on its own small file system (disk.py) and runs with the fault injection library (preload.py),
which is inactive until a fault adds a rule. The disk, corruption, power and snapshot faults can therefore share
clusters.

    disks = node_disks(ctx)
    disks[leader].injector.fail(Operation.SYNC, errno.EIO)
    disks[leader].volume.fill()
"""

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
from tests.faults.disk import MIB, ScratchVolume, ext4_unavailable_reason, remove_stale_volumes
from tests.faults.preload import FaultyDisk
from tests.faults.registry import FaultContext
from tests.support.cluster import NodeProcess, Status

DISK_BYTES: Final = 128 * MIB
RESERVE_BYTES: Final = 8 * MIB
DISK_OPTIONS: Final[Mapping[str, object]] = {
    "storage": {"compactEntries": 300, "keepEntries": 50, "diskReserveBytes": RESERVE_BYTES}
}
"""Cluster options that trigger a snapshot every second or two, so that each fault overlaps with some, and set a disk
reserve that suits the small volumes."""
REST_TIMEOUT_S: Final = 30.0
EXIT_TIMEOUT_S: Final = 90.0


@dataclass(frozen=True, slots=True)
class NodeDisk:
    volume: ScratchVolume
    injector: FaultyDisk


_DISKS: Final[WeakKeyDictionary[NetworkCluster, dict[int, NodeDisk]]] = WeakKeyDictionary()


def node_disks(ctx: FaultContext) -> dict[int, NodeDisk]:
    """Returns the disk of each node, keyed by node number."""
    return _DISKS[ctx.cluster]


@contextlib.contextmanager
def faulty_disk_rig(cluster: NetworkCluster) -> Iterator[None]:
    """Test rig that gives each node its own disk for as long as its process may run."""
    remove_stale_volumes()
    with contextlib.ExitStack() as stack:
        _DISKS[cluster] = {number: _attach_disk(node, stack) for number, node in cluster.nodes.items()}
        yield


def _attach_disk(node: NodeProcess, stack: contextlib.ExitStack) -> NodeDisk:
    mount_point = node.data.with_name(f"{node.name}-disk")
    # Without loop devices, the fault injection library simulates the faults that need a real file system.
    create_volume = ScratchVolume.tmpfs if ext4_unavailable_reason() else ScratchVolume.ext4
    volume = stack.enter_context(create_volume(mount_point, DISK_BYTES))
    node.data = mount_point / "data"
    injector = FaultyDisk(node.data, node.log.with_suffix(".control"))
    stack.callback(injector.close)
    node.environment.update(injector.environment())
    return NodeDisk(volume, injector)


# --- helpers shared by several faults


def cut_power(ctx: FaultContext, *numbers: int) -> bool:
    """Cuts the power of these nodes simultaneously.

    Returns True if their file systems were shut down. Returns False if the processes were only killed, in which case
    `restore_power` discards their unsynced data."""
    disks = node_disks(ctx)
    is_fs_shutdown = all(disks[number].volume.kind == "ext4" for number in numbers) and ctx.random.random() < 0.5
    for number in numbers:
        ctx.cluster.expect_exit(number)
    if is_fs_shutdown:
        for number in numbers:
            disks[number].volume.cut_power()
    ctx.cluster.kill_simultaneously(numbers)
    return is_fs_shutdown


def restore_power(ctx: FaultContext, *numbers: int, is_fs_shutdown: bool) -> None:
    """Puts the disks of these nodes into the state after a power failure, without starting the nodes."""
    for number in numbers:
        disk = node_disks(ctx)[number]
        if is_fs_shutdown:
            disk.volume.restore_power()
            disk.injector.mark_all_synced()
            ctx.add_note(f"node{number} lost power")
        else:
            lost = disk.injector.power_cut(Random(ctx.random.random()))
            ctx.add_note(f"node{number} lost power: {'; '.join(lost) or 'no unsynced data'}")


def assert_exit_status(ctx: FaultContext, number: int, status: int, reason: str) -> None:
    """Waits for the node to exit on its own, and asserts that its exit status is `status`."""
    actual = ctx.cluster.wait_exit(number, EXIT_TIMEOUT_S)
    if actual != status:
        raise AssertionError(
            f"node{number} exited with status {actual}, expected {status}: "
            f"{reason}\n{ctx.cluster.nodes[number].tail(5)}"
        )


def make_leader(ctx: FaultContext, number: int) -> None:
    """Transfers leadership to the node, retrying until it is the leader."""
    node_id = ctx.cluster.node_id(number)

    def try_transfer() -> bool:
        with contextlib.suppress(RocinanteError):  # there may be no leader at the moment
            ctx.cluster.client.cluster.transfer(node_id)
        return ctx.cluster.leader() == number

    ctx.cluster.wait_until(try_transfer, f"node{number} is the leader")


def discard_node(ctx: FaultContext, number: int) -> None:
    """Drops a removed and stopped node from the test cluster, so that a later node can reuse its number."""
    if ctx.cluster.nodes[number].running:
        raise AssertionError(f"node{number} is still running")
    ctx.cluster.wipe(number)
    del ctx.cluster.nodes[number]


def start_expecting_failure(ctx: FaultContext, number: int) -> tuple[int, str]:
    """Starts a node that is expected to fail, and returns its exit status and its output other than log lines."""
    log = ctx.cluster.nodes[number].log
    offset = log.stat().st_size
    ctx.cluster.start(number, wait=False)
    status = ctx.cluster.wait_exit(number, EXIT_TIMEOUT_S)
    return status, strip_log_lines(log.read_bytes()[offset:].decode(errors="replace"))


def strip_log_lines(text: str) -> str:
    """Returns a node's output without the log lines, which start with a timestamp."""
    return "\n".join(line for line in text.splitlines() if not line.startswith("20"))


def http_request(node: NodeProcess, method: str, path: str, body: object = None) -> tuple[int, Any]:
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
    except urllib.error.HTTPError as http_error:
        status, content = http_error.code, http_error.read()
    except (OSError, http.client.HTTPException) as error:
        return 0, str(error)
    try:
        return status, json.loads(content)
    except ValueError:
        return status, content.decode(errors="replace")


def format_alarms(status: Status | None) -> str:
    """Returns a node's alarms as one string, which is empty if it has none or did not respond."""
    if status is None:
        return ""
    rows = status["alarms"]
    assert isinstance(rows, list)
    return "; ".join(rows)
