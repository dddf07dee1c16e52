"""The final checks of a run: liveness, convergence and linearizability after the cluster is healed.

Some runs first heal only a random majority (of both halves in a joint configuration), with any learners that happen to
be selected. The other hosts are either partitioned or left as they are. The majority must elect a leader and serve
reads and writes within a time limit. Then everything is healed: all members must converge, each must read and write
every key, and every watcher must receive every revision."""

from typing import TYPE_CHECKING, Final

from rocinante.raft.membership import decode_config
from tests.sim.cluster.clients import KeyClient
from tests.support.linearizability.checker import Verdict, check

if TYPE_CHECKING:
    from tests.sim.cluster.cluster import Cluster
    from tests.sim.cluster.host import Host

FAULT_DURATION_S_MAX: Final = 7.0
"""Maximum duration of a fault."""
RECOVERY_TIMEOUT_S: Final = 60.0
"""Time within which a healed cluster must become live and its nodes must converge."""
FINAL_ATTEMPTS_MIN: Final = 3
RETRY_DELAY_S: Final = 0.5
"""Delay between attempts beyond the minimum number."""
CHECKER_STEPS_MAX: Final = 500_000


class FinalChecks:
    """Heals a cluster at the end of a run, and checks liveness, convergence and linearizability."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._scheduler = cluster.scheduler
        self._oracle = cluster.oracle
        self._network = cluster.network

    def run(self) -> None:
        if self._scheduler.random.random() < 0.4:
            self._check_majority_liveness()
        self._heal_all()
        self._check_convergence()
        self._check_all_members_serve()
        self._check_linearizability()

    # --- healing a majority

    def _check_majority_liveness(self) -> None:
        """Heals a majority and checks that it is live. Waits for all active faults to end first, because the end of a
        fault could change which hosts are running."""
        cluster, scheduler, random = self._cluster, self._scheduler, self._scheduler.random
        cluster.member_operator.is_suspended = True
        scheduler.run_until(scheduler.now + FAULT_DURATION_S_MAX, lambda: not cluster.fault_schedule.active_count)
        hosts = self._pick_majority()
        if not hosts:
            return
        isolate_others = random.random() < 0.5
        names = ", ".join(host.name for host in hosts)
        scheduler.record_trace(
            f"a majority is healed: {names}; the others are {'cut off' if isolate_others else 'left as they are'}"
        )
        scheduler.count(f"majority healed, other hosts {'partitioned' if isolate_others else 'unchanged'}")
        if self._oracle.membership.config.joint:
            scheduler.count("majority healed in a joint configuration")
        self._network.heal_among({host.id for host in hosts}, isolate_others=isolate_others)
        cluster.fault_schedule.heal_hosts(hosts)
        for host in cluster.hosts:
            # A leader with a full disk rejects writes, even if it is not one of the healed hosts.
            host.storage.full = False
        scheduler.run_until(scheduler.now + RECOVERY_TIMEOUT_S, lambda: self._has_common_leader(hosts))
        if not self._has_common_leader(hosts):
            self._oracle.fail(f"a healed majority is not live after {RECOVERY_TIMEOUT_S:g} s: {names}")
        client = cluster.key_clients[0]
        for host in self._filter_members(hosts):
            self._check_operation_succeeds(client, host, b"key0", "put")
            self._check_operation_succeeds(client, host, b"key0", "get")

    def _pick_majority(self) -> list[Host]:
        """Returns a random majority of the hosts. Returns an empty list if a member has lost its data or if all hosts
        would be needed.

        A restarted node may start with an older configuration from its snapshot, and a change in any log may still be
        committed, so the hosts form a majority in each of these configurations."""
        cluster, membership = self._cluster, self._oracle.membership
        members = [host for host in cluster.hosts if host.id in membership.config.members]
        if any(host.is_retired or host.storage.lacks_data for host in members):
            return []
        configs = membership.configs_since(min(host.storage.files.snapshot_index() for host in members))
        pending = self._cluster.pending_changes()
        configs += [config for entry in pending if (config := decode_config(entry.data)) is not None]
        self._scheduler.random.shuffle(members)
        selected: list[Host] = []
        for host in members:
            ids = {selected_host.id for selected_host in selected}
            halves = [half for config in configs for half in (config.voters, config.voters_outgoing) if half]
            if all(2 * len(ids & half) > len(half) for half in halves):
                return selected
            selected.append(host)
        return []  # all members would be needed

    def _filter_members(self, hosts: list[Host]) -> list[Host]:
        """Returns the hosts that are still members, since a pending change may have removed some."""
        return [host for host in hosts if host.id in self._oracle.membership.config.members]

    def _has_common_leader(self, hosts: list[Host]) -> bool:
        """Returns whether all of these hosts follow the same running leader."""
        hosts = self._filter_members(hosts)
        leaders = {host.core.leader if host.up else 0 for host in hosts}
        if len(leaders) > 1 or not all(leaders):
            return False
        leader = self._network.hosts[leaders.pop()]
        return leader.is_leader and not any(host.node.replica.admission.rejection_reason for host in hosts)

    # --- healing all hosts

    def _heal_all(self) -> None:
        self._scheduler.record_trace("everything is healed")
        self._cluster.member_operator.is_finishing, self._cluster.member_operator.is_suspended = True, False
        self._network.heal()
        self._cluster.fault_schedule.heal_hosts(self._cluster.hosts)

    def _has_converged(self) -> bool:
        """Returns whether all members follow one leader and have the same applied index, and all clients are idle."""
        cluster = self._cluster
        leaders = [host for host in cluster.hosts if host.is_leader]
        if not leaders or not all(client.idle for client in cluster.clients) or not cluster.member_operator.is_done():
            return False
        leader = max(leaders, key=lambda host: host.core.term)
        core = leader.core
        if core.config.joint or core.log.commit != core.log.last_index:
            return False
        members = [self._network.hosts[node_id] for node_id in sorted(core.config.members)]
        return all(
            host.up
            and host.core.leader == core.id
            and host.node.replica.apply_worker.applied == core.log.last_index
            and not host.node.replica.recovery.active
            for host in members
        )

    def _check_convergence(self) -> None:
        scheduler = self._scheduler
        timeout_s = RECOVERY_TIMEOUT_S + self._catch_up_time_s()
        scheduler.run_until(scheduler.now + timeout_s, self._has_converged)
        if not self._has_converged():
            self._oracle.fail(
                f"the cluster is not live or has not converged {timeout_s:g} s after all faults were healed"
            )
        self._oracle.states.check_all_digests([host for host in self._member_hosts() if host.up])
        if self._oracle.states.leases is not None:
            self._check_leases_expire()

    def _catch_up_time_s(self) -> float:
        """Returns the time that the slowest node needs to apply all entries. With the smallest limits, it receives and
        applies one entry per tick, or per round trip if that takes longer."""
        entry_s = max(self._cluster.config.timers.tick_ms / 1000, 2 * self._network.rates.delay_max)
        nodes = [host for host in self._cluster.hosts if host.up]
        last = max([host.core.log.last_index for host in nodes], default=0)
        return max([last - host.node.replica.apply_worker.applied for host in nodes], default=0) * entry_s

    def _check_leases_expire(self) -> None:
        """Checks that all leases expire once no client renews them, even if leadership rotates."""
        hosts = [host for host in self._member_hosts() if host.up]
        self._scheduler.run_until(
            self._scheduler.now + RECOVERY_TIMEOUT_S, lambda: not any(host.node.state.leases_count() for host in hosts)
        )
        for host in hosts:
            if host.node.state.leases_count():
                self._oracle.fail(f"{host.name} still has leases {RECOVERY_TIMEOUT_S:g} s after they were last renewed")

    def _member_hosts(self) -> list[Host]:
        leader = next(host for host in self._cluster.hosts if host.is_leader)
        return [self._network.hosts[node_id] for node_id in sorted(leader.core.config.members)]

    def _check_all_members_serve(self) -> None:
        """Checks that each member can read and write every key within the time limit."""
        cluster = self._cluster
        client = cluster.key_clients[0]
        for host in self._member_hosts():
            for key in cluster.keys:
                for operation in ("get", "put"):
                    self._check_operation_succeeds(client, host, key, operation)
        for watcher in cluster.watchers:
            watcher.slow_read_probability = 0.0
        deadline = self._scheduler.now + RECOVERY_TIMEOUT_S
        self._scheduler.run_until(deadline, lambda: all(watcher.is_caught_up() for watcher in cluster.watchers))
        for watcher in cluster.watchers:
            if not watcher.is_caught_up():
                current_revision = self._oracle.states.revision
                self._oracle.fail(
                    f"a watcher is stuck at revision {watcher.next_revision}; the current revision is "
                    f"{current_revision}"
                )

    def _check_operation_succeeds(self, client: KeyClient, host: Host, key: bytes, operation: str) -> None:
        """Checks that an operation succeeds on a host. Retries it, because a session may be evicted when the session
        limit is low, and a write that started on a slow disk may outlast the client's timeout."""
        completed_before = client.stats.done
        client.pinned_host = host
        deadline, attempts = self._scheduler.now + RECOVERY_TIMEOUT_S, 0
        while attempts < FINAL_ATTEMPTS_MIN or self._scheduler.now < deadline:
            attempts += 1
            self._scheduler.run_until(self._scheduler.now + RECOVERY_TIMEOUT_S, lambda: client.idle)
            client.start_operation(key, operation)
            self._scheduler.run_until(self._scheduler.now + RECOVERY_TIMEOUT_S, lambda: client.idle)
            if client.stats.done > completed_before:
                client.pinned_host = None
                return
            if attempts >= FINAL_ATTEMPTS_MIN:
                self._scheduler.run_until(self._scheduler.now + RETRY_DELAY_S)
        if host.id not in self._oracle.membership.config.members:
            client.pinned_host = None
            return  # a pending change has removed the host, so it need not respond
        self._oracle.fail(f"{host.name} did not complete a {operation} in time after it was healed")

    def _check_linearizability(self) -> None:
        for key, operations in self._cluster.history.operations.items():
            verdict = check(operations, steps_max=CHECKER_STEPS_MAX)
            if verdict is not Verdict.LINEARIZABLE:
                rows = "\n".join(map(str, sorted(operations, key=lambda operation: operation.called)))
                self._oracle.fail(f"the history of {key!r} is {verdict.value}:\n{rows}")
