"""Faults that corrupt or delete the data of a stopped node. The node must not vote with that data, and must log what to
do."""

import os
from collections.abc import Iterator
from functools import partial
from typing import Final

from rocinante.errors import EXIT_DATA
from tests.faults.faulty_disks import DISK_OPTIONS, faulty_disk_rig, format_alarms, start_expecting_failure
from tests.faults.registry import FaultContext, LogPattern, fault

corruption_fault = partial(fault, options=DISK_OPTIONS, rig=faulty_disk_rig)
CAN_VOTE_AGAIN: Final = r"this node started without data and can now vote: caught up to entry \d+"
CORRUPTION_ADVICE: Final = r"a damaged node must not vote: move its directory away and start it again"


def _wait_can_vote(ctx: FaultContext, number: int) -> None:
    """Waits until a node that started without data has caught up and may vote again."""
    node = ctx.cluster.nodes[number]

    def caught_up() -> bool:
        status = node.status()
        return status is not None and not format_alarms(status) and not (node.data / "CATCHING-UP").exists()

    ctx.cluster.wait_until(caught_up, f"node{number} has caught up and can vote", 60.0)


@corruption_fault(
    "data-damaged",
    lasts_s=(0.0, 0.5),
    expects=[
        LogPattern("faulted", f"^rocinante: (?:damaged|corrupt) .*; {CORRUPTION_ADVICE}"),
        LogPattern("faulted", CAN_VOTE_AGAIN),
    ],
)
def data_damaged(ctx: FaultContext) -> Iterator[None]:
    """Truncates a stopped node's log or snapshots. The node refuses to start, is wiped and rejoins."""
    number = ctx.mark_faulted(ctx.follower())
    ctx.cluster.stop(number)
    data = ctx.cluster.nodes[number].data
    for path in data.glob(ctx.random.choice(("log/*", "log/mark", "snapshots/*"))):
        if path.is_file():
            os.truncate(path, path.stat().st_size // 2)
    yield
    status, output = start_expecting_failure(ctx, number)
    if status != EXIT_DATA:
        raise AssertionError(f"node{number} exited with status {status}: {output}")
    ctx.record_hits(1)
    ctx.cluster.wipe(number)
    ctx.cluster.start(number, wait=False)
    _wait_can_vote(ctx, number)


@corruption_fault("data-gone", lasts_s=(0.0, 1.0), expects=[LogPattern("faulted", CAN_VOTE_AGAIN)], gap_s_max=5.0)
def data_gone(ctx: FaultContext) -> Iterator[None]:
    """Wipes a follower. It rejoins at the same address and votes only after recovering all it had acknowledged."""
    number = ctx.mark_faulted(ctx.follower())
    ctx.cluster.kill(number)
    ctx.cluster.wipe(number)
    ctx.record_hits(1)
    yield
    ctx.cluster.start(number, wait=False)
    _wait_can_vote(ctx, number)


@corruption_fault("data-gone-and-leader-killed", lasts_s=(2.0, 4.0), expects=[LogPattern("faulted", CAN_VOTE_AGAIN)])
def data_gone_and_leader_killed(ctx: FaultContext) -> Iterator[None]:
    """Wipes a follower and kills the leader. The wiped node must not help elect a node that lacks entries."""
    leader = ctx.leader()
    number = ctx.mark_faulted(ctx.follower())
    # Make the other nodes miss entries that only the leader and the node to be wiped have acknowledged.
    lagging = ctx.others(leader, number)[: (len(ctx.numbers) - 1) // 2]
    for other in lagging:
        ctx.cluster.pause(other)
    ctx.wait(ctx.random.uniform(0.1, 0.5))
    ctx.cluster.kill_simultaneously([leader, number])
    ctx.cluster.wipe(number)
    ctx.record_hits(1)
    for other in lagging:
        ctx.cluster.resume(other)
    ctx.cluster.start(number, wait=False)
    yield
    ctx.cluster.start(leader, wait=False)
    _wait_can_vote(ctx, number)
