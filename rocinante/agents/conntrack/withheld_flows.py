"""Follows the flows that this gateway's balancer has cut without authority over them. Performs no I/O.

Their backend may be dead only as seen from here, so their records stay, and they are installed again when it returns. A
record ends early if its client confirms a reset, which proves that this gateway carried the flow."""

from __future__ import annotations

from itertools import takewhile

from rocinante.agents.conntrack.constants import WITHHELD_RECORD_RETENTION_MS
from rocinante.agents.conntrack.local_balancer import EndingRoutes, get_route
from rocinante.agents.conntrack.local_flows import LocalFlows
from rocinante.agents.conntrack.record_conversion import entry_to_record, record_to_entry
from rocinante.agents.conntrack.remote_flows import RemoteFlows


class WithheldFlows:
    """Maintains `LocalFlows.withheld`."""

    def __init__(self, local_flows: LocalFlows, remote_flows: RemoteFlows) -> None:
        self._local_flows = local_flows
        self._remote_flows = remote_flows
        self._routes = EndingRoutes()

    def update(self) -> None:
        """Restores the flows whose backend has returned, and ends the records that are due."""
        local_flows = self._local_flows
        withheld = local_flows.withheld
        previous, self._routes = self._routes, local_flows.balancer.ending_routes
        resets = local_flows.balancer.take_reset_connections()
        if not (withheld or resets):
            return
        if previous is not self._routes and not previous.all <= self._routes.all:
            returned = [key for key in withheld if self._find_record(key) is None]
            local_flows.keys_to_restore += returned
            for key in returned:
                del withheld[key]
        due_ms = local_flows.now_ms - WITHHELD_RECORD_RETENTION_MS
        due = list(takewhile(lambda key: withheld[key] <= due_ms, withheld))
        confirmed = [entry_to_record(entry, 0, 0)[0] for entry in resets]
        for key in confirmed:
            local_flows.confirm_reset(key)
        for key in (*due, *confirmed):
            is_withheld = withheld.pop(key, None) is not None
            if is_withheld and local_flows.role.ends_flows and (value := self._find_record(key)) is not None:
                local_flows.end_remote_flow(key, value)

    def _find_record(self, key: bytes) -> bytes | None:
        """Returns the record of a flow if it has no entry and its backend is still ending."""
        value = None if self._local_flows.has_flow(key) else self._remote_flows.get_live(key)
        entry = value and record_to_entry(key, value, 0)
        return value if entry and get_route(entry) in self._routes.all else None
