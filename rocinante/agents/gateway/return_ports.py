"""Follows how many ports of the return addresses are in use, and decides when to count them again. Performs no I/O, and
takes the time as an argument.

A closed connection keeps its port, so a count needs a dump with all closed entries, which is costly. But each port has
an entry, so the size of the table bounds their number, and its growth estimates theirs."""

from collections.abc import Mapping, Set
from math import inf
from typing import Final

from rocinante.agents.conntrack.table_usage import WARNING_SHARE, is_near_limit
from rocinante.agents.gateway.constants import RETURN_PORTS_USED_MAX
from rocinante.agents.gateway.entry_tally import PortUse
from rocinante.flows import Backend

_IDLE_PAUSE_S: Final = 300.0
"""The time between two counts if the table is too small for a shortage. They only keep the metric current."""
_CHANGE_SHARE: Final = 0.1
"""A change of the table by this share of the ports ends that pause."""
_FAR_PAUSE_S: Final = 60.0
_NEAR_PAUSE_S: Final = 20.0
"""The same if the fullest address has less or more than half of its ports in use. Flows can shift to one backend or
gateway while the table keeps its size."""
_NEAR_SHARE: Final = 0.5
_REMEDY: Final = "add backends or gateways, or give --return-address a larger prefix"


class ReturnPortUsage:
    """Any thread may read the attributes."""

    def __init__(self) -> None:
        self._counted_s = -inf
        self._entries = 0
        """The size of the table at the last count."""
        self.share = 0.0
        """The part of the usable ports that the fullest pair of an own address and a backend had in use."""
        self.warning = ""
        self.problem = ""
        """Set if new connections are about to fail."""

    def needs_count(self, entries: int, spread: int, now_s: float) -> bool:
        """`entries` is the size of the table, and `spread` the number of addresses that share each backend's flows."""
        capacity = spread * RETURN_PORTS_USED_MAX
        age_s = now_s - self._counted_s
        if entries < WARNING_SHARE * capacity and not self.warning:
            return age_s >= _IDLE_PAUSE_S or abs(entries - self._entries) >= _CHANGE_SHARE * capacity
        estimate = self.share + (entries - self._entries) / capacity
        next_share = inf if self.problem else 1.0 if self.warning else WARNING_SHARE
        return estimate >= next_share or age_s >= (_NEAR_PAUSE_S if self.share >= _NEAR_SHARE else _FAR_PAUSE_S)

    def record(self, ports: Mapping[PortUse, int], own: Set[bytes], entries: int, now_s: float) -> None:
        self._counted_s, self._entries = now_s, entries
        uses = ((count, host, port) for (address, _, host, port), count in ports.items() if address in own)
        count, host, port = max(uses, default=(0, b"", 0))
        self.share = share = count / RETURN_PORTS_USED_MAX
        subject = "the ports of a return address are"
        is_near = is_near_limit(share, was_near=bool(self.warning))
        if not is_near:
            self.warning = ""
        elif not self.warning:  # backends with equal weights take turns at being the fullest
            self.warning = f"{subject} nearly exhausted for the backend {Backend(host, port)}: {_REMEDY}"
        if share < 1:
            self.problem = ""
        elif not self.problem:
            self.problem = f"{subject} exhausted for the backend {Backend(host, port)}: {_REMEDY}"
