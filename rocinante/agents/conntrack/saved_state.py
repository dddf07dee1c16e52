"""Notes that an agent stores for the next agent on this host (`agents/state_file.py`).

Connections may end while no agent runs, but the cluster still has their flows. If an entry is missing, its connection
has ended only if this kernel had all flows before. The file records whether it had. It also identifies the table,
because each boot and each network namespace has a new one.
"""

from __future__ import annotations

import socket
import sys
from collections.abc import Iterable
from dataclasses import dataclass, fields
from itertools import islice
from pathlib import Path
from typing import Final

from rocinante.agents.conntrack.bounds import RECENT_FLOWS_MAX
from rocinante.agents.conntrack.flow import Flow
from rocinante.agents.conntrack.remote_flows import Others
from rocinante.agents.state_file import Notes
from rocinante.flows.value import times_ms

_BOOT: Final = Path("/proc/sys/kernel/random/boot_id")
_SETS: Final = "recent", "staying"
_NETNS_COOKIE: Final = 71
"""SO_NETNS_COOKIE, a socket option from Linux 5.14 on: the number of the network namespace."""


@dataclass(frozen=True, slots=True)
class Past:
    """The notes of the last agent."""

    alive_ms: int
    """The last time at which the agent ran, by the cluster's clock."""
    alive_s: float
    """The last time at which the agent ran, in seconds since the host booted."""
    known_ms: int
    """The agent had received all writes up to this time."""
    has_all: bool
    """Whether the kernel had the flows of all gateways."""
    told_active: bool
    """Whether a command made the gateway active, not an address, and no command has made it passive since."""
    recent: frozenset[bytes] = frozenset()
    """The records after `known_ms` of flows that were in the kernel when the agent was stopped (`mark_of`)."""
    staying: frozenset[bytes] = frozenset()
    """Addresses of this host that do not move with the virtual ones."""
    cuts: frozenset[bytes] | None = None
    """The records of cut-off flows that the agent had when it was stopped. None: it was killed, or had too many."""
    home: str = ""
    """The gateway's datacenter; "": not known."""

    def knew(self, key: bytes, value: bytes, *, is_late: bool) -> bool:
        """Whether the last agent knew this record, so that no other gateway has written the flow since. `is_late`: the
        record may have arrived long after its time."""
        return (not is_late and times_ms(value)[1] <= self.known_ms) or mark_of(key, value) in self.recent

    def had_cut(self, key: bytes, value: bytes) -> bool:
        """Whether the last agent had this record, by which a flow was cut off, and had so deleted the entry. Another
        datacenter's record may have arrived long after its time."""
        return times_ms(value)[1] <= self.known_ms if self.cuts is None else mark_of(key, value) in self.cuts


def mark_of(key: bytes, value: bytes) -> bytes:
    """Identifies a record by its flow and its update time."""
    return key + value[8:16]


def cuts_of(others: Others) -> frozenset[bytes] | None:
    """The records of all flows that were cut off; None if there are more than RECENT_FLOWS_MAX."""
    keys = others.cut()
    return frozenset(mark_of(key, others.get(key) or b"") for key in keys) if len(keys) <= RECENT_FLOWS_MAX else None


def recent_of(flows: Iterable[Flow], since_ms: int) -> frozenset[bytes]:
    """The records of these flows from this time on, up to RECENT_FLOWS_MAX. The last change may not have been written,
    so the record before it counts, too."""
    records = ((flow.key, value) for flow in flows for value in {flow.value, flow.sent} if value)
    marks = (mark_of(key, value) for key, value in records if times_ms(value)[1] >= since_ms)
    return frozenset(islice(marks, RECENT_FLOWS_MAX))


class Memory:
    """`table`: the name of the kernel's table (`name_of_table`)."""

    def __init__(self, notes: Notes, table: str) -> None:
        self._notes, self._table = notes, table

    def recall(self) -> Past | None:
        """Returns the notes, or None if no agent has run with this table."""
        said = self._notes.read()
        try:
            recent, staying = (frozenset(map(bytes.fromhex, said.get(name, ()))) for name in _SETS)
            cuts = None if said.get("cuts") is None else frozenset(map(bytes.fromhex, said["cuts"]))
            times = int(said["alive_ms"]), float(said["alive_s"]), int(said["known_ms"])
            home = str(said.get("home", ""))
            past = Past(*times, bool(said["has_all"]), bool(said["told_active"]), recent, staying, cuts, home)
            return past if said["table"] == self._table else None
        except (ValueError, KeyError, TypeError):
            return None

    def keep(self, past: Past) -> None:
        """Saves the notes for the next agent."""
        sets = {name: [each.hex() for each in getattr(past, name)] for name in _SETS}
        cuts = None if past.cuts is None else [each.hex() for each in past.cuts]
        plain = {field.name: getattr(past, field.name) for field in fields(past)}
        self._notes.write(plain | sets | {"cuts": cuts, "table": self._table})


def name_of_table() -> str:
    """Returns a name for the kernel's table of this network namespace. It changes with every boot."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as any_socket:
        try:
            namespace = int.from_bytes(any_socket.getsockopt(socket.SOL_SOCKET, _NETNS_COOKIE, 8), sys.byteorder)
        except OSError:
            namespace = Path("/proc/self/ns/net").stat().st_ino
    try:
        return f"{_BOOT.read_text().strip()}/{namespace}"
    except OSError:
        return f"/{namespace}"
