"""Faults with full, failing and slow disks. A disk failure must stop the node, and a slow disk must not."""

from __future__ import annotations

import errno
import os
from collections.abc import Iterator
from functools import partial
from typing import Final

from rocinante.errors import EXIT_STORAGE, EXIT_TEMPORARY
from tests.faults.faulty_disks import OPTIONS, disks_of, ends_with, own_disks, refuses_to_start
from tests.faults.nemeses.processes import STARTED
from tests.faults.preload import Operation
from tests.faults.registry import Expect, Scene, fault

disk_fault = partial(fault, options=OPTIONS, rig=own_disks)
FATAL: Final = r"FATAL: the data directory can no longer be written or trusted: "
NEARLY_FULL: Final = "the disk is nearly full"


def _leader_or_follower(scene: Scene) -> int:
    return scene.fault(scene.leader() if scene.random.random() < 0.5 else scene.follower())


@disk_fault(
    "disk-full",
    expects=[
        Expect("faulted", FATAL + r".*No space left on device.* until space is freed; no acknowledged writes were lost"),
        Expect("faulted", r"^rocinante: cannot use .*: .*No space left on device.*; free up disk space and restart the node"),
        Expect("faulted", STARTED),
    ],
    tolerates=[FATAL + ".*No space left on device", f"ALARM: {NEARLY_FULL}"],
)
def disk_full(scene: Scene) -> Iterator[None]:
    """Suddenly fills a node's disk during writes. The node exits with status 74, and the others continue."""
    number = _leader_or_follower(scene)
    volume, calls = disks_of(scene)[number].volume, disks_of(scene)[number].calls
    scene.cluster.may_die(number)
    volume.fill()
    calls.fail(Operation.WRITE, errno.ENOSPC, match="log/0")  # simulate that the WAL's preallocated space is used up too
    ends_with(scene, number, EXIT_STORAGE, "its disk was full")
    scene.hit(1)
    yield
    volume.fill()
    status, said = refuses_to_start(scene, number)
    if status != EXIT_TEMPORARY:
        raise AssertionError(f"node{number} was started on a full disk and exited with status {status}: {said}")
    calls.clear()
    volume.free()
    scene.cluster.start(number, wait=False)


FAILURES: Final = (
    (Operation.WRITE, errno.EIO, "log/0", False),
    (Operation.WRITE, errno.EIO, "log/0", True),
    (Operation.WRITE, errno.ENOSPC, "log/0", True),
    (Operation.SYNC, errno.EIO, "log/0", False),
    (Operation.SYNC, errno.EDQUOT, "log/0", False),
    (Operation.WRITE, errno.EIO, "mark", False),
)
"""The WAL failures to choose from, as (operation, errno, path substring, whether a partial write comes first)."""


@disk_fault("disk-write-fails", expects=[Expect("faulted", FATAL), Expect("faulted", STARTED)], tolerates=[FATAL])
def disk_write_fails(scene: Scene) -> Iterator[None]:
    """Fails a WAL write or sync. The node exits with status 74 and does not acknowledge the write."""
    number = _leader_or_follower(scene)
    calls = disks_of(scene)[number].calls
    operation, error, files, partly = scene.random.choice(FAILURES)
    scene.note(f"{operation.name} on {files}: {os.strerror(error)}")
    scene.cluster.may_die(number)
    rule = calls.fail(operation, error, match=files, skip=scene.random.randrange(20), partial=partly)
    ends_with(scene, number, EXIT_STORAGE, "a write failed")
    scene.hit(rule.hits)
    yield
    calls.clear()
    # After a failed sync, the kernel marks the pages as clean, so they never reach the disk.
    calls.power_cut(scene.random)
    scene.cluster.start(number, wait=False)


SLOW_S: Final = (0.05, 0.25)
SLOW_LASTS_S: Final = (3.0, 6.0)
HANG_S: Final = 6.0
HANGS_LASTS_S: Final = (8.0, 12.0)
"""Longer than any election timeout, even in the quick run."""
NOT_LIVE: Final = "liveness check failed"
STEPPED_DOWN: Final = r"stepped down as leader: a WAL sync has been pending"


def _slow(scene: Scene, number: int, delay_s: float) -> Iterator[None]:
    """Delays every sync of one node, and asserts that no election occurs, since heartbeats do not wait for the disk."""
    calls = disks_of(scene)[number].calls
    before = scene.cluster.term()
    rule = calls.slow(Operation.SYNC, delay_s)
    scene.note(f"each sync of node{number} is delayed by {delay_s:.2f} s")
    yield
    calls.clear()
    scene.hit(rule.hits)
    if (terms := scene.cluster.term() - before) > 0:
        raise AssertionError(f"the slow disk of node{number} caused {terms} elections")


@disk_fault("disk-slow-leader", lasts_s=SLOW_LASTS_S, gap_s_max=5.0)
def disk_slow_leader(scene: Scene) -> Iterator[None]:
    """Slows down the leader's disk. Writes continue without an election."""
    yield from _slow(scene, scene.fault(scene.leader()), scene.random.uniform(*SLOW_S))


@disk_fault("disk-slow-follower", lasts_s=SLOW_LASTS_S, gap_s_max=5.0)
def disk_slow_follower(scene: Scene) -> Iterator[None]:
    """Slows down a follower's disk. Writes continue without an election."""
    yield from _slow(scene, scene.fault(scene.follower()), scene.random.uniform(*SLOW_S))


@disk_fault("disk-hangs", quick=True, stalls=True, tolerates=[NOT_LIVE], lasts_s=HANGS_LASTS_S, gap_s_max=5.0)
def disk_hangs(scene: Scene) -> Iterator[None]:
    """Delays each sync of one node by seconds. Writes continue, with an election only if it is the leader."""
    number = _leader_or_follower(scene)
    if number != scene.leader():
        yield from _slow(scene, number, HANG_S)
        return
    calls = disks_of(scene)[number].calls
    rule = calls.slow(Operation.SYNC, HANG_S)
    scene.wait_logged(STEPPED_DOWN, number)
    yield
    calls.clear()
    scene.hit(rule.hits)
