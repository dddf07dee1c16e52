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
for each of its agents, so the same name at different agents implies different HAProxy instances. Agents up to version
0.4.0 do not write a route ID."""

from __future__ import annotations

import socket
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from hashlib import blake2b
from ipaddress import ip_address
from math import inf
from pathlib import Path
from secrets import token_hex
from typing import Final, Protocol

import psutil

from rocinante.agents.haproxy import bounds


class Connection(Protocol):
    """A peer connection that can send update acknowledgements to HAProxy."""

    def acknowledge(self, table: int, update: int, /) -> None: ...


class Start(Enum):
    """How a HAProxy process was started, as far as the agent can tell."""

    UNKNOWN = auto()
    """This agent has not served the HAProxy before, so it may have been running for a long time."""
    EMPTY = auto()
    """The HAProxy was restarted and has not inherited entries from another process. Either it requested a full resync,
    which HAProxy does only at startup, or it connected some time after the last process with its name disconnected."""
    AFTER_ANOTHER = auto()
    """The HAProxy was reloaded: another process with its name was connected just before and transfers the tables to
    it."""


@dataclass(slots=True)
class Seen:
    """Replication progress of one HAProxy in one table."""

    change: int = 0
    """Number of the last change that the HAProxy is known to have received, or 0 if there is none."""
    since_s: float | None = None
    """Time at which the HAProxy first had the complete table."""
    older: dict[bytes, bytes] = field(default_factory=dict)
    """Entries that were older in the HAProxy than in the cluster when this agent started serving it (see
    `resync_conflicts.find_stale_keys`)."""
    older_until: int = 0
    """Number of the table's last change when `stale_entries` was recorded. A HAProxy that has reached this change has
    received the newer entries."""
    corrected: set[bytes] = field(default_factory=set)
    """Keys for which the HAProxy's own entry was replaced with the cluster's. If another agent later writes the
    HAProxy's own entry, that entry is sent to the HAProxy again."""
    choices: int = 0
    """Number of clients for which the HAProxy chose a server on its own while it was unsynchronized."""
    servers: set[bytes] = field(default_factory=set)
    """Servers that the HAProxy chose on its own while it was unsynchronized."""

    def note(self, change: int, now_s: float) -> None:
        """Records that the HAProxy has received all changes up to and including `change`."""
        self.change = change
        if self.since_s is None:
            self.since_s = now_s


@dataclass(slots=True, eq=False)
class Peer:
    """Identity and replication state of one `peers` section of a HAProxy process. It outlives individual
    connections."""
    name: str
    process: str
    place: str = ""
    """Host on which the HAProxy runs. Two instances with the same name can also have the same process ID if they run in
    containers."""
    connection: Connection | None = None
    """Current connection, or None if the HAProxy is disconnected."""
    seen: defaultdict[object, Seen] = field(default_factory=lambda: defaultdict(Seen))
    """Maps a table replica to the HAProxy's replication progress in that table."""
    had_all_s: float | None = None
    """Time at which the HAProxy completed its full resync and therefore had all tables."""
    compared_s: float = -inf
    """Time at which a comparison showed that the HAProxy has the cluster's tables. It may have received them from
    another agent just before (see `resync_conflicts.find_protected_keys`)."""
    safe: dict[int, int] = field(default_factory=dict)
    """Maps HAProxy's table ID to the ID of the last acknowledged update."""
    is_taught: bool = False
    """Whether the HAProxy has received all of its shared tables since it started."""
    gets_stuck: bool = False
    """Whether the HAProxy needs the workaround in `table_limit_workaround.py`."""
    asked: int = 0
    """Number of full resyncs that the HAProxy has requested. It repeats the request if the previous resync took too
    long, and after a restart."""
    must_ask: bool = True
    """Whether the agent still has to request a full resync from the HAProxy."""
    is_learning: bool = False
    """Whether the HAProxy is still receiving entries from other peers, such as its old process after a reload. Those
    entries can be older than the cluster's and overwrite newer ones in the HAProxy."""
    start: Start = Start.UNKNOWN
    began_s: float = 0.0
    """Time at which the current connection was established."""
    left_s: float | None = None
    """Time at which the last connection ended, or None if the HAProxy is connected or has never connected."""
    may_have_restarted: bool = False
    """Whether the HAProxy may have restarted while this agent was not serving it. `resync_conflicts.TableComparison`
    determines whether it did."""
    route: str = ""
    """Route ID of the current connection (see `build_route_id`)."""
    awaited: tuple[object, bytes, float] | None = None
    """Table replica, key and time of a new entry that another agent wrote under this HAProxy's name. If this HAProxy
    was really the writer, it pushes the entry to this agent as well."""

    @property
    def writer(self) -> str:
        """Name that identifies this HAProxy's writes in the cluster."""
        return f"{self.name} {self.process} {self.place}"

    @property
    def knows_tables(self) -> bool:
        """Whether the HAProxy has the cluster's tables, provided that its update IDs continue from the acknowledged
        ones. A restarted HAProxy must receive the tables first."""
        return self.start is Start.UNKNOWN or self.is_taught


Served = Mapping[str, Mapping[int, int]]
"""Maps a HAProxy's writer name and table ID to the ID of the last acknowledged update."""


class Peers:
    """Tracks the HAProxy peers that this agent has served, so that a peer that reconnects receives only the changes it
    missed.

    `saved_acks` is the state saved by the previous agent process on this host."""

    def __init__(self, served: Served | None = None) -> None:
        self._known: dict[str, list[Peer]] = {}
        self._served = dict(served or {})
        self._names: dict[str, str] = {}
        """Maps a writer name used by another agent to the name of the same HAProxy at this agent, or to "" if this
        agent does not serve it."""

    def served(self) -> Served:
        """Returns the acknowledged update IDs of the peers that have the cluster's tables, to be saved for the next
        agent process on this host."""
        known = {
            writer: _lowest(each.safe for each in there) if all(each.knows_tables for each in there) else {}
            for writer, there in self._known.items()
        }
        found = self._served | known
        return dict([each for each in found.items() if each[1]][-bounds.PEERS_REMEMBERED_MAX :])

    def get(self, name: str, process: str, place: str = "", now_s: float = 0.0) -> Peer:
        """Returns the peer for a new connection: a matching disconnected peer if there is one, or else a new peer."""
        peer = Peer(name, process, place)
        there = self._known.pop(peer.writer, [])
        free = [each for each in there if each.connection is None]
        if len(free) == 1:
            peer = free[0]
        elif free:  # the connection may resume any of these peers, so use their lowest position
            safe = _lowest(each.safe for each in free)
            there = [each for each in there if each.connection is not None]
            start = Start.UNKNOWN if all(each.knows_tables for each in free) else Start.EMPTY
            for _ in free:
                peer = Peer(name, process, place, safe=dict(safe), start=start)
                for copy in free[0].seen:
                    least = min((each.seen[copy] for each in free), key=lambda seen: seen.change)
                    peer.seen[copy] = Seen(least.change, least.since_s)
                there.append(peer)
        else:
            peer.safe = dict(self._served.get(peer.writer, {}))
            # The same name at a different address is a different load balancer.
            before = [
                each for some in self._known.values() for each in some if (each.name, each.place) == (name, place)
            ]
            # A connection that arrives much later comes from a new process in a container, not from another `peers`
            # section.
            if any(now_s - each.began_s > bounds.HANDS_OVER_S for each in there):
                peer.start = Start.AFTER_ANOTHER
            elif before:
                has_just_left = any(each.left_s is None or now_s - each.left_s < bounds.HANDS_OVER_S for each in before)
                peer.start = Start.AFTER_ANOTHER if has_just_left else Start.EMPTY
            there.append(peer)
        self._known[peer.writer] = there
        self._names.clear()
        if len(self._known) > bounds.PEERS_REMEMBERED_MAX:
            del self._known[next(iter(self._known))]
        return peer

    @staticmethod
    def begin(peer: Peer, connection: Connection, now_s: float) -> None:
        """Records that a peer has connected, and whether it may have restarted since its last connection."""
        if peer.left_s is None:
            peer.may_have_restarted = peer.start is not Start.AFTER_ANOTHER
        elif now_s - peer.left_s > bounds.HANDS_OVER_S:
            peer.may_have_restarted = True
        peer.connection, peer.left_s, peer.began_s = connection, None, now_s

    def replace(self, peer: Peer) -> Peer:
        """Replaces the peer of a HAProxy that has just started without entries, and returns the new peer. Earlier
        writes under its name came from another process."""
        self._served.pop(peer.writer, None)
        made = Peer(peer.name, peer.process, peer.place, asked=peer.asked + 1, start=Start.EMPTY, route=peer.route)
        there = self._known.setdefault(peer.writer, [])
        there[:] = [each for each in there if each is not peer] + [made]
        return made

    def knows(self, writer: str) -> bool:
        """Returns whether this agent also serves the HAProxy with the given writer name."""
        return any(not _is_namesake(writer, each) for each in self._known.get(self._name_here(writer), ()))

    def find(self, writer: str) -> Peer | None:
        """Returns the peer with the given writer name, or None if that HAProxy is not connected to this agent or has
        several connections."""
        found = self._known.get(self._name_here(writer), ())
        return found[0] if len(found) == 1 and not _is_namesake(writer, found[0]) else None

    def _name_here(self, writer: str) -> str:
        name = self._names.get(writer)
        if name is None:
            there = without_agent(writer)
            head, _, place = there.rpartition(" ")
            same = (
                each
                for each in self._known
                if each.startswith(f"{head} ") and is_same_place(each[len(head) + 1 :], place)
            )
            name = there if there in self._known else next(same, "")
            if len(self._names) >= bounds.PEERS_REMEMBERED_MAX:
                self._names.clear()
            self._names[writer] = name
        return name


def _lowest(safe: Iterable[Mapping[int, int]]) -> dict[int, int]:
    """Returns the lowest acknowledged update ID of each table across several connections, each of which numbers its
    tables and updates separately."""
    found: dict[int, int] = {}
    for each in safe:
        found.update((table, min(update, found.get(table, update))) for table, update in each.items())
    return found


_ADDRESSES_MAX: Final = 6
"""Maximum number of address hashes in a host's location string. More would not fit in the 255 bytes of a writer
name."""
_MARK_BYTES: Final = 2
_HOST_BYTES: Final = 4
_AGENT_BYTES: Final = 4
_WRITER_BYTES_MAX: Final = 255
_FAMILIES: Final = (socket.AF_INET, socket.AF_INET6)


def this_host() -> str:
    """Returns the location string of the HAProxy instances on this host. It is the same for all agents in a network
    namespace."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        host = _digest(f"{boot} {Path('/proc/self/ns/net').readlink()}", _HOST_BYTES)
    except OSError:
        host = token_hex(_HOST_BYTES)
    try:
        interfaces = psutil.net_if_addrs()
    except OSError:  # a custom systemd unit may forbid netlink sockets
        interfaces = {}
    there = [each.address for some in interfaces.values() for each in some if each.family in _FAMILIES]
    seen = [address for address in there if "%" not in address and not ip_address(address).is_loopback]
    return place_of(host, seen)


def place_of(host: str, addresses: Sequence[str]) -> str:
    """Builds the location string of a host from its ID and its IP addresses."""
    return f"{host}+{''.join(map(_mark, addresses[:_ADDRESSES_MAX]))}"


def is_same_place(one: str, other: str) -> bool:
    """Returns whether two location strings can refer to the same host."""
    hosts = [place.partition("+") for place in (one, other) if "+" in place]
    if len(hosts) == 1:
        (address,) = [place for place in (one, other) if "+" not in place]
        marks = hosts[0][2]
        size = 2 * _MARK_BYTES
        return _mark(address) in {marks[at : at + size] for at in range(0, len(marks), size)}
    return one == other if not hosts else hosts[0][0] == hosts[1][0]


def route_of(called: str, host: str, listen: str) -> str:
    """Builds the route ID of a connection. `agent_name` is the agent's name in HAProxy's `peers` section. `host` and
    `listen` identify the agent across restarts."""
    return _mark(called) + _digest(f"{host.partition('+')[0]} {listen}", _AGENT_BYTES)


def route_in(writer: str) -> str:
    """Returns the route ID in a writer name, or "" if it has none."""
    return writer.rpartition("@")[2].partition(".")[2]


def _is_namesake(writer: str, peer: Peer) -> bool:
    """Returns whether the writer addressed a different agent by the name that `peer` uses for this agent, which implies
    a different HAProxy."""
    route = route_in(writer)
    return route != peer.route and route[: 2 * _MARK_BYTES] == peer.route[: 2 * _MARK_BYTES]


def name_of_writer(peer: str, agent: str, route: str = "") -> str:
    """Builds the writer name under which an agent writes a HAProxy's entries. Omits the route ID if the name would be
    too long."""
    name = f"{peer}@{agent}.{route}"
    return name if route and len(name.encode()) <= _WRITER_BYTES_MAX else f"{peer}@{agent}"


def without_agent(writer: str) -> str:
    """Returns the part of a writer name that identifies the HAProxy."""
    return writer.rpartition("@")[0] or writer


def _mark(address: str) -> str:
    return _digest(address, _MARK_BYTES)


def _digest(text: str, size: int) -> str:
    return blake2b(text.encode(), digest_size=size).hexdigest()
