"""Invariants of the gateway simulation, checked for each packet and each written record, and after the faults have
ended."""

import struct
from collections.abc import Callable, Sequence
from math import inf
from typing import TYPE_CHECKING, Final

from rocinante.agents.conntrack.constants import ENDED_FLOW_TIMEOUT_S
from rocinante.agents.conntrack.roles import InstallMode
from rocinante.flows import TcpState
from rocinante.flows.extensions import ExtensionKind, read_cut_time_ms, read_extensions
from tests.sim.scheduler import Scheduler, SimulationFailure

from .client import SETTLED_S
from .fake_cluster import FakeFlowCluster, read_deadline_ms, read_updated_ms
from .gateway import GatewayHost
from .kernel.packet import SYN, TCP, Packet, format_flags
from .kernel.table import SEEN_REPLY
from .kernel.tcp_state import ESTABLISHED, SYN_RECV, SYN_SENT, SYN_SENT2

if TYPE_CHECKING:
    from .sessions import UserSession

SCAN_MAX_S: Final = 15.0
"""Maximum time for an agent to scan the full conntrack table and compare it with the cluster."""
EVENT_DELAY_MAX_S: Final = 0.5
"""Maximum time for an agent to read a conntrack event."""
_DAY_S: Final = 86_400
_STATE_OFFSET: Final = 22
_COUNTERS: Final = struct.Struct(">24xQQQQ")
_ENDED_STATES: Final = (7, 8)
_HALF_OPEN_STATES: Final = (SYN_SENT, SYN_RECV, SYN_SENT2)
_RECORD_GRACE_MAX_MS: Final = 20_000
"""Upper bound on the time by which a record outlives its conntrack entry."""


class InvariantChecker:
    """Tracks the packets and records of each session, and raises `SimulationFailure` if an invariant is violated."""

    def __init__(self, scheduler: Scheduler) -> None:
        self._scheduler = scheduler
        self._last_host: dict[UserSession, GatewayHost] = {}
        """Session → the gateway that received its last packet."""
        self._last_forwarded_at: dict[UserSession, float] = {}
        """Session → time at which its last packet was forwarded."""
        self._forwarded_by_host_at: dict[tuple[UserSession, GatewayHost], float] = {}
        """Session and gateway → time at which that gateway last forwarded a packet of the session."""
        self._resumed_after_timeout_at: dict[UserSession, float] = {}
        """Sessions that were idle for as long as the UDP timeout → time at which they resumed."""
        self._resumed_at: dict[UserSession, float] = {}
        """Sessions that were idle for at least `SCAN_MAX_S` → time at which they resumed."""
        self._unwritten_sessions: set[UserSession] = set()
        """Sessions whose gateway lost its table before the cluster stored them, and that have been idle since. Other
        gateways know them only from a failed write, and that state is expected to expire."""
        self._full_at: dict[GatewayHost, float] = {}
        """Gateway → time at which its table was last full."""
        self.symmetric_since = 0.0
        """Time since which both directions have used the same gateway, or infinity if routing is asymmetric."""
        self.deleted_at: dict[bytes, float] = {}
        """Flow key → time at which its record was deleted from the cluster while the connection was alive."""
        self.find_session: Callable[[bytes], UserSession | None] = lambda _key: None
        self.get_sessions: Callable[[], Sequence[UserSession]] = lambda: ()
        self.hosts: Sequence[GatewayHost] = ()
        self._written_at: dict[tuple[FakeFlowCluster, bytes], float] = {}
        self._written_alive_at: dict[tuple[FakeFlowCluster, bytes], float] = {}
        """Time at which each flow was last written in a state that is not final."""
        self._written_open_at: dict[bytes, float] = {}
        """Time at which each flow was last written with a completed handshake."""
        self._max_counters: dict[bytes, tuple[int, ...]] = {}
        """The highest counters in any record of each connection."""
        self._counters_increased_at: dict[bytes, float] = {}
        """Time at which the highest counters of each connection last increased."""

    def on_session_start(self, session: UserSession) -> None:
        """Resets the state of a flow key when a connection starts, because it may reuse the ports of an earlier one."""
        for by_key in (self.deleted_at, self._max_counters, self._counters_increased_at):
            by_key.pop(session.key, None)

    def check_timeout_after_move(self, session: UserSession, host: GatewayHost) -> None:
        """Checks that an established connection keeps its long timeout when its packets move to another gateway."""
        if session.endpoints.protocol != TCP or self._last_host.get(session) in (None, host) or not session.is_alive:
            return
        if self.symmetric_since:
            return  # a kernel that has seen only one direction uses the timeout for unacknowledged data
        lookup = host.netlink.kernel.find(session.endpoints.ct_tuple)
        if (
            lookup is None
            or lookup[0].tcp is None
            or lookup[0].tcp.state != ESTABLISHED
            or self.was_recently_full(host)
        ):
            return
        remaining_s = lookup[0].deadline_s - self._scheduler.now
        seen_reply = lookup[0].status & SEEN_REPLY  # not set if the traffic moved during the handshake
        if session in self._unwritten_sessions or self._last_forwarded_at.get(session, 0.0) < self.deleted_at.get(
            session.key, 0.0
        ):
            return  # the record was never written, or its deletion shortened the entry's timeout
        if remaining_s < _DAY_S / 2 and seen_reply and self._should_be_installed(session, host):
            raise SimulationFailure(f"{host.name} has an entry for {session}, but it expires in {remaining_s:.0f} s")

    def check_verdict(
        self, session: UserSession, side: str, host: GatewayHost, packet: Packet, passes: bool, reference_passes: bool
    ) -> None:
        """Checks the verdict of a gateway on a packet. `reference_passes` is the verdict of the same kernel without an
        agent."""
        previous_host, self._last_host[session] = self._last_host.get(session), host
        last_forwarded_at, forwarded_by_host_at = (
            self._last_forwarded_at.get(session, 0.0),
            self._forwarded_by_host_at.get((session, host), -inf),
        )
        if passes:
            self._last_forwarded_at[session] = self._forwarded_by_host_at[session, host] = self._scheduler.now
            self._unwritten_sessions.discard(session)
            # A gateway need not rewrite the record until a packet arrives.
            if last_forwarded_at < self.deleted_at.get(session.key, 0.0):
                self.deleted_at[session.key] = self._scheduler.now
            if self._scheduler.now - last_forwarded_at >= SCAN_MAX_S:
                self._resumed_at[session] = self._scheduler.now
            if self._scheduler.now - last_forwarded_at >= host.settings.udp_timeout_s - 1:
                self._resumed_after_timeout_at[session] = self._scheduler.now
                self._max_counters.pop(session.key, None)
        else:
            self._scheduler.record_trace(
                f"{host.name} drops {format_flags(packet.flags) or 'a datagram'} of the {side} of {session}"
            )
        is_full = self.was_recently_full(host)
        was_evicted = session.endpoints.ct_tuple in host.netlink.kernel.evicted or (
            is_full and session.endpoints.protocol != TCP
        )
        dropped_by_agent = (
            session.is_alive and reference_passes and not passes and previous_host is host and not was_evicted
        )
        if session.key in self.deleted_at and host.site.get(session.key) is None:
            dropped_by_agent = False  # its gateway crashed before it rewrote the deleted record
        if dropped_by_agent and (lookup := host.reference_kernel.find(session.endpoints.ct_tuple)) is not None:
            # An older entry belongs to an earlier connection with the same ports.
            dropped_by_agent = lookup[0].created_s >= session.started_at
        if dropped_by_agent and self._must_keep_timeout(session, host, last_forwarded_at):
            raise SimulationFailure(f"{host.name} dropped a packet of {session} that it would forward without an agent")
        if session.is_alive and not passes and not is_full and not was_evicted:
            if self._is_within_policy_timeout(session, host, self._scheduler.now - forwarded_by_host_at):
                raise SimulationFailure(f"{host.name} expired {session} before the timeout of its policy")
            if self._should_be_installed(session, host):
                raise SimulationFailure(
                    f"{host.name} dropped a packet of {session} although it had time to install the flow"
                )
        if (
            session.is_alive
            and passes
            and not is_full
            and self._get_active_s(host) > _get_write_delay_max_s(session)
            and self._has_settled_entry(session, host)
        ):
            self._check_written(session, host)
        if passes and session.cut_at is not None and not session.is_cut_missed and not packet.flags & SYN:
            stable_s = min(self._get_cut_known_s(session), self._get_active_s(host))
            if stable_s > SETTLED_S and session.endpoints.protocol == TCP and not _is_half_open(host, session):
                raise SimulationFailure(f"{host.name} forwarded a packet of {session} after the connection was cut")

    @staticmethod
    def _must_keep_timeout(session: UserSession, host: GatewayHost, last_forwarded_at: float) -> bool:
        """Returns whether the session's entry must have kept its timeout. An entry from another gateway keeps the long
        timeout of a `ct timeout` policy only while an agent is running."""
        if session.endpoints.protocol == TCP or not host.settings.policy_timeout_s:
            return True
        return host.agent.is_running and host.agent.running_since < last_forwarded_at

    def _is_within_policy_timeout(self, session: UserSession, host: GatewayHost, idle_s: float) -> bool:
        """Returns whether a `ct timeout` policy must still keep the session alive on this gateway, which requires that
        the gateway was active before the session became idle.

        `idle_s` is the time since the session's last packet on this gateway. Packets that have just passed through
        another gateway cannot be known here yet."""
        if session.endpoints.protocol == TCP:
            return False
        return idle_s + SETTLED_S < min(host.settings.policy_timeout_s - SCAN_MAX_S, self._get_active_s(host))

    def check_write(
        self, site: FakeFlowCluster, key: bytes, previous: bytes | None, value: bytes, synced_until: float
    ) -> None:
        """Tracks a write to the cluster and checks that the flow's counters do not decrease. For `synced_until`, see
        `FakeFlowCluster.put`."""
        written_at, self._written_at[site, key] = self._written_at.get((site, key), 0.0), self._scheduler.now
        if value[_STATE_OFFSET] not in _ENDED_STATES:
            self._written_alive_at[site, key] = self._scheduler.now
            if value[_STATE_OFFSET] not in _HALF_OPEN_STATES:
                self._written_open_at[key] = self._scheduler.now
        session = self.find_session(key)
        if session is not None:
            remaining_s = (read_deadline_ms(value) - site.now_ms()) // 1000
            cut_suffix = ", cut" * (read_cut_time_ms(value) is not None)
            self._scheduler.record_trace(
                f"{site.name} stores {session}: {TcpState(value[_STATE_OFFSET]).name}, {remaining_s} s{cut_suffix}"
            )
        if session is None or previous is None or not session.is_alive or read_deadline_ms(value) <= site.now_ms():
            return
        counted_since = max(session.started_at, self.deleted_at.get(key, 0.0))
        if read_updated_ms(previous) < site.now_ms() - 1000 * (self._scheduler.now - counted_since):
            return  # the previous record belongs to an earlier connection with the same ports, or was deleted elsewhere
        if session.endpoints.protocol != TCP and (session in self._resumed_after_timeout_at or self._full_at):
            return  # its entry may have expired, which resets the kernel's counters
        new, old = _read_counters(value), _read_counters(previous)
        if any(
            new_count > old_count for new_count, old_count in zip(new, self._max_counters.get(key, old), strict=True)
        ):
            self._counters_increased_at[key] = self._scheduler.now
        self._max_counters[key] = tuple(map(max, new, self._max_counters.get(key, old), strict=False))
        decreases = [
            (old_count, new_count) for old_count, new_count in zip(old, new, strict=True) if new_count < old_count
        ]
        if decreases and written_at < synced_until:  # concurrent writes by two gateways are checked in `end`
            old_count, new_count = decreases[0]
            raise SimulationFailure(f"a counter of {session} decreased from {old_count} to {new_count} in {site.name}")

    def _get_cut_known_s(self, session: UserSession) -> float:
        """Returns for how long all gateways could have known that the session was cut."""
        host, cut_at = session.cut_host, session.cut_at
        # After the end of a record, other gateways keep their entries for a while.
        detection_s = SCAN_MAX_S + ENDED_FLOW_TIMEOUT_S if session.is_deleted else EVENT_DELAY_MAX_S
        if host is None or cut_at is None or any(abs(at - cut_at) < detection_s for at in host.address_move_times):
            return 0.0  # its agent may have learned of the deletion while on standby
        value = host.site.get(session.key)
        if value is not None and read_cut_time_ms(value) is not None:
            return self._scheduler.now - max(cut_at, self._written_at.get((host.site, session.key), 0.0))
        if not host.agent.is_running or host.agent.running_since > cut_at or host.agent.client.is_disconnected:
            return 0.0
        reported_at = max(cut_at, host.agent.client.reachable_since, host.site.up_since)
        if any(cut_at < at < reported_at for each in self.hosts for at in each.address_move_times):
            return 0.0  # another gateway took over without knowing of the cut
        return self._scheduler.now - reported_at

    def must_survive(self, session: UserSession, host: GatewayHost) -> bool:
        """Returns whether the connection must have survived. It may be lost if its gateway crashed before writing it,
        or if the table is full."""
        if self.was_recently_full(host) or session in self._unwritten_sessions or _matches_closed_entry(host, session):
            return False
        if session.seq_adjusted_at is not None and not any(
            self._knows_seq_adjustment(each, session) for each in self.hosts
        ):
            return False  # see `on_table_lost`
        was_open = (
            self._was_written_alive(session) and self._written_open_at.get(session.key, -inf) >= session.started_at
        )
        if session.endpoints.protocol == TCP and session.key not in self.deleted_at and was_open:
            return True  # it is alive, so no agent should have ended its record
        value = host.site.get(session.key)
        has_entry = host.netlink.kernel.find(session.endpoints.ct_tuple) is not None and not _is_half_open(
            host, session
        )
        return has_entry or (value is not None and value[_STATE_OFFSET] not in _ENDED_STATES)

    def is_port_reuse_ambiguous(self, session: UserSession) -> bool:
        """Returns whether gateways could confuse a new connection on the same ports with this closed one.

        That is possible in two cases:

        - Two gateways each see half of a handshake and do not write half-open connections.
        - An agent was disconnected or paused after the close, and the connection was either cut or is still considered
          alive by the cluster or a kernel.
        """
        if self.symmetric_since == inf and self.hosts[0].options.install is not InstallMode.ALWAYS:
            return True
        ended_at = session.cut_at or session.closed_at or inf
        all_connected = all(self._scheduler.now - self.get_connected_s(host) <= ended_at for host in self.hosts)
        seems_alive = any(_has_live_record(host.site, session) or _is_established(host, session) for host in self.hosts)
        return not all_connected and (session.cut_at is not None or seems_alive)

    def is_written(self, session: UserSession) -> bool:
        """Returns whether the cluster has a live record of the session that was written after the session started."""
        return self._was_written_alive(session) and any(_has_live_record(host.site, session) for host in self.hosts)

    def _was_written_alive(self, session: UserSession) -> bool:
        return any(
            self._written_alive_at.get((host.site, session.key), -inf) >= session.started_at for host in self.hosts
        )

    def on_table_lost(self, host: GatewayHost) -> None:
        """Records that a gateway is losing its table to a power loss or a flush. Checks that its sequence number
        adjustments are in the cluster if its agent had time to write them."""
        for session in self.get_sessions():
            if self._last_host.get(session) is host and not self._was_written_alive(session):
                self._unwritten_sessions.add(session)
            if session.seq_adjusted_at is None or not session.is_alive or not _kernel_has_seq_adjustment(host, session):
                continue
            if session.key in self.deleted_at and (
                self._last_host.get(session) is not host or host.active_since is None
            ):
                continue  # only the gateway that carries its packets rewrites a deleted record
            since = session.seq_adjusted_at
            if session.key in self.deleted_at:  # a gateway that takes over later finds it in its next scan
                since = max(since, self.deleted_at[session.key], host.active_since or 0.0)
            available_s = min(self.get_connected_s(host), self._scheduler.now - since)
            if (
                available_s > SCAN_MAX_S
                and self._was_written_alive(session)
                and not _record_has_seq_adjustment(host.site, session)
            ):
                raise SimulationFailure(
                    f"the sequence number adjustment of {session} on {host.name} was not written to the cluster"
                )

    def on_flow_deleted(self, key: bytes) -> None:
        """Records that the flow of a live connection was deleted from the cluster."""
        self.deleted_at[key] = self._scheduler.now
        self._max_counters.pop(key, None)

    def end(self) -> None:
        """Checks that the counters of each live flow have reached their highest written values once the faults have
        ended."""
        for key, max_counters in self._max_counters.items():
            session = self.find_session(key)
            for site in {host.site for host in self.hosts}:
                value = site.get(key)
                if session is None or not session.is_alive or value is None:
                    continue
                if self._scheduler.now - self._counters_increased_at.get(key, 0.0) < SETTLED_S:
                    continue  # the last record may not have reached other datacenters yet
                if any(
                    new_count < old_count
                    for old_count, new_count in zip(max_counters, _read_counters(value), strict=True)
                ):
                    raise SimulationFailure(
                        f"the final counters of {session} are {_read_counters(value)}, expected at least {max_counters}"
                    )

    def was_recently_full(self, host: GatewayHost) -> bool:
        """Returns whether the gateway's table was recently full, in which case no agent can prevent lost
        connections."""
        kernel = host.netlink.kernel
        if len(kernel.entries) >= kernel.settings.max:
            self._full_at[host] = self._scheduler.now
        return self._scheduler.now - self._full_at.get(host, -inf) < SCAN_MAX_S

    def _has_settled_entry(self, session: UserSession, host: GatewayHost) -> bool:
        """Returns whether the gateway has had an entry for the session long enough to write it. Half-open entries do
        not count: an entry stays half-open if two gateways each saw part of the handshake."""
        lookup = host.netlink.kernel.find(session.endpoints.ct_tuple)
        if _is_half_open(host, session):
            return False
        settled = self._scheduler.now - _get_write_delay_max_s(session)
        return lookup is not None and lookup[0].created_s < settled and (session.opened_at or inf) < settled

    def _get_active_s(self, host: GatewayHost) -> float:
        """Returns for how long a gateway has been active with a running agent that is connected to the cluster."""
        if host.active_since is None:
            return 0.0
        symmetric_since = self.symmetric_since
        if host.options.install is InstallMode.ALWAYS:
            symmetric_since = 0.0  # in this mode, each gateway also accepts connections that use another one
        return min(self.get_connected_s(host), self._scheduler.now - max(host.active_since, symmetric_since))

    def get_connected_s(self, host: GatewayHost) -> float:
        """Returns for how long a gateway has had a running agent that is connected to the cluster. Excludes the agent's
        initial table dump, which takes one loop iteration per entry on a slow kernel."""
        agent, client = host.agent, host.agent.client
        if not agent.is_running or client.is_disconnected or not client.is_live:
            return 0.0
        dump_done_at = agent.running_since + (
            len(host.netlink.kernel.entries) * host.options.loop_delay_max_s if host.settings.slow_dumps else 0.0
        )
        return self._scheduler.now - max(dump_done_at, client.reachable_since, client.synced_since, host.site.up_since)

    @staticmethod
    def _knows_seq_adjustment(host: GatewayHost, session: UserSession) -> bool:
        return _kernel_has_seq_adjustment(host, session) or _record_has_seq_adjustment(host.site, session)

    def _should_be_installed(self, session: UserSession, host: GatewayHost) -> bool:
        """Returns whether the gateway has had time to receive and install the session's flow."""
        since = max(host.site.stored_since.get(session.key, inf), session.opened_at or inf)
        if self._scheduler.now - since < SETTLED_S or self._get_active_s(host) < SETTLED_S:
            return False
        idle_s = self._scheduler.now - self._last_forwarded_at.get(session, 0.0)
        if (
            session.endpoints.protocol != TCP
            and host.agent.running_since > (host.active_since or 0.0)
            and idle_s >= host.settings.udp_timeout_s
        ):
            return False  # its packets created a new entry, with the short initial timeout, before the agent started
        value = host.site.get(session.key)
        return (
            value is not None
            and value[_STATE_OFFSET] not in _ENDED_STATES
            and read_deadline_ms(value) > host.site.now_ms() + _RECORD_GRACE_MAX_MS
        )

    def _check_written(self, session: UserSession, host: GatewayHost) -> None:
        since = host.agent.running_since
        if session.key in self.deleted_at:  # a gateway that takes over later finds it in its next scan
            since = max(since, self.deleted_at[session.key], host.active_since or 0.0)
        # Another gateway or an operator may have ended its record while it was idle.
        if session.endpoints.protocol != TCP:
            since = max(since, self._resumed_at.get(session, 0.0))
        # The previous gateway's write may still be committed.
        if host.options.forward_uncommitted and not self._was_written_alive(session):
            lookup = host.netlink.kernel.find(session.endpoints.ct_tuple)
            since = max(since, host.active_since or 0.0, lookup[0].created_s if lookup is not None else 0.0)
        if self._scheduler.now - since < SCAN_MAX_S:
            return
        value = host.site.get(session.key)
        if value is not None and _matches_closed_entry(host, session):
            return
        if value is None or value[_STATE_OFFSET] in _ENDED_STATES:
            problem = "no record" if value is None else "only an ended record"
            raise SimulationFailure(f"the cluster has {problem} of {session} although {host.name} had time to write it")


def _is_established(host: GatewayHost, session: UserSession) -> bool:
    lookup = host.netlink.kernel.find(session.endpoints.ct_tuple)
    return lookup is not None and lookup[0].tcp is not None and lookup[0].tcp.state == ESTABLISHED


def _is_half_open(host: GatewayHost, session: UserSession) -> bool:
    """Returns whether a gateway has seen only part of the handshake. Its kernel then forwards some packets in one
    direction, but the connection makes no progress."""
    lookup = host.netlink.kernel.find(session.endpoints.ct_tuple)
    return lookup is not None and lookup[0].tcp is not None and lookup[0].tcp.state in _HALF_OPEN_STATES


def _matches_closed_entry(host: GatewayHost, session: UserSession) -> bool:
    """Returns whether a connection is forwarded only because of the entry of an earlier, closed connection with the
    same ports. Its first gateway crashed before writing it, and a kernel without an agent would drop its packets."""
    lookup = host.netlink.kernel.find(session.endpoints.ct_tuple)
    is_ended = lookup is not None and lookup[0].tcp is not None and lookup[0].tcp.state in _ENDED_STATES
    reference_lookup = host.reference_kernel.find(session.endpoints.ct_tuple)
    return is_ended and (reference_lookup is None or reference_lookup[0].created_s < session.started_at)


def _has_live_record(site: FakeFlowCluster, session: UserSession) -> bool:
    value = site.get(session.key)
    return value is not None and value[_STATE_OFFSET] not in _ENDED_STATES


def _get_write_delay_max_s(session: UserSession) -> float:
    """Returns the maximum time for a gateway to write a connection that it forwards. UDP needs a scan, because later
    datagrams cause no event."""
    return SETTLED_S if session.endpoints.protocol == TCP else SCAN_MAX_S


def _read_counters(value: bytes) -> tuple[int, ...]:
    return _COUNTERS.unpack_from(value)


def _kernel_has_seq_adjustment(host: GatewayHost, session: UserSession) -> bool:
    """Returns whether a gateway's kernel adjusts the sequence numbers of a connection."""
    lookup = host.netlink.kernel.find(session.endpoints.ct_tuple)
    return lookup is not None and session.seq_adjust_position in [
        each.position.to_bytes(4) for each in lookup[0].seq_adjustments
    ]


def _record_has_seq_adjustment(site: FakeFlowCluster, session: UserSession) -> bool:
    """Returns whether the cluster's record contains the session's sequence number adjustment."""
    value = site.get(session.key)
    return value is not None and session.seq_adjust_position in read_extensions(value).get(
        ExtensionKind.SEQ_ADJUST, b""
    )
