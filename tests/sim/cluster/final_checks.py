"""The final checks of a run: liveness, convergence and linearizability after the cluster is healed.

Some runs first heal only a random majority (of both halves in a joint configuration), with any learners that happen to
be selected. The other hosts are either partitioned or left as they are. The majority must elect a leader and serve
reads and writes within a time limit. Then everything is healed: all members must converge, each must read and write
every key, and every watcher must receive every revision."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from rocinante.raft.membership import decode_config
from tests.sim.cluster.clients import KeyClient
from tests.support.linearizability.checker import Verdict, check

if TYPE_CHECKING:
    from tests.sim.cluster.cluster import Cluster
    from tests.sim.cluster.host import Host

FAULT_S: Final = 7.0
"""Maximum duration of a fault."""
HEAL_S: Final = 60.0
"""Time within which a healed cluster must become live and its nodes must converge."""
FINAL_TRIES_MIN: Final = 3
AGAIN_S: Final = 0.5
"""Delay between attempts beyond the minimum number."""
CHECKER_STEPS_MAX: Final = 500_000


class Ending:
    """Heals a cluster at the end of a run, and checks liveness, convergence and linearizability."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._world = cluster.world
        self._oracle = cluster.oracle
        self._network = cluster.network

    def run(self) -> None:
        if self._world.random.random() < 0.4:
            self._live_majority()
        self._heal()
        self._converge()
        self._final_calls()
        self._check_history()

    # --- healing a majority

    def _live_majority(self) -> None:
        """Heals a majority and checks that it is live. Waits for all active faults to end first, because the end of a
        fault could change which hosts are running."""
        cluster, world, random = self._cluster, self._world, self._world.random
        cluster.members.resting = True
        world.run_until(world.now + FAULT_S, lambda: not cluster.storm.under_way)
        hosts = self._some_majority()
        if not hosts:
            return
        apart = random.random() < 0.5
        names = ", ".join(host.name for host in hosts)
        world.note(f"a majority is healed: {names}; the others are {'cut off' if apart else 'left as they are'}")
        world.count(f"majority healed, other hosts {'partitioned' if apart else 'unchanged'}")
        if self._oracle.rules.config.joint:
            world.count("majority healed in a joint configuration")
        self._network.heal_among({host.id for host in hosts}, apart=apart)
        cluster.storm.undo(hosts)
        for host in cluster.hosts:
            host.storage.full = False  # a leader with a full disk rejects writes, even if it is not one of the healed hosts
        world.run_until(world.now + HEAL_S, lambda: self._led(hosts))
        if not self._led(hosts):
            self._oracle.fail(f"a healed majority is not live after {HEAL_S:g} s: {names}")
        client = cluster.key_clients[0]
        for host in self._still_members(hosts):
            self._final_call(client, host, b"key0", "put")
            self._final_call(client, host, b"key0", "get")

    def _some_majority(self) -> list[Host]:
        """Returns a random majority of the hosts. Returns an empty list if a member has lost its data or if all hosts
        would be needed.

        A restarted node may start with an older configuration from its snapshot, and a change in any log may still be
        committed, so the hosts form a majority in each of these configurations."""
        cluster, rules = self._cluster, self._oracle.rules
        members = [host for host in cluster.hosts if host.id in rules.config.members]
        if any(host.gone or host.storage.catching_up for host in members):
            return []
        configs = rules.since(min(host.storage.files.snapshot_index() for host in members))
        pending = self._cluster.pending_changes()
        configs += [config for entry in pending if (config := decode_config(entry.data)) is not None]
        self._world.random.shuffle(members)
        chosen: list[Host] = []
        for host in members:
            ids = {known.id for known in chosen}
            halves = [half for config in configs for half in (config.voters, config.voters_outgoing) if half]
            if all(2 * len(ids & half) > len(half) for half in halves):
                return chosen
            chosen.append(host)
        return []  # all members would be needed

    def _still_members(self, hosts: list[Host]) -> list[Host]:
        """Returns the hosts that are still members, since a pending change may have removed some."""
        return [host for host in hosts if host.id in self._oracle.rules.config.members]

    def _led(self, hosts: list[Host]) -> bool:
        """Returns whether all of these hosts follow the same running leader."""
        hosts = self._still_members(hosts)
        leaders = {host.core.leader if host.up else 0 for host in hosts}
        if len(leaders) > 1 or not all(leaders):
            return False
        leader = self._network.hosts[leaders.pop()]
        return leader.leads and not any(host.node.replica.admission.refusal for host in hosts)

    # --- healing all hosts

    def _heal(self) -> None:
        self._world.note("everything is healed")
        self._cluster.members.hurried, self._cluster.members.resting = True, False
        self._network.heal()
        self._cluster.storm.undo(self._cluster.hosts)

    def _converged(self) -> bool:
        """Returns whether all members follow one leader and have the same applied index, and all clients are idle."""
        cluster = self._cluster
        leaders = [host for host in cluster.hosts if host.leads]
        if not leaders or not all(client.idle for client in cluster.clients) or not cluster.members.done():
            return False
        leader = max(leaders, key=lambda host: host.core.term)
        core = leader.core
        if core.config.joint or core.log.commit != core.log.last_index:
            return False
        members = [self._network.hosts[identifier] for identifier in sorted(core.config.members)]
        return all(
            host.up
            and host.core.leader == core.id
            and host.node.replica.apply.applied == core.log.last_index
            and not host.node.replica.recovery.active
            for host in members
        )

    def _converge(self) -> None:
        world = self._world
        heal_s = HEAL_S + self._replay_s()
        world.run_until(world.now + heal_s, self._converged)
        if not self._converged():
            self._oracle.fail(f"the cluster is not live or has not converged {heal_s:g} s after all faults were healed")
        self._oracle.states.compare_all([host for host in self._members() if host.up])
        if self._oracle.states.leases is not None:
            self._end_leases()

    def _replay_s(self) -> float:
        """Returns the time that the slowest node needs to apply all entries. With the smallest limits, it receives and
        applies one entry per tick, or per round trip if that takes longer."""
        entry_s = max(self._cluster.config.timers.tick_ms / 1000, 2 * self._network.rates.delay_max)
        nodes = [host for host in self._cluster.hosts if host.up]
        last = max([host.core.log.last_index for host in nodes], default=0)
        return max([last - host.node.replica.apply.applied for host in nodes], default=0) * entry_s

    def _end_leases(self) -> None:
        """Checks that all leases expire once no client renews them, even if leadership rotates."""
        hosts = [host for host in self._members() if host.up]
        self._world.run_until(
            self._world.now + HEAL_S, lambda: not any(host.node.state.leases_count() for host in hosts)
        )
        for host in hosts:
            if host.node.state.leases_count():
                self._oracle.fail(f"{host.name} still has leases {HEAL_S:g} s after they were last renewed")

    def _members(self) -> list[Host]:
        leader = next(host for host in self._cluster.hosts if host.leads)
        return [self._network.hosts[identifier] for identifier in sorted(leader.core.config.members)]

    def _final_calls(self) -> None:
        """Checks that each member can read and write every key within the time limit."""
        cluster = self._cluster
        client = cluster.key_clients[0]
        for host in self._members():
            for key in cluster.keys:
                for verb in ("get", "put"):
                    self._final_call(client, host, key, verb)
        for watcher in cluster.watchers:
            watcher.slow = 0.0
        until = self._world.now + HEAL_S
        self._world.run_until(until, lambda: all(watcher.has_all() for watcher in cluster.watchers))
        for watcher in cluster.watchers:
            if not watcher.has_all():
                there = self._oracle.states.revision
                self._oracle.fail(f"a watcher is stuck at revision {watcher.next_revision}; the current revision is {there}")

    def _final_call(self, client: KeyClient, host: Host, key: bytes, verb: str) -> None:
        """Checks that an operation succeeds on a host. Retries it, because a session may be evicted when the session
        limit is low, and a write that started on a slow disk may outlast the client's timeout."""
        before = client.tally.done
        client.only = host
        until, tries = self._world.now + HEAL_S, 0
        while tries < FINAL_TRIES_MIN or self._world.now < until:
            tries += 1
            self._world.run_until(self._world.now + HEAL_S, lambda: client.idle)
            client.do(key, verb)
            self._world.run_until(self._world.now + HEAL_S, lambda: client.idle)
            if client.tally.done > before:
                client.only = None
                return
            if tries >= FINAL_TRIES_MIN:
                self._world.run_until(self._world.now + AGAIN_S)
        if host.id not in self._oracle.rules.config.members:
            client.only = None
            return  # a pending change has removed the host, so it need not respond
        self._oracle.fail(f"{host.name} did not complete a {verb} in time after it was healed")

    def _check_history(self) -> None:
        for key, operations in self._cluster.history.operations.items():
            verdict = check(operations, steps_max=CHECKER_STEPS_MAX)
            if verdict is not Verdict.LINEARIZABLE:
                rows = "\n".join(map(str, sorted(operations, key=lambda operation: operation.called)))
                self._oracle.fail(f"the history of {key!r} is {verdict.value}:\n{rows}")
