"""Operator actions and faults that the gateway simulation injects at random, one at a time."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from math import inf
from random import Random
from typing import Final

from rocinante.flows.extensions import cut_batch
from tests.sim.scheduler import World

from .client import SETTLED_S
from .fake_cluster import Site
from .gateway import INSIDE, Box
from .invariants import HEARD_S, Rules
from .kernel import messages
from .kernel.messages import Header
from .kernel.packet import TCP
from .sessions import Session
from .traffic import Traffic

_WITH_MORE: Final = 0.3
"""Fraction of runs that include port reuse, `flow cut`, and conntrack helpers that adjust sequence numbers while an
agent starts."""
_PAUSES_S: Final = (0.2, 1.0, 3.0, 8.0, 20.0)
_WRITES_S: Final = 0.05


class Operators:
    """Injects operator actions and faults into the gateways (`hosts`) that share one virtual address.

    `rare_rng` selects the actions that only some runs have, so that the other runs are unaffected. None disables
    them."""

    def __init__(
        self,
        world: World,
        boxes: Sequence[Box],
        sites: Sequence[Site],
        traffic: Traffic,
        rules: Rules,
        rare: Random | None = None,
    ) -> None:
        self._rare = rare if rare is not None and rare.random() < _WITH_MORE else None
        self._world, self.boxes, self._sites, self._traffic, self._rules = world, boxes, sites, traffic, rules
        self._acts: list[tuple[int, Callable[[], None]]] = [
            (6, self._move),
            (3, self._move_and_back),
            (2, self._split),
            (4, self._restart_agent),
            (2, self._kill_agent),
            (2, self._pause_agent),
            (2, self._power_cut),
            (2, self._cluster_away),
            (2, self._cut_off_from_cluster),
            (2, self._begin_watch_anew),
            (2, self._flush_standby),
            (2, self._cut_connection),
            (1, self._lose_events),
            (1, self._break_dump),
            (1, self._delete_flows),
            (2, self._help),
            (2, self._close),
            (3, self._open),
        ]
        if self.boxes[0].options.early:
            self._acts.append((4, self._die_while_writing))
        self._pending: dict[int, Callable[[], object]] = {}
        """Fault ID → callback that ends the active fault."""
        self._number = 0

    def act(self) -> None:
        """Runs one randomly chosen action."""
        weights = [weight for weight, _ in self._acts]
        [(_, act)] = self._world.random.choices(self._acts, weights)
        act()

    def heal(self) -> None:
        """Ends all active faults and restarts every gateway and agent that is down."""
        for number in list(self._pending):
            self._end(number)
        for site in self._sites:
            if not site.up:
                site.set_up(True)
        for box in self.boxes:
            box.agent.heal()
            if not box.up:
                box.boot()
            if box.agent.paused:
                box.agent.go_on()
            if box.agent.gateway is None:
                box.agent.start()
            if not box.agent.client.reachable:
                box.agent.client.set_reachable(True)
        if self.holder is None:
            self.give(self.boxes[0])

    @property
    def holder(self) -> Box | None:
        return self._traffic.inside

    def give(self, to: Box) -> None:
        """Moves the virtual addresses to `target`, and routes the traffic of both sides through it."""
        for box in self.boxes:
            if INSIDE in box.has and box is not to:
                box.take_address(False)
        if INSIDE not in to.has:
            to.take_address(True)
        if self._traffic.inside is not self._traffic.outside:
            self._rules.joined_at = self._world.now
        self._traffic.inside = self._traffic.outside = to
        self._note(f"{to.name} has the virtual addresses")

    # --- actions

    def _move(self) -> None:
        if (other := self._other()) is not None:
            self.give(other)

    def _move_and_back(self) -> None:
        before, other = self.holder, self._other()
        if before is None or other is None:
            return
        self.give(other)
        self._later(lambda: self.give(before) if before.up else None)

    def _split(self) -> None:
        """Assigns the virtual addresses to two gateways at once, so that each receives the packets of one side."""
        before, other = self.holder, self._other()
        if before is None or other is None or not before.settings.liberal:
            return  # strict window tracking needs both directions, so no agent can help
        other.take_address(True)
        self._traffic.outside, self._rules.joined_at = other, inf
        self._note(f"split brain: {other.name} also has the virtual addresses")
        self._later(lambda: self.give(other if other.up else before))

    def _restart_agent(self) -> None:
        box = self._any()
        if box.agent.runs:
            self._note(f"stopping the agent on {box.name}")
            box.agent.stop()
            self._later(lambda: self._start_agent(box))

    def _kill_agent(self) -> None:
        box = self._any()
        if box.agent.gateway is not None:
            self._note(f"killing the agent on {box.name}")
            box.agent.end()
            self._later(lambda: self._start_agent(box))

    def _pause_agent(self) -> None:
        box = self._any()
        if box.agent.runs:
            self._note(f"pausing the agent on {box.name}")
            box.agent.pause()
            self._later(lambda: box.agent.go_on() if box.agent.paused else None)

    def _die_while_writing(self) -> None:
        """Schedules a power loss of a gateway, together with the cluster leader, after its next flow has been forwarded
        to the other agents but before it is committed."""
        client = self._any().agent
        if client.gateway is not None:
            traffic = self._traffic
            client.client.when_passed_on = lambda: (
                self._lose_power(client.box) if traffic.inside is traffic.outside else None
            )

    def _power_cut(self) -> None:
        self._lose_power(self._any())

    def _lose_power(self, box: Box) -> None:
        """Powers a gateway off until a later reboot. If it has the virtual addresses, another gateway takes them
        over."""
        self._note(f"{box.name} loses power")
        other = self._other()
        self._rules.loses_table(box)
        box.die()
        if box in (self._traffic.inside, self._traffic.outside):
            if other is not None and other is not box:
                self.give(other)
            else:
                self._traffic.inside = self._traffic.outside = None
        self._later(lambda: self._boot(box))

    def _cluster_away(self) -> None:
        site = self._world.random.choice(self._sites)
        if site.up:
            site.set_up(False)
            self._later(lambda: site.set_up(True))

    def _cut_off_from_cluster(self) -> None:
        client = self._any().agent
        if client.gateway is not None:
            self._note(f"{client.name} cannot reach the cluster")
            connection = client.client
            connection.set_reachable(False)
            self._later(lambda: connection.set_reachable(True))

    def _begin_watch_anew(self) -> None:
        agent = self._any().agent
        if agent.gateway is not None:
            self._note(f"restarting the watch of {agent.name}")
            agent.client.break_off()

    def _flush_standby(self) -> None:
        """Runs `conntrack -F` on a gateway that carries no traffic."""
        box = self._any()
        if not box.has and box not in (self._traffic.inside, self._traffic.outside):
            self._note(f"conntrack -F on standby {box.name}")
            self._rules.loses_table(box)
            self._ask(box, messages.DELETE, bytes(4))
            for entry in list(box.alone.entries.values()):
                box.alone.remove(entry)

    def _cut_connection(self) -> None:
        """Cuts a random TCP connection with `conntrack -D` on the active gateway or, in some runs, with `flow cut`."""
        box = self.holder
        living = [each for each in self._traffic.sessions if each.lives and each.talk.protocol == TCP]
        if box is None or box is not self._traffic.outside or not box.agent.runs or not living:
            return
        session = self._world.random.choice(living)
        if self._is_drawn(0.5):
            if all(site.up for site in self._sites) and any(site.get(session.key) for site in self._sites):
                self.cut(session)
            return
        way = session.talk.way
        here = box.netlink.kernel.find(way)
        if here is None:
            return
        self._note(f"conntrack -D of {session} on {box.name}")
        session.cut_at, session.cut_in, session.is_cut_unsaid = self._world.now, box, not here[0].tells
        away = [each for each in self.boxes if not each.agent.runs or each.agent.client.away]
        session.is_cut_missed = session.is_cut_unsaid and bool(away)
        self._ask(box, messages.DELETE, bytes((2, 0, 0, 0)) + messages.tuple_of(messages.ORIGINAL, way))
        if (found := box.alone.find(way)) is not None:
            box.alone.remove(found[0])

    def cut(self, session: Session) -> None:
        """Cuts a connection on all gateways, as `flow cut` does."""
        site = next(site for site in self._sites if site.get(session.key))
        batch, count = cut_batch([(session.key, site.get(session.key) or b"")], site.now_ms())
        if not count:  # the cluster has only the final record of an earlier connection with the same ports
            return
        self._note(f"flow cut of {session} in {site.name}")
        session.cut_at, session.cut_in = self._world.now, self.holder
        site.put(site.name, batch)
        for box in self.boxes:
            if (found := box.alone.find(session.talk.way)) is not None:
                box.alone.remove(found[0])

    def _help(self) -> None:
        """Simulates a conntrack helper, such as FTP, that lengthens a payload, so that sequence numbers are adjusted
        from then on."""
        box = self.holder
        still = [each for each in self._traffic.sessions if each.lives and each.is_still and each.helped_at is None]
        if box is None or box is not self._traffic.outside or not still:
            return
        session, side = self._world.random.choice(still), self._world.random.choice(("user", "server"))
        found = [kernel.find(session.talk.way) for kernel in (box.netlink.kernel, box.alone)]
        if session.talk.protocol != TCP or found[0] is None or found[0][0].offloaded_until_s > self._world.now:
            return  # helpers do not see the packets of offloaded connections
        session.helped_at = self._world.now
        self._note(f"a helper on {box.name} lengthens the {side} payload of {session}")
        by = session.talk.lengthen(side, 9)
        session.moved_from = by.position.to_bytes(4)
        for kernel, each in zip((box.netlink.kernel, box.alone), found, strict=True):
            if each is not None:
                kernel.shift(each[0], int(side == "server"), by)

    def _lose_events(self) -> None:
        box = self._any()
        listening = [each for each in box.netlink.sockets.values() if each.groups]
        if listening:
            self._note(f"conntrack events are lost on {box.name}")
            listening[0].lose()
            for session in self._traffic.sessions:  # the lost events may include a deletion
                if session.cut_in is box and self._world.now - (session.cut_at or 0.0) < HEARD_S:
                    session.is_cut_unsaid = True

    def _break_dump(self) -> None:
        for socket in list(self._any().netlink.sockets.values()):
            socket.break_off()

    def _delete_flows(self) -> None:
        """Deletes the flow of a live connection, as `flow del` does. The agent must write it again."""
        site = self._world.random.choice(self._sites)
        living = [each for each in self._traffic.sessions if each.lives and each.key in site.since]
        if living and site.up:
            session = self._world.random.choice(living)
            self._note(f"the flow of {session} is deleted in {site.name}")
            self._rules.deleted(session.key)
            site.delete((session.key,))

    def _close(self) -> None:
        living = [each for each in self._traffic.sessions if each.lives]
        if living:
            self._world.random.choice(living).close(reset=self._world.chance() < 0.3)

    def _open(self) -> None:
        over: list[Session] = []
        if self._is_drawn(0.7) and all(box.agent.runs and not box.agent.client.away for box in self.boxes):
            over = [each for each in self._traffic.by_key.values() if each.is_done]
        earlier = self._rare.choice(over) if self._rare and over else None
        if earlier is None or self._rules.is_mistakable(earlier):
            self._traffic.begin()
        else:
            self._begin_again(earlier)

    def _begin_again(self, earlier: Session) -> None:
        """Opens a connection that reuses the ports of `earlier`, and waits until its flow is written.

        No gateway can distinguish the two connections if the agent is killed before that write (see port reuse in
        docs/conntrack.md), so the wait keeps faults out of that window."""
        session, world = self._traffic.begin(instead_of=earlier), self._world
        while not self._rules.is_written(session) and world.now < session.began_at + SETTLED_S:
            world.run_until(world.now + _WRITES_S)

    # --- utilities

    def _ask(self, box: Box, kind: int, body: bytes) -> None:
        """Sends a netlink request on a new socket, as the `conntrack` command does."""
        socket = box.netlink.open()
        socket.send(messages.message(Header(kind, messages.REQUEST | messages.ACK, 1, 0), body))
        socket.close()

    def _start_agent(self, box: Box) -> None:
        if box.up and box.agent.gateway is None:
            self._note(f"starting the agent on {box.name}")
            box.agent.start()
            if self._rare and self._is_drawn(0.3):
                self._world.at(self._rare.random(), None, "help", self._help)

    def _boot(self, box: Box) -> None:
        if not box.up:
            self._note(f"{box.name} boots")
            box.boot()
            self._start_agent(box)
            if self.holder is None:
                self.give(box)

    def _is_drawn(self, share: float) -> bool:
        return self._rare is not None and self._rare.random() < share

    def _any(self) -> Box:
        return self._world.random.choice(self.boxes)

    def _other(self) -> Box | None:
        others = [box for box in self.boxes if box.up and box is not self.holder]
        return self._world.random.choice(others) if others else None

    def _later(self, end: Callable[[], object]) -> None:
        """Calls `end_fault` after a random delay, or earlier if `heal` is called."""
        self._number += 1
        number = self._number
        self._pending[number] = end
        self._world.at(self._world.random.choice(_PAUSES_S), None, "end", lambda: self._end(number))

    def _end(self, number: int) -> None:
        if (end := self._pending.pop(number, None)) is not None:
            end()

    def _note(self, text: str) -> None:
        self._world.note(text)
