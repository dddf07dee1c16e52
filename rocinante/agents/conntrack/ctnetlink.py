"""Access to the kernel's conntrack table over ctnetlink: events, table dumps, and changes to entries.

Each of the three uses its own socket, so that a long dump neither delays events nor gets mixed with installation
errors."""

import ctypes
import errno
import socket
import struct
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Final, Protocol

from rocinante.agents.backlog import EventBacklog
from rocinante.agents.conntrack import netlink, request_encoder
from rocinante.agents.conntrack.batch_socket import BatchSocket
from rocinante.agents.conntrack.constants import (
    DATAGRAM_BYTES,
    DUMP_DATAGRAMS_MAX,
    EVENT_BUFFER_SHARE_BYTES,
    EVENTS_BUFFER_BYTES,
    READ_EVENTS_MAX,
    REQUESTS_PER_SEND,
)
from rocinante.agents.conntrack.entry import (
    PORT_PROTOCOLS,
    UNKNOWN_TIMEOUTS,
    ConntrackEntry,
    ConntrackStatus,
)
from rocinante.agents.conntrack.entry_extensions import get_policy_timeout_s, strip_conntrack_helper
from rocinante.agents.conntrack.event_filter import BPF_INSTRUCTION_BYTES, build_event_filter
from rocinante.agents.conntrack.layout import CT_DELETE, CT_GET, CT_NEW, EXPECTATION_NEW
from rocinante.agents.conntrack.message_decoder import ClosedEntries, EntryDecoder
from rocinante.agents.conntrack.netlink import MalformedMessage
from rocinante.agents.conntrack.sysctl import NO_ZONES
from rocinante.agents.errors import AgentError

_NETLINK_NETFILTER: Final = 12
_SO_MEMINFO: Final = 55
_EVENT_GROUPS: Final = 0b1111
"""Netlink multicast groups for the conntrack events NEW, UPDATE and DESTROY, and for new expectations."""
_NETLINK_CAP_ACK: Final = 10
"""Socket option that omits the original request from error messages."""
_SO_RCVBUFFORCE: Final = 33
_SO_ATTACH_FILTER: Final = 26
_IDENTITY_FIELD_COUNT: Final = ConntrackEntry._fields.index("zone") + 1
"""Number of leading `ConntrackEntry` fields that identify an entry."""
_EXPIRING_TIMEOUT_S: Final = 30
"""A timeout up to this value makes an entry expire soon, so it is set only if the kernel also accepts the rest of the
update."""
_TOLERATED_ERRNOS: Final = errno.ENOENT, errno.EBUSY, errno.ENOSPC
"""Errors of an update that do not count as failures: the entry no longer exists, a local conntrack helper created it,
or it has no space for labels because no local rule uses them. The kernel applies labels last."""
_LOOKUP_BATCH_SIZE: Final = 16
"""Number of entries looked up per system call. Each response uses a few KiB of the socket buffer."""
_SEQUENCE: Final = struct.Struct(">8xI")
_DUMP_REQUEST: Final = netlink.encode_request(CT_GET, netlink.DUMP, bytes(4))


class NetlinkSocket(Protocol):
    """The interface of a non-blocking netlink socket that the agent uses."""

    def fileno(self) -> int: ...

    def send(self, data: bytes, /) -> int: ...

    def recv(self, size: int, /) -> bytes:
        """Receives one datagram. Raises `BlockingIOError` if none is queued, and `OSError` with ENOBUFS if messages
        were lost."""

    def receive_many(self, limit: int, /) -> list[bytes]:
        """Receives up to `limit` small datagrams, or raises the errors of `recv`."""

    def getsockopt(self, level: int, option: int, /) -> int: ...

    def getsockname(self) -> tuple[int, int]:
        """Returns the socket's netlink port ID and multicast groups."""

    def close(self) -> None: ...


class NetlinkSocketFactory(Protocol):
    """A function that opens a netfilter netlink socket: `open_netfilter_socket`, or its equivalent for a simulated
    kernel."""

    def __call__(self, groups: int = 0, *, bpf_filter: bytes = b"", buffer_bytes: int = 0) -> NetlinkSocket:
        """Opens a socket that is subscribed to the multicast `groups`. Raises `AgentError`.

        `bpf_filter` is a socket filter program. `buffer_bytes` is the size of the receive buffer, or 0 for the
        default."""


def open_netfilter_socket(groups: int = 0, *, bpf_filter: bytes = b"", buffer_bytes: int = 0) -> BatchSocket:
    """Opens a netfilter netlink socket to the running kernel. `NetlinkSocketFactory` describes the arguments."""
    try:
        sock = BatchSocket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, _NETLINK_NETFILTER)
    except OSError as error:
        raise AgentError(
            f"cannot open a netfilter netlink socket (the kernel may lack nfnetlink): {error.strerror}"
        ) from None
    try:
        sock.setblocking(False)
        sock.bind((0, groups))
        sock.setsockopt(netlink.SOL_NETLINK, _NETLINK_CAP_ACK, 1)
    except PermissionError:
        sock.close()
        raise AgentError(
            "no permission to read the conntrack table: run the agent as root or with CAP_NET_ADMIN"
        ) from None
    if buffer_bytes:
        try:
            sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, buffer_bytes)
        except PermissionError:  # in a user namespace, where net.core.rmem_max limits the buffer
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, buffer_bytes)
    if bpf_filter:
        program = ctypes.create_string_buffer(bpf_filter, len(bpf_filter))
        instruction_count = len(bpf_filter) // BPF_INSTRUCTION_BYTES
        sock.setsockopt(
            socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("HP", instruction_count, ctypes.addressof(program))
        )
    return sock


def read_queued(sock: NetlinkSocket | socket.socket) -> Iterator[bytes]:
    """Yields the queued datagrams, and an empty one in place of those that were lost. The kernel queues a response when
    the request is sent, and the next part of a dump when the previous one is read."""
    while True:
        try:
            yield sock.recv(DATAGRAM_BYTES)
        except BlockingIOError:
            return
        except OSError as error:
            if error.errno != errno.ENOBUFS:
                raise
            yield b""


def _read_small_datagrams(sock: NetlinkSocket, limit: int) -> list[bytes]:
    """Like `read_queued`, for up to `limit` events or responses to lookups."""
    datagrams: list[bytes] = []
    while len(datagrams) < limit:
        try:
            datagrams += sock.receive_many(limit - len(datagrams))
        except BlockingIOError:
            break
        except OSError as error:
            if error.errno != errno.ENOBUFS:
                raise
            datagrams.append(b"")
    return datagrams


class ConntrackEventReader:
    """Receives conntrack events from the kernel.

    `build_event_filter` describes `ignored_port` and `half_open`. `overrun` is set when events were lost, and the
    caller clears it when it rescans the table."""

    def __init__(
        self,
        ignored_port: int,
        *,
        half_open: bool = True,
        open_socket: NetlinkSocketFactory = open_netfilter_socket,
        default_timeouts_s: Sequence[int] = UNKNOWN_TIMEOUTS,
    ) -> None:
        program = build_event_filter(ignored_port, half_open=half_open)
        self._socket = open_socket(_EVENT_GROUPS, bpf_filter=program, buffer_bytes=EVENTS_BUFFER_BYTES)
        self._decoder = EntryDecoder(default_timeouts_s)
        self.overrun = False
        self.overruns = 0
        self.backlog = EventBacklog()

    def fileno(self) -> int:
        return self._socket.fileno()

    def read(
        self,
        on_update: Callable[[ConntrackEntry], None],
        on_destroy: Callable[[ConntrackEntry, int], None],
        on_expectation: Callable[[ConntrackEntry], None] = lambda _master: None,
    ) -> int:
        """Passes pending events to `on_update` and `on_destroy`, and returns how many were read (0 if none were
        pending).

        `on_destroy` also receives the port ID of the socket that deleted the entry, or 0 if the kernel removed it.
        `on_expectation` receives the original tuple of a connection whose helper has announced a related one."""
        events = _read_small_datagrams(self._socket, READ_EVENTS_MAX)
        for event in self._decoder.decode_events(events):
            if not isinstance(event, bytes):
                on_update(event)
                continue
            kind = netlink.peek_message_type(event)
            try:
                if kind == CT_DELETE:
                    on_destroy(self._decoder.decode(event), netlink.peek_port_id(event))
                elif kind == EXPECTATION_NEW:
                    on_expectation(self._decoder.decode_expectation_master(event))
                elif kind in (CT_NEW, 0):  # malformed, truncated or lost
                    self.overrun = True
                    self.overruns += not event
            except MalformedMessage:  # treat the event as lost, which triggers a table scan
                self.overrun = True
        return len(events)

    def count_unread(self) -> int:
        """Estimates the number of queued events from their memory, which is the first field of SO_MEMINFO."""
        return self._socket.getsockopt(socket.SOL_SOCKET, _SO_MEMINFO) // EVENT_BUFFER_SHARE_BYTES

    def close(self) -> None:
        self._socket.close()


class ConntrackTableDumper:
    """Dumps the conntrack table incrementally, a few datagrams at a time."""

    def __init__(
        self,
        open_socket: NetlinkSocketFactory = open_netfilter_socket,
        default_timeouts_s: Sequence[int] = UNKNOWN_TIMEOUTS,
    ) -> None:
        self._socket = open_socket()
        self._decoder = EntryDecoder(default_timeouts_s)
        self._skips_closed = False
        self._closed: ClosedEntries | None = None
        self.skipped_count = 0
        """The number of closed entries that the last dump has skipped."""
        self.running = False
        self.is_complete = True
        """Whether the last dump included every entry that existed throughout the dump."""

    def fileno(self) -> int:
        return self._socket.fileno()

    def start(self, *, skips_closed: bool = False, closed: ClosedEntries | None = None) -> None:
        """Starts a dump. `EntryDecoder.decode_dump` describes the arguments."""
        self._socket.send(_DUMP_REQUEST)
        self._skips_closed, self._closed = skips_closed, closed
        self.skipped_count = 0
        self.running = self.is_complete = True

    def read(self, limit: int = DUMP_DATAGRAMS_MAX) -> list[ConntrackEntry]:
        """Returns the entries in up to `limit` datagrams of the dump. Clears `running` when the dump ends."""
        entries: list[ConntrackEntry] = []
        for _ in range(limit):
            try:
                datagram = self._socket.recv(DATAGRAM_BYTES)
                self.skipped_count += self._decoder.decode_dump(
                    datagram, entries, self._handle_message, self._skips_closed, self._closed
                )
            except BlockingIOError:
                break
            except MalformedMessage:  # the dump continues
                self.is_complete = False
            except OSError:  # the dump has ended
                self.is_complete = self.running = False
            if not self.running:
                break
        return entries

    def _handle_message(self, header: netlink.NetlinkMessage) -> None:
        """Clears `is_complete` if the kernel aborted the dump, because entries that it omitted may still exist."""
        if header.kind in (netlink.DONE, netlink.ERROR):
            self.running = False
            self.is_complete = (
                self.is_complete and header.kind == netlink.DONE and not netlink.parse_done_code(header.data)
            )
        self.is_complete = self.is_complete and not header.flags & netlink.DUMP_INTERRUPTED

    def close(self) -> None:
        self._socket.close()


class CtnetlinkClient:
    """Creates, updates, deletes and looks up entries in the kernel's conntrack table.

    `failed` counts unexpected rejections by errno or by a pseudo error code from `sysctl.py`. `default_timeouts_s` are
    the kernel's default timeouts (entry.py). `longest_timeouts_s` are those with which lookups are decoded."""

    def __init__(
        self,
        open_socket: NetlinkSocketFactory = open_netfilter_socket,
        default_timeouts_s: Sequence[int] = UNKNOWN_TIMEOUTS,
        longest_timeouts_s: Sequence[int] = UNKNOWN_TIMEOUTS,
    ) -> None:
        self._socket = open_socket()
        self._default_timeouts_s = default_timeouts_s
        self._policy_entries: list[ConntrackEntry] = []
        self._decoder = EntryDecoder(longest_timeouts_s)
        self.port, _ = self._socket.getsockname()
        self.installed = 0
        self.failed: Counter[int] = Counter()

    def create(self, entries: Sequence[ConntrackEntry]) -> dict[int, int]:
        """Creates conntrack entries, and returns the errno of each rejected entry by index. EEXIST means that another
        entry uses one of its tuples."""
        return self._submit_entries(dict(enumerate(entries)), self._encode_create, errno.EEXIST)

    def replace(self, entries: Sequence[ConntrackEntry]) -> dict[int, int]:
        """Deletes all entries that conflict with either tuple of `entries`, then creates `entries` as `create` does.
        This breaks local connections that use those tuples."""
        self.delete(entries)
        self.send(
            [
                request_encoder.encode_delete(entry, by_reply=True)
                for entry in entries
                if entry.protocol in PORT_PROTOCOLS
            ]
        )
        return self._submit_entries(dict(enumerate(entries)), self._encode_create)

    def change(self, entries: Sequence[ConntrackEntry]) -> dict[int, int]:
        """Updates the state, timeout and connmark of existing conntrack entries, and returns the errno of each rejected
        entry by index.

        ENOENT means that the entry does not exist. EBUSY means that a local conntrack helper (FTP, SIP) created the
        entry, in which case its timeout is not shortened to the point where it would soon expire."""
        expiring = {index: entry for index, entry in enumerate(entries) if entry.timeout_s <= _EXPIRING_TIMEOUT_S}
        rejected = self._submit_entries(expiring, request_encoder.encode_set_status, *_TOLERATED_ERRNOS)
        remaining = {index: entry for index, entry in enumerate(entries) if index not in rejected}
        rejected |= self._submit_entries(remaining, self._encode_update, *_TOLERATED_ERRNOS)
        by_helper = {
            index: entries[index]._replace(status=entries[index].status | ConntrackStatus.EXPECTED)
            for index, error in rejected.items()
            if error == errno.EBUSY and index not in expiring
        }
        rejected = {index: error for index, error in rejected.items() if index not in by_helper}
        rejected |= self._submit_entries(by_helper, self._encode_update, *_TOLERATED_ERRNOS)
        return {index: error for index, error in rejected.items() if error != errno.ENOSPC}

    def take_policy_timeout_entries(self) -> list[ConntrackEntry]:
        """Returns the conntrack entries with a custom timeout (nftables `ct timeout` policy) that were created or
        updated since the last call (see timeout_refresh.py)."""
        entries, self._policy_entries = self._policy_entries, []
        return entries

    def look_up(self, entries: Sequence[ConntrackEntry]) -> dict[int, ConntrackEntry]:
        """Looks up entries in the kernel, and returns the current state of those that exist, by index."""
        results: dict[int, ConntrackEntry] = {}
        for start in range(0, len(entries), _LOOKUP_BATCH_SIZE):
            chunk = entries[start : start + _LOOKUP_BATCH_SIZE]
            results |= self._query_entries(
                [request_encoder.encode_lookup(entry, start + index) for index, entry in enumerate(chunk)]
            )
        return results

    def _query_entries(self, requests: Sequence[bytes]) -> dict[int, ConntrackEntry]:
        """Sends lookup requests, and returns the entries that were found, by sequence number."""
        self._socket.send(b"".join(requests))
        return {
            _SEQUENCE.unpack_from(response)[0]: self._decoder.decode(response)
            for response in _read_small_datagrams(self._socket, len(requests) + 1)
            if netlink.peek_message_type(response) == CT_NEW
        }

    def set_timeouts(self, entries: Sequence[tuple[ConntrackEntry, int]]) -> None:
        """Sets the timeout of existing entries, given as (entry, seconds) pairs, and changes nothing else."""
        self.send([request_encoder.encode_set_timeout(entry, timeout_s) for entry, timeout_s in entries])

    def set_liberal(self, entries: Sequence[ConntrackEntry]) -> None:
        """Disables TCP window checks for existing entries (liberal mode), and changes nothing else."""
        self.send([request_encoder.encode_set_liberal(entry) for entry in entries])

    def delete(self, entries: Sequence[ConntrackEntry]) -> None:
        self.send([request_encoder.encode_delete(entry) for entry in entries])

    def find_conflicts(self, entry: ConntrackEntry) -> list[ConntrackEntry]:
        """Returns the kernel's entries that use the original or the reply tuple of `entry`."""
        matches = self._query_entries(
            [request_encoder.encode_lookup(entry, 0), request_encoder.encode_lookup(entry, 1, by_reply=True)]
        )
        return list({match[:_IDENTITY_FIELD_COUNT]: match for match in matches.values()}.values())

    def close(self) -> None:
        self._socket.close()

    def _encode_create(self, entry: ConntrackEntry, sequence: int) -> bytes:
        return request_encoder.encode_create(entry, sequence, self._default_timeouts_s)

    def _encode_update(self, entry: ConntrackEntry, sequence: int) -> bytes:
        return request_encoder.encode_update(entry, sequence, self._default_timeouts_s)

    def _submit_entries(
        self, entries: Mapping[int, ConntrackEntry], encode: Callable[[ConntrackEntry, int], bytes], *expected: int
    ) -> dict[int, int]:
        """Sends one request per entry, and returns the errno of each rejected entry by index. The errnos in `expected`
        do not count as failures."""
        rejected = self.send([encode(entry, index) for index, entry in entries.items()])
        if errno.EOPNOTSUPP in rejected.values():
            rejected = self._retry_without_helpers(entries, rejected, encode)
        self.failed.update(
            self._classify_error(entries[index], error) for index, error in rejected.items() if error not in expected
        )
        if encode == self._encode_create:
            self.installed += len(entries) - len(rejected)
        if encode in (self._encode_create, self._encode_update):
            self._policy_entries += [
                entry for entry in entries.values() if entry.extras and get_policy_timeout_s(entry.extras)
            ]
        return rejected

    def _classify_error(self, entry: ConntrackEntry, error: int) -> int:
        """Returns `NO_ZONES` if the error is caused by missing conntrack zone support, otherwise the errno. The kernel
        returns the same errno for every feature that it was built without."""
        if error != errno.EOPNOTSUPP or not entry.zone:
            return error
        return NO_ZONES if self.send([request_encoder.encode_lookup(entry, 0)]).get(0) == error else error

    def _retry_without_helpers(
        self,
        entries: Mapping[int, ConntrackEntry],
        errors: dict[int, int],
        encode: Callable[[ConntrackEntry, int], bytes],
    ) -> dict[int, int]:
        """Retries rejected requests without their conntrack helper, which this kernel may lack. The connection itself
        works without the helper."""
        retries = {
            index: entry
            for index, error in errors.items()
            if error == errno.EOPNOTSUPP and (entry := strip_conntrack_helper(entries[index])) is not None
        }
        other_errors = {index: error for index, error in errors.items() if index not in retries}
        return other_errors | (self.send([encode(entry, index) for index, entry in retries.items()]) if retries else {})

    def send(self, requests: Sequence[bytes]) -> dict[int, int]:
        """Sends requests, and returns the errno of each rejected request by sequence number. The kernel executes them
        synchronously."""
        rejected: dict[int, int] = {}
        for start in range(0, len(requests), REQUESTS_PER_SEND):
            self._socket.send(b"".join(requests[start : start + REQUESTS_PER_SEND]))
            for response in read_queued(self._socket):
                rejected.update((sequence, error) for error, sequence in netlink.iter_errors(response))
        return rejected
