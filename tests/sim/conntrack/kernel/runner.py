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

import errno
import socket
from collections.abc import Callable, Iterable
from typing import Final, Protocol

from rocinante.agents.conntrack.ctnetlink import CtnetlinkClient, NetlinkSocket
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.flows import TcpState
from tests.sim.conntrack.kernel import messages

from .format import format_entry, format_event
from .messages import NetlinkHeader
from .packet import ACK, FIN, RST, SYN, TCP, UDP, Packet, format_flags
from .real import WAN_ADDRESS, dump_entries
from .sockets import NetlinkSubsystem
from .table import KernelSettings
from .tcp_endpoints import EndpointPair

USER: Final = socket.inet_aton("10.1.0.2")
SERVER: Final = socket.inet_aton("10.2.0.9")
SNAT_ADDRESS: Final = socket.inet_aton(WAN_ADDRESS)
_SEEN_REPLY_ASSURED: Final = 0x6
_ALL_EVENTS: Final = 0b111


class ScriptKernel(Protocol):
    """The interface of a real or simulated kernel that a script needs."""

    @property
    def port(self) -> int:
        """The netlink port ID of a socket whose requests are not part of the script, or 0 if there is none."""

    def set_sysctl(self, name: str, value: int) -> None: ...

    def open(self, groups: int = 0, *, bpf_filter: bytes = b"", buffer_bytes: int = 0) -> NetlinkSocket: ...

    def forward(self, packet: Packet) -> Packet | None: ...

    def wait(self, seconds: int) -> None: ...


class SimulatedKernel:
    """Adapts the kernel model to `ScriptKernel` and gives it a virtual clock."""

    port = 0

    def __init__(self) -> None:
        self._now = 1_000.0
        self._settings = KernelSettings(events=1)
        self._netlink = NetlinkSubsystem(lambda: self._now, SNAT_ADDRESS, self._settings, lambda: None)
        self.open, self.forward = self._netlink.open, self._netlink.kernel.forward

    def set_sysctl(self, name: str, value: int) -> None:
        name = name.rpartition("nf_conntrack_")[2].removeprefix("tcp_").removeprefix("be_")
        value_type = type(getattr(self._settings, name))
        setattr(self._settings, name, value_type(value))

    def wait(self, seconds: int) -> None:
        self._now += seconds
        if seconds >= 10:
            kernel = self._netlink.kernel
            for entry in kernel.entries.values():
                entry.stream_after_s += seconds  # a real kernel does not count the simulated wait
            kernel.collect_garbage()


class ScriptRunner:
    def __init__(self, kernel: ScriptKernel) -> None:
        self._kernel = kernel
        self._connections: dict[str, EndpointPair] = {}
        self._event_socket: NetlinkSocket | None = None
        self._client = CtnetlinkClient(kernel.open)
        self._request_socket = kernel.open()
        self._output: list[str] = []
        self._commands: dict[str, Callable[..., None]] = {
            "delete": self._delete,
            "flush": self._flush,
            "install": self._install,
            "change": self._change,
            "shift": self._adjust_sequence,
            "listen": self._listen,
            "wait": lambda seconds: kernel.wait(int(seconds)),
            "set": lambda name, value: kernel.set_sysctl(f"netfilter/nf_conntrack_{name}", int(value)),
            "table": self._print_table,
        }

    def run_steps(self, steps: Iterable[str]) -> str:
        """Runs the steps and returns a transcript with the output of each step below it."""
        lines = []
        for step in steps:
            self._output = []
            first, *rest = step.split()
            self._commands[first](*rest) if first in self._commands else self._run_packet_step(first, *rest)
            events = self._read_events()
            if first in ("flush", "wait"):
                events.sort()  # the kernel sends them in hash table order
            lines += [step, *(f"    {line}" for line in [*self._output, *events])]
        return "\n".join(lines) + "\n"

    # --- packets

    def _run_packet_step(self, name: str, *words: str) -> None:
        """Runs a step that sends packets. Connections named `c1`, `c2`, … use TCP, and `u1`, … use UDP."""
        if name not in self._connections:
            protocol = TCP if name[0] == "c" else UDP
            port = 1000 + int(name[1:])
            self._connections[name] = EndpointPair(protocol, (USER, port), (SERVER, 80), 1_000_000 * port)
        endpoints = self._connections[name]
        if words[0] == "opens":
            self._exchange(endpoints, "user", endpoints.user.send(flags=SYN), elsewhere=words[-1] == "elsewhere")
            return
        side, command, *arguments = words
        endpoint, elsewhere = endpoints.end(side), words[-1] == "elsewhere"
        if command == "sends":
            self._exchange(endpoints, side, endpoint.send(int(arguments[0])), elsewhere=elsewhere)
        elif command == "repeats":
            for _ in range(int(arguments[0])):
                self._exchange(endpoints, side, endpoint.send(), elsewhere=elsewhere)
        else:
            flags = {"closes": FIN | ACK, "resets": RST | ACK}[command]
            self._exchange(endpoints, side, endpoint.send(flags=flags), elsewhere=elsewhere)

    def _exchange(self, endpoints: EndpointPair, side: str, packet: Packet | None, *, elsewhere: bool) -> None:
        """Sends a packet and all replies that it triggers."""
        while packet is not None:
            packet_name = format_flags(packet.flags) or "datagram"
            delivered = _apply_remote_nat(packet) if elsewhere else self._kernel.forward(packet)
            if not elsewhere:
                adjustment_text = "" if delivered is None else _format_adjustment(packet, delivered)
                self._output.append(
                    f"{side}'s {packet_name} {'is dropped' if delivered is None else 'passes' + adjustment_text}"
                )
            if delivered is None:
                return
            side = "server" if side == "user" else "user"
            packet = endpoints.end(side).receive(delivered)

    # --- netlink

    def _read_events(self) -> list[str]:
        lines = []
        while self._event_socket is not None:
            try:
                datagram = self._event_socket.recv(1 << 16)
            except BlockingIOError:
                break
            for header, body in messages.split_messages(datagram):
                if not header.port or header.port != self._kernel.port:
                    lines.append(format_event(header, body))
        return lines

    def _listen(self) -> None:
        self._event_socket = self._kernel.open(_ALL_EVENTS)

    def _print_table(self) -> None:
        self._output += sorted(map(format_entry, dump_entries(self._request_socket)))

    def _send_request(self, kind: int, body: bytes) -> None:
        self._request_socket.send(
            messages.encode_message(NetlinkHeader(kind, messages.REQUEST | messages.ACK, 1, 0), body)
        )
        for header, response in messages.split_messages(self._request_socket.recv(1 << 16)):
            assert header.kind == messages.ERROR
            self._print_result(-int.from_bytes(response[:4], "little", signed=True))

    def _print_result(self, error: int) -> None:
        self._output.append(errno.errorcode[error] if error else "done")

    def _delete(self, name: str) -> None:
        tuple_attribute = messages.encode_tuple(messages.ORIGINAL, self._connections[name].ct_tuple)
        self._send_request(messages.DELETE, bytes((2, 0, 0, 0)) + tuple_attribute)

    def _flush(self) -> None:
        self._send_request(messages.DELETE, bytes(4))

    def _install(self, name: str, *words: str) -> None:
        errors = self._client.create([self._build_entry(name, *words)])
        self._output.append("refused" if errors else "done")

    def _change(self, name: str, *words: str) -> None:
        self._client.change([self._build_entry(name, *words)])

    def _adjust_sequence(self, name: str, side: str, added_bytes: str) -> None:
        endpoints = self._connections[name]
        kind = messages.SEQ_ADJ_ORIG if side == "user" else messages.SEQ_ADJ_REPLY
        adjustment = messages.encode_seq_adjustment(kind, endpoints.lengthen_payload(side, int(added_bytes)))
        tuple_attribute = messages.encode_tuple(messages.ORIGINAL, endpoints.ct_tuple)
        self._send_request(messages.NEW, bytes((2, 0, 0, 0)) + tuple_attribute + adjustment)

    def _build_entry(self, name: str, timeout_s: str, state: str = "NONE", mark: str = "0") -> ConntrackEntry:
        """Builds the entry that an agent would install from another gateway's record."""
        if name not in self._connections:
            self._run_packet_step(name, "opens", "elsewhere")
        endpoint = self._connections[name].user
        (server, server_port), translated = endpoint.peer, SNAT_ADDRESS
        return ConntrackEntry(
            endpoint.address,
            server,
            endpoint.port,
            server_port,
            server,
            translated,
            server_port,
            endpoint.port,
            endpoint.protocol,
            0,
            _SEEN_REPLY_ASSURED,
            int(timeout_s),
            int(mark),
            int(TcpState[state]),
        )

    def close(self) -> None:
        for each in (self._event_socket, self._client, self._request_socket):
            if each is not None:
                each.close()


def _apply_remote_nat(packet: Packet) -> Packet:
    """Returns the packet after NAT by another gateway."""
    if packet.source == USER:
        return packet._replace(source=SNAT_ADDRESS)
    return packet._replace(destination=USER)


def _format_adjustment(before: Packet, after: Packet) -> str:
    """Formats the adjustment of a packet's sequence and acknowledgment numbers, or returns "" if there is none."""
    sequence_offset = after.sequence - before.sequence & 0xFFFF_FFFF
    ack_offset = after.acknowledged - before.acknowledged & 0xFFFF_FFFF
    return f", moved by {sequence_offset} and {ack_offset}" if sequence_offset or ack_offset else ""


def run_script(kernel: ScriptKernel, steps: Iterable[str]) -> str:
    """Runs a script with a new `ScriptRunner` and returns its transcript."""
    runner = ScriptRunner(kernel)
    try:
        return runner.run_steps(steps)
    finally:
        runner.close()
