"""Runs conntrack scripts on the simulated kernel or a real one. The output lists the effects of each step below it, in
the same format for both kernels.

    c1 opens                         three-way handshake
    c1 user sends 100                data and its acknowledgment
    c1 server sends 100 elsewhere    the same through another gateway
    c1 user closes                   a FIN and its acknowledgment; `resets` sends a RST
    c1 user repeats 3                repeats the last acknowledgment 3 times
    delete c1; flush                 as the `conntrack` command does
    install c1 300 ESTABLISHED       installs another gateway's flow as an agent does; `change` updates an entry
    shift c1 user 7                  a helper has added 7 bytes to the user's data; only for installed entries
    listen                           prints events from now on
    wait 100                         advances time by 100 seconds
    set tcp_be_liberal 1             sets net.netfilter.nf_conntrack_…
    table                            prints all entries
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
    """The interface of a real or simulated kernel that a script needs."""

    @property
    def port(self) -> int:
        """The netlink port ID of a socket whose requests are not part of the script, or 0 if there is none."""

    def set(self, name: str, value: int) -> None: ...

    def open(self, groups: int = 0, *, leave_out: bytes = b"", buffer_bytes: int = 0) -> Socket: ...

    def forward(self, packet: Packet) -> Packet | None: ...

    def wait(self, seconds: int) -> None: ...


class SimulatedKernel:
    """Adapts the kernel model to `ScriptKernel` and gives it a virtual clock."""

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
                entry.stream_after_s += seconds  # a real kernel does not count the simulated wait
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
        """Runs the steps and returns a transcript with the output of each step below it."""
        lines = []
        for step in steps:
            self._said = []
            first, *rest = step.split()
            self._verbs[first](*rest) if first in self._verbs else self._talked(first, *rest)
            events = self._told()
            if first in ("flush", "wait"):
                events.sort()  # the kernel sends them in hash table order
            lines += [step, *(f"    {line}" for line in [*self._said, *events])]
        return "\n".join(lines) + "\n"

    # --- packets

    def _talked(self, name: str, *words: str) -> None:
        """Runs a step that sends packets. Connections named `c1`, `c2`, … use TCP, and `u1`, … use UDP."""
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
        """Sends a packet and all replies that it triggers."""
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
        """Builds the entry that an agent would install from another gateway's record."""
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
    """Returns the packet after NAT by another gateway."""
    if packet.source == USER:
        return packet._replace(source=TRANSLATED)
    return packet._replace(destination=USER)


def _moved(before: Packet, after: Packet) -> str:
    """Formats the adjustment of a packet's sequence and acknowledgment numbers, or returns "" if there is none."""
    one = after.sequence - before.sequence & 0xFFFF_FFFF
    other = after.acknowledged - before.acknowledged & 0xFFFF_FFFF
    return f", moved by {one} and {other}" if one or other else ""


def play(kernel: Played, steps: Iterable[str]) -> str:
    """Runs a script with a new `ScriptRunner` and returns its transcript."""
    player = Player(kernel)
    try:
        return player.play(steps)
    finally:
        player.close()
