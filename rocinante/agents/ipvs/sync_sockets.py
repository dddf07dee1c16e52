"""The agent's sockets on the loopback interface, which receive from the master daemon and send to the backup daemon.

The sync protocol has no acknowledgments, and a full socket drops datagrams silently. Entries are therefore sent in
bursts. A burst has arrived once the daemon's socket is empty again and its drop counter is unchanged."""

import socket

from rocinante.agents.errors import AgentError
from rocinante.agents.ipvs.connection_table import ConnectionTable, KernelAction
from rocinante.agents.ipvs.constants import (
    BURST_DATAGRAMS_MAX,
    DATAGRAM_ENTRIES_MAX,
    RECEIVE_BUFFER_BYTES,
    SYNC_ADDRESS,
)
from rocinante.agents.ipvs.kernel_state import LOOPBACK_ADDRESS, IpvsKernel, UdpSocketState
from rocinante.agents.ipvs.sync_protocol import encode_datagram


def open_receiver(port: int) -> socket.socket:
    """Returns a nonblocking socket for the sync datagrams that are sent to `port` on this host. Raises `AgentError`."""
    sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RECEIVE_BUFFER_BYTES)
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
        sock.bind((SYNC_ADDRESS, port))
        membership = socket.inet_aton(SYNC_ADDRESS) + socket.inet_aton(LOOPBACK_ADDRESS)
        sock.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, membership)
    except OSError as error:
        sock.close()
        raise AgentError(
            f"cannot listen on {SYNC_ADDRESS}:{port} ({error.strerror}): check that no other agent runs, and that "
            "keepalived has no lvs_sync_daemon"
        ) from None
    return sock


def open_sender(port: int) -> socket.socket:
    """Returns a socket that sends sync datagrams to `port` on this host."""
    sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    sock.setsockopt(socket.IPPROTO_IP, socket.IP_MULTICAST_IF, socket.inet_aton(LOOPBACK_ADDRESS))
    sock.connect((SYNC_ADDRESS, port))
    return sock


class EntryInjector:
    """Sends the entries of a `ConnectionTable` to the backup daemon, as fast as the daemon reads them."""

    def __init__(self, kernel: IpvsKernel, table: ConnectionTable) -> None:
        self._kernel, self._table = kernel, table
        self._socket = open_sender(kernel.backup_port)
        self._burst: dict[bytes, KernelAction] = {}
        """The actions of the burst that has been sent but not confirmed."""
        self._burst_entries = 0
        self._burst_limit = BURST_DATAGRAMS_MAX * DATAGRAM_ENTRIES_MAX
        self._daemon: UdpSocketState | None = None
        """The daemon's socket before the burst, or None if nothing may be sent until the next `check_daemon`."""
        self.problem = ""
        """The reason why entries cannot be installed, or "" if they can."""
        self.installed_count = self.resent_count = 0

    @property
    def is_busy(self) -> bool:
        return bool(self._burst)

    def check_daemon(self) -> None:
        """Looks for the backup daemon, and resumes sending after a failure."""
        if not self._burst:
            self._daemon = self._kernel.read_socket(self._kernel.backup_port)
            if self._daemon is None:
                self.problem = "the backup sync daemon does not run on the loopback interface"

    def is_port_protected(self) -> bool:
        """Returns whether the firewall rules of `host_setup.py` are loaded, which reject a datagram without entries."""
        try:
            self._socket.send(encode_datagram([]))
        except PermissionError:
            return True
        except OSError:
            return False
        return False

    def poll(self, now_ms: int, *, is_scanning: bool) -> None:
        """Confirms the previous burst and sends the next one."""
        if (self._burst and not self._confirm_burst()) or self._daemon is None:
            return
        self._burst, entries = self._table.take_entries(self._burst_limit, now_ms, is_scanning=is_scanning)
        self._burst_entries = len(entries)
        try:
            for start in range(0, len(entries), DATAGRAM_ENTRIES_MAX):
                self._socket.send(encode_datagram(entries[start : start + DATAGRAM_ENTRIES_MAX]))
        except OSError as error:
            self.problem, self._daemon = f"cannot send to the backup sync daemon ({error.strerror})", None
            self._table.requeue(self._burst)
            self._burst = {}
        else:
            self.problem = ""

    def _confirm_burst(self) -> bool:
        """Returns False while the daemon is reading the burst. Queues the burst again if a part of it was lost."""
        daemon = self._kernel.read_socket(self._kernel.backup_port)
        if daemon is not None and daemon.queued_bytes:
            return False
        if daemon and self._daemon and (daemon.inode, daemon.drops) == (self._daemon.inode, self._daemon.drops):
            self.installed_count += self._burst_entries
        else:
            self.resent_count += self._burst_entries
            self._burst_limit = max(self._burst_limit // 2, DATAGRAM_ENTRIES_MAX)
            self._table.requeue(self._burst)
        self._burst, self._daemon = {}, daemon
        return True

    def close(self) -> None:
        self._socket.close()
