"""Access to the kernel's conntrack table over ctnetlink: events, table dumps, and changes to entries.

Each of the three uses its own socket, so that a long dump neither delays events nor gets mixed with installation
errors. A classic BPF socket filter (linux/filter.h) drops the events that the agent itself causes, because installing
half a million entries during a takeover would overflow the buffer. The filter can also drop TCP handshake events, which
make up two thirds of a new connection's events and all events of a SYN flood."""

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
"""Netlink multicast groups for the conntrack events NEW, UPDATE and DESTROY."""
_CAP_ACK: Final = 10
"""Socket option that omits the original request from error messages."""
_RCVBUFFORCE: Final = 33
_ATTACH_FILTER: Final = 26
_TUPLES: Final = Entry._fields.index("zone") + 1
"""Number of leading `ConntrackEntry` fields that identify an entry."""
_ENDING_S: Final = 30
"""A timeout up to this value makes an entry expire soon, so it is set only if the kernel also accepts the rest of the
update."""
_LEFT: Final = errno.ENOENT, errno.EBUSY, errno.ENOSPC
"""Errors of an update that do not count as failures: the entry no longer exists, a local conntrack helper created it,
or it has no space for labels because no local rule uses them. The kernel applies labels last."""
_LOOK_TOGETHER: Final = 16
"""Number of entries looked up per system call. Each response uses a few KiB of the socket buffer."""
_SEQUENCE: Final = struct.Struct(">8xI")


class Socket(Protocol):
    """The interface of a non-blocking netlink socket that the agent uses."""

    def fileno(self) -> int: ...

    def send(self, data: bytes, /) -> int: ...

    def recv(self, size: int, /) -> bytes:
        """Receives one datagram. Raises `BlockingIOError` if none is queued, and `OSError` with ENOBUFS if messages
        were lost."""

    def getsockname(self) -> tuple[int, int]:
        """Returns the socket's netlink port ID and multicast groups."""

    def close(self) -> None: ...


class Open(Protocol):
    """A function that opens a netfilter netlink socket: `open_netfilter_socket`, or its equivalent for a simulated
    kernel."""

    def __call__(self, groups: int = 0, *, leave_out: bytes = b"", buffer_bytes: int = 0) -> Socket:
        """Opens a socket that is subscribed to the multicast `groups`. Raises `AgentError`.

        `bpf_filter` is a socket filter program. `buffer_bytes` is the size of the receive buffer, or 0 for the
        default."""


def opened(groups: int = 0, *, leave_out: bytes = b"", buffer_bytes: int = 0) -> socket.socket:
    """Opens a netfilter netlink socket to the running kernel. `SocketFactory` describes the arguments."""
    try:
        made = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, _NETFILTER)
    except OSError as error:
        raise AgentError(f"cannot open a netfilter netlink socket (the kernel may lack nfnetlink): {error.strerror}") from None
    try:
        made.setblocking(False)
        made.bind((0, groups))
        made.setsockopt(netlink.SOL_NETLINK, _CAP_ACK, 1)
    except PermissionError:
        made.close()
        raise AgentError("no permission to read the conntrack table: run the agent as root or with CAP_NET_ADMIN") from None
    if buffer_bytes:
        try:
            made.setsockopt(socket.SOL_SOCKET, _RCVBUFFORCE, buffer_bytes)
        except PermissionError:  # in a user namespace, where net.core.rmem_max limits the buffer
            made.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, buffer_bytes)
    if leave_out:
        program = ctypes.create_string_buffer(leave_out, len(leave_out))
        steps = len(leave_out) // STEP_BYTES
        made.setsockopt(socket.SOL_SOCKET, _ATTACH_FILTER, struct.pack("HP", steps, ctypes.addressof(program)))
    return made


class Events:
    """Receives conntrack events from the kernel.

    Events caused by the socket with the port ID `ignored_port` are filtered out, as are TCP handshake events unless
    `half_open` is set. `overrun` is set when events were lost, and the caller clears it when it rescans the table."""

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
        """Passes pending events to `on_update` and `on_destroy`, and returns how many were read (0 if none were
        pending).

        `on_destroy` also receives the port ID of the socket that deleted the entry, or 0 if the kernel removed it."""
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
            except MalformedMessage:  # treat the event as lost, which triggers a table scan
                self.overrun = True
        return READ_EVENTS_MAX

    def close(self) -> None:
        self._socket.close()


class Dump:
    """Dumps the conntrack table incrementally, a few datagrams at a time."""

    def __init__(self, open_socket: Open = opened, usual_s: Sequence[int] = UNLIMITED) -> None:
        self._socket = open_socket()
        self._reader = Reader(usual_s)
        self.running = False
        self.whole = True
        """Whether the last dump included every entry that existed throughout the dump."""

    def fileno(self) -> int:
        return self._socket.fileno()

    def begin(self) -> None:
        self._socket.send(netlink_requests.DUMP)
        self.running = self.whole = True

    def read(self, seen: Callable[[Entry], None], most: int = READ_DUMP_MAX) -> None:
        """Reads up to `limit` datagrams of the dump and passes each entry to `on_entry`. Clears `running` when the dump
        ends."""
        for _ in range(most):
            try:
                for header in netlink.split(self._socket.recv(DATAGRAM_BYTES)):
                    self._take(header, seen)
            except BlockingIOError:
                return
            except MalformedMessage:  # the dump continues
                self.whole = False
            except OSError:  # the dump has ended
                self.whole = self.running = False
            if not self.running:
                return

    def _take(self, header: netlink.Header, seen: Callable[[Entry], None]) -> None:
        """Handles one message of a dump. Clears `is_complete` if the kernel aborted the dump, because entries that it
        omitted may still exist."""
        if header.kind == NEW:
            seen(self._reader.read(header.message))
        elif header.kind in (netlink.DONE, netlink.ERROR):
            self.running = False
            self.whole = self.whole and header.kind == netlink.DONE and not netlink.code_of(header.message)
        self.whole = self.whole and not header.flags & netlink.INTERRUPTED

    def close(self) -> None:
        self._socket.close()


class Installer:
    """Creates, updates, deletes and looks up entries in the kernel's conntrack table.

    `failed` counts unexpected rejections by errno or by a pseudo error code from `sysctl.py`. `default_timeouts_s` are
    the kernel's default timeouts (entry.py)."""

    def __init__(self, open_socket: Open = opened, usual_s: Sequence[int] = UNLIMITED) -> None:
        self._socket = open_socket()
        self._usual_s = usual_s
        self._lasting: list[Entry] = []
        self._reader = Reader()
        self.port, _ = self._socket.getsockname()
        self.installed = 0
        self.failed: Counter[int] = Counter()

    def create(self, entries: Sequence[Entry]) -> dict[int, int]:
        """Creates conntrack entries, and returns the errno of each rejected entry by index. EEXIST means that another
        entry uses one of its tuples."""
        return self._put(dict(enumerate(entries)), self._creating, errno.EEXIST)

    def replace(self, entries: Sequence[Entry]) -> dict[int, int]:
        """Deletes all entries that conflict with either tuple of `entries`, then creates `entries` as `create` does.
        This breaks local connections that use those tuples."""
        self.delete(entries)
        self.send([netlink_requests.DELETE_BY_ANSWER(entry, 0) for entry in entries if entry.protocol in PORTS])
        return self._put(dict(enumerate(entries)), self._creating)

    def change(self, entries: Sequence[Entry]) -> dict[int, int]:
        """Updates the state, timeout and mark of existing entries, and returns the errno of each rejected entry by
        index.

        ENOENT means that the entry does not exist. EBUSY means that a local conntrack helper (FTP, SIP) created the
        entry, in which case its timeout is not shortened to the point where it would soon expire."""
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
        """Returns the entries with a policy timeout that were created or updated since the last call (see
        timeout_refresh.py)."""
        lasting, self._lasting = self._lasting, []
        return lasting

    def look(self, entries: Sequence[Entry]) -> dict[int, Entry]:
        """Looks up entries in the kernel, and returns the current state of those that exist, by index."""
        found: dict[int, Entry] = {}
        for begin in range(0, len(entries), _LOOK_TOGETHER):
            some = entries[begin : begin + _LOOK_TOGETHER]
            found |= self._ask([netlink_requests.FIND(entry, begin + number) for number, entry in enumerate(some)])
        return found

    def _ask(self, questions: Sequence[bytes]) -> dict[int, Entry]:
        """Sends lookup requests, and returns the entries that were found, by sequence number."""
        self._socket.send(b"".join(questions))
        return {
            _SEQUENCE.unpack_from(header.message)[0]: self._reader.read(header.message)
            for answer in self._answers()
            for header in netlink.split(answer)
            if header.kind == NEW
        }

    def prolong(self, entries: Sequence[tuple[Entry, int]]) -> None:
        """Sets the timeout of existing entries, given as (entry, seconds) pairs, and changes nothing else."""
        self.send([netlink_requests.PROLONG(entry, 0, timeout_s) for entry, timeout_s in entries])

    def loosen(self, entries: Sequence[Entry]) -> None:
        """Disables TCP window checks for existing entries (liberal mode), and changes nothing else."""
        self.send([netlink_requests.LOOSEN(entry, 0) for entry in entries])

    def delete(self, entries: Sequence[Entry]) -> None:
        self.send([netlink_requests.DELETE(entry, 0) for entry in entries])

    def find(self, entry: Entry) -> list[Entry]:
        """Returns the kernel's entries that use the original or the reply tuple of `entry`."""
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
        """Sends one request per entry, and returns the errno of each rejected entry by index. The errnos in `expected`
        do not count as failures."""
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
        """Returns `NO_ZONES` if the error is caused by missing conntrack zone support, otherwise the errno. The kernel
        returns the same errno for every feature that it was built without."""
        if error != errno.EOPNOTSUPP or not entry.zone:
            return error
        return NO_ZONES if self.send([netlink_requests.FIND(entry, 0)]).get(0) == error else error

    def _without_helpers(
        self, entries: Mapping[int, Entry], errors: dict[int, int], order: Callable[[Entry, int], bytes]
    ) -> dict[int, int]:
        """Retries rejected requests without their conntrack helper, which this kernel may lack. The connection itself
        works without the helper."""
        again = {
            number: entry
            for number, error in errors.items()
            if error == errno.EOPNOTSUPP and (entry := netlink_requests.without_helper(entries[number])) is not None
        }
        left = {number: error for number, error in errors.items() if number not in again}
        return left | (self.send([order(entry, number) for number, entry in again.items()]) if again else {})

    def send(self, requests: Sequence[bytes]) -> dict[int, int]:
        """Sends requests, and returns the errno of each rejected request by sequence number. The kernel executes them
        synchronously."""
        refused: dict[int, int] = {}
        for at in range(0, len(requests), INSTALL_TOGETHER):
            self._socket.send(b"".join(requests[at : at + INSTALL_TOGETHER]))
            for answer in self._answers():
                refused.update((sequence, error) for error, sequence in netlink.errors_of(answer))
        return refused

    def _answers(self) -> Iterator[bytes]:
        """Yields all responses to the last requests, which the kernel has already queued."""
        while True:
            try:
                yield self._socket.recv(DATAGRAM_BYTES)
            except BlockingIOError:
                return
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise  # ENOBUFS only loses responses; the next table scan finds any missing entries


_STEP: Final = struct.Struct("=HBBI")
STEP_BYTES: Final = _STEP.size
_LOAD_WORD, _LOAD_BYTE, _LOAD_BYTE_AT_X, _LOAD, _LOAD_X, _TO_X = 0x20, 0x30, 0x50, 0x00, 0x01, 0x07
_IS, _RETURN = 0x15, 0x06
_FIND: Final = 0xFFFF_F000 + 12
"""BPF extension that returns the offset of the first attribute of type X, searching from offset A, or 0 if there is
none."""
_FIND_INSIDE: Final = 0xFFFF_F000 + 16
"""BPF extension that returns the offset of the first attribute of type X nested in the attribute at offset A, or 0."""
_PORT_AT: Final = 12
_ATTRIBUTES_AT: Final = 20
_PROTOINFO, _TCP, _STATE = 4, 1, 1
_HALF_OPEN: Final = (TcpState.SYN_SENT, TcpState.SYN_RECV, TcpState.SYN_SENT2)
_TAKE, _DROP = "take", "drop"


def event_filter(without: int, *, half_open: bool) -> bytes:
    """Builds the BPF program that drops events caused by the socket with the port ID `ignored_port` and, unless
    `half_open` is set, TCP handshake events."""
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
