"""Netlink sockets of the simulated kernel. `NetlinkSubsystem.open` implements the agent's `NetlinkSocketFactory`."""

import errno
from collections import deque
from collections.abc import Callable
from itertools import count
from typing import Final

from tests.sim.conntrack.kernel import messages

from .bpf import filter_accepts
from .messages import NetlinkHeader
from .requests import execute_request, find_entry
from .table import ConntrackEvent, KernelEntry, KernelModel, KernelSettings

DUMP_CHUNK_ENTRIES: Final = 8
"""Number of entries in one chunk of a dump. A real chunk has several hundred. The table can change between chunks."""
EVENT_BYTES: Final = 1_024
"""Space that one event occupies in a socket's receive buffer."""
BUFFER_BYTES: Final = 212_992


class SimulatedSocket:
    """A non-blocking netlink socket with a limited receive buffer and an optional BPF filter."""

    def __init__(self, netlink: NetlinkSubsystem, port: int, groups: int, bpf_filter: bytes, buffer_bytes: int) -> None:
        self._netlink, self.port, self.groups, self._bpf_filter = netlink, port, groups, bpf_filter
        self._capacity = max((buffer_bytes or BUFFER_BYTES) // EVENT_BYTES, 1)
        self._receive_queue: deque[bytes] = deque()
        self._dump: tuple[NetlinkHeader, list[int]] | None = None
        """The request of the dump in progress, and the IDs of the entries that have not been sent yet."""
        self._dump_paused = False
        self._overflowed = False

    def fileno(self) -> int:
        return self.port

    def getsockname(self) -> tuple[int, int]:
        return self.port, self.groups

    @property
    def ready(self) -> bool:
        return bool(self._receive_queue or self._overflowed or self._dump is not None)

    def send(self, data: bytes, /) -> int:
        for header, body in messages.split_messages(data):
            self._netlink.handle_request(self, header, body)
        return len(data)

    def recv(self, _size: int, /) -> bytes:
        if self._overflowed:
            self._overflowed = False
            raise OSError(errno.ENOBUFS, "No buffer space available")
        if self._receive_queue:
            return self._receive_queue.popleft()
        self._dump_paused = not self._dump_paused and self._netlink.kernel.settings.slow_dumps
        if self._dump is not None and not self._dump_paused:
            return self._next_dump_chunk()
        raise BlockingIOError

    def receive_many(self, _limit: int, /) -> list[bytes]:
        return [self.recv(0)]

    def getsockopt(self, _level: int, _option: int, /) -> int:
        """Returns the memory of the queued messages."""
        return 1_280 * len(self._receive_queue)

    def close(self) -> None:
        self._netlink.sockets.pop(self.port, None)

    def enqueue(self, datagram: bytes) -> None:
        """Queues an event or a response, unless the filter drops it or the buffer is full."""
        if self._bpf_filter and not filter_accepts(self._bpf_filter, datagram):
            return
        if len(self._receive_queue) >= self._capacity:
            self._overflowed = True
            return
        self._receive_queue.append(datagram)
        self._netlink.wake()

    def overflow(self) -> None:
        """Discards the queued messages, as if the receive buffer had overflowed."""
        self._receive_queue.clear()
        self._overflowed = True
        self._netlink.wake()

    def start_dump(self, request: NetlinkHeader, entries: list[int]) -> None:
        self._dump = request, entries
        self._netlink.wake()

    def interrupt_dump(self) -> None:
        """Ends the dump in progress with EINTR."""
        if self._dump is not None:
            self._receive_queue.append(messages.encode_done(self._dump[0], self.port, errno.EINTR))
            self._dump = None

    def _next_dump_chunk(self) -> bytes:
        assert self._dump is not None
        request, remaining = self._dump
        if not remaining:
            self._dump = None
            return messages.encode_done(request, self.port)
        chunk_size = 1 if self._netlink.kernel.settings.slow_dumps else DUMP_CHUNK_ENTRIES
        chunk, self._dump = remaining[:chunk_size], (request, remaining[chunk_size:])
        return self._netlink.encode_dump_chunk(request, chunk, self.port) or self._next_dump_chunk()


class NetlinkSubsystem:
    """A simulated kernel and its netlink sockets. `wake` is called when a socket becomes readable."""

    def __init__(
        self,
        now: Callable[[], float],
        snat_address: bytes,
        settings: KernelSettings,
        wake: Callable[[], None],
        kernel_type: type[KernelModel] = KernelModel,
    ) -> None:
        self.kernel = kernel_type(now, snat_address, settings, self._broadcast_event, self._has_listeners)
        self.sockets: dict[int, SimulatedSocket] = {}
        self._ports = count(1001)
        self._now, self.wake = now, wake
        self.on_modify: Callable[[int, NetlinkHeader, bytes, int], None] = lambda *_: None
        """Callback for each request that modifies the table. It receives the port ID, the header, the body and the
        errno."""

    def open(self, groups: int = 0, *, bpf_filter: bytes = b"", buffer_bytes: int = 0) -> SimulatedSocket:
        socket = SimulatedSocket(self, next(self._ports), groups, bpf_filter, buffer_bytes)
        self.sockets[socket.port] = socket
        return socket

    def handle_request(self, socket: SimulatedSocket, header: NetlinkHeader, body: bytes) -> None:
        """Executes a request and queues its response."""
        if header.kind == messages.GET:
            self._handle_get(socket, header, body)
            return
        error = execute_request(self.kernel, header, body, socket.port)
        self.on_modify(socket.port, header, body, error)
        if error or header.flags & messages.ACK:
            socket.enqueue(messages.encode_ack(error, header, socket.port))

    def encode_dump_chunk(self, request: NetlinkHeader, entry_ids: list[int], port: int) -> bytes:
        """Encodes a dump chunk with those of the given entries that still exist."""
        existing = [self.kernel.entries[entry_id] for entry_id in entry_ids if entry_id in self.kernel.entries]
        return b"".join(messages.encode_entry(each, request, port, self._now(), multipart=True) for each in existing)

    def _handle_get(self, socket: SimulatedSocket, header: NetlinkHeader, body: bytes) -> None:
        if header.flags & messages.DUMP == messages.DUMP:
            self.kernel.collect_garbage()
            socket.start_dump(header, list(self.kernel.entries))
            return
        attributes = messages.parse_attributes(body[4:])
        tuples = {
            kind: messages.parse_tuple(attributes[kind])
            for kind in (messages.ORIGINAL, messages.REPLY)
            if kind in attributes
        }
        entry = find_entry(self.kernel, tuples, attributes)
        if entry is None:
            socket.enqueue(messages.encode_ack(errno.ENOENT if tuples else errno.EINVAL, header, socket.port))
        else:
            socket.enqueue(messages.encode_entry(entry, header, socket.port, self._now(), multipart=False))

    def _has_listeners(self) -> bool:
        return any(each.groups for each in self.sockets.values())

    def _broadcast_event(self, events: ConntrackEvent, entry: KernelEntry, port: int) -> None:
        group = 4 if events & ConntrackEvent.DESTROY else 1 if events & ConntrackEvent.NEW else 2
        listeners = [each for each in self.sockets.values() if each.groups & group]
        if listeners:
            datagram = messages.encode_event(
                events, entry, port, self._now(), old_kernel=self.kernel.settings.old_kernel
            )
            for each in listeners:
                each.enqueue(datagram)
