"""Faults that kill, pause or restart node processes."""

from collections.abc import Iterator

from tests.faults.registry import FaultContext, LogPattern, fault

STORAGE_LOADED = r"loaded leveldb storage .* took [\d.]+ s"
"""Pattern of the line that a node logs at startup after loading its data."""
ELECTED = r"leader in term \d+"
WON_PRE_VOTE = LogPattern("faulted", r": candidate in term")
"""Logged by a node that has won a pre-vote, which means that a node still in contact with the leader granted it."""


@fault("leader-kill", expects=[LogPattern("faulted", STORAGE_LOADED), LogPattern("others", ELECTED)])
def leader_kill(ctx: FaultContext) -> Iterator[None]:
    """Kills the leader with SIGKILL and restarts it."""
    leader = ctx.mark_faulted(ctx.leader())
    ctx.cluster.kill(leader)
    yield
    ctx.wait_logged(ELECTED, *ctx.others(leader))
    ctx.cluster.start(leader, wait=False)


@fault("follower-kill", expects=[LogPattern("faulted", STORAGE_LOADED)], gap_s_max=5.0)
def follower_kill(ctx: FaultContext) -> Iterator[None]:
    """Kills a follower with SIGKILL. Writes continue."""
    follower = ctx.mark_faulted(ctx.follower())
    ctx.cluster.kill(follower)
    yield
    ctx.cluster.start(follower, wait=False)


@fault("minority-kill", sizes=[5], expects=[LogPattern("faulted", STORAGE_LOADED), LogPattern("others", ELECTED)])
def minority_kill(ctx: FaultContext) -> Iterator[None]:
    """Kills the largest tolerable minority, including the leader, with SIGKILL."""
    minority = ctx.minority(with_leader=True)
    ctx.mark_faulted(*minority)
    for number in minority:
        ctx.cluster.kill(number)
    yield
    ctx.wait_logged(ELECTED, *ctx.others(*minority))
    ctx.cluster.start(*minority, wait=False)


@fault("all-kill", lasts_s=(0.0, 1.0), expects=[LogPattern("faulted", STORAGE_LOADED), LogPattern("any", ELECTED)])
def all_kill(ctx: FaultContext) -> Iterator[None]:
    """Kills all nodes simultaneously with SIGKILL."""
    ctx.mark_faulted(*ctx.numbers)
    # Send all signals before waiting, so that no node has time to notice the others exiting.
    ctx.cluster.kill_simultaneously(ctx.numbers)
    yield
    ctx.cluster.start(*ctx.numbers, wait=False)


@fault(
    "leader-pause",
    quick=True,
    lasts_s=(2.5, 5.0),
    expects=[LogPattern("faulted", "stepped down as leader|was leader"), LogPattern("others", ELECTED)],
)
def leader_pause(ctx: FaultContext) -> Iterator[None]:
    """Pauses the leader with SIGSTOP until another is elected. After SIGCONT it must not act as the leader."""
    leader = ctx.mark_faulted(ctx.leader())
    ctx.cluster.pause(leader)
    yield
    ctx.wait_logged(ELECTED, *ctx.others(leader))
    ctx.cluster.resume(leader)


@fault("follower-pause", lasts_s=(2.5, 5.0), forbids=[WON_PRE_VOTE], gap_s_max=5.0)
def follower_pause(ctx: FaultContext) -> Iterator[None]:
    """Pauses a follower with SIGSTOP beyond the election timeout. Resuming it must not cause an election."""
    follower = ctx.mark_faulted(ctx.follower())
    ctx.cluster.pause(follower)
    yield
    ctx.cluster.resume(follower)


@fault(
    "rolling-restart",
    lasts_s=(0.0, 0.0),
    expects=[
        LogPattern("faulted", "stopping"),
        LogPattern("faulted", "stopped"),
        LogPattern("faulted", STORAGE_LOADED),
    ],
)
def rolling_restart(ctx: FaultContext) -> Iterator[None]:
    """Restarts the nodes one at a time with SIGTERM, the leader last."""
    leader = ctx.leader()
    order = ctx.others(leader)
    ctx.random.shuffle(order)
    ctx.mark_faulted(*ctx.numbers)
    for number in [*order, leader]:
        status = ctx.cluster.stop(number)
        if status != 0:
            raise AssertionError(f"node{number} exited with status {status} on SIGTERM")
        ctx.cluster.start(number)
        ctx.cluster.wait_applied()
    yield
