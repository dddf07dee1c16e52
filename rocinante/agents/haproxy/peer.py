"""Identity and replication state of a HAProxy peer. The identity includes the process ID as well as the peer name,
because a new process starts without entries.

HAProxy opens one connection per `peers` section and numbers the tables and updates of each separately, so each
connection has its own `HaproxyPeer`. After a disconnect, the next connection resumes with the same `HaproxyPeer`.

Two HAProxy instances in containers can have the same name and process ID, so their *location* is also part of the
identity. A HAProxy on the agent's host connects through the loopback interface; any other is identified by its address:

    HOST+HASHES   this host, with a short hash of each of its addresses
    ADDRESS       another host

All agents that serve a HAProxy recognize its writes by the writer name, `NAME PROCESS LOCATION@WRITER.ROUTE`. `WRITER`
is random and distinguishes the writes of different agents.

Containers that use the host's network also share a location. The *route ID* distinguishes them: it consists of a hash
of the name that the HAProxy uses for the agent and a hash that identifies that agent. A HAProxy uses a different name
for each of its agents, so the same name at different agents implies different HAProxy instances."""

import socket
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from hashlib import blake2b
from ipaddress import ip_address
from itertools import count
from math import inf
from pathlib import Path
from secrets import token_hex
from typing import Final, Protocol

import psutil

from rocinante.agents.haproxy import constants


class UpdateAckSender(Protocol):
    """A peer connection that can send update acknowledgements to HAProxy."""

    def acknowledge(self, table_id: int, update_id: int, /) -> None: ...


class HaproxyStartupKind(Enum):
    """How a HAProxy process was started, as far as the agent can tell."""

    UNKNOWN = auto()
    """This agent has not served the HAProxy before, so it may have been running for a long time."""
    RESTARTED = auto()
    """The HAProxy was restarted and has not inherited entries from another process. Either it requested a full resync,
    which HAProxy does only at startup, or it connected some time after the last process with its name disconnected."""
    RELOADED = auto()
    """The HAProxy was reloaded: another process with its name was connected just before and transfers the tables to
    it."""


@dataclass(slots=True)
class TableSyncProgress:
    """Replication progress of one HAProxy in one table."""

    change: int = 0
    """Number of the last change that the HAProxy is known to have received, or 0 if there is none."""
    synced_at_s: float | None = None
    """Time at which the HAProxy first had the complete table."""
    stale_entries: dict[bytes, bytes] = field(default_factory=dict)
    """Entries that were older in the HAProxy than in the cluster when this agent started serving it (see
    `resync_conflicts.find_stale_keys`)."""
    stale_until_change: int = 0
    """Number of the table's last change when `stale_entries` was recorded. A HAProxy that has reached this change has
    received the newer entries."""
    corrected_keys: set[bytes] = field(default_factory=set)
    """Keys for which the HAProxy's own entry was replaced with the cluster's. If another agent later writes the
    HAProxy's own entry, that entry is sent to the HAProxy again."""
    server_choice_count: int = 0
    """Number of clients for which the HAProxy chose a server on its own while it was unsynchronized."""
    chosen_servers: set[bytes] = field(default_factory=set)
    """Servers that the HAProxy chose on its own while it was unsynchronized."""

    def advance(self, change: int, now_s: float) -> None:
        """Records that the HAProxy has received all changes up to and including `change`."""
        self.change = change
        if self.synced_at_s is None:
            self.synced_at_s = now_s


@dataclass(slots=True, eq=False)
class HaproxyPeer:
    """Identity and replication state of one `peers` section of a HAProxy process. It outlives individual
    connections."""

    name: str
    process_id: str
    location: str = ""
    """Host on which the HAProxy runs. Two instances with the same name can also have the same process ID if they run in
    containers."""
    connection: UpdateAckSender | None = None
    """Current connection, or None if the HAProxy is disconnected."""
    progress: defaultdict[object, TableSyncProgress] = field(default_factory=lambda: defaultdict(TableSyncProgress))
    """Maps a table replica to the HAProxy's replication progress in that table."""
    resync_completed_s: float | None = None
    """Time at which the HAProxy completed its full resync and therefore had all tables."""
    verified_at_s: float = -inf
    """Time at which a comparison showed that the HAProxy has the cluster's tables. It may have received them from
    another agent just before (see `resync_conflicts.find_protected_keys`)."""
    acked_updates: dict[int, int] = field(default_factory=dict)
    """Maps HAProxy's table ID to the ID of the last acknowledged update."""
    has_all_tables: bool = False
    """Whether the HAProxy has received all of its shared tables since it started."""
    has_table_limit_bug: bool = False
    """Whether the HAProxy needs the workaround in `table_limit_workaround.py`."""
    resync_request_count: int = 0
    """Number of full resyncs that the HAProxy has requested. It repeats the request if the previous resync took too
    long, and after a restart."""
    is_resync_needed: bool = True
    """Whether the agent still has to request a full resync from the HAProxy."""
    is_receiving_from_peers: bool = False
    """Whether the HAProxy is still receiving entries from other peers, such as its old process after a reload. Those
    entries can be older than the cluster's and overwrite newer ones in the HAProxy."""
    startup_kind: HaproxyStartupKind = HaproxyStartupKind.UNKNOWN
    connected_at_s: float = 0.0
    """Time at which the current connection was established."""
    disconnected_at_s: float | None = None
    """Time at which the last connection ended, or None if the HAProxy is connected or has never connected."""
    backlog_until_s: float = -inf
    """Time until which its pushes may be of entries that it used before the current connection."""
    tables_requested_s: float = -inf
    """Time at which the agent last wanted a full resync only to learn which tables it has."""
    may_have_restarted: bool = False
    """Whether the HAProxy may have restarted while this agent was not serving it.
    `resync_conflicts.PeerTableComparison` determines whether it did."""
    route_id: str = ""
    """Route ID of the current connection (see `build_route_id`)."""
    expected_push: tuple[object, bytes, float] | None = None
    """Table replica, key and time of a new entry that another agent wrote under this HAProxy's name. If this HAProxy
    was really the writer, it pushes the entry to this agent as well."""
    author_id: int = field(default_factory=count(1).__next__, init=False)
    """Unique number that marks this peer's entries in the table replicas."""

    @property
    def writer_name(self) -> str:
        """Name that identifies this HAProxy's writes in the cluster."""
        return f"{self.name} {self.process_id} {self.location}"

    @property
    def is_synchronized(self) -> bool:
        """Whether the HAProxy has the cluster's tables, provided that its update IDs continue from the acknowledged
        ones. A restarted HAProxy must receive the tables first."""
        return self.startup_kind is HaproxyStartupKind.UNKNOWN or self.has_all_tables

    def was_taught_after(self, time_s: float) -> bool:
        """Returns whether the HAProxy has started, and first had one of its tables after this time."""
        times = (progress.synced_at_s for progress in self.progress.values() if progress.synced_at_s is not None)
        return self.startup_kind is not HaproxyStartupKind.UNKNOWN and max(times, default=-inf) > time_s


SavedAcks = Mapping[str, Mapping[int, int]]
"""Maps a HAProxy's writer name and table ID to the ID of the last acknowledged update."""


class HaproxyPeerRegistry:
    """Tracks the HAProxy peers that this agent has served, so that a peer that reconnects receives only the changes it
    missed.

    `saved_acks` is the state saved by the previous agent process on this host."""

    def __init__(self, saved_acks: SavedAcks | None = None) -> None:
        self._peers_by_writer: dict[str, list[HaproxyPeer]] = {}
        self._saved_acks = dict(saved_acks or {})
        self._local_names: dict[str, str] = {}
        """Maps a writer name used by another agent to the name of the same HAProxy at this agent, or to "" if this
        agent does not serve it."""

    def export_acks(self, synced_before_s: float = inf) -> SavedAcks:
        """Returns the acknowledged update IDs of the peers that have the cluster's tables, to be saved for the next
        agent process on this host. Omits a HAProxy that has started and received them only after `synced_before_s`,
        because its late responses can still overwrite entries."""
        current_acks = {
            writer: _merge_lowest_acks(item.acked_updates for item in peers)
            if all(item.is_synchronized and not item.was_taught_after(synced_before_s) for item in peers)
            else {}
            for writer, peers in self._peers_by_writer.items()
        }
        merged = self._saved_acks | current_acks
        return dict([item for item in merged.items() if item[1]][-constants.PEERS_REMEMBERED_MAX :])

    def get_or_create(self, name: str, process_id: str, location: str = "", now_s: float = 0.0) -> HaproxyPeer:
        """Returns the peer for a new connection: a matching disconnected peer if there is one, or else a new peer."""
        peer = HaproxyPeer(name, process_id, location)
        peers = self._peers_by_writer.pop(peer.writer_name, [])
        disconnected = [candidate for candidate in peers if candidate.connection is None]
        if len(disconnected) == 1:
            peer = disconnected[0]
        elif disconnected:  # the connection may resume any of these peers, so use their lowest position
            acked_updates = _merge_lowest_acks(candidate.acked_updates for candidate in disconnected)
            peers = [candidate for candidate in peers if candidate.connection is not None]
            startup_kind = (
                HaproxyStartupKind.UNKNOWN
                if all(candidate.is_synchronized for candidate in disconnected)
                else HaproxyStartupKind.RESTARTED
            )
            for _ in disconnected:
                peer = HaproxyPeer(
                    name, process_id, location, acked_updates=dict(acked_updates), startup_kind=startup_kind
                )
                for replica in disconnected[0].progress:
                    slowest = min(
                        (candidate.progress[replica] for candidate in disconnected),
                        key=lambda progress: progress.change,
                    )
                    peer.progress[replica] = TableSyncProgress(slowest.change, slowest.synced_at_s)
                peers.append(peer)
        else:
            peer.acked_updates = dict(self._saved_acks.get(peer.writer_name, {}))
            # The same name at a different address is a different load balancer.
            predecessors = [
                candidate
                for group in self._peers_by_writer.values()
                for candidate in group
                if (candidate.name, candidate.location) == (name, location)
            ]
            # A connection that arrives much later comes from a new process in a container, not from another `peers`
            # section.
            if any(now_s - candidate.connected_at_s > constants.RELOAD_WINDOW_S for candidate in peers):
                peer.startup_kind = HaproxyStartupKind.RELOADED
            elif predecessors:
                was_just_connected = any(
                    candidate.disconnected_at_s is None
                    or now_s - candidate.disconnected_at_s < constants.RELOAD_WINDOW_S
                    for candidate in predecessors
                )
                peer.startup_kind = HaproxyStartupKind.RELOADED if was_just_connected else HaproxyStartupKind.RESTARTED
            peers.append(peer)
        self._peers_by_writer[peer.writer_name] = peers
        self._local_names.clear()
        if len(self._peers_by_writer) > constants.PEERS_REMEMBERED_MAX:
            del self._peers_by_writer[next(iter(self._peers_by_writer))]
        return peer

    @staticmethod
    def mark_connected(peer: HaproxyPeer, connection: UpdateAckSender, now_s: float) -> None:
        """Records that a peer has connected, and whether it may have restarted since its last connection."""
        if peer.disconnected_at_s is None:
            peer.may_have_restarted = peer.startup_kind is not HaproxyStartupKind.RELOADED
        elif now_s - peer.disconnected_at_s > constants.RELOAD_WINDOW_S:
            peer.may_have_restarted = True
        peer.connection = connection
        peer.disconnected_at_s = None
        peer.connected_at_s = now_s

    def reset_peer(self, peer: HaproxyPeer) -> HaproxyPeer:
        """Replaces the peer of a HAProxy that has just started without entries, and returns the new peer. Earlier
        writes under its name came from another process."""
        self._saved_acks.pop(peer.writer_name, None)
        new_peer = HaproxyPeer(
            peer.name,
            peer.process_id,
            peer.location,
            resync_request_count=peer.resync_request_count + 1,
            startup_kind=HaproxyStartupKind.RESTARTED,
            route_id=peer.route_id,
        )
        peers = self._peers_by_writer.setdefault(peer.writer_name, [])
        peers[:] = [existing for existing in peers if existing is not peer] + [new_peer]
        return new_peer

    def serves_writer(self, writer: str) -> bool:
        """Returns whether this agent also serves the HAProxy with the given writer name."""
        return any(
            not _is_different_haproxy(writer, peer)
            for peer in self._peers_by_writer.get(self._find_served_peer_name(writer), ())
        )

    def find_by_writer(self, writer: str) -> HaproxyPeer | None:
        """Returns the peer with the given writer name, or None if that HAProxy is not connected to this agent or has
        several connections."""
        peers = self._peers_by_writer.get(self._find_served_peer_name(writer), ())
        return peers[0] if len(peers) == 1 and not _is_different_haproxy(writer, peers[0]) else None

    def _find_served_peer_name(self, writer: str) -> str:
        name = self._local_names.get(writer)
        if name is None:
            identity = strip_agent_suffix(writer)
            name_and_pid, _, location = identity.rpartition(" ")
            matches = (
                known_name
                for known_name in self._peers_by_writer
                if known_name.startswith(f"{name_and_pid} ")
                and is_same_location(known_name[len(name_and_pid) + 1 :], location)
            )
            name = identity if identity in self._peers_by_writer else next(matches, "")
            if len(self._local_names) >= constants.PEERS_REMEMBERED_MAX:
                self._local_names.clear()
            self._local_names[writer] = name
        return name


def _merge_lowest_acks(acked_updates: Iterable[Mapping[int, int]]) -> dict[int, int]:
    """Returns the lowest acknowledged update ID of each table across several connections, each of which numbers its
    tables and updates separately."""
    lowest: dict[int, int] = {}
    for acks in acked_updates:
        lowest.update((table, min(update, lowest.get(table, update))) for table, update in acks.items())
    return lowest


_ADDRESSES_MAX: Final = 6
"""Maximum number of address hashes in a host's location string. More would not fit in the 255 bytes of a writer
name."""
_SHORT_HASH_BYTES: Final = 2
_HOST_HASH_BYTES: Final = 4
_AGENT_HASH_BYTES: Final = 4
_WRITER_BYTES_MAX: Final = 255
_IP_FAMILIES: Final = (socket.AF_INET, socket.AF_INET6)


def get_local_location() -> str:
    """Returns a string that identifies this host in the names of its HAProxy instances. It is the same for all agents
    in a network namespace."""
    try:
        boot_id = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        host = _hash_hex(f"{boot_id} {Path('/proc/self/ns/net').readlink()}", _HOST_HASH_BYTES)
    except OSError:
        host = token_hex(_HOST_HASH_BYTES)
    try:
        interfaces = psutil.net_if_addrs()
    except OSError:  # a custom systemd unit may forbid netlink sockets
        interfaces = {}
    addresses = [
        nic_address.address
        for nic_addresses in interfaces.values()
        for nic_address in nic_addresses
        if nic_address.family in _IP_FAMILIES
    ]
    external_addresses = [
        address for address in addresses if "%" not in address and not ip_address(address).is_loopback
    ]
    return build_location(host, external_addresses)


def build_location(host: str, addresses: Sequence[str]) -> str:
    """Builds the location string, which identifies a host, from its ID and its IP addresses."""
    return f"{host}+{''.join(map(_hash_short, addresses[:_ADDRESSES_MAX]))}"


def is_same_location(first: str, second: str) -> bool:
    """Returns whether two location strings (host ID and address hashes, or an address) can refer to the same host."""
    hosts = [location.partition("+") for location in (first, second) if "+" in location]
    if len(hosts) == 1:
        (address,) = [location for location in (first, second) if "+" not in location]
        address_hashes = hosts[0][2]
        size = 2 * _SHORT_HASH_BYTES
        return _hash_short(address) in {
            address_hashes[offset : offset + size] for offset in range(0, len(address_hashes), size)
        }
    return first == second if not hosts else hosts[0][0] == hosts[1][0]


def build_route_id(agent_name: str, host: str, listen: str) -> str:
    """Builds the route ID, a hash that identifies the agent to which a HAProxy connected. `agent_name` is the agent's
    name in HAProxy's `peers` section. `host` and `listen` identify the agent across restarts."""
    return _hash_short(agent_name) + _hash_hex(f"{host.partition('+')[0]} {listen}", _AGENT_HASH_BYTES)


def parse_route_id(writer: str) -> str:
    """Returns the route ID (a hash that identifies the agent) in a writer name, or "" if it has none."""
    return writer.rpartition("@")[2].partition(".")[2]


def _is_different_haproxy(writer: str, peer: HaproxyPeer) -> bool:
    """Returns whether the writer addressed a different agent by the name that `peer` uses for this agent, which implies
    a different HAProxy."""
    route_id = parse_route_id(writer)
    return route_id != peer.route_id and route_id[: 2 * _SHORT_HASH_BYTES] == peer.route_id[: 2 * _SHORT_HASH_BYTES]


def build_writer_name(peer: str, agent: str, route_id: str = "") -> str:
    """Builds the writer name under which an agent writes a HAProxy's entries. Omits the route ID if the name would be
    too long."""
    name = f"{peer}@{agent}.{route_id}"
    return name if route_id and len(name.encode()) <= _WRITER_BYTES_MAX else f"{peer}@{agent}"


def strip_agent_suffix(writer: str) -> str:
    """Returns the part of a writer name that identifies the HAProxy."""
    return writer.rpartition("@")[0] or writer


def _hash_short(address: str) -> str:
    return _hash_hex(address, _SHORT_HASH_BYTES)


def _hash_hex(text: str, size: int) -> str:
    return blake2b(text.encode(), digest_size=size).hexdigest()
