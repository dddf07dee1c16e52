"""Network partition faults that drop all packets on some links, in patterns known from Jepsen and similar tools."""

from collections.abc import Callable, Iterator
from functools import partial

from tests.faults.network import Link, links_among, links_between, links_from_to
from tests.faults.registry import FaultContext, LogPattern, fault

ELECTED = r"leader in term \d+"
STEPPED_DOWN = r"stepped down as leader: no response from a majority"
REPLACED = rf"{STEPPED_DOWN}|follower in term \d+, leader .* \(was leader in term"
"""A leader that still receives messages may learn of its successor before it steps down."""
partition_fault = partial(fault, lasts_s=(2.5, 6.0))
WON_PRE_VOTE = LogPattern("faulted", r": candidate in term")
"""Logged by a node that has won a pre-vote, which means that a node still in contact with the leader granted it."""


STARTED_PRE_VOTE = r": pre_candidate in term"


def _partition(ctx: FaultContext, links: set[Link], until: Callable[[], None] = lambda: None) -> Iterator[None]:
    """Partitions these links until the fault's duration has elapsed and `until` has returned."""
    ctx.cluster.network.cut(links)
    yield
    until()
    ctx.record_hits(ctx.cluster.network.heal())


def _wait_deposed(ctx: FaultContext, leader: int, pattern: str = STEPPED_DOWN) -> None:
    """Waits until the leader has stepped down and the other nodes have elected a new one."""
    ctx.wait_logged(pattern, leader)
    ctx.wait_logged(ELECTED, *ctx.others(leader))


@partition_fault(
    "leader-alone", quick=True, expects=[LogPattern("faulted", STEPPED_DOWN), LogPattern("others", ELECTED)]
)
def leader_alone(ctx: FaultContext) -> Iterator[None]:
    """Isolates the leader, which clients can still reach. It must neither acknowledge writes nor serve reads."""
    leader = ctx.mark_faulted(ctx.leader())
    yield from _partition(ctx, links_between([leader], ctx.others(leader)), lambda: _wait_deposed(ctx, leader))


@partition_fault("follower-alone", forbids=[WON_PRE_VOTE], gap_s_max=5.0)
def follower_alone(ctx: FaultContext) -> Iterator[None]:
    """Isolates a follower. Pre-vote must prevent it from deposing the leader when it returns."""
    follower = ctx.mark_faulted(ctx.follower())
    yield from _partition(
        ctx, links_between([follower], ctx.others(follower)), lambda: ctx.wait_logged(STARTED_PRE_VOTE, follower)
    )


@partition_fault("minority-cut", sizes=[5], expects=[LogPattern("others", ELECTED)])
def minority_cut(ctx: FaultContext) -> Iterator[None]:
    """Partitions the leader and one follower from the majority."""
    minority = ctx.minority(with_leader=True)
    ctx.mark_faulted(*minority)
    yield from _partition(
        ctx, links_between(minority, ctx.others(*minority)), lambda: ctx.wait_logged(ELECTED, *ctx.others(*minority))
    )


@partition_fault("majority-ring", sizes=[5])
def majority_ring(ctx: FaultContext) -> Iterator[None]:
    """Connects the nodes in a ring, so that each reaches a majority but no two reach the same one."""
    ring = ctx.numbers
    ctx.random.shuffle(ring)
    ctx.mark_faulted(*ring)
    ring_links = {
        link for position, number in enumerate(ring) for link in links_between([number], [ring[position - 1]])
    }
    yield from _partition(ctx, links_among(ring) - ring_links)


@partition_fault("bridge")
def bridge(ctx: FaultContext) -> Iterator[None]:
    """Splits the cluster into two halves that are connected only through one node."""
    order = ctx.numbers
    ctx.random.shuffle(order)
    middle, rest = order[0], order[1:]
    half = len(rest) // 2
    ctx.mark_faulted(middle)
    yield from _partition(ctx, links_between(rest[:half], rest[half:]))


@partition_fault("leader-sends-nothing", expects=[LogPattern("faulted", REPLACED), LogPattern("others", ELECTED)])
def leader_sends_nothing(ctx: FaultContext) -> Iterator[None]:
    """One-way partition: drops the packets that the leader sends, but not those that it receives."""
    leader = ctx.mark_faulted(ctx.leader())
    yield from _partition(
        ctx, links_from_to([leader], ctx.others(leader)), lambda: _wait_deposed(ctx, leader, REPLACED)
    )


@partition_fault("leader-hears-nothing", expects=[LogPattern("faulted", STEPPED_DOWN), LogPattern("others", ELECTED)])
def leader_hears_nothing(ctx: FaultContext) -> Iterator[None]:
    """One-way partition: drops the packets sent to the leader, but not those that it sends."""
    leader = ctx.mark_faulted(ctx.leader())
    yield from _partition(ctx, links_from_to(ctx.others(leader), [leader]), lambda: _wait_deposed(ctx, leader))


@partition_fault("follower-hears-nothing", forbids=[WON_PRE_VOTE], gap_s_max=5.0)
def follower_hears_nothing(ctx: FaultContext) -> Iterator[None]:
    """One-way partition: drops the packets sent to a follower. Its vote requests must not depose the leader."""
    follower = ctx.mark_faulted(ctx.follower())
    yield from _partition(
        ctx, links_from_to(ctx.others(follower), [follower]), lambda: ctx.wait_logged(STARTED_PRE_VOTE, follower)
    )


@partition_fault("no-majority", lasts_s=(2.0, 4.0), expects=[LogPattern("any", ELECTED)])
def no_majority(ctx: FaultContext) -> Iterator[None]:
    """Isolates every node. Nothing is acknowledged until the network is restored."""
    ctx.mark_faulted(*ctx.numbers)
    yield from _partition(ctx, links_among(ctx.numbers))


@partition_fault("flapping", lasts_s=(0.0, 0.0))
def flapping(ctx: FaultContext) -> Iterator[None]:
    """Repeatedly partitions and restores random links, several times per second."""
    links = sorted(links_among(ctx.numbers))
    ctx.mark_faulted(*ctx.numbers)
    for _ in range(ctx.random.randint(6, 12)):
        ctx.cluster.network.cut(set(ctx.random.sample(links, ctx.random.randint(1, len(links) // 2))))
        ctx.wait(ctx.random.uniform(0.2, 0.8))
        ctx.record_hits(ctx.cluster.network.heal())
        ctx.wait(ctx.random.uniform(0.05, 0.3))
    yield
