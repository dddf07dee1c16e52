"""Invariants of the gateway simulation, checked for each packet and each written record, and after the faults have
ended."""

from __future__ import annotations

import struct
from collections.abc import Callable, Sequence
from math import inf
from typing import TYPE_CHECKING, Final

from rocinante.agents.conntrack.bounds import LAST_S
from rocinante.agents.conntrack.roles import Install
from rocinante.flows import TcpState
from rocinante.flows.extensions import Extra, cut_ms_of, extras_of
from tests.sim.scheduler import SimulationFailure, World

from .client import SETTLED_S
from .fake_cluster import Site, deadline_ms, updated_ms
from .gateway import Box
from .kernel.packet import SYN, TCP, Packet, letters_of
from .kernel.table import SEEN_REPLY
from .kernel.tcp_state import ESTABLISHED, SYN_RECV, SYN_SENT, SYN_SENT2

if TYPE_CHECKING:
    from .sessions import Session

LOOKED_S: Final = 15.0
"""Maximum time for an agent to scan the full conntrack table and compare it with the cluster."""
HEARD_S: Final = 0.5
"""Maximum time for an agent to read a conntrack event."""
_DAY_S: Final = 86_400
_STATE: Final = 22
_COUNTERS: Final = struct.Struct(">24xQQQQ")
_ENDED: Final = (7, 8)
_HALF_OPEN: Final = (SYN_SENT, SYN_RECV, SYN_SENT2)
_LONGER_MS: Final = 20_000
"""Upper bound on the time by which a record outlives its conntrack entry."""


class Rules:
    """Tracks the packets and records of each session, and raises `SimulationFailure` if an invariant is violated."""
    def __init__(self, world: World) -> None:
        self._world = world
        self._carriers: dict[Session, Box] = {}
        """Session → the gateway that received its last packet."""
        self._passed_at: dict[Session, float] = {}
        """Session → time at which its last packet was forwarded."""
        self._carried_at: dict[tuple[Session, Box], float] = {}
        """Session and gateway → time at which that gateway last forwarded a packet of the session."""
        self._rested: dict[Session, float] = {}
        """Sessions that were idle for as long as the UDP timeout → time at which they resumed."""
        self._resumed: dict[Session, float] = {}
        """Sessions that were idle for at least `SCAN_MAX_S` → time at which they resumed."""
        self._unsaved: set[Session] = set()
        """Sessions whose gateway lost its table before the cluster stored them, and that have been idle since. Other
        gateways know them only from a failed write, and that state is expected to expire."""
        self._full_at: dict[Box, float] = {}
        """Gateway → time at which its table was last full."""
        self.joined_at = 0.0
        """Time since which both directions have used the same gateway, or infinity if routing is asymmetric."""
        self.deleted_at: dict[bytes, float] = {}
        """Flow key → time at which its record was deleted from the cluster while the connection was alive."""
        self.session_of: Callable[[bytes], Session | None] = lambda _key: None
        self.sessions: Callable[[], Sequence[Session]] = lambda: ()
        self.boxes: Sequence[Box] = ()
        self._written_at: dict[tuple[Site, bytes], float] = {}
        self._alive_at: dict[tuple[Site, bytes], float] = {}
        """Time at which each flow was last written in a state that is not final."""
        self._open_at: dict[bytes, float] = {}
        """Time at which each flow was last written with a completed handshake."""
        self._most: dict[bytes, tuple[int, ...]] = {}
        """The highest counters in any record of each connection."""
        self._risen_at: dict[bytes, float] = {}
        """Time at which the highest counters of each connection last increased."""

    def began(self, session: Session) -> None:
        """Resets the state of a flow key when a connection starts, because it may reuse the ports of an earlier one."""
        for by_key in (self.deleted_at, self._most, self._risen_at):
            by_key.pop(session.key, None)

    def comes(self, session: Session, box: Box) -> None:
        """Checks that an established connection keeps its long timeout when its packets move to another gateway."""
        if session.talk.protocol != TCP or self._carriers.get(session) in (None, box) or not session.lives:
            return
        if self.joined_at:
            return  # a kernel that has seen only one direction uses the timeout for unacknowledged data
        found = box.netlink.kernel.find(session.talk.way)
        if found is None or found[0].tcp is None or found[0].tcp.state != ESTABLISHED or self.is_full(box):
            return
        left_s = found[0].deadline_s - self._world.now
        is_answered = found[0].status & SEEN_REPLY  # not set if the traffic moved during the handshake
        if session in self._unsaved or self._passed_at.get(session, 0.0) < self.deleted_at.get(session.key, 0.0):
            return  # the record was never written, or its deletion shortened the entry's timeout
        if left_s < _DAY_S / 2 and is_answered and self._is_known(session, box):
            raise SimulationFailure(f"{box.name} has an entry for {session}, but it expires in {left_s:.0f} s")

    def passed(self, session: Session, side: str, box: Box, packet: Packet, passes: bool, alone: bool) -> None:
        """Checks the verdict of a gateway on a packet. `reference_passes` is the verdict of the same kernel without an
        agent."""
        before, self._carriers[session] = self._carriers.get(session), box
        passed_at, carried_at = self._passed_at.get(session, 0.0), self._carried_at.get((session, box), -inf)
        if passes:
            self._passed_at[session] = self._carried_at[session, box] = self._world.now
            self._unsaved.discard(session)
            if passed_at < self.deleted_at.get(session.key, 0.0):  # a gateway need not rewrite the record until a packet arrives
                self.deleted_at[session.key] = self._world.now
            if self._world.now - passed_at >= LOOKED_S:
                self._resumed[session] = self._world.now
            if self._world.now - passed_at >= box.settings.udp_s - 1:
                self._rested[session] = self._world.now
                self._most.pop(session.key, None)
        else:
            self._world.note(f"{box.name} drops {letters_of(packet.flags) or 'a datagram'} of the {side} of {session}")
        is_full = self.is_full(box)
        gives_way = session.talk.way in box.netlink.kernel.given_up or (is_full and session.talk.protocol != TCP)
        is_harmed = session.lives and alone and not passes and before is box and not gives_way
        if session.key in self.deleted_at and box.site.get(session.key) is None:
            is_harmed = False  # its gateway crashed before it rewrote the deleted record
        if is_harmed and (found := box.alone.find(session.talk.way)) is not None:
            is_harmed = found[0].made_s >= session.began_at  # an older entry belongs to an earlier connection with the same ports
        if is_harmed and self._keeps_time(session, box, passed_at):
            raise SimulationFailure(f"{box.name} dropped a packet of {session} that it would forward without an agent")
        if session.lives and not passes and not is_full and not gives_way:
            if self._has_policy(session, box, self._world.now - carried_at):
                raise SimulationFailure(f"{box.name} expired {session} before the timeout of its policy")
            if self._is_known(session, box):
                raise SimulationFailure(f"{box.name} dropped a packet of {session} although it had time to install the flow")
        if (
            session.lives
            and passes
            and not is_full
            and self._settled_s(box) > _written_s(session)
            and self._has_had(session, box)
        ):
            self._must_be_written(session, box)
        if passes and session.cut_at is not None and not session.is_cut_missed and not packet.flags & SYN:
            settled_s = min(self._told_s(session), self._settled_s(box))
            if settled_s > SETTLED_S and session.talk.protocol == TCP and not _is_half_open(box, session):
                raise SimulationFailure(f"{box.name} forwarded a packet of {session} after the connection was cut")

    @staticmethod
    def _keeps_time(session: Session, box: Box, passed_at: float) -> bool:
        """Returns whether the session's entry must have kept its timeout. An entry from another gateway keeps the long
        timeout of a `ct timeout` policy only while an agent is running."""
        if session.talk.protocol == TCP or not box.settings.policy_s:
            return True
        return box.agent.runs and box.agent.since < passed_at

    def _has_policy(self, session: Session, box: Box, quiet_s: float) -> bool:
        """Returns whether a `ct timeout` policy must still keep the session alive on this gateway, which requires that
        the gateway was active before the session became idle.

        `idle_s` is the time since the session's last packet on this gateway. Packets that have just passed through
        another gateway cannot be known here yet."""
        if session.talk.protocol == TCP:
            return False
        return quiet_s + SETTLED_S < min(box.settings.policy_s - LOOKED_S, self._settled_s(box))

    def written(self, site: Site, key: bytes, before: bytes | None, value: bytes, known_until: float) -> None:
        """Tracks a write to the cluster and checks that the flow's counters do not decrease. For `synced_until`, see
        `FakeFlowCluster.put`."""
        written_at, self._written_at[site, key] = self._written_at.get((site, key), 0.0), self._world.now
        if value[_STATE] not in _ENDED:
            self._alive_at[site, key] = self._world.now
            if value[_STATE] not in _HALF_OPEN:
                self._open_at[key] = self._world.now
        session = self.session_of(key)
        if session is not None:
            left_s = (deadline_ms(value) - site.now_ms()) // 1000
            is_cut = ", cut" * (cut_ms_of(value) is not None)
            self._world.note(f"{site.name} stores {session}: {TcpState(value[_STATE]).name}, {left_s} s{is_cut}")
        if session is None or before is None or not session.lives or deadline_ms(value) <= site.now_ms():
            return
        counted_since = max(session.began_at, self.deleted_at.get(key, 0.0))
        if updated_ms(before) < site.now_ms() - 1000 * (self._world.now - counted_since):
            return  # the previous record belongs to an earlier connection with the same ports, or was deleted elsewhere
        if session.talk.protocol != TCP and (session in self._rested or self._full_at):
            return  # its entry may have expired, which resets the kernel's counters
        new, old = _counters_of(value), _counters_of(before)
        if any(now > was for now, was in zip(new, self._most.get(key, old), strict=True)):
            self._risen_at[key] = self._world.now
        self._most[key] = tuple(map(max, new, self._most.get(key, old)))
        fallen = [(was, now) for was, now in zip(old, new, strict=True) if now < was]
        if fallen and written_at < known_until:  # concurrent writes by two gateways are checked in `end`
            was, now = fallen[0]
            raise SimulationFailure(f"a counter of {session} decreased from {was} to {now} in {site.name}")

    def _told_s(self, session: Session) -> float:
        """Returns for how long all gateways could have known that the session was cut."""
        box, cut_at = session.cut_in, session.cut_at
        # Without an event, the cluster records a normal close, after which other gateways keep their entries for a
        # while.
        heard_s = LOOKED_S + LAST_S if session.is_cut_unsaid else HEARD_S
        if box is None or cut_at is None or any(abs(at - cut_at) < heard_s for at in box.moves):
            return 0.0  # its agent may have learned of the deletion while on standby
        value = box.site.get(session.key)
        if value is not None and cut_ms_of(value) is not None:
            return self._world.now - max(cut_at, self._written_at.get((box.site, session.key), 0.0))
        if not box.agent.runs or box.agent.since > cut_at or box.agent.client.away:
            return 0.0
        said_at = max(cut_at, box.agent.client.reachable_since, box.site.up_since)
        if any(cut_at < at < said_at for each in self.boxes for at in each.moves):
            return 0.0  # another gateway took over without knowing of the cut
        return self._world.now - said_at

    def could_live(self, session: Session, box: Box) -> bool:
        """Returns whether the connection must have survived. It may be lost if its gateway crashed before writing it,
        or if the table is full."""
        if self.is_full(box) or session in self._unsaved or _passes_as_ended(box, session):
            return False
        if session.helped_at is not None and not any(self._knows_numbers(each, session) for each in self.boxes):
            return False  # see `on_table_lost`
        was_open = self._was_known(session) and self._open_at.get(session.key, -inf) >= session.began_at
        if session.talk.protocol == TCP and session.key not in self.deleted_at and was_open:
            return True  # it is alive, so no agent should have ended its record
        value = box.site.get(session.key)
        is_here = box.netlink.kernel.find(session.talk.way) is not None and not _is_half_open(box, session)
        return is_here or (value is not None and value[_STATE] not in _ENDED)

    def is_mistakable(self, session: Session) -> bool:
        """Returns whether gateways could confuse a new connection on the same ports with this closed one.

        That is possible in two cases:

        - Two gateways each see half of a handshake and do not write half-open connections.
        - An agent was disconnected or paused after the close, and the connection was either cut or is still considered
          alive by the cluster or a kernel.
        """
        if self.joined_at == inf and self.boxes[0].options.install is not Install.ALWAYS:
            return True
        ended_at = session.cut_at or session.over_at or inf
        is_told = all(self._world.now - self.in_touch_s(box) <= ended_at for box in self.boxes)
        lives = any(_lives_in(box.site, session) or _is_open(box, session) for box in self.boxes)
        return not is_told and (session.cut_at is not None or lives)

    def is_written(self, session: Session) -> bool:
        """Returns whether the cluster has a live record of the session that was written after the session started."""
        return self._was_known(session) and any(_lives_in(box.site, session) for box in self.boxes)

    def _was_known(self, session: Session) -> bool:
        return any(self._alive_at.get((box.site, session.key), -inf) >= session.began_at for box in self.boxes)

    def loses_table(self, box: Box) -> None:
        """Records that a gateway is losing its table to a power loss or a flush. Checks that its sequence number
        adjustments are in the cluster if its agent had time to write them."""
        for session in self.sessions():
            if self._carriers.get(session) is box and not self._was_known(session):
                self._unsaved.add(session)
            if session.helped_at is None or not session.lives or not _moves_numbers(box, session):
                continue
            if session.key in self.deleted_at and (self._carriers.get(session) is not box or box.has_since is None):
                continue  # only the gateway that carries its packets rewrites a deleted record
            since = session.helped_at
            if session.key in self.deleted_at:  # a gateway that takes over later finds it in its next scan
                since = max(since, self.deleted_at[session.key], box.has_since or 0.0)
            had_s = min(self.in_touch_s(box), self._world.now - since)
            if had_s > LOOKED_S and self._was_known(session) and not _has_numbers(box.site, session):
                raise SimulationFailure(f"the sequence number adjustment of {session} on {box.name} was not written to the cluster")

    def deleted(self, key: bytes) -> None:
        """Records that the flow of a live connection was deleted from the cluster."""
        self.deleted_at[key] = self._world.now
        self._most.pop(key, None)

    def end(self) -> None:
        """Checks that the counters of each live flow have reached their highest written values once the faults have
        ended."""
        for key, most in self._most.items():
            session = self.session_of(key)
            for site in {box.site for box in self.boxes}:
                value = site.get(key)
                if session is None or not session.lives or value is None:
                    continue
                if self._world.now - self._risen_at.get(key, 0.0) < SETTLED_S:
                    continue  # the last record may not have reached other datacenters yet
                if any(now < was for was, now in zip(most, _counters_of(value), strict=True)):
                    raise SimulationFailure(f"the final counters of {session} are {_counters_of(value)}, expected at least {most}")

    def is_full(self, box: Box) -> bool:
        """Returns whether the gateway's table was recently full, in which case no agent can prevent lost
        connections."""
        kernel = box.netlink.kernel
        if len(kernel.entries) >= kernel.settings.max:
            self._full_at[box] = self._world.now
        return self._world.now - self._full_at.get(box, -inf) < LOOKED_S

    def _has_had(self, session: Session, box: Box) -> bool:
        """Returns whether the gateway has had an entry for the session long enough to write it. Half-open entries do
        not count: an entry stays half-open if two gateways each saw part of the handshake."""
        found = box.netlink.kernel.find(session.talk.way)
        if _is_half_open(box, session):
            return False
        settled = self._world.now - _written_s(session)
        return found is not None and found[0].made_s < settled and (session.opened_at or inf) < settled

    def _settled_s(self, box: Box) -> float:
        """Returns for how long a gateway has been active with a running agent that is connected to the cluster."""
        if box.has_since is None:
            return 0.0
        joined_at = self.joined_at
        if box.options.install is Install.ALWAYS:
            joined_at = 0.0  # in this mode, each gateway also accepts connections that use another one
        return min(self.in_touch_s(box), self._world.now - max(box.has_since, joined_at))

    def in_touch_s(self, box: Box) -> float:
        """Returns for how long a gateway has had a running agent that is connected to the cluster. Excludes the agent's
        initial table dump, which takes one loop iteration per entry on a slow kernel."""
        agent, client = box.agent, box.agent.client
        if not agent.runs or client.away or not client.live:
            return 0.0
        read_at = agent.since + (len(box.netlink.kernel.entries) * box.options.busy_s if box.settings.slow else 0.0)
        return self._world.now - max(read_at, client.reachable_since, client.synced_since, box.site.up_since)

    @staticmethod
    def _knows_numbers(box: Box, session: Session) -> bool:
        return _moves_numbers(box, session) or _has_numbers(box.site, session)

    def _is_known(self, session: Session, box: Box) -> bool:
        """Returns whether the gateway has had time to receive and install the session's flow."""
        since = max(box.site.since.get(session.key, inf), session.opened_at or inf)
        if self._world.now - since < SETTLED_S or self._settled_s(box) < SETTLED_S:
            return False
        rested_s = self._world.now - self._passed_at.get(session, 0.0)
        if session.talk.protocol != TCP and box.agent.since > (box.has_since or 0.0) and rested_s >= box.settings.udp_s:
            return False  # its packets created a new entry, with the short initial timeout, before the agent started
        value = box.site.get(session.key)
        return value is not None and value[_STATE] not in _ENDED and deadline_ms(value) > box.site.now_ms() + _LONGER_MS

    def _must_be_written(self, session: Session, box: Box) -> None:
        since = box.agent.since
        if session.key in self.deleted_at:  # a gateway that takes over later finds it in its next scan
            since = max(since, self.deleted_at[session.key], box.has_since or 0.0)
        if session.talk.protocol != TCP:  # another gateway or an operator may have ended its record while it was idle
            since = max(since, self._resumed.get(session, 0.0))
        if box.options.early and not self._was_known(session):  # the previous gateway's write may still be committed
            found = box.netlink.kernel.find(session.talk.way)
            since = max(since, box.has_since or 0.0, found[0].made_s if found is not None else 0.0)
        if self._world.now - since < LOOKED_S:
            return
        value = box.site.get(session.key)
        if value is not None and _passes_as_ended(box, session):
            return
        if value is None or value[_STATE] in _ENDED:
            what = "no record" if value is None else "only an ended record"
            raise SimulationFailure(f"the cluster has {what} of {session} although {box.name} had time to write it")


def _is_open(box: Box, session: Session) -> bool:
    found = box.netlink.kernel.find(session.talk.way)
    return found is not None and found[0].tcp is not None and found[0].tcp.state == ESTABLISHED


def _is_half_open(box: Box, session: Session) -> bool:
    """Returns whether a gateway has seen only part of the handshake. Its kernel then forwards some packets in one
    direction, but the connection makes no progress."""
    found = box.netlink.kernel.find(session.talk.way)
    return found is not None and found[0].tcp is not None and found[0].tcp.state in _HALF_OPEN


def _passes_as_ended(box: Box, session: Session) -> bool:
    """Returns whether a connection is forwarded only because of the entry of an earlier, closed connection with the
    same ports. Its first gateway crashed before writing it, and a kernel without an agent would drop its packets."""
    found = box.netlink.kernel.find(session.talk.way)
    is_ended = found is not None and found[0].tcp is not None and found[0].tcp.state in _ENDED
    alone = box.alone.find(session.talk.way)
    return is_ended and (alone is None or alone[0].made_s < session.began_at)


def _lives_in(site: Site, session: Session) -> bool:
    value = site.get(session.key)
    return value is not None and value[_STATE] not in _ENDED


def _written_s(session: Session) -> float:
    """Returns the maximum time for a gateway to write a connection that it forwards. UDP needs a scan, because later
    datagrams cause no event."""
    return SETTLED_S if session.talk.protocol == TCP else LOOKED_S


def _counters_of(value: bytes) -> tuple[int, ...]:
    return _COUNTERS.unpack_from(value)


def _moves_numbers(box: Box, session: Session) -> bool:
    """Returns whether a gateway's kernel adjusts the sequence numbers of a connection."""
    found = box.netlink.kernel.find(session.talk.way)
    return found is not None and session.moved_from in [each.position.to_bytes(4) for each in found[0].shifts]


def _has_numbers(site: Site, session: Session) -> bool:
    """Returns whether the cluster's record contains the session's sequence number adjustment."""
    value = site.get(session.key)
    return value is not None and session.moved_from in extras_of(value).get(Extra.ADJUSTED, b"")
