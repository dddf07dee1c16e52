"""Limits and rules that change the result of a command. They must be the same on every node, also in the middle of an
upgrade.

Each set of rules has a number. A cluster applies all commands by one set, which is a part of its state. A log entry
(`EntryKind.RULES`) switches to a newer set. The leader proposes it once every member says that it knows the new rules
(`server/node/consensus/cluster_version.py`). To change what a command does, or to add a command, change the newest rules here and leave
the older ones as they were. Rules that were in no release yet may still change.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from rocinante import limits

_NUMBER: Final = struct.Struct(">I")


class Rules(NamedTuple):
    number: int
    value_bytes_max: int
    """The largest value of one key."""
    by_uptime: bool = False
    """Leases and client sessions end by the cluster's uptime (`leases.py`) instead of its time."""
    clears_as_seen: bool = False
    """A STICK_CLEAR may have the stamps of the entries that it means, and then clears only entries that have not
    changed since."""
    clears_stay: bool = False
    """A clear of stick entries gets a stamp in the future, and a STICK_PUT says which clears its writer knew of
    (`sticks/rows.py`)."""
    stamps_in_steps: bool = False
    """The deletions of a revision with more than LINK_BULK_KEYS changes are remembered and forgotten together, and get
    their stamps in steps (`replicated_keys/prefix.py`)."""
    leases_end_late: bool = False
    """If a lease expires, the deletion of its linked keys counts as old as their writes. So another datacenter's later
    write wins. This does not hold for a lease with more than LINK_BULK_KEYS keys."""
    causal_links: bool = False
    """Writes of flows are ordered by causality (`flow_order.py`), positions have epochs (`tables/link_history.py`), and a full
    table skips only the new flows of a link."""


FIRST: Final = Rules(1, value_bytes_max=512 * limits.KIB)
_SECOND: Final = FIRST._replace(number=2, value_bytes_max=limits.VALUE_BYTES_MAX)
_THIRD: Final = _SECOND._replace(number=3, by_uptime=True, clears_as_seen=True, clears_stay=True, stamps_in_steps=True)
_ALL: Final = (
    FIRST,
    _SECOND,
    _THIRD,
    _THIRD._replace(number=4, leases_end_late=True),
    _THIRD._replace(number=5, leases_end_late=True, causal_links=True),
)
NEWEST: Final = _ALL[-1]


def rules_of(number: int) -> Rules:
    """The rules with this number. Raises ValueError if this version does not know them: a node that went on by other
    rules would differ from its cluster."""
    if not 1 <= number <= len(_ALL):
        raise ValueError(
            f"the cluster applies by rules {number}, this software knows 1 to {len(_ALL)}: install a newer one"
        )
    return _ALL[number - 1]


def encode_rules(number: int) -> bytes:
    """The data of a RULES entry."""
    return _NUMBER.pack(number)


def decode_rules(data: bytes) -> int:
    """The number of the rules in a RULES entry. Raises ValueError."""
    if len(data) != _NUMBER.size:
        raise ValueError(f"the number of rules has {len(data)} bytes, {_NUMBER.size} are expected")
    number: int = _NUMBER.unpack(data)[0]
    return number
