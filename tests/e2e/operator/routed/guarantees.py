"""Derives what the manual promises for a flow from the outages and its paths. It never looks at the flow tables, so a
copy that is missing without a cause is a failure."""

import time
from collections.abc import Callable, Collection
from typing import Final

from .clients import Client
from .outages import WAN, Component, OutageLog, Part
from .paths import Path, find_site

REPLICATION_S: Final = 3.0
"""Time for a new flow to reach all gateways on a busy host."""
RECONNECT_S: Final = 15.0
"""Time after an outage for routes, links, watches and health checks to recover."""
TOLERATED_OUTAGE_S: Final = 18.0
"""An outage of this length and the recovery from it stay below the 30 s after which a client that gets no response
is reset, and UDP entries can expire."""
ENTRY_TIMEOUT_S: Final = 35
"""The timeout of UDP entries and of closing connections. It is below the default, so that faults outlast it."""
PAUSE_S_MAX: Final = 10.0


def list_components_between(site: int, backend: str) -> list[Component]:
    """Returns what a site needs to reach a backend."""
    routers = [(Part.ROUTER, f"dc{number}") for number in (site, find_site(backend))]
    return [(Part.HOST, backend), *routers, *([WAN] if site != find_site(backend) else [])]


class FlowGuarantee:
    """Tracks the gateways and clusters that must have a flow. It ends once the flow meets a documented limit."""

    def __init__(self, client: Client, path: Path, outages: OutageLog) -> None:
        assert client.identity is not None
        self.client, self.path = client, path
        self.backend, self.return_address, _ = client.identity
        self._outages = outages
        self._opened_s = self._interrupted_s = self._complete_s = time.monotonic()
        self.first_gateway = "gateway{}{}".format(*self.return_address.split(".")[2:])
        self._holders = {self.first_gateway: self._opened_s}
        """The time at which each gateway or cluster last had to have a current copy."""
        self._carriers = path.gateways
        """The gateways that forwarded the last packets."""
        self.has_moved = False
        self.exemption = ""
        """Why the flow may break."""
        self.history = [(self._opened_s, f"opened as {' '.join(client.identity)}; {path}")]

    def exempt(self, reason: str) -> None:
        if not self.exemption:
            self.exemption = reason
            self.history.append((time.monotonic(), f"may break: {reason}"))

    def forget_holder(self, gateway: str) -> None:
        self._holders.pop(gateway, None)

    def note_flush(self, gateway: str, *, is_withdrawn: bool) -> None:
        self.forget_holder(gateway)
        if gateway in self.path.gateways or (gateway in self._carriers and not is_withdrawn):
            self.exempt("an operator flushed its gateway")

    def update(self, path: Path, gateways: Collection[str], is_ready: Callable[[str], bool]) -> None:
        now_s = time.monotonic()
        if path != self.path:
            self.history.append((now_s, f"{path}; held by {', '.join(sorted(self._holders))}"))
            self.has_moved |= not path.gateways <= self.path.gateways
            self.path = path
        if path.is_complete:
            self._complete_s = now_s
        else:
            self._interrupted_s = now_s
        if self.client.responded_s > self.history[-1][0] + REPLICATION_S:
            self._carriers = path.gateways
        elif self.client.waiting_since_s or self.client.responded_s > self.history[-1][0]:
            self._carriers |= path.gateways
        self._drop_holders(now_s)
        self._add_holders(now_s, gateways)
        for name in path.gateways:
            if name in self._holders or (self._can_receive(name, within_s=0) and is_ready(name)):
                self._holders[name] = now_s
            else:
                self.exempt("it reached a gateway that could not have it, or had given up its backend")
        if self._measure_outage(now_s) > (0 if self._is_backend_lost() else TOLERATED_OUTAGE_S):
            self.exempt("its path was interrupted")

    def _measure_outage(self, now_s: float) -> float:
        """Returns the length of the path's interruption. For TCP, only the time in which the client sends counts."""
        if self.client.is_udp:
            return now_s - self._complete_s
        return self._interrupted_s - (self.client.waiting_since_s or now_s)

    def _is_backend_lost(self) -> bool:
        return any(self._may_give_up(name) for name in self.path.gateways)

    def _may_give_up(self, holder: str) -> bool:
        """Returns whether a gateway or cluster has missed the backend, and may therefore drop the flow. That never
        applies to TCP."""
        site = find_site(holder) if holder.startswith("gateway") else int(holder[-1])
        components = [*list_components_between(site, self.backend), (Part.HOST, holder)]
        return self.client.is_udp and self._outages.has_any(*components, within_s=RECONNECT_S)

    def _drop_holders(self, now_s: float) -> None:
        for holder, renewed_s in list(self._holders.items()):
            if self._may_give_up(holder) or (
                self.client.is_udp and now_s - renewed_s > ENTRY_TIMEOUT_S - REPLICATION_S
            ):
                del self._holders[holder]

    def _add_holders(self, now_s: float, gateways: Collection[str]) -> None:
        if now_s - self._opened_s < REPLICATION_S:
            return
        carriers = self.path.gateways & self._holders.keys() if self.path.is_complete else set()
        clusters = {f"dc{find_site(name)}" for name in carriers if self._is_connected(name, RECONNECT_S)}
        if not self.client.is_udp:  # its record needs no renewal
            clusters |= self._holders.keys() & {"dc1", "dc2"}
        link = [WAN, *((part, f"dc{site}") for part in (Part.CLUSTER, Part.ROUTER) for site in (1, 2))]
        if clusters and not self._outages.has_any(*link, within_s=RECONNECT_S):
            clusters = {"dc1", "dc2"}
        self._holders |= {name: now_s for name in clusters if not self._may_give_up(name)}
        for name in gateways:
            if f"dc{find_site(name)}" in clusters and self._can_receive(name, within_s=RECONNECT_S):
                self._holders[name] = now_s

    def _can_receive(self, gateway: str, within_s: float) -> bool:
        has_record = f"dc{find_site(gateway)}" in self._holders
        return has_record and self._is_connected(gateway, within_s) and not self._may_give_up(gateway)

    def _is_connected(self, gateway: str, within_s: float) -> bool:
        site = f"dc{find_site(gateway)}"
        components = ((Part.HOST, gateway), (Part.AGENT, gateway), (Part.CLUSTER, site), (Part.ROUTER, site))
        return not self._outages.has_any(*components, within_s=within_s)

    def find_violation(self) -> str:
        """Returns how the client was harmed, or "" if it was not, or had no guarantee."""
        if self.exemption:
            return ""
        since_s = self.client.waiting_since_s
        if since_s is not None and not self.client.error:
            # TCP doubles its pauses, so its next attempt can take as long as the interruption has.
            allowed_s = 2 * max(0.0, self._interrupted_s - since_s) + PAUSE_S_MAX
            if time.monotonic() - since_s > allowed_s:
                return f"it has had no response for {allowed_s:.0f} s"
        return self.client.error
