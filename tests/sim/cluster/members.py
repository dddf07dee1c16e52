"""A simulated operator that adds, promotes, demotes, removes and replaces members.

The node's own commands change one member at a time, so joint configurations are proposed directly to the Raft core. The
operator makes one change at a time and makes none while a node is without data. It also completes what was started: it
removes and replaces a lost host, leaves a joint configuration that must be left explicitly, and powers off removed
hosts."""

from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import TYPE_CHECKING, Final

from rocinante.raft.types import (
    ConfigChange,
    ConfigChangeKind,
    ConfigTransition,
    MembershipConfig,
    RaftError,
    SingleConfigChange,
)
from rocinante.server.interfaces import ClusterMember
from rocinante.server.node.bootstrap import member_from_config
from rocinante.server.node.persistence.snapshot_stream import encode_members

if TYPE_CHECKING:
    from tests.sim.cluster.cluster import Cluster
    from tests.sim.cluster.faults import FaultActions
    from tests.sim.cluster.host import Host

HOSTS_MAX: Final = 11
"""Maximum number of hosts in a run, including removed ones."""
LEARNERS_MAX: Final = 2
ROUND_INTERVAL_S: Final = 0.3
"""Interval at which the operator checks the cluster."""


class MembershipOperator:
    """A simulated operator that makes random membership changes and completes unfinished ones."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._scheduler = cluster.scheduler
        self._has_changed = False
        self._host_count = len(cluster.config.controllers)
        self._lost_hosts: list[Host] = []
        """Hosts that have lost their disk but are still members."""
        self._replacements_needed = 0
        """Number of hosts that must still be added to replace lost ones."""
        self._retiring: set[int] = set()
        self._linger_s = self._scheduler.random.choice((0.7, 0.7, 5.0))
        self._action_probability = self._scheduler.random.choice((0.05, 0.3, 0.6))
        """Probability that the operator acts in a round."""
        self._to_promote: set[int] = set()
        self.is_suspended = False
        """If set, no changes are made, so that the set of required voters is known."""
        self.is_finishing = False
        """Set after the fault phase, to complete all pending changes without delay."""
        self.is_stopped = False
        """Set when the cluster is lost and needs no more maintenance."""
        self._run_round()

    def fault_actions(self) -> FaultActions:
        return {
            "membership": self._start_random_change,
            "joint change": lambda: self._start_random_change(joint=True),
            "replaced machine": self._replace,
        }

    def _find_leader(self) -> Host | None:
        """Returns the leader with the highest term, the only one that can commit a change."""
        leaders = [host for host in self._cluster.hosts if host.is_leader and not host.paused]
        return max(leaders, key=lambda host: host.core.term, default=None)

    def is_settled(self) -> bool:
        """Returns whether all active hosts agree on the membership, which is required before one may lose its data."""
        hosts = [host for host in self._cluster.hosts if not host.is_retired]
        if not self._has_changed:
            return True
        return (
            not self._lost_hosts
            and all(host.up for host in hosts)
            and len({host.node.replica.apply_worker.config for host in hosts}) == 1
            and hosts[0].node.replica.apply_worker.config == self._cluster.oracle.membership.config
        )

    def is_done(self) -> bool:
        """Returns whether no membership change remains to be completed."""
        config = self._cluster.oracle.membership.config
        return not self._lost_hosts and not (config.joint and not config.auto_leave)

    # --- starting changes

    def _start_random_change(self, *, joint: bool = False) -> None:
        """Starts a random membership change that is currently possible."""
        leader = self._find_leader()
        if leader is None or self._lost_hosts or any(host.storage.lacks_data for host in self._active_hosts()):
            return  # one node already cannot vote, and a second could cost the cluster its quorum
        config = leader.core.config
        if joint:
            self._propose_joint_change(leader)
            return
        actions = [self._remove_member]
        if len(config.learners) < LEARNERS_MAX and self._host_count < HOSTS_MAX:
            actions += [self._add_member, self._add_member]
        if config.learners:
            actions += [self._promote_learner, self._promote_learner]
        if len(config.voters) > 1:
            actions += [self._demote_voter]
        self._has_changed = True
        self._scheduler.random.choice(actions)(leader)

    def _active_hosts(self) -> list[Host]:
        return [host for host in self._cluster.hosts if not host.is_retired]

    def _running_learners(self, config: MembershipConfig) -> list[int]:
        """Returns the IDs of the running learners, which could become voters."""
        hosts = self._cluster.network.hosts
        return [node_id for node_id in sorted(config.learners) if hosts[node_id].up]

    def _add_member(self, leader: Host) -> None:
        host, member = self._create_host()
        # A second voter must be able to vote before the first may stop, so it joins as a learner and is promoted when
        # ready.
        voter = len(leader.core.config.voters) > 1 and self._scheduler.random.random() < 0.3
        host.start()
        if not voter and self._scheduler.random.random() < 0.7:
            self._to_promote.add(host.id)
        self._submit_change(leader, lambda: leader.node.add_member(member, voter=voter))

    def _create_host(self) -> tuple[Host, ClusterMember]:
        cluster = self._cluster
        self._host_count += 1
        node_config = cluster.make_node_config(self._host_count)
        host = cluster.add_host(node_config, join=True)
        return host, member_from_config(node_config)

    def _promote_learner(self, leader: Host) -> None:
        target = self._scheduler.random.choice(sorted(leader.core.config.learners))
        self._submit_change(leader, lambda: leader.node.promote_member(target))

    def _remove_member(self, leader: Host) -> None:
        config = leader.core.config
        members = sorted(config.members) if len(config.voters) > 1 else sorted(config.learners)
        if members and not config.joint:
            target = leader.id if self._scheduler.random.random() < 0.3 else self._scheduler.random.choice(members)
            if target in members:
                self._submit_change(leader, lambda: leader.node.remove_member(target))

    def _demote_voter(self, leader: Host) -> None:
        target = self._scheduler.random.choice(sorted(leader.core.config.voters))
        self._propose_to_core(leader, ConfigChange((SingleConfigChange(ConfigChangeKind.ADD_LEARNER, target),)))

    def _propose_joint_change(self, leader: Host) -> None:
        """Changes several voters in one step through a joint configuration."""
        config, random = leader.core.config, self._scheduler.random
        if len(config.voters) + len(config.learners) < 2:
            return
        candidates = sorted(config.voters) + self._running_learners(config)
        voters = set(random.sample(candidates, min(len(candidates), random.choice((1, 2, 3, 3, 5)))))
        changes = [SingleConfigChange(ConfigChangeKind.ADD_VOTER, node) for node in sorted(voters - config.voters)]
        leaving = (ConfigChangeKind.REMOVE, ConfigChangeKind.ADD_LEARNER)
        changes += [SingleConfigChange(random.choice(leaving), node) for node in sorted(config.voters - voters)]
        if changes:
            transition = random.choice(
                (ConfigTransition.AUTO, ConfigTransition.JOINT_IMPLICIT, ConfigTransition.JOINT_EXPLICIT)
            )
            self._propose_to_core(leader, ConfigChange(tuple(changes), transition))

    def _replace(self) -> None:
        """Destroys a host and its disk. The operator later removes it and adds a new host with a new ID."""
        host = self._cluster.fault_schedule.pick_host()
        config = self._cluster.oracle.membership.config
        if host is None or host.id not in config.voters or len(config.voters) < 3 or self._host_count >= HOSTS_MAX:
            return
        if self._cluster.may_lose_data(host):
            self._scheduler.record_trace(f"{host.name} is lost for good")
            host.crash()
            host.wipe()
            host.is_retired = True
            self._has_changed = True
            self._lost_hosts.append(host)
            self._replacements_needed += 1

    # --- completing changes

    def _run_round(self) -> None:
        if self.is_stopped:
            return
        leader = self._find_leader()
        if (
            leader is not None
            and not self.is_suspended
            and (self.is_finishing or self._scheduler.random.random() < self._action_probability)
        ):
            self._complete_pending_changes(leader)
        self._retire_removed_hosts()
        self._scheduler.schedule(ROUND_INTERVAL_S, None, "operator", self._run_round)

    def _complete_pending_changes(self, leader: Host) -> None:
        config = leader.core.config
        if config.joint:
            if not config.auto_leave:
                self._propose_to_core(leader, ConfigChange(transition=ConfigTransition.LEAVE))
            return
        for host in self._lost_hosts:
            if host.id in config.members:
                self._submit_change(leader, lambda node_id=host.id: leader.node.remove_member(node_id))  # type: ignore[misc]
                return
        for node_id in sorted(self._to_promote & config.learners):
            self._to_promote.discard(node_id)
            self._submit_change(leader, lambda target=node_id: leader.node.promote_member(target))  # type: ignore[misc]
            if self._scheduler.random.random() < 0.8:
                self._to_promote.add(node_id)  # retry, since the learner may not be ready yet
        committed = self._cluster.oracle.membership.config.members
        removed = [host for host in self._lost_hosts if host.id not in committed]
        self._lost_hosts = [host for host in self._lost_hosts if host not in removed]
        if removed:
            self._scheduler.count("lost hosts removed")
        if self._replacements_needed and not self._lost_hosts and not self.is_finishing:
            self._replacements_needed -= 1
            self._scheduler.count("lost hosts replaced under a new ID")
            self._add_member(leader)

    def _retire_removed_hosts(self) -> None:
        """Schedules each removed host to be powered off after a delay."""
        oracle = self._cluster.oracle
        for host in self._active_hosts():
            if (
                host.id in oracle.membership.all_time_members
                and host.id not in self._retiring
                and self._is_durably_removed(host)
            ):
                self._retiring.add(host.id)
                linger_s = 0.7 if self.is_finishing else self._linger_s
                self._scheduler.schedule(linger_s, None, "retire", partial(self._cluster.retire, host))

    def _is_durably_removed(self, host: Host) -> bool:
        """Returns whether the host is removed and a majority of the voters will still know that after a restart.
        Otherwise they could wait for its vote."""
        membership, hosts = self._cluster.oracle.membership, self._cluster.network.hosts
        if host.id in membership.config.members:
            return False
        informed_voters = [
            voter
            for voter in membership.config.voters
            if hosts[voter].storage.files.is_commit_durable(membership.index)
        ]
        return 2 * len(informed_voters) > len(membership.config.voters)

    # --- submitting changes

    def _make_change_guard(self) -> Callable[[], bool]:
        """Returns a guard to evaluate when a change reaches the leader. It fails if changes are suspended or a disk was
        wiped since this call."""
        wipe_count = self._scheduler.counts.get("disks wiped", 0)
        return lambda: not self.is_suspended and self._scheduler.counts.get("disks wiped", 0) == wipe_count

    def _submit_change(self, host: Host, request: Callable[[], Future[int]]) -> None:
        is_allowed = self._make_change_guard()
        host.submit_request("membership", lambda: request() if is_allowed() else None)

    def _propose_to_core(self, host: Host, change: ConfigChange) -> None:
        core = host.core
        annotated = ConfigChange(change.changes, change.transition, encode_members([]))
        is_allowed = self._make_change_guard()

        def propose() -> None:
            if not is_allowed():
                return
            try:
                core.propose_config_change(annotated)
            except RaftError as error:
                self._scheduler.record_trace(f"the change is refused: {error}")

        self._scheduler.schedule(0.0, host, "membership", lambda: host.node.replica.ingress.put_callback(propose))
