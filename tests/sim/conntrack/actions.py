"""Operator actions and faults that the gateway simulation injects at random, one at a time."""

from collections.abc import Callable, Sequence
from math import inf
from random import Random
from typing import Final

from rocinante.flows.extensions import build_cut_batch
from tests.sim.scheduler import Scheduler

from .client import SETTLED_S
from .fake_cluster import FakeFlowCluster
from .gateway import INSIDE_VIP, GatewayHost
from .invariants import InvariantChecker
from .kernel import messages
from .kernel.messages import NetlinkHeader
from .kernel.packet import TCP
from .sessions import UserSession
from .traffic import UserTraffic

_RARE_ACTIONS_PROBABILITY: Final = 0.3
"""Fraction of runs that include port reuse, `flow cut`, and conntrack helpers that adjust sequence numbers while an
agent starts."""
_FAULT_DURATIONS_S: Final = (0.2, 1.0, 3.0, 8.0, 20.0)
_WRITE_POLL_INTERVAL_S: Final = 0.05


class FaultInjector:
    """Injects operator actions and faults into the gateways (`hosts`) that share one virtual address.

    `rare_rng` selects the actions that only some runs have, so that the other runs are unaffected. None disables
    them."""

    def __init__(
        self,
        scheduler: Scheduler,
        hosts: Sequence[GatewayHost],
        sites: Sequence[FakeFlowCluster],
        traffic: UserTraffic,
        invariants: InvariantChecker,
        rare_rng: Random | None = None,
    ) -> None:
        self._rare_rng = rare_rng if rare_rng is not None and rare_rng.random() < _RARE_ACTIONS_PROBABILITY else None
        self._scheduler, self.hosts, self._sites, self._traffic, self._invariants = (
            scheduler,
            hosts,
            sites,
            traffic,
            invariants,
        )
        self._actions: list[tuple[int, Callable[[], None]]] = [
            (6, self._fail_over),
            (3, self._fail_over_and_back),
            (2, self._split_brain),
            (4, self._restart_agent),
            (2, self._kill_agent),
            (2, self._pause_agent),
            (2, self._power_off_random_host),
            (2, self._interrupt_cluster),
            (2, self._partition_agent),
            (2, self._restart_watch),
            (2, self._flush_standby),
            (2, self._cut_connection),
            (1, self._lose_events),
            (1, self._interrupt_dump),
            (1, self._delete_flow),
            (2, self._adjust_sequence_numbers),
            (2, self._close_connection),
            (3, self._open_connection),
        ]
        if self.hosts[0].options.forward_uncommitted:
            self._actions.append((4, self._lose_power_before_commit))
        self._active_faults: dict[int, Callable[[], object]] = {}
        """Fault ID → callback that ends the active fault."""
        self._last_fault_id = 0

    def inject_random_action(self) -> None:
        """Runs one randomly chosen action."""
        weights = [weight for weight, _ in self._actions]
        [(_, action)] = self._scheduler.random.choices(self._actions, weights)
        action()

    def heal(self) -> None:
        """Ends all active faults and restarts every gateway and agent that is down."""
        for fault_id in list(self._active_faults):
            self._recover(fault_id)
        for site in self._sites:
            if not site.up:
                site.set_up(True)
        for host in self.hosts:
            host.agent.heal()
            if not host.up:
                host.boot()
            if host.agent.paused:
                host.agent.resume()
            if host.agent.gateway is None:
                host.agent.start()
            if not host.agent.client.reachable:
                host.agent.client.set_reachable(True)
        if self.active_host is None:
            self.move_addresses(self.hosts[0])

    @property
    def active_host(self) -> GatewayHost | None:
        return self._traffic.inside_host

    def move_addresses(self, target: GatewayHost) -> None:
        """Moves the virtual addresses to `target`, and routes the traffic of both sides through it."""
        for host in self.hosts:
            if INSIDE_VIP in host.virtual_addresses and host is not target:
                host.set_active(False)
        if INSIDE_VIP not in target.virtual_addresses:
            target.set_active(True)
        if self._traffic.inside_host is not self._traffic.outside_host:
            self._invariants.symmetric_since = self._scheduler.now
        self._traffic.inside_host = self._traffic.outside_host = target
        self._record_trace(f"{target.name} has the virtual addresses")

    # --- actions

    def _fail_over(self) -> None:
        if (other := self._pick_standby()) is not None:
            self.move_addresses(other)

    def _fail_over_and_back(self) -> None:
        previous, other = self.active_host, self._pick_standby()
        if previous is None or other is None:
            return
        self.move_addresses(other)
        self._schedule_recovery(lambda: self.move_addresses(previous) if previous.up else None)

    def _split_brain(self) -> None:
        """Assigns the virtual addresses to two gateways at once, so that each receives the packets of one side."""
        previous, other = self.active_host, self._pick_standby()
        if previous is None or other is None or not previous.settings.liberal:
            return  # strict window tracking needs both directions, so no agent can help
        other.set_active(True)
        self._traffic.outside_host, self._invariants.symmetric_since = other, inf
        self._record_trace(f"split brain: {other.name} also has the virtual addresses")
        self._schedule_recovery(lambda: self.move_addresses(other if other.up else previous))

    def _restart_agent(self) -> None:
        host = self._pick_host()
        if host.agent.is_running:
            self._record_trace(f"stopping the agent on {host.name}")
            host.agent.stop()
            self._schedule_recovery(lambda: self._start_agent(host))

    def _kill_agent(self) -> None:
        host = self._pick_host()
        if host.agent.gateway is not None:
            self._record_trace(f"killing the agent on {host.name}")
            host.agent.end()
            self._schedule_recovery(lambda: self._start_agent(host))

    def _pause_agent(self) -> None:
        host = self._pick_host()
        if host.agent.is_running:
            self._record_trace(f"pausing the agent on {host.name}")
            host.agent.pause()
            self._schedule_recovery(lambda: host.agent.resume() if host.agent.paused else None)

    def _lose_power_before_commit(self) -> None:
        """Schedules a power loss of a gateway, together with the cluster leader, after its next flow has been forwarded
        to the other agents but before it is committed."""
        agent = self._pick_host().agent
        if agent.gateway is not None:
            traffic = self._traffic
            agent.client.on_forwarded = lambda: (
                self._power_off(agent.host) if traffic.inside_host is traffic.outside_host else None
            )

    def _power_off_random_host(self) -> None:
        self._power_off(self._pick_host())

    def _power_off(self, host: GatewayHost) -> None:
        """Powers a gateway off until a later reboot. If it has the virtual addresses, another gateway takes them
        over."""
        self._record_trace(f"{host.name} loses power")
        other = self._pick_standby()
        self._invariants.on_table_lost(host)
        host.power_off()
        if host in (self._traffic.inside_host, self._traffic.outside_host):
            if other is not None and other is not host:
                self.move_addresses(other)
            else:
                self._traffic.inside_host = self._traffic.outside_host = None
        self._schedule_recovery(lambda: self._boot(host))

    def _interrupt_cluster(self) -> None:
        site = self._scheduler.random.choice(self._sites)
        if site.up:
            site.set_up(False)
            self._schedule_recovery(lambda: site.set_up(True))

    def _partition_agent(self) -> None:
        agent = self._pick_host().agent
        if agent.gateway is not None:
            self._record_trace(f"{agent.name} cannot reach the cluster")
            connection = agent.client
            connection.set_reachable(False)
            self._schedule_recovery(lambda: connection.set_reachable(True))

    def _restart_watch(self) -> None:
        agent = self._pick_host().agent
        if agent.gateway is not None:
            self._record_trace(f"restarting the watch of {agent.name}")
            agent.client.interrupt_watch()

    def _flush_standby(self) -> None:
        """Runs `conntrack -F` on a gateway that carries no traffic."""
        host = self._pick_host()
        if not host.virtual_addresses and host not in (self._traffic.inside_host, self._traffic.outside_host):
            self._record_trace(f"conntrack -F on standby {host.name}")
            self._invariants.on_table_lost(host)
            self._send_request(host, messages.DELETE, bytes(4))
            for entry in list(host.reference_kernel.entries.values()):
                host.reference_kernel.remove(entry)

    def _cut_connection(self) -> None:
        """Cuts a random TCP connection with `conntrack -D` on the active gateway or, in some runs, with `flow cut`."""
        host = self.active_host
        live_sessions = [each for each in self._traffic.sessions if each.is_alive and each.endpoints.protocol == TCP]
        if host is None or host is not self._traffic.outside_host or not host.agent.is_running or not live_sessions:
            return
        session = self._scheduler.random.choice(live_sessions)
        if self._roll_rare(0.5):
            if all(site.up for site in self._sites) and any(site.get(session.key) for site in self._sites):
                self.cut_flow(session)
            return
        ct_tuple = session.endpoints.ct_tuple
        if host.netlink.kernel.find(ct_tuple) is None:
            return
        self._record_trace(f"conntrack -D of {session} on {host.name}")
        session.cut_at, session.cut_host = self._scheduler.now, host
        session.is_deleted = True
        session.is_cut_missed = any(
            not each.agent.is_running or each.agent.client.is_disconnected for each in self.hosts
        )
        self._send_request(
            host, messages.DELETE, bytes((2, 0, 0, 0)) + messages.encode_tuple(messages.ORIGINAL, ct_tuple)
        )
        if (lookup := host.reference_kernel.find(ct_tuple)) is not None:
            host.reference_kernel.remove(lookup[0])

    def cut_flow(self, session: UserSession) -> None:
        """Cuts a connection on all gateways, as `flow cut` does."""
        site = next(site for site in self._sites if site.get(session.key))
        batch, count = build_cut_batch([(session.key, site.get(session.key) or b"")], site.now_ms())
        if not count:  # the cluster has only the final record of an earlier connection with the same ports
            return
        self._record_trace(f"flow cut of {session} in {site.name}")
        session.cut_at, session.cut_host = self._scheduler.now, self.active_host
        site.put(site.name, batch)
        for host in self.hosts:
            if (lookup := host.reference_kernel.find(session.endpoints.ct_tuple)) is not None:
                host.reference_kernel.remove(lookup[0])

    def _adjust_sequence_numbers(self) -> None:
        """Simulates a conntrack helper, such as FTP, that lengthens a payload, so that sequence numbers are adjusted
        from then on."""
        host = self.active_host
        idle_sessions = [
            each for each in self._traffic.sessions if each.is_alive and each.is_idle and each.seq_adjusted_at is None
        ]
        if host is None or host is not self._traffic.outside_host or not idle_sessions:
            return
        session, side = self._scheduler.random.choice(idle_sessions), self._scheduler.random.choice(("user", "server"))
        lookups = [kernel.find(session.endpoints.ct_tuple) for kernel in (host.netlink.kernel, host.reference_kernel)]
        if (
            session.endpoints.protocol != TCP
            or lookups[0] is None
            or lookups[0][0].offloaded_until_s > self._scheduler.now
        ):
            return  # helpers do not see the packets of offloaded connections
        session.seq_adjusted_at = self._scheduler.now
        self._record_trace(f"a helper on {host.name} lengthens the {side} payload of {session}")
        adjustment = session.endpoints.lengthen_payload(side, 9)
        session.seq_adjust_position = adjustment.position.to_bytes(4)
        for kernel, each in zip((host.netlink.kernel, host.reference_kernel), lookups, strict=True):
            if each is not None:
                kernel.adjust_sequence(each[0], int(side == "server"), adjustment)

    def _lose_events(self) -> None:
        host = self._pick_host()
        listeners = [each for each in host.netlink.sockets.values() if each.groups]
        if listeners:
            self._record_trace(f"conntrack events are lost on {host.name}")
            listeners[0].overflow()

    def _interrupt_dump(self) -> None:
        for socket in list(self._pick_host().netlink.sockets.values()):
            socket.interrupt_dump()

    def _delete_flow(self) -> None:
        """Deletes the flow of a live connection, as `flow del` does. The agent must write it again."""
        site = self._scheduler.random.choice(self._sites)
        live_sessions = [each for each in self._traffic.sessions if each.is_alive and each.key in site.stored_since]
        if live_sessions and site.up:
            session = self._scheduler.random.choice(live_sessions)
            self._record_trace(f"the flow of {session} is deleted in {site.name}")
            self._invariants.on_flow_deleted(session.key)
            site.delete((session.key,))

    def _close_connection(self) -> None:
        live_sessions = [each for each in self._traffic.sessions if each.is_alive]
        if live_sessions:
            self._scheduler.random.choice(live_sessions).close(reset=self._scheduler.random_float() < 0.3)

    def _open_connection(self) -> None:
        finished: list[UserSession] = []
        if self._roll_rare(0.7) and all(
            host.agent.is_running and not host.agent.client.is_disconnected for host in self.hosts
        ):
            finished = [each for each in self._traffic.by_key.values() if each.can_reuse_ports]
        earlier = self._rare_rng.choice(finished) if self._rare_rng and finished else None
        if earlier is None or self._invariants.is_port_reuse_ambiguous(earlier):
            self._traffic.open_connection()
        else:
            self._reuse_ports(earlier)

    def _reuse_ports(self, earlier: UserSession) -> None:
        """Opens a connection that reuses the ports of `earlier`, and waits until its flow is written.

        No gateway can distinguish the two connections if the agent is killed before that write (see port reuse in
        docs/conntrack.md), so the wait keeps faults out of that window."""
        session, scheduler = self._traffic.open_connection(reuse_ports_of=earlier), self._scheduler
        while not self._invariants.is_written(session) and scheduler.now < session.started_at + SETTLED_S:
            scheduler.run_until(scheduler.now + _WRITE_POLL_INTERVAL_S)

    # --- utilities

    def _send_request(self, host: GatewayHost, kind: int, body: bytes) -> None:
        """Sends a netlink request on a new socket, as the `conntrack` command does."""
        socket = host.netlink.open()
        socket.send(messages.encode_message(NetlinkHeader(kind, messages.REQUEST | messages.ACK, 1, 0), body))
        socket.close()

    def _start_agent(self, host: GatewayHost) -> None:
        if host.up and host.agent.gateway is None:
            self._record_trace(f"starting the agent on {host.name}")
            host.agent.start()
            if self._rare_rng and self._roll_rare(0.3):
                self._scheduler.schedule(self._rare_rng.random(), None, "help", self._adjust_sequence_numbers)

    def _boot(self, host: GatewayHost) -> None:
        if not host.up:
            self._record_trace(f"{host.name} boots")
            host.boot()
            self._start_agent(host)
            if self.active_host is None:
                self.move_addresses(host)

    def _roll_rare(self, probability: float) -> bool:
        return self._rare_rng is not None and self._rare_rng.random() < probability

    def _pick_host(self) -> GatewayHost:
        return self._scheduler.random.choice(self.hosts)

    def _pick_standby(self) -> GatewayHost | None:
        others = [host for host in self.hosts if host.up and host is not self.active_host]
        return self._scheduler.random.choice(others) if others else None

    def _schedule_recovery(self, end_fault: Callable[[], object]) -> None:
        """Calls `end_fault` after a random delay, or earlier if `heal` is called."""
        self._last_fault_id += 1
        fault_id = self._last_fault_id
        self._active_faults[fault_id] = end_fault
        self._scheduler.schedule(
            self._scheduler.random.choice(_FAULT_DURATIONS_S), None, "end", lambda: self._recover(fault_id)
        )

    def _recover(self, fault_id: int) -> None:
        if (end_fault := self._active_faults.pop(fault_id, None)) is not None:
            end_fault()

    def _record_trace(self, text: str) -> None:
        self._scheduler.record_trace(text)
