"""A simulated operator that adds, promotes, demotes, removes and replaces members.

The node's own commands change one member at a time, so joint configurations are proposed directly to the Raft core. The
operator makes one change at a time and makes none while a node is without data. It also completes what was started: it
removes and replaces a lost host, leaves a joint configuration that must be left explicitly, and powers off removed
hosts."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import TYPE_CHECKING, Final

from rocinante.raft.types import Change, ChangeKind, Config, ConfigChange, RaftError, Transition
from rocinante.server.interfaces import Member
from rocinante.server.node.bootstrap import own_member
from rocinante.server.node.persistence.snapshot_stream import encode_members

if TYPE_CHECKING:
    from tests.sim.cluster.cluster import Cluster
    from tests.sim.cluster.faults import Acts
    from tests.sim.cluster.host import Host

HOSTS_MAX: Final = 11
"""Maximum number of hosts in a run, including removed ones."""
LEARNERS_MAX: Final = 2
ROUND_S: Final = 0.3
"""Interval at which the operator checks the cluster."""


class Members:
    """A simulated operator that makes random membership changes and completes unfinished ones."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._changed = False
        self._made = len(cluster.config.controllers)
        self._lost: list[Host] = []
        """Hosts that have lost their disk but are still members."""
        self._missing = 0
        """Number of hosts that must still be added to replace lost ones."""
        self._retiring: set[int] = set()
        self._linger_s = self._world.random.choice((0.7, 0.7, 5.0))
        self._attention = self._world.random.choice((0.05, 0.3, 0.6))
        """Probability that the operator acts in a round."""
        self._to_promote: set[int] = set()
        self.resting = False
        """If set, no changes are made, so that the set of required voters is known."""
        self.hurried = False
        """Set after the fault phase, to complete all pending changes without delay."""
        self.ended = False
        """Set when the cluster is lost and needs no more maintenance."""
        self._round()

    def acts(self) -> Acts:
        return {
            "membership": self._change,
            "joint change": lambda: self._change(joint=True),
            "replaced machine": self._replace,
        }

    def _leader(self) -> Host | None:
        """Returns the leader with the highest term, the only one that can commit a change."""
        leaders = [host for host in self._cluster.hosts if host.leads and not host.paused]
        return max(leaders, key=lambda host: host.core.term, default=None)

    def settled(self) -> bool:
        """Returns whether all active hosts agree on the membership, which is required before one may lose its data."""
        hosts = [host for host in self._cluster.hosts if not host.gone]
        if not self._changed:
            return True
        return (
            not self._lost
            and all(host.up for host in hosts)
            and len({host.node.replica.apply.config for host in hosts}) == 1
            and hosts[0].node.replica.apply.config == self._cluster.oracle.rules.config
        )

    def done(self) -> bool:
        """Returns whether no membership change remains to be completed."""
        config = self._cluster.oracle.rules.config
        return not self._lost and not (config.joint and not config.auto_leave)

    # --- starting changes

    def _change(self, *, joint: bool = False) -> None:
        """Starts a random membership change that is currently possible."""
        leader = self._leader()
        if leader is None or self._lost or any(host.storage.catching_up for host in self._here()):
            return  # one node already cannot vote, and a second could cost the cluster its quorum
        config = leader.core.config
        if joint:
            self._several(leader)
            return
        acts = [self._remove]
        if len(config.learners) < LEARNERS_MAX and self._made < HOSTS_MAX:
            acts += [self._add, self._add]
        if config.learners:
            acts += [self._promote, self._promote]
        if len(config.voters) > 1:
            acts += [self._demote]
        self._changed = True
        self._world.random.choice(acts)(leader)

    def _here(self) -> list[Host]:
        return [host for host in self._cluster.hosts if not host.gone]

    def _ready(self, config: Config) -> list[int]:
        """Returns the IDs of the running learners, which could become voters."""
        hosts = self._cluster.network.hosts
        return [identifier for identifier in sorted(config.learners) if hosts[identifier].up]

    def _add(self, leader: Host) -> None:
        host, member = self._new()
        # A second voter must be able to vote before the first may stop, so it joins as a learner and is promoted when
        # ready.
        voter = len(leader.core.config.voters) > 1 and self._world.random.random() < 0.3
        host.start()
        if not voter and self._world.random.random() < 0.7:
            self._to_promote.add(host.id)
        self._ask(leader, lambda: leader.node.add_member(member, voter=voter))

    def _new(self) -> tuple[Host, Member]:
        cluster = self._cluster
        self._made += 1
        controller = cluster.controller(self._made)
        host = cluster.add_host(controller, join=True)
        return host, own_member(controller)

    def _promote(self, leader: Host) -> None:
        to = self._world.random.choice(sorted(leader.core.config.learners))
        self._ask(leader, lambda: leader.node.promote_member(to))

    def _remove(self, leader: Host) -> None:
        config = leader.core.config
        members = sorted(config.members) if len(config.voters) > 1 else sorted(config.learners)
        if members and not config.joint:
            target = leader.id if self._world.random.random() < 0.3 else self._world.random.choice(members)
            if target in members:
                self._ask(leader, lambda: leader.node.remove_member(target))

    def _demote(self, leader: Host) -> None:
        target = self._world.random.choice(sorted(leader.core.config.voters))
        self._propose(leader, ConfigChange((Change(ChangeKind.ADD_LEARNER, target),)))

    def _several(self, leader: Host) -> None:
        """Changes several voters in one step through a joint configuration."""
        config, random = leader.core.config, self._world.random
        if len(config.voters) + len(config.learners) < 2:
            return
        candidates = sorted(config.voters) + self._ready(config)
        voters = set(random.sample(candidates, min(len(candidates), random.choice((1, 2, 3, 3, 5)))))
        changes = [Change(ChangeKind.ADD_VOTER, node) for node in sorted(voters - config.voters)]
        leaving = (ChangeKind.REMOVE, ChangeKind.ADD_LEARNER)
        changes += [Change(random.choice(leaving), node) for node in sorted(config.voters - voters)]
        if changes:
            transition = random.choice((Transition.AUTO, Transition.JOINT_IMPLICIT, Transition.JOINT_EXPLICIT))
            self._propose(leader, ConfigChange(tuple(changes), transition))

    def _replace(self) -> None:
        """Destroys a host and its disk. The operator later removes it and adds a new host with a new ID."""
        host = self._cluster.storm.host()
        config = self._cluster.oracle.rules.config
        if host is None or host.id not in config.voters or len(config.voters) < 3 or self._made >= HOSTS_MAX:
            return
        if self._cluster.may_lose(host):
            self._world.note(f"{host.name} is lost for good")
            host.crash()
            host.wipe()
            host.gone = True
            self._changed = True
            self._lost.append(host)
            self._missing += 1

    # --- completing changes

    def _round(self) -> None:
        if self.ended:
            return
        leader = self._leader()
        if leader is not None and not self.resting and (self.hurried or self._world.random.random() < self._attention):
            self._tend(leader)
        self._retire()
        self._world.at(ROUND_S, None, "operator", self._round)

    def _tend(self, leader: Host) -> None:
        config = leader.core.config
        if config.joint:
            if not config.auto_leave:
                self._propose(leader, ConfigChange(transition=Transition.LEAVE))
            return
        for host in self._lost:
            if host.id in config.members:
                self._ask(leader, lambda identifier=host.id: leader.node.remove_member(identifier))  # type: ignore[misc]
                return
        for identifier in sorted(self._to_promote & config.learners):
            self._to_promote.discard(identifier)
            self._ask(leader, lambda to=identifier: leader.node.promote_member(to))  # type: ignore[misc]
            if self._world.random.random() < 0.8:
                self._to_promote.add(identifier)  # retry, since the learner may not be ready yet
        committed = self._cluster.oracle.rules.config.members
        removed = [host for host in self._lost if host.id not in committed]
        self._lost = [host for host in self._lost if host not in removed]
        if removed:
            self._world.count("lost hosts removed")
        if self._missing and not self._lost and not self.hurried:
            self._missing -= 1
            self._world.count("lost hosts replaced under a new ID")
            self._add(leader)

    def _retire(self) -> None:
        """Schedules each removed host to be powered off after a delay."""
        oracle = self._cluster.oracle
        for host in self._here():
            if host.id in oracle.rules.ever and host.id not in self._retiring and self._is_out(host):
                self._retiring.add(host.id)
                linger_s = 0.7 if self.hurried else self._linger_s
                self._world.at(linger_s, None, "retire", partial(self._cluster.retire, host))

    def _is_out(self, host: Host) -> bool:
        """Returns whether the host is removed and a majority of the voters will still know that after a restart.
        Otherwise they could wait for its vote."""
        rules, hosts = self._cluster.oracle.rules, self._cluster.network.hosts
        if host.id in rules.config.members:
            return False
        knowing = [voter for voter in rules.config.voters if hosts[voter].storage.files.knows(rules.index)]
        return 2 * len(knowing) > len(rules.config.voters)

    # --- submitting changes

    def _may(self) -> Callable[[], bool]:
        """Returns a guard to evaluate when a change reaches the leader. It fails if changes are suspended or a disk was
        wiped since this call."""
        lost = self._world.counts.get("disks wiped", 0)
        return lambda: not self.resting and self._world.counts.get("disks wiped", 0) == lost

    def _ask(self, host: Host, request: Callable[[], Future[int]]) -> None:
        may = self._may()
        host.ask("membership", lambda: request() if may() else None)

    def _propose(self, host: Host, change: ConfigChange) -> None:
        core = host.core
        described = ConfigChange(change.changes, change.transition, encode_members([]))
        may = self._may()

        def act() -> None:
            if not may():
                return
            try:
                core.propose_change(described)
            except RaftError as error:
                self._world.note(f"the change is refused: {error}")

        self._world.at(0.0, host, "membership", lambda: host.node.replica.ingress.put_act(act))
