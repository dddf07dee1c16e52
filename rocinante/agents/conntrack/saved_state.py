"""State that the conntrack agent saves for the next agent process on the same host (`agents/state_file.py`).

Connections can end while no agent is running, which leaves their flows in the cluster. A missing entry proves that a
connection has ended only if the kernel had all flows before, so the file records whether it did. The file also
identifies the conntrack table, because every boot and every network namespace has its own."""

import socket
import sys
from collections.abc import Iterable
from dataclasses import dataclass, fields
from itertools import islice
from pathlib import Path
from typing import Final

from rocinante.agents.conntrack.constants import SAVED_CUTS_MAX, SAVED_FLOWS_MAX, WATCH_LAG_S_MAX
from rocinante.agents.conntrack.flow import LocalFlow
from rocinante.agents.conntrack.remote_flows import RemoteFlows
from rocinante.agents.state_file import AgentStateStorage
from rocinante.flows.layout import STATE_OFFSET
from rocinante.flows.record import CLOSED_STATES
from rocinante.flows.value import times_ms

_BOOT_ID_PATH: Final = Path("/proc/sys/kernel/random/boot_id")
_SO_NETNS_COOKIE: Final = 71
"""Socket option that returns the ID of the network namespace (Linux 5.14 and later)."""
_SAME_TIME_S: Final = 0.1
"""Maximum difference between two readings of the time at which an address was added."""


@dataclass(frozen=True, slots=True)
class ConntrackSavedState:
    """State saved by the previous agent process. The field names are the JSON keys of the state file."""

    alive_ms: int
    """Cluster time at which the agent was last running."""
    alive_s: float
    """Time at which the agent was last running, in seconds since boot."""
    known_ms: int
    """Cluster time up to which the agent had received all writes."""
    has_all: bool
    """Whether the kernel had the flows of all gateways."""
    told_active: bool
    """Whether a `takeover` command, rather than a virtual address, made the gateway active, with no `release` since."""
    staying: frozenset[bytes] = frozenset()
    """Static addresses of this host, which do not move with the virtual addresses."""
    cuts: frozenset[bytes] | None = None
    """IDs of the cut records that the agent had when it stopped. None if it was killed or had too many."""
    home: str = ""
    """The gateway's datacenter, or "" if unknown."""
    held_since_s: float = 0.0
    """Time at which the host got the virtual addresses that it held, in seconds since boot, or 0."""
    recent: frozenset[bytes] = frozenset()
    """Keys of the open flows that the kernel had, and whose records are newer than `known_ms`."""

    def has_kept_addresses(self, held_since_s: float) -> bool:
        """Returns whether virtual addresses that the host has held since this time are those that the previous agent
        had. The time is an upper bound, so it can follow the stop of an agent that had only just taken over."""
        return held_since_s <= max(self.alive_s, self.held_since_s + _SAME_TIME_S)

    def had_entry(self, key: bytes, value: bytes) -> bool:
        """Returns whether a kernel that had all flows had the one of this record."""
        updated_ms = times_ms(value)[1]
        if key in self.recent:  # the agent may have written it once more before it was killed
            return updated_ms <= self.alive_ms + 1000 * WATCH_LAG_S_MAX
        return updated_ms <= self.known_ms

    def had_cut_record(self, key: bytes, value: bytes) -> bool:
        """Returns whether the previous agent had received this record of a cut (terminated) connection and had
        therefore deleted the entry. A record from another datacenter may arrive long after its update time."""
        return times_ms(value)[1] <= self.known_ms if self.cuts is None else make_record_id(key, value) in self.cuts


def make_record_id(key: bytes, value: bytes) -> bytes:
    """Returns an ID for a record, made of its flow key and update time."""
    return key + value[8:16]


def collect_cut_record_ids(remote_flows: RemoteFlows) -> frozenset[bytes] | None:
    """Returns the record IDs of all cut (terminated) flows, or None if there are more than `SAVED_CUTS_MAX`."""
    keys = remote_flows.get_cut_keys()
    ids = (make_record_id(key, remote_flows.get(key) or b"") for key in keys)
    return frozenset(ids) if len(keys) <= SAVED_CUTS_MAX else None


def collect_recent_keys(flows: Iterable[LocalFlow], known_ms: int) -> frozenset[bytes]:
    """Returns the keys of up to `SAVED_FLOWS_MAX` open flows that were updated after `known_ms`."""
    known = known_ms.to_bytes(8)
    recent = (flow.key for flow in flows if flow.value[8:16] > known and flow.value[STATE_OFFSET] not in CLOSED_STATES)
    return frozenset(islice(recent, SAVED_FLOWS_MAX))


class SavedStateStore:
    """Loads and saves the agent's `ConntrackSavedState`. `table_id` identifies the conntrack table (`get_table_id`)."""

    def __init__(self, storage: AgentStateStorage, table_id: str) -> None:
        self._storage, self._table_id = storage, table_id

    def load(self) -> ConntrackSavedState | None:
        """Returns the saved state, or None if no agent has saved one for this conntrack table."""
        data = self._storage.read()
        try:
            cuts = None if data.get("cuts") is None else frozenset(map(bytes.fromhex, data["cuts"]))
            state = ConntrackSavedState(
                alive_ms=int(data["alive_ms"]),
                alive_s=float(data["alive_s"]),
                known_ms=int(data["known_ms"]),
                has_all=bool(data["has_all"]),
                told_active=bool(data["told_active"]),
                staying=frozenset(map(bytes.fromhex, data.get("staying", ()))),
                cuts=cuts,
                home=str(data.get("home", "")),
                held_since_s=float(data.get("held_since_s", 0.0)),
                recent=frozenset(map(bytes.fromhex, data.get("recent", ()))),
            )
            return state if data["table"] == self._table_id else None
        except ValueError, KeyError, TypeError:
            return None

    def save(self, state: ConntrackSavedState) -> None:
        """Saves the state for the next agent process."""
        values = {field.name: getattr(state, field.name) for field in fields(state)}
        texts = {name: [item.hex() for item in value] for name, value in values.items() if isinstance(value, frozenset)}
        self._storage.write(values | texts | {"table": self._table_id})


def get_table_id() -> str:
    """Returns an ID for the conntrack table of this network namespace. The ID changes with every boot."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as sock:
        try:
            namespace = int.from_bytes(sock.getsockopt(socket.SOL_SOCKET, _SO_NETNS_COOKIE, 8), sys.byteorder)
        except OSError:
            namespace = Path("/proc/self/ns/net").stat().st_ino
    try:
        return f"{_BOOT_ID_PATH.read_text().strip()}/{namespace}"
    except OSError:
        return f"/{namespace}"
