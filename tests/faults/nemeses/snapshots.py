"""Faults in which a follower needs a snapshot because the leader has compacted the log entries that it is missing."""

import errno
import re
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from rocinante.errors import EXIT_STORAGE
from tests.faults.faulty_disks import (
    DISK_OPTIONS,
    assert_exit_status,
    cut_power,
    faulty_disk_rig,
    http_request,
    node_disks,
    restore_power,
)
from tests.faults.nemeses.disks import FATAL_DISK_ERROR
from tests.faults.nemeses.power import SIGKILL_STATUS
from tests.faults.network import links_between
from tests.faults.preload import FaultAction, Operation
from tests.faults.registry import FaultContext, LogPattern, fault

snapshot_fault = partial(fault, options=DISK_OPTIONS, rig=faulty_disk_rig, lasts_s=(0.0, 0.5))
RECEIVING: Final = r"receiving snapshot \d+ \(\d+ bytes\) from node\d"
SENT: Final = r"sending snapshot \d+ \(\d+ bytes\) to node\d"
BALLAST_KEYS: Final = 6
BALLAST_BYTES: Final = 500_000
"""Large enough for a snapshot to span several 1 MiB chunks."""
MARGIN_ENTRIES: Final = 40
KEPT_ENTRIES: Final = 60
"""Slightly more than `keepEntries` in `DISK_OPTIONS`."""
IN_FLIGHT_ENTRIES: Final = 400
"""Upper bound on the entries buffered in the connections to a paused or partitioned node."""
COMPACTION_TIMEOUT_S: Final = 60.0


def _write_ballast(ctx: FaultContext) -> None:
    """Writes large values to increase the snapshot size, unless the cluster already has them."""
    client = ctx.cluster.client
    if client.kv.get(f"ballast/{BALLAST_KEYS - 1}") is not None:
        return
    for number in range(BALLAST_KEYS):
        client.kv.put(f"ballast/{number}", ctx.random.randbytes(BALLAST_BYTES))


def _get_index(ctx: FaultContext, number: int, field: str) -> int:
    return int(str(ctx.cluster.wait_status(number)[field]))


def _wait_compacted(ctx: FaultContext, follower: int, last_index: int) -> None:
    """Waits until all other nodes have compacted their logs past the follower's last entry."""

    def is_compacted() -> bool:
        return all(_get_index(ctx, other, "first_index") > last_index + 1 for other in ctx.others(follower))

    ctx.cluster.wait_until(
        is_compacted, f"the logs of all other nodes start after entry {last_index}", COMPACTION_TIMEOUT_S
    )


def _kill_follower_and_compact(ctx: FaultContext) -> int:
    """Kills a follower and compacts the other logs, so that it needs a snapshot on restart. Returns its number."""
    _write_ballast(ctx)
    follower = ctx.mark_faulted(ctx.follower())
    last_index = _get_index(ctx, follower, "last_index")
    ctx.cluster.kill(follower)
    # The follower may have received a few more entries before it was killed, and the others retain some entries.
    missed_index = last_index + MARGIN_ENTRIES
    ctx.cluster.wait_until(
        lambda: _get_index(ctx, ctx.leader(), "commit") > missed_index + KEPT_ENTRIES,
        f"the commit index exceeds {missed_index} plus the retained entries",
    )
    for other in ctx.others(follower):
        http_request(ctx.cluster.nodes[other], "POST", "/v1/admin/snapshot", {})
    _wait_compacted(ctx, follower, missed_index)
    return follower


def _wait_needs_snapshot(ctx: FaultContext, follower: int, last_index: int) -> None:
    """Waits until a paused or partitioned follower needs a snapshot and the entries buffered in its connections are
    lost too."""
    _wait_compacted(ctx, follower, last_index + IN_FLIGHT_ENTRIES)
    disconnect_pattern = re.compile(rf"append channel to node{follower} \(.*\): (?!connected)")

    def disconnected() -> bool:
        return all(disconnect_pattern.search(ctx.cluster.log_since_mark(other)) for other in ctx.others(follower))

    ctx.cluster.wait_until(
        disconnected, f"the other nodes have closed their connections to node{follower}", COMPACTION_TIMEOUT_S
    )


def _wait_receiving(ctx: FaultContext, follower: int) -> None:
    read_log = ctx.cluster.log_since_mark
    ctx.cluster.wait_until(lambda: "receiving snapshot" in read_log(follower), "the snapshot transfer has started")


def _wait_received(ctx: FaultContext, follower: int) -> None:
    """Waits until the follower's applied index reaches the index of the leader's snapshot."""
    target = _get_index(ctx, ctx.leader(), "snapshot_index")
    ctx.cluster.wait_until(
        lambda: _get_index(ctx, follower, "applied") >= target, f"node{follower} has applied entry {target}"
    )


unreachable_follower_fault = partial(
    snapshot_fault, expects=[LogPattern("faulted", RECEIVING), LogPattern("others", SENT)], gap_s_max=5.0
)


def _isolate_until_compacted(
    ctx: FaultContext, isolate: Callable[[int], None], restore: Callable[[int], int]
) -> Iterator[None]:
    """Makes a follower unreachable until the entries that it is missing are compacted, then waits for it to catch
    up."""
    _write_ballast(ctx)
    follower = ctx.mark_faulted(ctx.follower())
    last_index = _get_index(ctx, follower, "last_index")
    isolate(follower)
    _wait_needs_snapshot(ctx, follower, last_index)
    yield
    ctx.record_hits(restore(follower))
    _wait_received(ctx, follower)


@unreachable_follower_fault("snapshot-after-partition")
def snapshot_after_partition(ctx: FaultContext) -> Iterator[None]:
    """Partitions a follower until the entries it lacks are compacted. It catches up from a snapshot."""
    network = ctx.cluster.network
    yield from _isolate_until_compacted(
        ctx, lambda follower: network.cut(links_between([follower], ctx.others(follower))), lambda _: network.heal()
    )


@unreachable_follower_fault("snapshot-after-pause")
def snapshot_after_pause(ctx: FaultContext) -> Iterator[None]:
    """Pauses a follower with SIGSTOP until the entries it lacks are compacted. It catches up from a snapshot."""

    def resume(follower: int) -> int:
        ctx.cluster.resume(follower)
        return 1

    yield from _isolate_until_compacted(ctx, ctx.cluster.pause, resume)


@snapshot_fault("snapshot-receiver-dies", expects=[LogPattern("faulted", RECEIVING), LogPattern("others", SENT)])
def snapshot_receiver_dies(ctx: FaultContext) -> Iterator[None]:
    """Kills a follower, or cuts its power, while it is receiving a snapshot."""
    follower = _kill_follower_and_compact(ctx)
    injector = node_disks(ctx)[follower].injector
    skip = ctx.random.randrange(6)
    action = ctx.random.choice((FaultAction.KILL_BEFORE, FaultAction.KILL_PARTIAL, FaultAction.KILL_AFTER))
    operations = Operation.WRITE | Operation.SYNC | Operation.RENAME | Operation.OPEN
    ctx.add_note(f"{action.name} call {skip}")
    injector.kill_at(action, operations, match="snapshots", skip=skip)
    yield
    ctx.cluster.start(follower, wait=False)
    assert_exit_status(ctx, follower, SIGKILL_STATUS, "it should have been killed while receiving a snapshot")
    ctx.record_hits(1)
    injector.clear()
    if ctx.random.random() < 0.5:
        restore_power(ctx, follower, is_fs_shutdown=False)
    ctx.cluster.start(follower, wait=False)
    _wait_received(ctx, follower)


@snapshot_fault(
    "snapshot-sender-dies",
    expects=[LogPattern("any", RECEIVING), LogPattern("any", SENT)],
    tolerates=[
        FATAL_DISK_ERROR + ".*Input/output error",
        r"cannot read snapshot \d+ to send it to node\d: .*Input/output error",
    ],
)
def snapshot_sender_dies(ctx: FaultContext) -> Iterator[None]:
    """Cuts the leader's power while it sends a snapshot to a slow follower. The next leader sends it again."""
    follower = _kill_follower_and_compact(ctx)
    injector = node_disks(ctx)[follower].injector
    injector.slow(Operation.WRITE | Operation.SYNC, 0.3, match="snapshots")
    yield
    ctx.cluster.start(follower, wait=False)
    _wait_receiving(ctx, follower)
    sender = ctx.leader()
    is_fs_shutdown = cut_power(ctx, sender)
    ctx.record_hits(1)
    ctx.cluster.wait_leader(other_than=sender)
    injector.clear()
    restore_power(ctx, sender, is_fs_shutdown=is_fs_shutdown)
    ctx.cluster.start(sender, wait=False)
    _wait_received(ctx, follower)


@snapshot_fault("snapshot-to-a-slow-disk", expects=[LogPattern("faulted", RECEIVING)], gap_s_max=5.0)
def snapshot_to_a_slow_disk(ctx: FaultContext) -> Iterator[None]:
    """Slows a follower's disk so much that the log is compacted again while it receives a snapshot."""
    follower = _kill_follower_and_compact(ctx)
    injector = node_disks(ctx)[follower].injector
    rule = injector.slow(Operation.WRITE | Operation.SYNC, 0.5, match="snapshots")
    yield
    ctx.cluster.start(follower, wait=False)
    _wait_receiving(ctx, follower)
    ctx.cluster.wait_until(lambda: rule.hits > 0, f"node{follower} is writing the received snapshot")
    initial_index = _get_index(ctx, ctx.leader(), "snapshot_index")
    ctx.cluster.wait_until(
        lambda: _get_index(ctx, ctx.leader(), "snapshot_index") > initial_index,
        "the leader takes another snapshot during the transfer",
    )
    injector.clear()
    ctx.record_hits(rule.hits)
    _wait_received(ctx, follower)


@snapshot_fault(
    "snapshot-without-room",
    expects=[LogPattern("faulted", r"cannot store snapshot \d+ from the leader right now: .*No space left on device")],
    tolerates=["cannot store snapshot", "no snapshot can be written"],
)
def snapshot_without_room(ctx: FaultContext) -> Iterator[None]:
    """Leaves a follower without space for an incoming snapshot. It keeps running and gets it once space is free."""
    follower = _kill_follower_and_compact(ctx)
    injector = node_disks(ctx)[follower].injector
    rule = injector.fail(Operation.WRITE, errno.ENOSPC, match="snapshots")
    yield
    ctx.cluster.start(follower, wait=False)
    # If the follower is due for a snapshot of its own at startup, that snapshot can trigger the rule first.
    ctx.cluster.wait_until(
        lambda: "cannot store snapshot" in ctx.cluster.log_since_mark(follower),
        f"node{follower} fails to store the snapshot",
    )
    ctx.record_hits(rule.hits)
    injector.clear()
    _wait_received(ctx, follower)


def _fail_during_transfer(ctx: FaultContext, operation: Operation, match: str, skip: int = 0) -> Iterator[None]:
    """Fails a follower's disk while it receives a snapshot, then restarts it on a healthy disk to receive the snapshot
    again."""
    follower = _kill_follower_and_compact(ctx)
    injector = node_disks(ctx)[follower].injector
    injector.slow(Operation.WRITE | Operation.SYNC | Operation.RENAME, 0.4, match="snapshots")
    yield
    ctx.cluster.start(follower, wait=False)
    _wait_receiving(ctx, follower)
    ctx.cluster.expect_exit(follower)
    ctx.add_note(str(operation.name))
    rule = injector.fail(operation, errno.EIO, match=match, skip=skip)
    assert_exit_status(ctx, follower, EXIT_STORAGE, f"{operation.name} of a snapshot failed")
    ctx.record_hits(rule.hits)
    injector.clear()
    ctx.cluster.start(follower, wait=False)
    _wait_received(ctx, follower)


@snapshot_fault(
    "snapshot-cannot-be-stored",
    expects=[LogPattern("faulted", RECEIVING), LogPattern("faulted", FATAL_DISK_ERROR + "cannot write the snapshot")],
    tolerates=[FATAL_DISK_ERROR],
)
def snapshot_cannot_be_stored(ctx: FaultContext) -> Iterator[None]:
    """Fails a follower's disk while it receives a snapshot. It exits with status 74 and recovers after a restart."""
    operation = ctx.random.choice((Operation.WRITE, Operation.SYNC, Operation.RENAME))
    yield from _fail_during_transfer(ctx, operation, "snapshots")


@snapshot_fault(
    "snapshot-cannot-be-read-back",
    expects=[LogPattern("faulted", RECEIVING), LogPattern("faulted", FATAL_DISK_ERROR + ".*snapshot")],
    tolerates=[FATAL_DISK_ERROR],
)
def snapshot_cannot_be_read_back(ctx: FaultContext) -> Iterator[None]:
    """Fails a follower's read of the snapshot that it has just received. It exits with status 74."""
    yield from _fail_during_transfer(ctx, Operation.READ, ".snap", ctx.random.randrange(3))
