"""The rules for connections, checked with each packet, and at the end when all is calm."""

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
"""The time within which an agent reads the whole table and compares it with the cluster."""
HEARD_S: Final = 0.5
"""The time within which an agent reads an event."""
_DAY_S: Final = 86_400
_STATE: Final = 22
_COUNTERS: Final = struct.Struct(">24xQQQQ")
_ENDED: Final = (7, 8)
_HALF_OPEN: Final = (SYN_SENT, SYN_RECV, SYN_SENT2)
_LONGER_MS: Final = 20_000
"""A record lives longer than the entry, by less than this."""


class Rules:
    def __init__(self, world: World) -> None:
        self._world = world
        self._carriers: dict[Session, Box] = {}
        """The gateway of each session's last packet …"""
        self._passed_at: dict[Session, float] = {}
        """… and the time of that packet."""
        self._carried_at: dict[tuple[Session, Box], float] = {}
        """The time of each session's last packet through a gateway."""
        self._rested: dict[Session, float] = {}
        """Sessions that rested as long as an entry of datagrams lives, and until when."""
        self._resumed: dict[Session, float] = {}
        """Sessions that rested for some time, and until when."""
        self._unsaved: set[Session] = set()
        """Sessions whose gateway died before the cluster had them, and whose packets have rested since. What others
        know of them is from a write that failed, and is to run out."""
        self._full_at: dict[Box, float] = {}
        """Gateway → the last time that its table was full."""
        self.joined_at = 0.0
        """Since when the packets of both sides go by one gateway; infinite: they do not."""
        self.deleted_at: dict[bytes, float] = {}
        """Flow → when its record was deleted from the cluster while the connection lived."""
        self.session_of: Callable[[bytes], Session | None] = lambda _key: None
        self.sessions: Callable[[], Sequence[Session]] = lambda: ()
        self.boxes: Sequence[Box] = ()
        self._written_at: dict[tuple[Site, bytes], float] = {}
        self._alive_at: dict[tuple[Site, bytes], float] = {}
        """When a flow was last written as one that lives."""
        self._open_at: dict[bytes, float] = {}
        """When a flow was last written as one whose handshake is complete."""
        self._most: dict[bytes, tuple[int, ...]] = {}
        """The highest counters of each connection that a record had …"""
        self._risen_at: dict[bytes, float] = {}
        """… and when they rose last."""

    def began(self, session: Session) -> None:
        """A connection begins, perhaps with the ports of an earlier one."""
        for by_key in (self.deleted_at, self._most, self._risen_at):
            by_key.pop(session.key, None)

    def comes(self, session: Session, box: Box) -> None:
        """A packet comes to a gateway. If the last one went by another gateway, an open connection has the time here
        that it had there."""
        if session.talk.protocol != TCP or self._carriers.get(session) in (None, box) or not session.lives:
            return
        if self.joined_at:
            return  # a kernel that has seen only one side's packets waits for acknowledgements
        found = box.netlink.kernel.find(session.talk.way)
        if found is None or found[0].tcp is None or found[0].tcp.state != ESTABLISHED or self.is_full(box):
            return
        left_s = found[0].deadline_s - self._world.now
        is_answered = found[0].status & SEEN_REPLY  # else the traffic moved during the handshake
        if session in self._unsaved or self._passed_at.get(session, 0.0) < self.deleted_at.get(session.key, 0.0):
            return  # no record was written, or it was deleted and the entry was given its last seconds
        if left_s < _DAY_S / 2 and is_answered and self._is_known(session, box):
            raise SimulationFailure(f"{box.name} has {session}, but only for {left_s:.0f} s")

    def passed(self, session: Session, side: str, box: Box, packet: Packet, passes: bool, alone: bool) -> None:
        """A packet came to a gateway. `alone`: whether it would pass there without an agent."""
        before, self._carriers[session] = self._carriers.get(session), box
        passed_at, carried_at = self._passed_at.get(session, 0.0), self._carried_at.get((session, box), -inf)
        if passes:
            self._passed_at[session] = self._carried_at[session, box] = self._world.now
            self._unsaved.discard(session)
            if passed_at < self.deleted_at.get(session.key, 0.0):  # no gateway has to write it again without a packet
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
            is_harmed = False  # its gateway died before it wrote the deleted record again
        if is_harmed and (found := box.alone.find(session.talk.way)) is not None:
            is_harmed = found[0].made_s >= session.began_at  # else it is of an earlier connection with the same ports
        if is_harmed and self._keeps_time(session, box, passed_at):
            raise SimulationFailure(f"{box.name} drops what it would let through without an agent: {session}")
        if session.lives and not passes and not is_full and not gives_way:
            if self._has_policy(session, box, self._world.now - carried_at):
                raise SimulationFailure(f"{box.name} forgets {session} before the time-out of its policy")
            if self._is_known(session, box):
                raise SimulationFailure(f"{box.name} drops {session}, which the cluster has known for long")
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
                raise SimulationFailure(f"{session} was cut off, and passes {box.name} again")

    @staticmethod
    def _keeps_time(session: Session, box: Box, passed_at: float) -> bool:
        """An entry from another gateway has the long time-out of a rule only while an agent runs."""
        if session.talk.protocol == TCP or not box.settings.policy_s:
            return True
        return box.agent.runs and box.agent.since < passed_at

    def _has_policy(self, session: Session, box: Box, quiet_s: float) -> bool:
        """A rule gives the connection a long time-out, and the gateway has carried it since before it fell quiet.
        `quiet_s`: since its last packet here. One that has just passed another gateway, nobody here can know yet."""
        if session.talk.protocol == TCP:
            return False
        return quiet_s + SETTLED_S < min(box.settings.policy_s - LOOKED_S, self._settled_s(box))

    def written(self, site: Site, key: bytes, before: bytes | None, value: bytes, known_until: float) -> None:
        """A record replaces another one; `known_until`: see `Site.put`."""
        written_at, self._written_at[site, key] = self._written_at.get((site, key), 0.0), self._world.now
        if value[_STATE] not in _ENDED:
            self._alive_at[site, key] = self._world.now
            if value[_STATE] not in _HALF_OPEN:
                self._open_at[key] = self._world.now
        session = self.session_of(key)
        if session is not None:
            left_s = (deadline_ms(value) - site.now_ms()) // 1000
            is_cut = ", cut off" * (cut_ms_of(value) is not None)
            self._world.note(f"{site.name} is told of {session}: {TcpState(value[_STATE]).name}, {left_s} s{is_cut}")
        if session is None or before is None or not session.lives or deadline_ms(value) <= site.now_ms():
            return
        counted_since = max(session.began_at, self.deleted_at.get(key, 0.0))
        if updated_ms(before) < site.now_ms() - 1000 * (self._world.now - counted_since):
            return  # the record before is of an earlier connection with the same ports, or was deleted elsewhere
        if session.talk.protocol != TCP and (session in self._rested or self._full_at):
            return  # its entry may have run out, so that the kernel began to count anew
        new, old = _counters_of(value), _counters_of(before)
        if any(now > was for now, was in zip(new, self._most.get(key, old), strict=True)):
            self._risen_at[key] = self._world.now
        self._most[key] = tuple(map(max, new, self._most.get(key, old)))
        fallen = [(was, now) for was, now in zip(old, new, strict=True) if now < was]
        if fallen and written_at < known_until:  # else two gateways wrote at the same time: see `end`
            was, now = fallen[0]
            raise SimulationFailure(f"a counter of {session} falls from {was} to {now} in {site.name}")

    def _told_s(self, session: Session) -> float:
        """How long all gateways could have known that the session was cut off."""
        box, cut_at = session.cut_in, session.cut_at
        # the cluster then has an ordinary end, after which the others keep their entries for a while
        heard_s = LOOKED_S + LAST_S if session.is_cut_unsaid else HEARD_S
        if box is None or cut_at is None or any(abs(at - cut_at) < heard_s for at in box.moves):
            return 0.0  # its agent may have heard of it while it stood by
        value = box.site.get(session.key)
        if value is not None and cut_ms_of(value) is not None:
            return self._world.now - max(cut_at, self._written_at.get((box.site, session.key), 0.0))
        if not box.agent.runs or box.agent.since > cut_at or box.agent.client.away:
            return 0.0
        said_at = max(cut_at, box.agent.client.reachable_since, box.site.up_since)
        if any(cut_at < at < said_at for each in self.boxes for at in each.moves):
            return 0.0  # another gateway carried it on, without knowing of the cut
        return self._world.now - said_at

    def could_live(self, session: Session, box: Box) -> bool:
        """Whether the connection can go on. It is lost when its gateway died before it wrote it, or when the table is
        full."""
        if self.is_full(box) or session in self._unsaved or _passes_as_ended(box, session):
            return False
        if session.helped_at is not None and not any(self._knows_numbers(each, session) for each in self.boxes):
            return False  # see `loses_table`
        was_open = self._was_known(session) and self._open_at.get(session.key, -inf) >= session.began_at
        if session.talk.protocol == TCP and session.key not in self.deleted_at and was_open:
            return True  # it lives, so no agent should have ended its record
        value = box.site.get(session.key)
        is_here = box.netlink.kernel.find(session.talk.way) is not None and not _is_half_open(box, session)
        return is_here or (value is not None and value[_STATE] not in _ENDED)

    def is_mistakable(self, session: Session) -> bool:
        """No gateway could tell a new connection with the same ports from this one, which has ended. Either two
        gateways each see half of a handshake, and do not write half-open connections. Or an agent was away or paused
        since the end, and this one was cut off, or the cluster or a kernel takes it for living."""
        if self.joined_at == inf and self.boxes[0].options.install is not Install.ALWAYS:
            return True
        ended_at = session.cut_at or session.over_at or inf
        is_told = all(self._world.now - self.in_touch_s(box) <= ended_at for box in self.boxes)
        lives = any(_lives_in(box.site, session) or _is_open(box, session) for box in self.boxes)
        return not is_told and (session.cut_at is not None or lives)

    def is_written(self, session: Session) -> bool:
        """The cluster has had it since it began."""
        return self._was_known(session) and any(_lives_in(box.site, session) for box in self.boxes)

    def _was_known(self, session: Session) -> bool:
        return any(self._alive_at.get((box.site, session.key), -inf) >= session.began_at for box in self.boxes)

    def loses_table(self, box: Box) -> None:
        """A gateway loses its power, or its table is flushed. The offsets by which it moved the sequence numbers of a
        connection are lost, unless its agent had the time to write them."""
        for session in self.sessions():
            if self._carriers.get(session) is box and not self._was_known(session):
                self._unsaved.add(session)
            if session.helped_at is None or not session.lives or not _moves_numbers(box, session):
                continue
            if session.key in self.deleted_at and (self._carriers.get(session) is not box or box.has_since is None):
                continue  # only the gateway of its packets writes a deleted record again
            since = session.helped_at
            if session.key in self.deleted_at:  # a gateway that gets its packets later finds them with its next survey
                since = max(since, self.deleted_at[session.key], box.has_since or 0.0)
            had_s = min(self.in_touch_s(box), self._world.now - since)
            if had_s > LOOKED_S and self._was_known(session) and not _has_numbers(box.site, session):
                raise SimulationFailure(f"the cluster does not know how {box.name} moves the numbers of {session}")

    def deleted(self, key: bytes) -> None:
        """Notes that the record of a living connection is deleted."""
        self.deleted_at[key] = self._world.now
        self._most.pop(key, None)

    def end(self) -> None:
        """All has been calm for a while."""
        for key, most in self._most.items():
            session = self.session_of(key)
            for site in {box.site for box in self.boxes}:
                value = site.get(key)
                if session is None or not session.lives or value is None:
                    continue
                if self._world.now - self._risen_at.get(key, 0.0) < SETTLED_S:
                    continue  # the last record may be on its way to other datacenters
                if any(now < was for was, now in zip(most, _counters_of(value), strict=True)):
                    raise SimulationFailure(f"the counters of {session} stay at {_counters_of(value)}, not {most}")

    def is_full(self, box: Box) -> bool:
        """Whether its table was full a short while ago: then connections are lost, whatever an agent does."""
        kernel = box.netlink.kernel
        if len(kernel.entries) >= kernel.settings.max:
            self._full_at[box] = self._world.now
        return self._world.now - self._full_at.get(box, -inf) < LOOKED_S

    def _has_had(self, session: Session, box: Box) -> bool:
        """A gateway has had an entry of it for a while, in a state that is written. Where each of two gateways has seen
        a part of the handshake, it stays half-open."""
        found = box.netlink.kernel.find(session.talk.way)
        if _is_half_open(box, session):
            return False
        settled = self._world.now - _written_s(session)
        return found is not None and found[0].made_s < settled and (session.opened_at or inf) < settled

    def _settled_s(self, box: Box) -> float:
        """How long a gateway has had the traffic, an agent, and the cluster."""
        if box.has_since is None:
            return 0.0
        joined_at = self.joined_at
        if box.options.install is Install.ALWAYS:
            joined_at = 0.0  # then each gateway lets through what passes another one, too
        return min(self.in_touch_s(box), self._world.now - max(box.has_since, joined_at))

    def in_touch_s(self, box: Box) -> float:
        """How long a gateway has had an agent and the cluster. A new agent first reads the kernel's table: from a slow
        kernel an entry in each turn."""
        agent, client = box.agent, box.agent.client
        if not agent.runs or client.away or not client.live:
            return 0.0
        read_at = agent.since + (len(box.netlink.kernel.entries) * box.options.busy_s if box.settings.slow else 0.0)
        return self._world.now - max(read_at, client.reachable_since, client.synced_since, box.site.up_since)

    @staticmethod
    def _knows_numbers(box: Box, session: Session) -> bool:
        return _moves_numbers(box, session) or _has_numbers(box.site, session)

    def _is_known(self, session: Session, box: Box) -> bool:
        """The gateway has had time to hear of it, and to install it."""
        since = max(box.site.since.get(session.key, inf), session.opened_at or inf)
        if self._world.now - since < SETTLED_S or self._settled_s(box) < SETTLED_S:
            return False
        rested_s = self._world.now - self._passed_at.get(session, 0.0)
        if session.talk.protocol != TCP and box.agent.since > (box.has_since or 0.0) and rested_s >= box.settings.udp_s:
            return False  # its packets made a new entry before the agent ran, with the short life of new ones
        value = box.site.get(session.key)
        return value is not None and value[_STATE] not in _ENDED and deadline_ms(value) > box.site.now_ms() + _LONGER_MS

    def _must_be_written(self, session: Session, box: Box) -> None:
        since = box.agent.since
        if session.key in self.deleted_at:  # a gateway that gets its packets later finds them with its next survey
            since = max(since, self.deleted_at[session.key], box.has_since or 0.0)
        if session.talk.protocol != TCP:  # another gateway or a person may have ended its record while it rested
            since = max(since, self._resumed.get(session, 0.0))
        if box.options.early and not self._was_known(session):  # its former gateway's write may still be committed
            found = box.netlink.kernel.find(session.talk.way)
            since = max(since, box.has_since or 0.0, found[0].made_s if found is not None else 0.0)
        if self._world.now - since < LOOKED_S:
            return
        value = box.site.get(session.key)
        if value is not None and _passes_as_ended(box, session):
            return
        if value is None or value[_STATE] in _ENDED:
            what = "does not have" if value is None else "takes for ended"
            raise SimulationFailure(f"the cluster {what} {session}, which has passed {box.name} for long")


def _is_open(box: Box, session: Session) -> bool:
    found = box.netlink.kernel.find(session.talk.way)
    return found is not None and found[0].tcp is not None and found[0].tcp.state == ESTABLISHED


def _is_half_open(box: Box, session: Session) -> bool:
    """Whether a gateway has seen only a part of the handshake. Its kernel then lets some packets of one side pass, but
    the connection makes no progress there."""
    found = box.netlink.kernel.find(session.talk.way)
    return found is not None and found[0].tcp is not None and found[0].tcp.state in _HALF_OPEN


def _passes_as_ended(box: Box, session: Session) -> bool:
    """Whether a connection passes only as an earlier one with its ports, which has ended: its first gateway died before
    it could write it, and a kernel without an agent would drop its packets."""
    found = box.netlink.kernel.find(session.talk.way)
    is_ended = found is not None and found[0].tcp is not None and found[0].tcp.state in _ENDED
    alone = box.alone.find(session.talk.way)
    return is_ended and (alone is None or alone[0].made_s < session.began_at)


def _lives_in(site: Site, session: Session) -> bool:
    value = site.get(session.key)
    return value is not None and value[_STATE] not in _ENDED


def _written_s(session: Session) -> float:
    """The time within which a gateway writes a connection that passes it. No event tells of a datagram that follows
    others."""
    return SETTLED_S if session.talk.protocol == TCP else LOOKED_S


def _counters_of(value: bytes) -> tuple[int, ...]:
    return _COUNTERS.unpack_from(value)


def _moves_numbers(box: Box, session: Session) -> bool:
    """Whether a gateway's kernel moves the sequence numbers of a connection."""
    found = box.netlink.kernel.find(session.talk.way)
    return found is not None and session.moved_from in [each.position.to_bytes(4) for each in found[0].shifts]


def _has_numbers(site: Site, session: Session) -> bool:
    """Whether the cluster knows by how much they are moved."""
    value = site.get(session.key)
    return value is not None and session.moved_from in extras_of(value).get(Extra.ADJUSTED, b"")
