"""Finds the virtual addresses that several gateways or directors hold at once. Performs no I/O.

After a takeover, the last report of the previous holder still names the address. Each report therefore states for how
long its host has held it, and only periods that overlap are a conflict. Agents report only to their own cluster, so
the same address in another datacenter is never compared."""

from collections.abc import Sequence
from typing import Final, NamedTuple

from rocinante.formats.agents import AGENT_SILENT_MS, AgentView
from rocinante.pb.v1.cluster_pb2 import HeldAddresses
from rocinante.server.node import constants

_NAMES_MAX: Final = 3


class _Holder(NamedTuple):
    view: AgentView
    held: HeldAddresses
    reported_s: float

    def is_peer_of(self, other: _Holder) -> bool:
        """Two agents of one host differ in their place. With the same place, they are on hosts of the same name."""
        is_same_host = self.view.host == other.view.host and self.view.place != other.view.place
        return (self.view.kind, self.held.group) == (other.view.kind, other.held.group) and not is_same_host

    def get_start_s(self, address: str) -> float:
        return self.reported_s - int(self.held.held_ms[address]) / 1000


class AddressConflictDetector:
    def __init__(self) -> None:
        self._holders: dict[int, _Holder] = {}
        """By instance. The most recent report is last."""

    def remove(self, instance: int) -> None:
        self._holders.pop(instance, None)

    def update(self, view: AgentView, held: HeldAddresses, now_s: float) -> str:
        """Records an agent's report, and describes the first of its addresses that is in conflict, or returns ""."""
        self.remove(view.instance)
        if not held.held_ms:
            return ""
        recent = [item for item in self._holders.values() if now_s - item.reported_s <= AGENT_SILENT_MS / 1000]
        holder = _Holder(view, held, now_s)
        self._holders = {item.view.instance: item for item in (*recent, holder)[-constants.AGENTS_MAX :]}
        peers = [item for item in recent if item.is_peer_of(holder)]
        for address in sorted(held.held_ms):
            holders = [holder, *(item for item in peers if _overlaps(item, holder, address))]
            # A director does not declare which addresses move. Without VRRP, they are routed to all directors.
            if len(holders) > 1 and (view.kind != "ipvs" or any(item.held.has_vrrp_daemon for item in holders)):
                return _describe_conflict(address, sorted(holders, key=lambda item: item.view.host))
        return ""


def _overlaps(earlier: _Holder, later: _Holder, address: str) -> bool:
    if address not in earlier.held.held_ms:
        return False
    start_s = max(earlier.get_start_s(address), later.get_start_s(address))
    return earlier.reported_s - start_s > constants.ADDRESS_OVERLAP_S_MAX


def _describe_conflict(address: str, holders: Sequence[_Holder]) -> str:
    if abandoned := [item for item in holders if not item.held.has_vrrp_daemon]:
        remedy = f"keepalived is not running on {_list_hosts(abandoned)}, so start it or remove the address there"
    else:
        remedy = "each is a VRRP master, so let IP protocol 112 pass between them, and compare their keepalived.conf"
    return f"{_list_hosts(holders)} hold {address} at the same time: {remedy}"


def _list_hosts(holders: Sequence[_Holder]) -> str:
    names = [item.view.host for item in holders]
    if len(names) > _NAMES_MAX:
        names[_NAMES_MAX - 1 :] = [f"{len(names) - _NAMES_MAX + 1} more"]
    return " and ".join(filter(None, (", ".join(names[:-1]), names[-1])))
