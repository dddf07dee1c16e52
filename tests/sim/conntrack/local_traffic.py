"""Background connections in the gateway simulation: those of the gateways themselves, of containers behind them, and of
a user of a second virtual address, which may be on another gateway.

An agent must not touch the first two kinds, because no other gateway could take them over. Their invariant is that a
gateway forwards each of their packets to the same address as the same kernel without an agent. The third kind fails
over like any other connection."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import count
from random import Random
from typing import Final

from tests.sim.scheduler import SimulationFailure, World

from .client import SETTLED_S
from .gateway import Box
from .invariants import Rules
from .kernel.packet import ACK, SYN, TCP, UDP, Packet
from .kernel.table import SERVICE
from .kernel.tcp_endpoints import Talk
from .sessions import key_of

SERVER: Final = bytes((192, 0, 2, 81))
CONTAINER: Final = bytes((172, 17, 0, 2))
"""The address that Docker assigns to the first container on each host."""
CALLER: Final = bytes((10, 1, 0, 99))
SECOND_USER: Final = bytes((10, 1, 0, 98))
SECOND: Final = bytes((10, 1, 0, 97)), bytes((198, 51, 100, 3))
"""The second pair of virtual addresses: the inside address and its source NAT address."""
_PORT: Final = 5060
_APART: Final = 1_000
"""Distance between the source ports of two connections, because NAT would remap equal ports. Only containers share a
port."""
_RESTS_S: Final = (0.2, 1.0, 3.0, 9.0)
_HOLDS: Final = 0.5


class Errand:
    """A connection that exchanges packets at random intervals. `get_route` returns the gateways on the path from the
    user to the server, or nothing if there is currently no route."""

    def __init__(
        self,
        errands: Errands,
        name: str,
        protocol: int,
        ends: tuple[bytes, bytes, int],
        way: Callable[[], Sequence[Box]],
        *,
        carried: bool = False,
    ) -> None:
        self._errands, self.name, self._protocol, self._ends, self._way = errands, name, protocol, ends, way
        self._carried = carried
        """Whether the connection continues when it moves to another gateway."""
        self._port = _PORT if ends[0] == CONTAINER else _PORT + _APART * next(errands.numbers)
        self._passes: Sequence[Box] = ()
        self._translated: dict[tuple[Box, str], tuple[bytes, bytes]] = {}
        self._talk: Talk | None = None
        self._since = 0.0
        self._again()

    def _again(self) -> None:
        rest_s = self._errands.random.choice(_RESTS_S)
        self._errands.world.at(rest_s, None, "errand", self._speak)

    def _speak(self) -> None:
        self._again()
        way = self._way()
        if not way or not all(box.up for box in way):
            return
        if self._talk is None or (not self._carried and way != self._passes):
            self._begin(way)
        else:
            self._passes = way
            self._exchange("user", self._talk.user.send(100, ACK))

    def _begin(self, way: Sequence[Box]) -> None:
        """Opens a new connection. UDP reuses its source port, as SIP and VPNs do."""
        source, server, port = self._ends
        self._port += self._protocol == TCP
        self._passes, self._since = way, self._errands.world.now
        self._translated.clear()
        talk = self._talk = Talk(self._protocol, (source, self._port), (server, port), self._port * 1_000)
        first = talk.user.send(flags=SYN) if self._protocol == TCP else talk.user.send(100, 0)
        self._exchange("user", first)

    def _exchange(self, side: str, packet: Packet | None) -> None:
        """Sends a packet and all replies that it triggers."""
        while packet is not None and self._talk is not None:
            arrives = self._pass(side, packet)
            if arrives is None:
                self._talk = None  # reconnect next time
                return
            side = "server" if side == "user" else "user"
            packet = self._talk.end(side).receive(arrives)

    def _pass(self, side: str, packet: Packet | None) -> Packet | None:
        rules = self._errands.rules
        for box in self._passes if side == "user" else reversed(self._passes):
            assert packet is not None
            after, alone = box.forward(packet)
            if rules.is_full(box):
                return None
            if alone is not None and after is None:
                raise SimulationFailure(f"{box.name} dropped a packet of {self.name} that it would forward without an agent")
            if after is None:
                self._must_be_lost(box)
                return None
            if not self._carried and alone is not None and after[:3] != alone[:3]:
                ways = " instead of ".join(
                    f"from {each.source.hex()} to {each.destination.hex()}" for each in (after, alone)
                )
                raise SimulationFailure(f"{box.name} forwarded {self.name} {ways}, unlike a kernel without an agent")
            packet = after
        return packet

    def _must_be_lost(self, box: Box) -> None:
        """Fails if a gateway dropped a replicated TCP connection although it had time to receive its flow."""
        assert self._talk is not None
        known_s = self._errands.world.now - box.site.since.get(key_of(self._talk), self._errands.world.now)
        had_s = min(self._errands.second_s, self._errands.rules.in_touch_s(box), known_s)
        if self._carried and self._protocol == TCP and had_s > SETTLED_S:
            raise SimulationFailure(f"{box.name} dropped a packet of {self.name} although it had time to install the flow")


class Errands:
    """Starts the background connections and moves the second virtual address. `get_active_host` returns the gateway
    that has the first virtual address."""

    def __init__(
        self, world: World, rules: Rules, boxes: Sequence[Box], random: Random, holder: Callable[[], Box | None]
    ) -> None:
        self.world, self.rules, self.boxes, self.random, self.holder = world, rules, boxes, random, holder
        self.second: Box | None = None
        """The gateway that has the second virtual address."""
        self._moved_at = 0.0
        self.numbers = count(1)

    @property
    def second_s(self) -> float:
        """Time since the second virtual address last moved."""
        return self.world.now - self._moved_at

    def begin(self, *, with_second: bool) -> None:
        """Starts some connections of each kind."""
        for number, box in enumerate(self.boxes):
            own = next(iter(box.stays))
            protocol = self.random.choice((TCP, UDP))
            Errand(self, f"a container behind {box.name}", protocol, (CONTAINER, SERVER, _PORT), partial(tuple, [box]))
            if number < 2:
                for kind in (TCP, UDP):
                    calls = (CALLER, own, SERVICE)
                    Errand(self, f"a connection to {box.name}", kind, calls, partial(self._through, box, back=True))
                    Errand(self, f"a connection from {box.name}", kind, (own, SERVER, 443), partial(self._through, box))
        if with_second:
            ends = SECOND_USER, SERVER, 443
            Errand(self, "a user of the second address", TCP, ends, self._way_of_second, carried=True)
            self.give_second(self.boxes[-1])
            self._move_later()

    def _through(self, box: Box, *, back: bool = False) -> Sequence[Box]:
        """Returns the route from `host` to the server, which includes the active gateway if that is a different one.
        With `inbound`, returns the route from a user to `host`."""
        holder = self.holder()
        if holder is None or holder is box:
            return () if holder is None else (box,)
        return (holder, box) if back else (box, holder)

    def _way_of_second(self) -> Sequence[Box]:
        return (self.second,) if self._is_held and self.second is not None else ()

    @property
    def _is_held(self) -> bool:
        """Whether a gateway received the second virtual addresses and has not lost power since."""
        return self.second is not None and SECOND[0] in self.second.has

    def give_second(self, to: Box) -> None:
        """Moves the second virtual addresses to `target`."""
        if self._is_held and self.second is not None:
            self.second.take_addresses(False, SECOND)
        to.take_addresses(True, SECOND)
        self.second, self._moved_at = to, self.world.now
        self.world.note(f"{to.name} has the second virtual addresses")

    def _move_later(self) -> None:
        self.world.at(self.random.choice((5.0, 20.0, 60.0)), None, "second", self._move)

    def _move(self) -> None:
        self._move_later()
        others = [box for box in self.boxes if box.up and box is not self.second]
        if others and (not self._is_held or self.random.random() < _HOLDS):
            self.give_second(self.random.choice(others))
