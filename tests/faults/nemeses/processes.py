"""Faults that kill, pause or restart node processes."""

from __future__ import annotations

from collections.abc import Iterator

from tests.faults.registry import Expect, Scene, fault

STARTED = r"loaded leveldb storage .* took [\d.]+ s"
"""Pattern of the line that a node logs at startup after loading its data."""
ELECTED = r"leader in term \d+"
DEPOSED = Expect("faulted", r": candidate in term")
"""Logged by a node that has won a pre-vote, which means that a node still in contact with the leader granted it."""


@fault("leader-kill", expects=[Expect("faulted", STARTED), Expect("others", ELECTED)])
def leader_kill(scene: Scene) -> Iterator[None]:
    """Kills the leader with SIGKILL and restarts it."""
    leader = scene.fault(scene.leader())
    scene.cluster.kill(leader)
    yield
    scene.wait_logged(ELECTED, *scene.others(leader))
    scene.cluster.start(leader, wait=False)


@fault("follower-kill", expects=[Expect("faulted", STARTED)], gap_s_max=5.0)
def follower_kill(scene: Scene) -> Iterator[None]:
    """Kills a follower with SIGKILL. Writes continue."""
    follower = scene.fault(scene.follower())
    scene.cluster.kill(follower)
    yield
    scene.cluster.start(follower, wait=False)


@fault("minority-kill", sizes=[5], expects=[Expect("faulted", STARTED), Expect("others", ELECTED)])
def minority_kill(scene: Scene) -> Iterator[None]:
    """Kills the largest tolerable minority, including the leader, with SIGKILL."""
    chosen = scene.minority(with_leader=True)
    scene.fault(*chosen)
    for number in chosen:
        scene.cluster.kill(number)
    yield
    scene.wait_logged(ELECTED, *scene.others(*chosen))
    scene.cluster.start(*chosen, wait=False)


@fault("all-kill", lasts_s=(0.0, 1.0), expects=[Expect("faulted", STARTED), Expect("any", ELECTED)])
def all_kill(scene: Scene) -> Iterator[None]:
    """Kills all nodes simultaneously with SIGKILL."""
    scene.fault(*scene.numbers)
    # Send all signals before waiting, so that no node has time to notice the others exiting.
    scene.cluster.kill_at_once(scene.numbers)
    yield
    scene.cluster.start(*scene.numbers, wait=False)


@fault(
    "leader-pause",
    quick=True,
    lasts_s=(2.5, 5.0),
    expects=[Expect("faulted", "stepped down as leader|was leader"), Expect("others", ELECTED)],
)
def leader_pause(scene: Scene) -> Iterator[None]:
    """Pauses the leader with SIGSTOP until another is elected. After SIGCONT it must not act as the leader."""
    leader = scene.fault(scene.leader())
    scene.cluster.pause(leader)
    yield
    scene.wait_logged(ELECTED, *scene.others(leader))
    scene.cluster.resume(leader)


@fault("follower-pause", lasts_s=(2.5, 5.0), forbids=[DEPOSED], gap_s_max=5.0)
def follower_pause(scene: Scene) -> Iterator[None]:
    """Pauses a follower with SIGSTOP beyond the election timeout. Resuming it must not cause an election."""
    follower = scene.fault(scene.follower())
    scene.cluster.pause(follower)
    yield
    scene.cluster.resume(follower)


@fault(
    "rolling-restart",
    lasts_s=(0.0, 0.0),
    expects=[Expect("faulted", "stopping"), Expect("faulted", "stopped"), Expect("faulted", STARTED)],
)
def rolling_restart(scene: Scene) -> Iterator[None]:
    """Restarts the nodes one at a time with SIGTERM, the leader last."""
    leader = scene.leader()
    order = scene.others(leader)
    scene.random.shuffle(order)
    scene.fault(*scene.numbers)
    for number in [*order, leader]:
        status = scene.cluster.stop(number)
        if status != 0:
            raise AssertionError(f"node{number} exited with status {status} on SIGTERM")
        scene.cluster.start(number)
        scene.cluster.wait_applied()
    yield
