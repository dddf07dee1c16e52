"""Faults that move leadership under load, through explicit transfers or leader rotation."""

from collections.abc import Iterator

from rocinante.errors import OutcomeUnknown, Unavailable
from tests.faults.registry import FaultContext, LogPattern, fault

TRANSFERS = 6
ROTATION_DURATION_S = (8.0, 12.0)


@fault("transfer", lasts_s=(0.0, 0.0), expects=[LogPattern("faulted", "transferring leadership to")])
def transfer(ctx: FaultContext) -> Iterator[None]:
    """Transfers leadership several times under load."""
    completed = 0
    for _ in range(TRANSFERS):
        leader = ctx.mark_faulted(ctx.leader())
        target = ctx.random.choice(ctx.others(leader))
        try:
            ctx.cluster.client.cluster.transfer(ctx.cluster.node_id(target))
        except (OutcomeUnknown, Unavailable) as error:  # the target lagged for too long, so the leader is unchanged
            ctx.add_note(error.message)
            continue
        ctx.cluster.wait_leader()  # accept any leader: on a busy host the old one may have been elected again
        completed += 1
    ctx.record_hits(completed)
    yield


def _await_rotation(ctx: FaultContext) -> Iterator[None]:
    initial_term = ctx.cluster.highest_term()
    yield
    ctx.cluster.wait_until(lambda: ctx.cluster.highest_term() > initial_term, "leadership has changed")
    terms = ctx.cluster.highest_term() - initial_term
    ctx.add_note(f"{terms} terms")
    ctx.record_hits(terms)


@fault(
    "rotation-by-silence",
    lasts_s=ROTATION_DURATION_S,
    options={"rotation": {"mode": "delay_heartbeats", "minSeconds": 2, "maxSeconds": 4}},
    expects=[LogPattern("any", r"leader in term \d+")],
)
def rotation_by_silence(ctx: FaultContext) -> Iterator[None]:
    """Enables leader rotation in which the leader delays heartbeats at random until another node is elected."""
    yield from _await_rotation(ctx)


@fault(
    "rotation-by-transfer",
    lasts_s=ROTATION_DURATION_S,
    options={"rotation": {"mode": "transfer", "minSeconds": 2, "maxSeconds": 4}},
    expects=[LogPattern("any", r"leader in term \d+")],
)
def rotation_by_transfer(ctx: FaultContext) -> Iterator[None]:
    """Enables leader rotation in which the leader transfers leadership at random times."""
    yield from _await_rotation(ctx)
