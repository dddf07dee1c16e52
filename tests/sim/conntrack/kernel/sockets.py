"""Netlink sockets of the simulated kernel. `NetlinkSubsystem.open` implements the agent's `SocketFactory`."""

from __future__ import annotations

import errno
from collections import deque
from collections.abc import Callable
from itertools import count
from typing import Final

from tests.sim.conntrack.kernel import messages

from .bpf import passes
from .messages import Header
from .requests import carry_out, found
from .table import Change, Entry, Kernel, Settings

DUMP_ENTRIES: Final = 8
"""Number of entries in one chunk of a dump. A real chunk has several hundred. The table can change between chunks."""
EVENT_BYTES: Final = 1_024
"""Space that one event occupies in a socket's receive buffer."""
BUFFER_BYTES: Final = 212_992


class Socket:
    """A non-blocking netlink socket with a limited receive buffer and an optional BPF filter."""

    def __init__(self, netlink: Netlink, port: int, groups: int, leave_out: bytes, buffer_bytes: int) -> None:
        self._netlink, self.port, self.groups, self._leave_out = netlink, port, groups, leave_out
        self._room = max((buffer_bytes or BUFFER_BYTES) // EVENT_BYTES, 1)
        self._waiting: deque[bytes] = deque()
        self._dump: tuple[Header, list[int]] | None = None
        """The request of the dump in progress, and the IDs of the entries that have not been sent yet."""
        self._rests = False
        self._lost = False

    def fileno(self) -> int:
        return self.port

    def getsockname(self) -> tuple[int, int]:
        return self.port, self.groups

    @property
    def ready(self) -> bool:
        return bool(self._waiting or self._lost or self._dump is not None)

    def send(self, data: bytes, /) -> int:
        for header, body in messages.split(data):
            self._netlink.take(self, header, body)
        return len(data)

    def recv(self, _size: int, /) -> bytes:
        if self._lost:
            self._lost = False
            raise OSError(errno.ENOBUFS, "No buffer space available")
        if self._waiting:
            return self._waiting.popleft()
        self._rests = not self._rests and self._netlink.kernel.settings.slow
        if self._dump is not None and not self._rests:
            return self._piece()
        raise BlockingIOError

    def close(self) -> None:
        self._netlink.sockets.pop(self.port, None)

    def tell(self, datagram: bytes) -> None:
        """Queues an event or a response, unless the filter drops it or the buffer is full."""
        if self._leave_out and not passes(self._leave_out, datagram):
            return
        if len(self._waiting) >= self._room:
            self._lost = True
            return
        self._waiting.append(datagram)
        self._netlink.awake()

    def lose(self) -> None:
        """Discards the queued messages, as if the receive buffer had overflowed."""
        self._waiting.clear()
        self._lost = True
        self._netlink.awake()

    def begin_dump(self, asked: Header, entries: list[int]) -> None:
        self._dump = asked, entries
        self._netlink.awake()

    def break_off(self) -> None:
        """Ends the dump in progress with EINTR."""
        if self._dump is not None:
            self._waiting.append(messages.end(self._dump[0], self.port, errno.EINTR))
            self._dump = None

    def _piece(self) -> bytes:
        assert self._dump is not None
        asked, left = self._dump
        if not left:
            self._dump = None
            return messages.end(asked, self.port)
        most = 1 if self._netlink.kernel.settings.slow else DUMP_ENTRIES
        some, self._dump = left[:most], (asked, left[most:])
        return self._netlink.told(asked, some, self.port) or self._piece()


class Netlink:
    """A simulated kernel and its netlink sockets. `wake` is called when a socket becomes readable."""

    def __init__(self, now: Callable[[], float], outside: bytes, settings: Settings, awake: Callable[[], None]) -> None:
        self.kernel = Kernel(now, outside, settings, self._tell, self._is_listened_to)
        self.sockets: dict[int, Socket] = {}
        self._ports = count(1001)
        self._now, self.awake = now, awake
        self.ordered: Callable[[int, Header, bytes, int], None] = lambda *_: None
        """Callback for each request that modifies the table. It receives the port ID, the header, the body and the
        errno."""

    def open(self, groups: int = 0, *, leave_out: bytes = b"", buffer_bytes: int = 0) -> Socket:
        made = Socket(self, next(self._ports), groups, leave_out, buffer_bytes)
        self.sockets[made.port] = made
        return made

    def take(self, socket: Socket, header: Header, body: bytes) -> None:
        """Executes a request and queues its response."""
        if header.kind == messages.GET:
            self._answer(socket, header, body)
            return
        error = carry_out(self.kernel, header, body, socket.port)
        self.ordered(socket.port, header, body, error)
        if error or header.flags & messages.ACK:
            socket.tell(messages.outcome(error, header, socket.port))

    def told(self, asked: Header, numbers: list[int], port: int) -> bytes:
        """Encodes a dump chunk with those of the given entries that still exist."""
        there = [self.kernel.entries[number] for number in numbers if number in self.kernel.entries]
        return b"".join(messages.answer(each, asked, port, self._now(), several=True) for each in there)

    def _answer(self, socket: Socket, header: Header, body: bytes) -> None:
        if header.flags & messages.DUMP == messages.DUMP:
            self.kernel.collect()
            socket.begin_dump(header, list(self.kernel.entries))
            return
        parts = messages.tree(body[4:])
        ways = {kind: messages.way_of(parts[kind]) for kind in (messages.ORIGINAL, messages.REPLY) if kind in parts}
        entry = found(self.kernel, ways, parts)
        if entry is None:
            socket.tell(messages.outcome(errno.ENOENT if ways else errno.EINVAL, header, socket.port))
        else:
            socket.tell(messages.answer(entry, header, socket.port, self._now(), several=False))

    def _is_listened_to(self) -> bool:
        return any(each.groups for each in self.sockets.values())

    def _tell(self, change: Change, entry: Entry, port: int) -> None:
        group = 4 if change & Change.ENDED else 1 if change & Change.NEW else 2
        listening = [each for each in self.sockets.values() if each.groups & group]
        if listening:
            datagram = messages.event(change, entry, port, self._now(), old=self.kernel.settings.old)
            for each in listening:
                each.tell(datagram)
