"""Faults in which a follower needs a snapshot because the leader has compacted the log entries that it is missing."""

from __future__ import annotations

import errno
import re
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

from rocinante.errors import EXIT_STORAGE
from tests.faults.faulty_disks import OPTIONS, ask, cut_power, disks_of, ends_with, own_disks, restore_power
from tests.faults.nemeses.disks import FATAL
from tests.faults.nemeses.power import KILLED
from tests.faults.network import between
from tests.faults.preload import Act, Operation
from tests.faults.registry import Expect, Scene, fault

snapshot_fault = partial(fault, options=OPTIONS, rig=own_disks, lasts_s=(0.0, 0.5))
RECEIVING: Final = r"receiving snapshot \d+ \(\d+ bytes\) from node\d"
SENT: Final = r"sending snapshot \d+ \(\d+ bytes\) to node\d"
BALLAST_KEYS: Final = 6
BALLAST_BYTES: Final = 500_000
"""Large enough for a snapshot to span several 1 MiB chunks."""
MARGIN_ENTRIES: Final = 40
KEPT_ENTRIES: Final = 60
"""Slightly more than `keepEntries` in `DISK_OPTIONS`."""
IN_FLIGHT_ENTRIES: Final = 400
"""Upper bound on the entries buffered in the connections to a paused or partitioned node."""
BEHIND_S: Final = 60.0


def _ballast(scene: Scene) -> None:
    """Writes large values to increase the snapshot size, unless the cluster already has them."""
    client = scene.cluster.client
    if client.kv.get(f"ballast/{BALLAST_KEYS - 1}") is not None:
        return
    for number in range(BALLAST_KEYS):
        client.kv.put(f"ballast/{number}", scene.random.randbytes(BALLAST_BYTES))


def _index(scene: Scene, number: int, what: str) -> int:
    return int(str(scene.cluster.status_of(number)[what]))


def _wait_behind(scene: Scene, follower: int, last: int) -> None:
    """Waits until all other nodes have compacted their logs past the follower's last entry."""

    def behind() -> bool:
        return all(_index(scene, other, "first_index") > last + 1 for other in scene.others(follower))

    scene.cluster.wait_until(behind, f"the logs of all other nodes start after entry {last}", BEHIND_S)


def _left_behind(scene: Scene) -> int:
    """Kills a follower and compacts the other logs, so that it needs a snapshot on restart. Returns its number."""
    _ballast(scene)
    follower = scene.fault(scene.follower())
    last = _index(scene, follower, "last_index")
    scene.cluster.kill(follower)
    # The follower may have received a few more entries before it was killed, and the others retain some entries.
    missed = last + MARGIN_ENTRIES
    scene.cluster.wait_until(
        lambda: _index(scene, scene.leader(), "commit") > missed + KEPT_ENTRIES, f"the commit index exceeds {missed} plus the retained entries"
    )
    for other in scene.others(follower):
        ask(scene.cluster.nodes[other], "POST", "/v1/admin/snapshot", {})
    _wait_behind(scene, follower, missed)
    return follower


def _forgotten(scene: Scene, follower: int, last: int) -> None:
    """Waits until a paused or partitioned follower needs a snapshot and the entries buffered in its connections are
    lost too."""
    _wait_behind(scene, follower, last + IN_FLIGHT_ENTRIES)
    given_up = re.compile(rf"append channel to node{follower} \(.*\): (?!connected)")

    def disconnected() -> bool:
        return all(given_up.search(scene.cluster.logged(other)) for other in scene.others(follower))

    scene.cluster.wait_until(disconnected, f"the other nodes have closed their connections to node{follower}", BEHIND_S)


def _wait_receiving(scene: Scene, follower: int) -> None:
    logged = scene.cluster.logged
    scene.cluster.wait_until(lambda: "receiving snapshot" in logged(follower), "the snapshot transfer has started")


def _wait_received(scene: Scene, follower: int) -> None:
    """Waits until the follower's applied index reaches the index of the leader's snapshot."""
    target = _index(scene, scene.leader(), "snapshot_index")
    scene.cluster.wait_until(
        lambda: _index(scene, follower, "applied") >= target, f"node{follower} has applied entry {target}"
    )


away_fault = partial(snapshot_fault, expects=[Expect("faulted", RECEIVING), Expect("others", SENT)], gap_s_max=5.0)


def _away(scene: Scene, leave: Callable[[int], None], come_back: Callable[[int], int]) -> Iterator[None]:
    """Makes a follower unreachable until the entries that it is missing are compacted, then waits for it to catch
    up."""
    _ballast(scene)
    follower = scene.fault(scene.follower())
    last = _index(scene, follower, "last_index")
    leave(follower)
    _forgotten(scene, follower, last)
    yield
    scene.hit(come_back(follower))
    _wait_received(scene, follower)


@away_fault("snapshot-after-partition")
def snapshot_after_partition(scene: Scene) -> Iterator[None]:
    """Partitions a follower until the entries it lacks are compacted. It catches up from a snapshot."""
    network = scene.cluster.network
    yield from _away(
        scene, lambda follower: network.cut(between([follower], scene.others(follower))), lambda _: network.heal()
    )


@away_fault("snapshot-after-pause")
def snapshot_after_pause(scene: Scene) -> Iterator[None]:
    """Pauses a follower with SIGSTOP until the entries it lacks are compacted. It catches up from a snapshot."""

    def resume(follower: int) -> int:
        scene.cluster.resume(follower)
        return 1

    yield from _away(scene, scene.cluster.pause, resume)


@snapshot_fault("snapshot-receiver-dies", expects=[Expect("faulted", RECEIVING), Expect("others", SENT)])
def snapshot_receiver_dies(scene: Scene) -> Iterator[None]:
    """Kills a follower, or cuts its power, while it is receiving a snapshot."""
    follower = _left_behind(scene)
    calls = disks_of(scene)[follower].calls
    skip = scene.random.randrange(6)
    act = scene.random.choice((Act.KILL_BEFORE, Act.KILL_PARTIAL, Act.KILL_AFTER))
    operations = Operation.WRITE | Operation.SYNC | Operation.RENAME | Operation.OPEN
    scene.note(f"{act.name} call {skip}")
    calls.die(act, operations, match="snapshots", skip=skip)
    yield
    scene.cluster.start(follower, wait=False)
    ends_with(scene, follower, KILLED, "it should have been killed while receiving a snapshot")
    scene.hit(1)
    calls.clear()
    if scene.random.random() < 0.5:
        restore_power(scene, follower, real=False)
    scene.cluster.start(follower, wait=False)
    _wait_received(scene, follower)


@snapshot_fault(
    "snapshot-sender-dies",
    expects=[Expect("any", RECEIVING), Expect("any", SENT)],
    tolerates=[FATAL + ".*Input/output error", r"cannot read snapshot \d+ to send it to node\d: .*Input/output error"],
)
def snapshot_sender_dies(scene: Scene) -> Iterator[None]:
    """Cuts the leader's power while it sends a snapshot to a slow follower. The next leader sends it again."""
    follower = _left_behind(scene)
    calls = disks_of(scene)[follower].calls
    calls.slow(Operation.WRITE | Operation.SYNC, 0.3, match="snapshots")
    yield
    scene.cluster.start(follower, wait=False)
    _wait_receiving(scene, follower)
    sender = scene.leader()
    real = cut_power(scene, sender)
    scene.hit(1)
    scene.cluster.wait_leader(other_than=sender)
    calls.clear()
    restore_power(scene, sender, real=real)
    scene.cluster.start(sender, wait=False)
    _wait_received(scene, follower)


@snapshot_fault("snapshot-to-a-slow-disk", expects=[Expect("faulted", RECEIVING)], gap_s_max=5.0)
def snapshot_to_a_slow_disk(scene: Scene) -> Iterator[None]:
    """Slows a follower's disk so much that the log is compacted again while it receives a snapshot."""
    follower = _left_behind(scene)
    calls = disks_of(scene)[follower].calls
    rule = calls.slow(Operation.WRITE | Operation.SYNC, 0.5, match="snapshots")
    yield
    scene.cluster.start(follower, wait=False)
    _wait_receiving(scene, follower)
    scene.cluster.wait_until(lambda: rule.hits > 0, f"node{follower} is writing the received snapshot")
    before = _index(scene, scene.leader(), "snapshot_index")
    scene.cluster.wait_until(
        lambda: _index(scene, scene.leader(), "snapshot_index") > before, "the leader takes another snapshot during the transfer"
    )
    calls.clear()
    scene.hit(rule.hits)
    _wait_received(scene, follower)


@snapshot_fault(
    "snapshot-without-room",
    expects=[Expect("faulted", r"cannot store snapshot \d+ from the leader right now: .*No space left on device")],
    tolerates=["cannot store snapshot", "no snapshot can be written"],
)
def snapshot_without_room(scene: Scene) -> Iterator[None]:
    """Leaves a follower without space for an incoming snapshot. It keeps running and gets it once space is free."""
    follower = _left_behind(scene)
    calls = disks_of(scene)[follower].calls
    rule = calls.fail(Operation.WRITE, errno.ENOSPC, match="snapshots")
    yield
    scene.cluster.start(follower, wait=False)
    # If the follower is due for a snapshot of its own at startup, that snapshot can trigger the rule first.
    scene.cluster.wait_until(
        lambda: "cannot store snapshot" in scene.cluster.logged(follower), f"node{follower} fails to store the snapshot"
    )
    scene.hit(rule.hits)
    calls.clear()
    _wait_received(scene, follower)


def _fails_in_the_middle(scene: Scene, operation: Operation, match: str, skip: int = 0) -> Iterator[None]:
    """Fails a follower's disk while it receives a snapshot, then restarts it on a healthy disk to receive the snapshot
    again."""
    follower = _left_behind(scene)
    calls = disks_of(scene)[follower].calls
    calls.slow(Operation.WRITE | Operation.SYNC | Operation.RENAME, 0.4, match="snapshots")
    yield
    scene.cluster.start(follower, wait=False)
    _wait_receiving(scene, follower)
    scene.cluster.may_die(follower)
    scene.note(str(operation.name))
    rule = calls.fail(operation, errno.EIO, match=match, skip=skip)
    ends_with(scene, follower, EXIT_STORAGE, f"{operation.name} of a snapshot failed")
    scene.hit(rule.hits)
    calls.clear()
    scene.cluster.start(follower, wait=False)
    _wait_received(scene, follower)


@snapshot_fault(
    "snapshot-cannot-be-stored",
    expects=[Expect("faulted", RECEIVING), Expect("faulted", FATAL + "cannot write the snapshot")],
    tolerates=[FATAL],
)
def snapshot_cannot_be_stored(scene: Scene) -> Iterator[None]:
    """Fails a follower's disk while it receives a snapshot. It exits with status 74 and recovers after a restart."""
    operation = scene.random.choice((Operation.WRITE, Operation.SYNC, Operation.RENAME))
    yield from _fails_in_the_middle(scene, operation, "snapshots")


@snapshot_fault(
    "snapshot-cannot-be-read-back",
    expects=[Expect("faulted", RECEIVING), Expect("faulted", FATAL + ".*snapshot")],
    tolerates=[FATAL],
)
def snapshot_cannot_be_read_back(scene: Scene) -> Iterator[None]:
    """Fails a follower's read of the snapshot that it has just received. It exits with status 74."""
    yield from _fails_in_the_middle(scene, Operation.READ, ".snap", scene.random.randrange(3))
