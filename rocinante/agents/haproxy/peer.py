"""The identity of a HAProxy: its name among the peers, and its process, because a new process has no entries.

HAProxy has one connection for each of its `peers` sections, and numbers the tables and updates of each separately. So
each connection has its own `Peer`. When a connection breaks, the next one continues with its `Peer`.

Two HAProxys in containers can have the same name and the same process number, so the *place* where they run is part of
the identity. An agent sees a HAProxy of its own host on the loopback interface, and any other one by its address:

    HOST+MARKS    this host, with a short mark of each of its addresses
    ADDRESS       another host

All agents that serve a HAProxy recognize its writes by their name, `NAME PROCESS PLACE@WRITER.ROUTE`. `WRITER` is
random, and distinguishes the writes of two agents.

Containers that share the host's network also have the same place. The *route* distinguishes them: it has a mark of the
name by which the HAProxy calls the agent, and a mark of that agent. One HAProxy calls each of its agents by a different
name, so equal names at different agents belong to different HAProxys. Agents up to version 0.4.0 write no route."""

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
    """A connection that sends acknowledgements to its HAProxy."""

    def acknowledge(self, table: int, update: int, /) -> None: ...


class Start(Enum):
    """How this HAProxy was started, as far as the agent knows."""

    UNKNOWN = auto()
    """It may have run for a long time, because this agent has not served it before."""
    EMPTY = auto()
    """It was restarted, and has received no entries from another process. Either it has requested a full resync, which
    HAProxy does only while it starts, or it connected some time after the last process of its name had disconnected."""
    AFTER_ANOTHER = auto()
    """It was reloaded: another process of its name was connected just before, and sends it the tables."""


@dataclass(slots=True)
class Seen:
    """What a HAProxy has seen of one table."""

    change: int = 0
    """The last change of the table that the HAProxy is known to have; 0: none."""
    since_s: float | None = None
    """The time at which the HAProxy first had all of the table."""
    older: dict[bytes, bytes] = field(default_factory=dict)
    """The entries that were older at the HAProxy than in the cluster when this agent began to serve it
    (`newcomers.outdated`)."""
    older_until: int = 0
    """The last change of the table at that moment. A HAProxy that has this change has received the newer entries."""
    corrected: set[bytes] = field(default_factory=set)
    """The keys for which the HAProxy has received the cluster's entry in place of its own. If another agent then writes
    its own entry, the HAProxy receives that again."""
    choices: int = 0
    """The number of clients for which the HAProxy has chosen a server by itself, as a newcomer."""
    servers: set[bytes] = field(default_factory=set)
    """The servers that it has chosen for them."""

    def note(self, change: int, now_s: float) -> None:
        """Notes that the HAProxy has everything up to this change."""
        self.change = change
        if self.since_s is None:
            self.since_s = now_s


@dataclass(slots=True, eq=False)
class Peer:
    name: str
    process: str
    place: str = ""
    """The address at which it runs. Two HAProxys of one name may have the same process number if each runs in a
    container."""
    connection: Connection | None = None
    """The present connection; None: it is disconnected."""
    seen: defaultdict[object, Seen] = field(default_factory=lambda: defaultdict(Seen))
    """Copy of a table → what the HAProxy has seen of it."""
    had_all_s: float | None = None
    """The time at which the HAProxy completed its full resync, so that it had all tables."""
    compared_s: float = -inf
    """The time at which a comparison has shown that the HAProxy has the tables. It may have received them from another
    agent just before (`newcomers.remembered`)."""
    safe: dict[int, int] = field(default_factory=dict)
    """HAProxy's number of a table → the last update that was acknowledged."""
    is_taught: bool = False
    """Whether it has received all of its shared tables since it was started."""
    gets_stuck: bool = False
    """Whether it needs the workaround for too many tables (`table_limit_workaround.py`)."""
    asked: int = 0
    """The number of full resyncs that it has requested. It repeats the request if the last one was too long, or after a
    restart."""
    must_ask: bool = True
    """Whether the agent still has to request its entries."""
    is_learning: bool = False
    """Whether other peers still send entries to it, such as the process before a reload. These can be older than the
    cluster's, and replace newer ones at the HAProxy."""
    start: Start = Start.UNKNOWN
    began_s: float = 0.0
    """The time at which its present connection began."""
    left_s: float | None = None
    """The time at which its last connection ended; None: it is connected, or never was."""
    may_have_restarted: bool = False
    """Whether it may have restarted while this agent did not serve it. A comparison of the tables decides it
    (`newcomers.Meeting`)."""
    route: str = ""
    """The route of its present connection (`route_of`)."""
    awaited: tuple[object, bytes, float] | None = None
    """Table copy, key and time of a new entry that another agent wrote under this HAProxy's name. If this HAProxy was
    the writer, it pushes the entry to this agent, too."""

    @property
    def writer(self) -> str:
        """The name under which the cluster stores its writes."""
        return f"{self.name} {self.process} {self.place}"

    @property
    def knows_tables(self) -> bool:
        """Whether the HAProxy has the cluster's tables, provided that its updates continue after the acknowledged ones.
        A restarted one must first receive them."""
        return self.start is Start.UNKNOWN or self.is_taught


Served = Mapping[str, Mapping[int, int]]
"""Name of a HAProxy's writes → number of a table → the last update that was acknowledged."""


class Peers:
    """The HAProxys that this agent has served. When one reconnects, it receives only the changes that it missed.
    `served`: the HAProxys of the last agent on this host."""

    def __init__(self, served: Served | None = None) -> None:
        self._known: dict[str, list[Peer]] = {}
        self._served = dict(served or {})
        self._names: dict[str, str] = {}
        """The name of a HAProxy at another agent → its name at this agent; "": this agent does not serve it."""

    def served(self) -> Served:
        """Returns the HAProxys that this agent has served and that have the tables, for the next agent on this host."""
        known = {
            writer: _lowest(each.safe for each in there) if all(each.knows_tables for each in there) else {}
            for writer, there in self._known.items()
        }
        found = self._served | known
        return dict([each for each in found.items() if each[1]][-bounds.PEERS_REMEMBERED_MAX :])

    def get(self, name: str, process: str, place: str = "", now_s: float = 0.0) -> Peer:
        """Returns the peer for a new connection: that of a broken connection, or a new one."""
        peer = Peer(name, process, place)
        there = self._known.pop(peer.writer, [])
        free = [each for each in there if each.connection is None]
        if len(free) == 1:
            peer = free[0]
        elif free:  # the connection may continue any of them, so it gets the lowest of their positions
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
            # the same name at another address is another load balancer
            before = [
                each for some in self._known.values() for each in some if (each.name, each.place) == (name, place)
            ]
            # A later connection is not for another `peers` section. It is that of a new process in a container.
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
        """Records that the HAProxy has connected."""
        if peer.left_s is None:
            peer.may_have_restarted = peer.start is not Start.AFTER_ANOTHER
        elif now_s - peer.left_s > bounds.HANDS_OVER_S:
            peer.may_have_restarted = True
        peer.connection, peer.left_s, peer.began_s = connection, None, now_s

    def replace(self, peer: Peer) -> Peer:
        """Replaces the peer of a HAProxy that has just started and has no entries. Earlier writes under its name were
        those of another process."""
        self._served.pop(peer.writer, None)
        made = Peer(peer.name, peer.process, peer.place, asked=peer.asked + 1, start=Start.EMPTY, route=peer.route)
        there = self._known.setdefault(peer.writer, [])
        there[:] = [each for each in there if each is not peer] + [made]
        return made

    def knows(self, writer: str) -> bool:
        """Whether the HAProxy of this writer is also connected to this agent."""
        return any(not _is_namesake(writer, each) for each in self._known.get(self._name_here(writer), ()))

    def find(self, writer: str) -> Peer | None:
        """Returns the peer for a writer's name. None: the HAProxy is not connected to this agent, or has several
        connections."""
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
    """Returns the updates that were acknowledged on each of these connections. Each connection numbers its tables and
    updates separately."""
    found: dict[int, int] = {}
    for each in safe:
        found.update((table, min(update, found.get(table, update))) for table, update in each.items())
    return found


_ADDRESSES_MAX: Final = 6
"""The number of addresses in the place of a host. More would not fit into a writer's name of 255 bytes."""
_MARK_BYTES: Final = 2
_HOST_BYTES: Final = 4
_AGENT_BYTES: Final = 4
_WRITER_BYTES_MAX: Final = 255
_FAMILIES: Final = (socket.AF_INET, socket.AF_INET6)


def this_host() -> str:
    """Returns the place of the HAProxys on this host. It is the same for all agents in one network namespace."""
    try:
        boot = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        host = _digest(f"{boot} {Path('/proc/self/ns/net').readlink()}", _HOST_BYTES)
    except OSError:
        host = token_hex(_HOST_BYTES)
    try:
        interfaces = psutil.net_if_addrs()
    except OSError:  # a unit of the operator's own may forbid netlink
        interfaces = {}
    there = [each.address for some in interfaces.values() for each in some if each.family in _FAMILIES]
    seen = [address for address in there if "%" not in address and not ip_address(address).is_loopback]
    return place_of(host, seen)


def place_of(host: str, addresses: Sequence[str]) -> str:
    """Returns the place of a host by its name and its addresses."""
    return f"{host}+{''.join(map(_mark, addresses[:_ADDRESSES_MAX]))}"


def is_same_place(one: str, other: str) -> bool:
    """Whether two places can be the same host."""
    hosts = [place.partition("+") for place in (one, other) if "+" in place]
    if len(hosts) == 1:
        (address,) = [place for place in (one, other) if "+" not in place]
        marks = hosts[0][2]
        size = 2 * _MARK_BYTES
        return _mark(address) in {marks[at : at + size] for at in range(0, len(marks), size)}
    return one == other if not hosts else hosts[0][0] == hosts[1][0]


def route_of(called: str, host: str, listen: str) -> str:
    """Returns the route of a connection. `called`: the agent's name in HAProxy's `peers` section. `host` and `listen`
    identify the agent, also after its restart."""
    return _mark(called) + _digest(f"{host.partition('+')[0]} {listen}", _AGENT_BYTES)


def route_in(writer: str) -> str:
    """Returns the route in a writer's name, or "" if it has none."""
    return writer.rpartition("@")[2].partition(".")[2]


def _is_namesake(writer: str, peer: Peer) -> bool:
    """Whether the writer called another agent by the name that `peer` uses for this one."""
    route = route_in(writer)
    return route != peer.route and route[: 2 * _MARK_BYTES] == peer.route[: 2 * _MARK_BYTES]


def name_of_writer(peer: str, agent: str, route: str = "") -> str:
    """Returns the name under which an agent writes the entries of a HAProxy. The route is omitted if it does not
    fit."""
    name = f"{peer}@{agent}.{route}"
    return name if route and len(name.encode()) <= _WRITER_BYTES_MAX else f"{peer}@{agent}"


def without_agent(writer: str) -> str:
    """Returns the part of a writer's name that identifies the HAProxy."""
    return writer.rpartition("@")[0] or writer


def _mark(address: str) -> str:
    return _digest(address, _MARK_BYTES)


def _digest(text: str, size: int) -> str:
    return blake2b(text.encode(), digest_size=size).hexdigest()
