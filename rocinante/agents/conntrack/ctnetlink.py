"""The kernel's connection table, through netlink: its events, dumps of its entries, and changes of entries.

There are three sockets, because a long dump must not delay events, nor contain the errors of installing. A filter in
the kernel (classic BPF, linux/filter.h) drops the events that the agent causes by installing: half a million entries at
a take-over would fill the buffer. It may also drop the events of handshakes. These are two thirds of a new connection's
events, and all events of a SYN flood."""

from __future__ import annotations

import ctypes
import errno
import socket
import struct
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final, Protocol

from rocinante.agents.conntrack import netlink, netlink_requests
from rocinante.agents.conntrack.bounds import (
    DATAGRAM_BYTES,
    EVENTS_BUFFER_BYTES,
    INSTALL_TOGETHER,
    READ_DUMP_MAX,
    READ_EVENTS_MAX,
)
from rocinante.agents.conntrack.entry import DELETED, NEW, PORTS, UNLIMITED, Entry, Reader, Status
from rocinante.agents.conntrack.netlink import MalformedMessage
from rocinante.agents.conntrack.sysctl import NO_ZONES
from rocinante.agents.errors import AgentError
from rocinante.flows import TcpState
from rocinante.flows.extensions import Extra, unpack_extras

_NETFILTER: Final = 12
_GROUPS: Final = 0b111
"""The groups of events: new entries, changed ones, and removed ones."""
_CAP_ACK: Final = 10
"""NETLINK_CAP_ACK, a socket option: errors do not include the whole request."""
_RCVBUFFORCE: Final = 33
_ATTACH_FILTER: Final = 26
_TUPLES: Final = Entry._fields.index("zone") + 1
"""The number of fields that identify an entry."""
_ENDING_S: Final = 30
"""With a timeout up to this an entry would soon end. It is set only if the kernel accepts the rest of the change,
too."""
_LEFT: Final = errno.ENOENT, errno.EBUSY, errno.ENOSPC
"""Errors that do not count as failures of a change: the entry has left the table, a helper of this kernel made it, or
it has no room for labels, because no rule of this kernel uses them. The kernel changes these last."""
_LOOK_TOGETHER: Final = 16
"""Entries that are looked up at once. Each answer takes some KiB of the socket's buffer."""
_SEQUENCE: Final = struct.Struct(">8xI")


class Socket(Protocol):
    """A netlink socket as the agent uses it. It never blocks."""

    def fileno(self) -> int: ...

    def send(self, data: bytes, /) -> int: ...

    def recv(self, size: int, /) -> bytes:
        """One datagram. Raises BlockingIOError when there is none, and OSError with ENOBUFS when some were lost."""

    def getsockname(self) -> tuple[int, int]:
        """Returns the port and the groups of the socket."""

    def close(self) -> None: ...


class Open(Protocol):
    """Opens a socket to netfilter: `opened` for the real kernel, or a function of a simulated one."""

    def __call__(self, groups: int = 0, *, leave_out: bytes = b"", buffer_bytes: int = 0) -> Socket:
        """`groups`: the groups of events to receive. `leave_out`: a filter program for messages.
        `buffer_bytes`: the buffer for waiting messages; 0: the default size. Raises AgentError."""


def opened(groups: int = 0, *, leave_out: bytes = b"", buffer_bytes: int = 0) -> socket.socket:
    """Opens a socket to netfilter in this kernel (see `Open`)."""
    try:
        made = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, _NETFILTER)
    except OSError as error:
        raise AgentError(f"this kernel has no netfilter's netlink interface: {error.strerror}") from None
    try:
        made.setblocking(False)
        made.bind((0, groups))
        made.setsockopt(netlink.SOL_NETLINK, _CAP_ACK, 1)
    except PermissionError:
        made.close()
        raise AgentError("may not read the kernel's connections: run it as root, or with CAP_NET_ADMIN") from None
    if buffer_bytes:
        try:
            made.setsockopt(socket.SOL_SOCKET, _RCVBUFFORCE, buffer_bytes)
        except PermissionError:  # in a container with its own users; then net.core.rmem_max limits the buffer
            made.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, buffer_bytes)
    if leave_out:
        program = ctypes.create_string_buffer(leave_out, len(leave_out))
        steps = len(leave_out) // STEP_BYTES
        made.setsockopt(socket.SOL_SOCKET, _ATTACH_FILTER, struct.pack("HP", steps, ctypes.addressof(program)))
    return made


class Events:
    """The events of the table, without those that the socket with the port `without` causes, and without TCP's
    handshakes unless `half_open`. `overrun`: events were lost; the caller clears it when it reads the table again."""

    def __init__(
        self,
        without: int,
        *,
        half_open: bool = True,
        open_socket: Open = opened,
        usual_s: Sequence[int] = UNLIMITED,
    ) -> None:
        program = event_filter(without, half_open=half_open)
        self._socket = open_socket(_GROUPS, leave_out=program, buffer_bytes=EVENTS_BUFFER_BYTES)
        self._reader = Reader(usual_s)
        self.overrun = False
        self.overruns = 0

    def fileno(self) -> int:
        return self._socket.fileno()

    def read(self, seen: Callable[[Entry], None], gone: Callable[[Entry, int], None]) -> int:
        """Passes events to `seen` and `gone`. Returns their number; 0: none are left. `gone` also gets the port of the
        socket through which a program deleted the entry; 0: the kernel removed it by itself."""
        receive, read = self._socket.recv, self._reader.read
        for count in range(READ_EVENTS_MAX):
            try:
                datagram = receive(DATAGRAM_BYTES)
            except BlockingIOError:
                return count
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise
                self.overrun = True
                self.overruns += 1
                continue
            kind = netlink.kind_of(datagram)
            try:
                if kind == NEW:
                    seen(read(datagram))
                elif kind == DELETED:
                    gone(read(datagram), netlink.port_of(datagram))
            except MalformedMessage:  # counts as lost, so the whole table will be read
                self.overrun = True
        return READ_EVENTS_MAX

    def close(self) -> None:
        self._socket.close()


class Dump:
    """Reads all entries of the table, piece by piece."""

    def __init__(self, open_socket: Open = opened, usual_s: Sequence[int] = UNLIMITED) -> None:
        self._socket = open_socket()
        self._reader = Reader(usual_s)
        self.running = False
        self.whole = True
        """Whether the last dump had every entry that existed during the whole dump."""

    def fileno(self) -> int:
        return self._socket.fileno()

    def begin(self) -> None:
        self._socket.send(netlink_requests.DUMP)
        self.running = self.whole = True

    def read(self, seen: Callable[[Entry], None], most: int = READ_DUMP_MAX) -> None:
        """Passes entries to `seen`, from at most `most` pieces. After the last piece `running` is False."""
        for _ in range(most):
            try:
                for header in netlink.split(self._socket.recv(DATAGRAM_BYTES)):
                    self._take(header, seen)
            except BlockingIOError:
                return
            except MalformedMessage:  # other pieces follow
                self.whole = False
            except OSError:  # no more pieces follow
                self.whole = self.running = False
            if not self.running:
                return

    def _take(self, header: netlink.Header, seen: Callable[[Entry], None]) -> None:
        """Handles one message of a dump. If the kernel broke the dump off, it is not `whole`: entries that are missing
        in it may still exist."""
        if header.kind == NEW:
            seen(self._reader.read(header.message))
        elif header.kind in (netlink.DONE, netlink.ERROR):
            self.running = False
            self.whole = self.whole and header.kind == netlink.DONE and not netlink.code_of(header.message)
        self.whole = self.whole and not header.flags & netlink.INTERRUPTED

    def close(self) -> None:
        self._socket.close()


class Installer:
    """Changes the table. `failed` counts unexpected refusals by errno, or by a special number of `sysctl.py`.
    `usual_s`: this kernel's own timeouts (entry.py)."""

    def __init__(self, open_socket: Open = opened, usual_s: Sequence[int] = UNLIMITED) -> None:
        self._socket = open_socket()
        self._usual_s = usual_s
        self._lasting: list[Entry] = []
        self._reader = Reader()
        self.port, _ = self._socket.getsockname()
        self.installed = 0
        self.failed: Counter[int] = Counter()

    def create(self, entries: Sequence[Entry]) -> dict[int, int]:
        """Creates entries. Returns position → errno for those that the kernel refused. EEXIST: another entry has one of
        the tuples."""
        return self._put(dict(enumerate(entries)), self._creating, errno.EEXIST)

    def replace(self, entries: Sequence[Entry]) -> dict[int, int]:
        """As `create`, but first deletes all entries that have one of the tuples. Connections of this gateway that use
        these tuples break."""
        self.delete(entries)
        self.send([netlink_requests.DELETE_BY_ANSWER(entry, 0) for entry in entries if entry.protocol in PORTS])
        return self._put(dict(enumerate(entries)), self._creating)

    def change(self, entries: Sequence[Entry]) -> dict[int, int]:
        """Changes state, timeout and mark of existing entries. Returns position → errno for those that were refused.
        ENOENT: there is no such entry. EBUSY: a helper of this kernel made the entry (FTP, SIP), and its timeout is not
        shortened so much that it would soon end."""
        ending = {at: entry for at, entry in enumerate(entries) if entry.timeout_s <= _ENDING_S}
        refused = self._put(ending, netlink_requests.marking_seen, *_LEFT)
        rest = {at: entry for at, entry in enumerate(entries) if at not in refused}
        refused |= self._put(rest, self._changing, *_LEFT)
        by_helper = {
            at: entries[at]._replace(status=entries[at].status | Status.EXPECTED)
            for at, error in refused.items()
            if error == errno.EBUSY and at not in ending
        }
        refused = {at: error for at, error in refused.items() if at not in by_helper}
        refused |= self._put(by_helper, self._changing, *_LEFT)
        return {at: error for at, error in refused.items() if error != errno.ENOSPC}

    def take_lasting(self) -> list[Entry]:
        """Entries with a policy's timeout that were created or changed since the last call (timeout_refresh.py)."""
        lasting, self._lasting = self._lasting, []
        return lasting

    def look(self, entries: Sequence[Entry]) -> dict[int, Entry]:
        """Returns position → the present entry of the kernel."""
        found: dict[int, Entry] = {}
        for begin in range(0, len(entries), _LOOK_TOGETHER):
            some = entries[begin : begin + _LOOK_TOGETHER]
            found |= self._ask([netlink_requests.FIND(entry, begin + number) for number, entry in enumerate(some)])
        return found

    def _ask(self, questions: Sequence[bytes]) -> dict[int, Entry]:
        """Sends requests for entries. Returns sequence → the kernel's entry."""
        self._socket.send(b"".join(questions))
        return {
            _SEQUENCE.unpack_from(header.message)[0]: self._reader.read(header.message)
            for answer in self._answers()
            for header in netlink.split(answer)
            if header.kind == NEW
        }

    def prolong(self, entries: Sequence[tuple[Entry, int]]) -> None:
        """Sets only the timeouts of existing entries, in seconds."""
        self.send([netlink_requests.PROLONG(entry, 0, timeout_s) for entry, timeout_s in entries])

    def loosen(self, entries: Sequence[Entry]) -> None:
        """Removes only the limits of TCP's windows of existing entries."""
        self.send([netlink_requests.LOOSEN(entry, 0) for entry in entries])

    def delete(self, entries: Sequence[Entry]) -> None:
        self.send([netlink_requests.DELETE(entry, 0) for entry in entries])

    def find(self, entry: Entry) -> list[Entry]:
        """Returns the kernel's entries that have one of this entry's tuples."""
        found = self._ask([netlink_requests.FIND(entry, 0), netlink_requests.FIND_BY_ANSWER(entry, 1)])
        return list({one[:_TUPLES]: one for one in found.values()}.values())

    def close(self) -> None:
        self._socket.close()

    def _creating(self, entry: Entry, sequence: int) -> bytes:
        return netlink_requests.creating(entry, sequence, self._usual_s)

    def _changing(self, entry: Entry, sequence: int) -> bytes:
        return netlink_requests.changing(entry, sequence, self._usual_s)

    def _put(
        self, entries: Mapping[int, Entry], order: Callable[[Entry, int], bytes], *expected: int
    ) -> dict[int, int]:
        """Sends an order for each entry, given by position. Returns position → errno for those that were refused.
        `expected`: errnos that do not count as failures."""
        refused = self.send([order(entry, at) for at, entry in entries.items()])
        if errno.EOPNOTSUPP in refused.values():
            refused = self._without_helpers(entries, refused, order)
        self.failed.update(self._why(entries[at], error) for at, error in refused.items() if error not in expected)
        if order == self._creating:
            self.installed += len(entries) - len(refused)
        if order in (self._creating, self._changing):
            self._lasting += [
                entry for entry in entries.values() if entry.extras and Extra.TIMEOUT in unpack_extras(entry.extras)
            ]
        return refused

    def _why(self, entry: Entry, error: int) -> int:
        """The errno, or NO_ZONES if the kernel has no zones. The kernel has the same errno for everything that it was
        built without."""
        if error != errno.EOPNOTSUPP or not entry.zone:
            return error
        return NO_ZONES if self.send([netlink_requests.FIND(entry, 0)]).get(0) == error else error

    def _without_helpers(
        self, entries: Mapping[int, Entry], errors: dict[int, int], order: Callable[[Entry, int], bytes]
    ) -> dict[int, int]:
        """Repeats orders without the helper, which this kernel may lack. The connection itself works without it."""
        again = {
            number: entry
            for number, error in errors.items()
            if error == errno.EOPNOTSUPP and (entry := netlink_requests.without_helper(entries[number])) is not None
        }
        left = {number: error for number, error in errors.items() if number not in again}
        return left | (self.send([order(entry, number) for number, entry in again.items()]) if again else {})

    def send(self, requests: Sequence[bytes]) -> dict[int, int]:
        """Sends requests, which the kernel executes before this call returns. Returns sequence → errno for those that
        it refused."""
        refused: dict[int, int] = {}
        for at in range(0, len(requests), INSTALL_TOGETHER):
            self._socket.send(b"".join(requests[at : at + INSTALL_TOGETHER]))
            for answer in self._answers():
                refused.update((sequence, error) for error, sequence in netlink.errors_of(answer))
        return refused

    def _answers(self) -> Iterator[bytes]:
        """Yields all answers to the last orders. The kernel has already sent them."""
        while True:
            try:
                yield self._socket.recv(DATAGRAM_BYTES)
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise  # else some answers were lost; the next survey finds entries that are missing


_STEP: Final = struct.Struct("=HBBI")
STEP_BYTES: Final = _STEP.size
_LOAD_WORD, _LOAD_BYTE, _LOAD_BYTE_AT_X, _LOAD, _LOAD_X, _TO_X = 0x20, 0x30, 0x50, 0x00, 0x01, 0x07
_IS, _RETURN = 0x15, 0x06
_FIND: Final = 0xFFFF_F000 + 12
"""SKF_AD_NLATTR: the offset of the first attribute of the kind X, searched from A on; 0: there is none."""
_FIND_INSIDE: Final = 0xFFFF_F000 + 16
"""SKF_AD_NLATTR_NEST: the same, inside the attribute at A."""
_PORT_AT: Final = 12
_ATTRIBUTES_AT: Final = 20
_PROTOINFO, _TCP, _STATE = 4, 1, 1
_HALF_OPEN: Final = (TcpState.SYN_SENT, TcpState.SYN_RECV, TcpState.SYN_SENT2)
_TAKE, _DROP = "take", "drop"


def event_filter(without: int, *, half_open: bool) -> bytes:
    """The program. It drops events that the socket with the port `without` caused, and, unless `half_open`, those of
    TCP handshakes."""
    steps: list[tuple[int, int, str]] = [
        (_LOAD_WORD, _PORT_AT, ""),
        (_IS, int.from_bytes(struct.pack("=I", without), "big"), _DROP),
    ]
    if not half_open:
        steps.append((_LOAD, _ATTRIBUTES_AT, ""))
        for kind, find in ((_PROTOINFO, _FIND), (_TCP, _FIND_INSIDE), (_STATE, _FIND_INSIDE)):
            steps += [(_LOAD_X, kind, ""), (_LOAD_BYTE, find, ""), (_IS, 0, _TAKE)]
        steps += [(_TO_X, 0, ""), (_LOAD_BYTE_AT_X, 4, ""), *((_IS, int(state), _DROP) for state in _HALF_OPEN)]
    ends = {_TAKE: len(steps), _DROP: len(steps) + 1}
    program = [
        _STEP.pack(code, ends[to] - at - 1 if to else 0, 0, operand) for at, (code, operand, to) in enumerate(steps)
    ]
    return b"".join((*program, _STEP.pack(_RETURN, 0, 0, 0xFFFF_FFFF), _STEP.pack(_RETURN, 0, 0, 0)))
