"""Finds the TCP sequence number adjustments of NAT helpers (FTP, SIP, IRC), for which the kernel sends no event.

A helper that changes the length of a payload calls nf_ct_seqadj_set (net/netfilter/nf_conntrack_seqadj.c), which
only modifies the entry. A gateway that takes over without the new offset forwards wrong sequence numbers, and the
connection hangs. The agent therefore looks up the entries that have a NAT helper:

- at once when the helper announces a related connection (an *expectation*), as it does for most rewrites. It announces
  the connection before it rewrites the packet, so the lookup is repeated in the next round;
- in turns, a limited number per round, for the rewrites that announce nothing."""

from collections.abc import Iterable
from itertools import islice
from math import inf
from typing import Final

from rocinante.agents.conntrack.constants import HELPER_CHECK_BATCH_SIZE, HELPER_CHECK_INTERVAL_S
from rocinante.agents.conntrack.ctnetlink import CtnetlinkClient
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.local_flows import LocalFlows
from rocinante.agents.conntrack.record_codec import entry_to_record, record_to_entry
from rocinante.agents.conntrack.record_conversion import has_newer_seqadj

_ZONE_BYTES: Final = 2


class HelperMonitor:
    """Passes the entries with a new sequence number adjustment to `local_flows`. Times are monotonic seconds."""

    def __init__(self, ctnetlink: CtnetlinkClient, local_flows: LocalFlows) -> None:
        self._ctnetlink = ctnetlink
        self._local_flows = local_flows
        self._announced: set[bytes] = set()
        """Keys of the flows with an expectation that have not been looked up since."""
        self._to_repeat: set[bytes] = set()
        self._round_at_s = self._resume_at_s = -inf

    def on_expectation(self, master: ConntrackEntry) -> None:
        """Queues the connection whose helper has announced a related one. The event does not include its zone."""
        key = entry_to_record(master, 0, 0)[0]
        candidates = (zone + key[_ZONE_BYTES:] for zone in self._local_flows.table.helper_zones)
        self._announced.update(filter(self._local_flows.table.helper_flows.__contains__, candidates))

    def postpone(self, until_s: float) -> None:
        """Suspends the lookups, so that the records of other gateways can arrive first."""
        self._resume_at_s = until_s

    def get_timeout_s(self, now_s: float) -> float:
        """Returns the number of seconds until `check_due_entries` has work."""
        if not self._local_flows.table.helper_flows:
            return inf
        return max(self._round_at_s - now_s, self._resume_at_s - now_s, 0.0)

    def check_due_entries(self, now_s: float) -> None:
        flows = self._local_flows.table.helper_flows
        if not flows or now_s < self._resume_at_s:
            return
        announced, self._announced = self._announced, set()
        due: set[bytes] = set()
        if now_s >= self._round_at_s:
            self._round_at_s = now_s + HELPER_CHECK_INTERVAL_S
            due, self._to_repeat = self._to_repeat, set()
            for key in list(islice(flows, HELPER_CHECK_BATCH_SIZE)):
                flows.move_to_end(key)
                due.add(key)
        self._to_repeat |= announced
        self._check(announced | due)

    def _check(self, keys: Iterable[bytes]) -> None:
        flows = [flow for key in keys if (flow := self._local_flows.table.helper_flows.get(key)) is not None]
        known = [(flow, entry) for flow in flows if (entry := record_to_entry(flow.key, flow.value, 0)) is not None]
        for index, current in self._ctnetlink.look_up([entry for _, entry in known]).items():
            if has_newer_seqadj(entry_to_record(current, 0, 0)[1], known[index][0].value):
                self._local_flows.on_scanned_entry(current)
