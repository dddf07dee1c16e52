"""Scripts of events at a gateway, played with the simulated kernel or a real one. The effects of
each step stand below it, in the same words for both.

    c1 opens                         three packets
    c1 user sends 100                with the acknowledgement
    c1 server sends 100 elsewhere    by another gateway
    c1 user closes                   a FIN, and its acknowledgement; `resets`: a RST
    c1 user repeats 3                the last acknowledgement, so often
    delete c1; flush                 as the command `conntrack` does
    install c1 300 ESTABLISHED       as an agent does with another gateway's flow; `change` of one that is there
    shift c1 user 7                  a helper has made the user's data longer by 7 bytes; of an entry that was installed
    listen                           from now on events are told
    wait 100                         seconds
    set tcp_be_liberal 1             net.netfilter.nf_conntrack_…
    table                            all entries
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Callable, Iterable
from typing import Final, Protocol

from rocinante.agents.conntrack.ctnetlink import Installer, Socket
from rocinante.agents.conntrack.entry import Entry
from rocinante.flows import TcpState
from tests.sim.conntrack.kernel import messages

from .format import of_entry, of_event
from .messages import Header
from .packet import ACK, FIN, RST, SYN, TCP, UDP, Packet, letters_of
from .real import OUTSIDE, entries
from .sockets import Netlink
from .table import Settings
from .tcp_endpoints import Talk

USER: Final = socket.inet_aton("10.1.0.2")
SERVER: Final = socket.inet_aton("10.2.0.9")
TRANSLATED: Final = socket.inet_aton(OUTSIDE)
_ANSWERED: Final = 0x6
_ALL_EVENTS: Final = 0b111


class Played(Protocol):
    """A kernel, as a script needs it."""

    @property
    def port(self) -> int:
        """The port of a socket whose requests are not part of the script; 0: there is none."""

    def set(self, name: str, value: int) -> None: ...

    def open(self, groups: int = 0, *, leave_out: bytes = b"", buffer_bytes: int = 0) -> Socket: ...

    def forward(self, packet: Packet) -> Packet | None: ...

    def wait(self, seconds: int) -> None: ...


class SimulatedKernel:
    """The kernel of tests/sim/conntrack/kernel, with a clock of its own."""

    port = 0

    def __init__(self) -> None:
        self._now = 1_000.0
        self._settings = Settings(events=1)
        self._netlink = Netlink(lambda: self._now, TRANSLATED, self._settings, lambda: None)
        self.open, self.forward = self._netlink.open, self._netlink.kernel.forward

    def set(self, name: str, value: int) -> None:
        name = name.rpartition("nf_conntrack_")[2].removeprefix("tcp_").removeprefix("be_")
        kind = type(getattr(self._settings, name))
        setattr(self._settings, name, kind(value))

    def wait(self, seconds: int) -> None:
        self._now += seconds
        if seconds >= 10:
            kernel = self._netlink.kernel
            for entry in kernel.entries.values():
                entry.stream_after_s += seconds  # a real kernel knows that no time has passed
            kernel.collect()


class Player:
    def __init__(self, kernel: Played) -> None:
        self._kernel = kernel
        self._talks: dict[str, Talk] = {}
        self._events: Socket | None = None
        self._installer = Installer(kernel.open)
        self._asking = kernel.open()
        self._said: list[str] = []
        self._verbs: dict[str, Callable[..., None]] = {
            "delete": self._delete,
            "flush": self._flush,
            "install": self._install,
            "change": self._change,
            "shift": self._shift,
            "listen": self._listen,
            "wait": lambda seconds: kernel.wait(int(seconds)),
            "set": lambda name, value: kernel.set(f"netfilter/nf_conntrack_{name}", int(value)),
            "table": self._table,
        }

    def play(self, steps: Iterable[str]) -> str:
        """Plays the steps; returns them, each with its outcome below it."""
        lines = []
        for step in steps:
            self._said = []
            first, *rest = step.split()
            self._verbs[first](*rest) if first in self._verbs else self._talked(first, *rest)
            events = self._told()
            if first in ("flush", "wait"):
                events.sort()  # they come in the order of a hash
            lines += [step, *(f"    {line}" for line in [*self._said, *events])]
        return "\n".join(lines) + "\n"

    # --- packets

    def _talked(self, name: str, *words: str) -> None:
        """`c1 …` is TCP, `u1 …` UDP."""
        if name not in self._talks:
            protocol = TCP if name[0] == "c" else UDP
            port = 1000 + int(name[1:])
            self._talks[name] = Talk(protocol, (USER, port), (SERVER, 80), 1_000_000 * port)
        talk = self._talks[name]
        if words[0] == "opens":
            self._exchange(talk, "user", talk.user.send(flags=SYN), elsewhere=words[-1] == "elsewhere")
            return
        side, verb, *more = words
        end, elsewhere = talk.end(side), words[-1] == "elsewhere"
        if verb == "sends":
            self._exchange(talk, side, end.send(int(more[0])), elsewhere=elsewhere)
        elif verb == "repeats":
            for _ in range(int(more[0])):
                self._exchange(talk, side, end.send(), elsewhere=elsewhere)
        else:
            flags = {"closes": FIN | ACK, "resets": RST | ACK}[verb]
            self._exchange(talk, side, end.send(flags=flags), elsewhere=elsewhere)

    def _exchange(self, talk: Talk, side: str, packet: Packet | None, *, elsewhere: bool) -> None:
        """A packet, and those that answer it."""
        while packet is not None:
            what = letters_of(packet.flags) or "datagram"
            arrives = _translated(packet) if elsewhere else self._kernel.forward(packet)
            if not elsewhere:
                numbers = "" if arrives is None else _moved(packet, arrives)
                self._said.append(f"{side}'s {what} {'is dropped' if arrives is None else 'passes' + numbers}")
            if arrives is None:
                return
            side = "server" if side == "user" else "user"
            packet = talk.end(side).receive(arrives)

    # --- netlink

    def _told(self) -> list[str]:
        said = []
        while self._events is not None:
            try:
                datagram = self._events.recv(1 << 16)
            except BlockingIOError:
                break
            for header, body in messages.split(datagram):
                if not header.port or header.port != self._kernel.port:
                    said.append(of_event(header, body))
        return said

    def _listen(self) -> None:
        self._events = self._kernel.open(_ALL_EVENTS)

    def _table(self) -> None:
        self._said += sorted(map(of_entry, entries(self._asking)))

    def _ask(self, kind: int, body: bytes) -> None:
        self._asking.send(messages.message(Header(kind, messages.REQUEST | messages.ACK, 1, 0), body))
        for header, answer in messages.split(self._asking.recv(1 << 16)):
            assert header.kind == messages.ERROR
            self._say_outcome(-int.from_bytes(answer[:4], "little", signed=True))

    def _say_outcome(self, error: int) -> None:
        self._said.append(errno.errorcode[error] if error else "done")

    def _delete(self, name: str) -> None:
        way = messages.tuple_of(messages.ORIGINAL, self._talks[name].way)
        self._ask(messages.DELETE, bytes((2, 0, 0, 0)) + way)

    def _flush(self) -> None:
        self._ask(messages.DELETE, bytes(4))

    def _install(self, name: str, *words: str) -> None:
        refused = self._installer.create([self._entry(name, *words)])
        self._said.append("refused" if refused else "done")

    def _change(self, name: str, *words: str) -> None:
        self._installer.change([self._entry(name, *words)])

    def _shift(self, name: str, side: str, by: str) -> None:
        talk = self._talks[name]
        kind = messages.SHIFT_ORIGINAL if side == "user" else messages.SHIFT_REPLY
        shift = messages.attribute_of(kind, talk.lengthen(side, int(by)))
        way = messages.tuple_of(messages.ORIGINAL, talk.way)
        self._ask(messages.NEW, bytes((2, 0, 0, 0)) + way + shift)

    def _entry(self, name: str, timeout_s: str, state: str = "NONE", mark: str = "0") -> Entry:
        """The entry that another gateway's record describes."""
        if name not in self._talks:
            self._talked(name, "opens", "elsewhere")
        end = self._talks[name].user
        (server, server_port), translated = end.other, TRANSLATED
        return Entry(
            end.address, server, end.port, server_port, server, translated, server_port, end.port, end.protocol, 0,
            _ANSWERED, int(timeout_s), int(mark), int(TcpState[state]),
        )  # fmt: skip

    def close(self) -> None:
        for each in (self._events, self._installer, self._asking):
            if each is not None:
                each.close()


def _translated(packet: Packet) -> Packet:
    """The packet as another gateway passes it on."""
    if packet.source == USER:
        return packet._replace(source=TRANSLATED)
    return packet._replace(destination=USER)


def _moved(before: Packet, after: Packet) -> str:
    """The changes of a packet's numbers by a helper's shift, in words."""
    one = after.sequence - before.sequence & 0xFFFF_FFFF
    other = after.acknowledged - before.acknowledged & 0xFFFF_FFFF
    return f", moved by {one} and {other}" if one or other else ""


def play(kernel: Played, steps: Iterable[str]) -> str:
    """See `Player.play`. The kernel's table is empty afterwards."""
    player = Player(kernel)
    try:
        return player.play(steps)
    finally:
        player.close()
