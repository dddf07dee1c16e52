"""Keeps the TCP connections of a dead real server while its persistent clients move. Performs no I/O.

The kernel offers no direct way to do that:

- With the weight 0, templates stay valid. `expire_quiescent_template=1` changes that for all servers, also for drained
  ones, whose clients must stay.
- A sync message cannot change the server of a template, nor expire one that has connections, or a client that retries.
- Removing the server invalidates its templates, but also drops the connections that are bound to it.

Each TCP frontend therefore has a *holding service*: a fwmark service with the same real servers, and a mark that no
packet has. The backup daemon binds an entry with that mark to the server of the holding service. The agent installs
each connection of a dead server again with the mark, and only then has the server removed from the frontend. A held
connection stays in the holding service until it ends, and counts like any other.

An entry keeps its binding unless one with another server address or port displaces it. The held entry therefore follows
a placeholder with the port 0. That uses direct routing, so a packet that arrives between the two is delivered or
dropped, but not rejected."""

import zlib
from typing import Final

from rocinante.agents.ipvs.record_conversion import PROTOCOL_FWMARK, is_open, record_to_entry
from rocinante.agents.ipvs.services import VirtualService
from rocinante.agents.ipvs.sync_protocol import ENTRY_LAYOUTS, METHOD_DIRECT
from rocinante.flows import TcpState
from rocinante.flows.layout import STATE_OFFSET

ENTRIES_PER_CONNECTION_MAX: Final = 3
_MARK_BASE: Final = 1 << 30
_WORKING_STATES: Final = frozenset({TcpState.ESTABLISHED, TcpState.FIN_WAIT, TcpState.CLOSE_WAIT})
"""A connection that one end has closed can still complete a download."""
_FLAGS: Final = 3
_SERVER_PORT: Final = 7
_MARK: Final = 8
"""Positions in a `SyncEntry`."""


def compute_holding_mark(service: VirtualService) -> int:
    """Returns the mark of a frontend's holding service. Records and keepalived's configuration depend on the result."""
    _, address, port = service
    return _MARK_BASE + zlib.crc32(address + port.to_bytes(2)) % _MARK_BASE


def to_holding_service(service: VirtualService) -> VirtualService:
    return PROTOCOL_FWMARK, compute_holding_mark(service).to_bytes(4), 0


def can_hold(value: bytes) -> bool:
    """Returns whether a record is a connection that may still carry data."""
    return value[STATE_OFFSET] in _WORKING_STATES


def record_to_held_entries(key: bytes, value: bytes, service: VirtualService, now_ms: int) -> list[bytes]:
    """Encodes the entries that bind a connection to the holding service of its frontend."""
    if not (active := record_to_entry(key, value, now_ms, displace=True)):
        return []
    mark = compute_holding_mark(service)
    entries = [_replace(active, {_FLAGS: METHOD_DIRECT, _SERVER_PORT: 0, _MARK: 0}), _replace(active, {_MARK: mark})]
    if not is_open(value):  # only an active entry displaces another
        entries.append(record_to_entry(key, value, now_ms, displace=False))
    return entries


def _replace(entry: bytes, changes: dict[int, int]) -> bytes:
    layout = ENTRY_LAYOUTS[entry[0]]
    return layout.pack(*(changes.get(index, field) for index, field in enumerate(layout.unpack(entry))))
