"""Faults with full, failing and slow disks. A disk failure must stop the node, and a slow disk must not."""

import errno
import os
from collections.abc import Iterator
from functools import partial
from typing import Final

from rocinante.errors import EXIT_STORAGE, EXIT_TEMPORARY
from tests.faults.faulty_disks import (
    DISK_OPTIONS,
    assert_exit_status,
    faulty_disk_rig,
    node_disks,
    start_expecting_failure,
)
from tests.faults.nemeses.processes import STORAGE_LOADED
from tests.faults.preload import Operation
from tests.faults.registry import FaultContext, LogPattern, fault

disk_fault = partial(fault, options=DISK_OPTIONS, rig=faulty_disk_rig)
FATAL_DISK_ERROR: Final = r"FATAL: the data directory can no longer be written or trusted: "
NEARLY_FULL: Final = "the disk is nearly full"


def _pick_leader_or_follower(ctx: FaultContext) -> int:
    return ctx.mark_faulted(ctx.leader() if ctx.random.random() < 0.5 else ctx.follower())


@disk_fault(
    "disk-full",
    expects=[
        LogPattern(
            "faulted",
            FATAL_DISK_ERROR + r".*No space left on device.* until space is freed; no acknowledged writes were lost",
        ),
        LogPattern(
            "faulted",
            r"^rocinante: cannot use .*: .*No space left on device.*; free up disk space and restart the node",
        ),
        LogPattern("faulted", STORAGE_LOADED),
    ],
    tolerates=[FATAL_DISK_ERROR + ".*No space left on device", f"ALARM: {NEARLY_FULL}"],
)
def disk_full(ctx: FaultContext) -> Iterator[None]:
    """Suddenly fills a node's disk during writes. The node exits with status 74, and the others continue."""
    number = _pick_leader_or_follower(ctx)
    volume, injector = node_disks(ctx)[number].volume, node_disks(ctx)[number].injector
    ctx.cluster.expect_exit(number)
    volume.fill()
    # Simulate that the WAL's preallocated space is used up too.
    injector.fail(Operation.WRITE, errno.ENOSPC, match="log/0")
    assert_exit_status(ctx, number, EXIT_STORAGE, "its disk was full")
    ctx.record_hits(1)
    yield
    volume.fill()
    status, output = start_expecting_failure(ctx, number)
    if status != EXIT_TEMPORARY:
        raise AssertionError(f"node{number} was started on a full disk and exited with status {status}: {output}")
    injector.clear()
    volume.free()
    ctx.cluster.start(number, wait=False)


WAL_FAILURES: Final = (
    (Operation.WRITE, errno.EIO, "log/0", False),
    (Operation.WRITE, errno.EIO, "log/0", True),
    (Operation.WRITE, errno.ENOSPC, "log/0", True),
    (Operation.SYNC, errno.EIO, "log/0", False),
    (Operation.SYNC, errno.EDQUOT, "log/0", False),
    (Operation.WRITE, errno.EIO, "mark", False),
)
"""The WAL failures to choose from, as (operation, errno, path substring, whether a partial write comes first)."""


@disk_fault(
    "disk-write-fails",
    expects=[LogPattern("faulted", FATAL_DISK_ERROR), LogPattern("faulted", STORAGE_LOADED)],
    tolerates=[FATAL_DISK_ERROR],
)
def disk_write_fails(ctx: FaultContext) -> Iterator[None]:
    """Fails a WAL write or sync. The node exits with status 74 and does not acknowledge the write."""
    number = _pick_leader_or_follower(ctx)
    injector = node_disks(ctx)[number].injector
    operation, error, path_match, is_partial = ctx.random.choice(WAL_FAILURES)
    ctx.add_note(f"{operation.name} on {path_match}: {os.strerror(error)}")
    ctx.cluster.expect_exit(number)
    rule = injector.fail(operation, error, match=path_match, skip=ctx.random.randrange(20), partial=is_partial)
    assert_exit_status(ctx, number, EXIT_STORAGE, "a write failed")
    ctx.record_hits(rule.hits)
    yield
    injector.clear()
    # After a failed sync, the kernel marks the pages as clean, so they never reach the disk.
    injector.power_cut(ctx.random)
    ctx.cluster.start(number, wait=False)


SLOW_SYNC_DELAY_S: Final = (0.05, 0.25)
SLOW_DURATION_S: Final = (3.0, 6.0)
HANG_SYNC_DELAY_S: Final = 6.0
HANG_DURATION_S: Final = (8.0, 12.0)
"""Longer than any election timeout, even in the quick run."""
LIVENESS_FAILED: Final = "liveness check failed"
STEPPED_DOWN: Final = r"stepped down as leader: a WAL sync has been pending"


def _delay_syncs(ctx: FaultContext, number: int, delay_s: float) -> Iterator[None]:
    """Delays every sync of one node, and asserts that no election occurs, since heartbeats do not wait for the disk."""
    injector = node_disks(ctx)[number].injector
    initial_term = ctx.cluster.highest_term()
    rule = injector.slow(Operation.SYNC, delay_s)
    ctx.add_note(f"each sync of node{number} is delayed by {delay_s:.2f} s")
    yield
    injector.clear()
    ctx.record_hits(rule.hits)
    if (terms := ctx.cluster.highest_term() - initial_term) > 0:
        raise AssertionError(f"the slow disk of node{number} caused {terms} elections")


@disk_fault("disk-slow-leader", lasts_s=SLOW_DURATION_S, gap_s_max=5.0)
def disk_slow_leader(ctx: FaultContext) -> Iterator[None]:
    """Slows down the leader's disk. Writes continue without an election."""
    yield from _delay_syncs(ctx, ctx.mark_faulted(ctx.leader()), ctx.random.uniform(*SLOW_SYNC_DELAY_S))


@disk_fault("disk-slow-follower", lasts_s=SLOW_DURATION_S, gap_s_max=5.0)
def disk_slow_follower(ctx: FaultContext) -> Iterator[None]:
    """Slows down a follower's disk. Writes continue without an election."""
    yield from _delay_syncs(ctx, ctx.mark_faulted(ctx.follower()), ctx.random.uniform(*SLOW_SYNC_DELAY_S))


@disk_fault("disk-hangs", quick=True, stalls=True, tolerates=[LIVENESS_FAILED], lasts_s=HANG_DURATION_S, gap_s_max=5.0)
def disk_hangs(ctx: FaultContext) -> Iterator[None]:
    """Delays each sync of one node by seconds. Writes continue, with an election only if it is the leader."""
    number = _pick_leader_or_follower(ctx)
    if number != ctx.leader():
        yield from _delay_syncs(ctx, number, HANG_SYNC_DELAY_S)
        return
    injector = node_disks(ctx)[number].injector
    rule = injector.slow(Operation.SYNC, HANG_SYNC_DELAY_S)
    ctx.wait_logged(STEPPED_DOWN, number)
    yield
    injector.clear()
    ctx.record_hits(rule.hits)
