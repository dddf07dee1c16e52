"""Faults that move leadership under load, through explicit transfers or leader rotation."""

from __future__ import annotations

from collections.abc import Iterator

from rocinante.errors import OutcomeUnknown, Unavailable
from tests.faults.registry import Expect, Scene, fault

TRANSFERS = 6
ROTATES_S = (8.0, 12.0)


@fault("transfer", lasts_s=(0.0, 0.0), expects=[Expect("faulted", "transferring leadership to")])
def transfer(scene: Scene) -> Iterator[None]:
    """Transfers leadership several times under load."""
    moved = 0
    for _ in range(TRANSFERS):
        leader = scene.fault(scene.leader())
        target = scene.random.choice(scene.others(leader))
        try:
            scene.cluster.client.cluster.transfer(scene.cluster.identity(target))
        except (OutcomeUnknown, Unavailable) as error:  # the target lagged for too long, so the leader is unchanged
            scene.note(error.message)
            continue
        scene.cluster.wait_leader()  # accept any leader: on a busy host the old one may have been elected again
        moved += 1
    scene.hit(moved)
    yield


def _rotation(scene: Scene) -> Iterator[None]:
    before = scene.cluster.term()
    yield
    scene.cluster.wait_until(lambda: scene.cluster.term() > before, "leadership has changed")
    terms = scene.cluster.term() - before
    scene.note(f"{terms} terms")
    scene.hit(terms)


@fault(
    "rotation-by-silence",
    lasts_s=ROTATES_S,
    options={"rotation": {"mode": "delay_heartbeats", "minSeconds": 2, "maxSeconds": 4}},
    expects=[Expect("any", r"leader in term \d+")],
)
def rotation_by_silence(scene: Scene) -> Iterator[None]:
    """Enables leader rotation in which the leader delays heartbeats at random until another node is elected."""
    yield from _rotation(scene)


@fault(
    "rotation-by-transfer",
    lasts_s=ROTATES_S,
    options={"rotation": {"mode": "transfer", "minSeconds": 2, "maxSeconds": 4}},
    expects=[Expect("any", r"leader in term \d+")],
)
def rotation_by_transfer(scene: Scene) -> Iterator[None]:
    """Enables leader rotation in which the leader transfers leadership at random times."""
    yield from _rotation(scene)
