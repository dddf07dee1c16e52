"""Power failures and crashes during disk writes. No acknowledged write may be lost."""

from collections.abc import Iterator
from functools import partial
from typing import Final

from tests.faults.faulty_disks import (
    DISK_OPTIONS,
    assert_exit_status,
    cut_power,
    faulty_disk_rig,
    node_disks,
    restore_power,
)
from tests.faults.nemeses.disks import FATAL_DISK_ERROR
from tests.faults.nemeses.processes import ELECTED, STORAGE_LOADED
from tests.faults.preload import FaultAction, Operation
from tests.faults.registry import FaultContext, LogPattern, fault

power_fault = partial(
    fault, options=DISK_OPTIONS, rig=faulty_disk_rig, tolerates=[FATAL_DISK_ERROR + ".*Input/output error"]
)
SIGKILL_STATUS: Final = -9


@power_fault("power-cut", expects=[LogPattern("faulted", STORAGE_LOADED)])
def power_cut(ctx: FaultContext) -> Iterator[None]:
    """Cuts the power of one node, which loses its unsynced data."""
    number = ctx.mark_faulted(ctx.leader() if ctx.random.random() < 0.5 else ctx.follower())
    is_fs_shutdown = cut_power(ctx, number)
    yield
    restore_power(ctx, number, is_fs_shutdown=is_fs_shutdown)
    ctx.cluster.start(number, wait=False)


@power_fault(
    "power-cut-all",
    quick=True,
    lasts_s=(0.0, 1.0),
    expects=[LogPattern("faulted", STORAGE_LOADED), LogPattern("any", ELECTED)],
)
def power_cut_all(ctx: FaultContext) -> Iterator[None]:
    """Cuts the power of all nodes simultaneously."""
    ctx.mark_faulted(*ctx.numbers)
    is_fs_shutdown = cut_power(ctx, *ctx.numbers)
    yield
    restore_power(ctx, *ctx.numbers, is_fs_shutdown=is_fs_shutdown)
    ctx.cluster.start(*ctx.numbers, wait=False)


@power_fault("power-cut-twice", lasts_s=(0.2, 1.0), expects=[LogPattern("any", ELECTED)])
def power_cut_twice(ctx: FaultContext) -> Iterator[None]:
    """Cuts the power of all nodes, and again during startup. Data recovered after the first cut must survive."""
    ctx.mark_faulted(*ctx.numbers)
    is_fs_shutdown = cut_power(ctx, *ctx.numbers)
    restore_power(ctx, *ctx.numbers, is_fs_shutdown=is_fs_shutdown)
    ctx.cluster.start(*ctx.numbers, wait=False)
    ctx.wait(ctx.random.uniform(0.3, 2.0))
    is_fs_shutdown = cut_power(ctx, *ctx.numbers)
    yield
    restore_power(ctx, *ctx.numbers, is_fs_shutdown=is_fs_shutdown)
    ctx.cluster.start(*ctx.numbers, wait=False)


CRASH_POINTS: Final = (
    ("the WAL", Operation.WRITE | Operation.SYNC, "log/", 40),
    ("the high-water mark", Operation.WRITE, "mark", 20),
    (
        "a snapshot",
        Operation.WRITE | Operation.SYNC | Operation.RENAME | Operation.OPEN | Operation.UNLINK,
        "snapshots",
        6,
    ),
)
"""Points at which to kill a process, as (description, operations, path substring, limit on the calls to skip)."""
KILL_ACTIONS: Final = (FaultAction.KILL_BEFORE, FaultAction.KILL_PARTIAL, FaultAction.KILL_AFTER)


def _schedule_crash(ctx: FaultContext, number: int) -> None:
    description, operations, path_match, skip_limit = ctx.random.choice(CRASH_POINTS)
    action, skip = ctx.random.choice(KILL_ACTIONS), ctx.random.randrange(skip_limit)
    ctx.add_note(f"node{number}: {action.name} call {skip} on {description}")
    ctx.cluster.expect_exit(number)
    node_disks(ctx)[number].injector.kill_at(action, operations, match=path_match, skip=skip)


@power_fault(
    "death-of-all-in-writes",
    lasts_s=(0.0, 1.0),
    expects=[LogPattern("faulted", STORAGE_LOADED), LogPattern("any", ELECTED)],
)
def death_of_all_in_writes(ctx: FaultContext) -> Iterator[None]:
    """Kills a minority of the nodes during disk writes, then the rest. All nodes lose their unsynced data."""
    ctx.mark_faulted(*ctx.numbers)
    for number in ctx.minority(with_leader=ctx.random.random() < 0.5):
        _schedule_crash(ctx, number)
        assert_exit_status(ctx, number, SIGKILL_STATUS, "it should have been killed during a write")
        ctx.record_hits(1)
    ctx.cluster.kill_simultaneously([number for number in ctx.numbers if ctx.cluster.nodes[number].running])
    yield
    for number in ctx.numbers:
        node_disks(ctx)[number].injector.clear()
        restore_power(ctx, number, is_fs_shutdown=False)
    ctx.cluster.start(*ctx.numbers, wait=False)
