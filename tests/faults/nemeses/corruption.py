"""Faults that corrupt or delete the data of a stopped node. The node must not vote with that data, and must log what to
do."""

from __future__ import annotations

import os
from collections.abc import Iterator
from functools import partial
from typing import Final

from rocinante.errors import EXIT_DATA
from tests.faults.faulty_disks import OPTIONS, alarms, own_disks, refuses_to_start
from tests.faults.registry import Expect, Scene, fault

damage_fault = partial(fault, options=OPTIONS, rig=own_disks)
VOTES_AGAIN: Final = r"this node started without data and can now vote: caught up to entry \d+"
ADVICE: Final = r"a damaged node must not vote: move its directory away and start it again"


def _wait_votes(scene: Scene, number: int) -> None:
    """Waits until a node that started without data has caught up and may vote again."""
    node = scene.cluster.nodes[number]

    def caught_up() -> bool:
        status = node.status()
        return status is not None and not alarms(status) and not (node.data / "CATCHING-UP").exists()

    scene.cluster.wait_until(caught_up, f"node{number} has caught up and can vote", 60.0)


@damage_fault(
    "data-damaged",
    lasts_s=(0.0, 0.5),
    expects=[Expect("faulted", f"^rocinante: (?:damaged|corrupt) .*; {ADVICE}"), Expect("faulted", VOTES_AGAIN)],
)
def data_damaged(scene: Scene) -> Iterator[None]:
    """Truncates a stopped node's log or snapshots. The node refuses to start, is wiped and rejoins."""
    number = scene.fault(scene.follower())
    scene.cluster.stop(number)
    data = scene.cluster.nodes[number].data
    for path in data.glob(scene.random.choice(("log/*", "log/mark", "snapshots/*"))):
        if path.is_file():
            os.truncate(path, path.stat().st_size // 2)
    yield
    status, said = refuses_to_start(scene, number)
    if status != EXIT_DATA:
        raise AssertionError(f"node{number} exited with status {status}: {said}")
    scene.hit(1)
    scene.cluster.wipe(number)
    scene.cluster.start(number, wait=False)
    _wait_votes(scene, number)


@damage_fault("data-gone", lasts_s=(0.0, 1.0), expects=[Expect("faulted", VOTES_AGAIN)], gap_s_max=5.0)
def data_gone(scene: Scene) -> Iterator[None]:
    """Wipes a follower. It rejoins at the same address and votes only after recovering all it had acknowledged."""
    number = scene.fault(scene.follower())
    scene.cluster.kill(number)
    scene.cluster.wipe(number)
    scene.hit(1)
    yield
    scene.cluster.start(number, wait=False)
    _wait_votes(scene, number)


@damage_fault("data-gone-and-leader-killed", lasts_s=(2.0, 4.0), expects=[Expect("faulted", VOTES_AGAIN)])
def data_gone_and_leader_killed(scene: Scene) -> Iterator[None]:
    """Wipes a follower and kills the leader. The wiped node must not help elect a node that lacks entries."""
    leader = scene.leader()
    number = scene.fault(scene.follower())
    # Make the other nodes miss entries that only the leader and the node to be wiped have acknowledged.
    behind = scene.others(leader, number)[: (len(scene.numbers) - 1) // 2]
    for other in behind:
        scene.cluster.pause(other)
    scene.wait(scene.random.uniform(0.1, 0.5))
    scene.cluster.kill_at_once([leader, number])
    scene.cluster.wipe(number)
    scene.hit(1)
    for other in behind:
        scene.cluster.resume(other)
    scene.cluster.start(number, wait=False)
    yield
    scene.cluster.start(leader, wait=False)
    _wait_votes(scene, number)
