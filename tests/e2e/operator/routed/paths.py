"""Follows packets through the routers' tables."""

import json
from collections.abc import Sequence
from typing import Final, NamedTuple

from rocinante.tools.netns.network import run_command
from tests.e2e.layer4.routed_lab import CLIENT_PREFIX, RoutedLab
from tests.e2e.layer4.sites import SERVICE

from .outages import WAN, OutageLog, Part

SOURCES: Final = [f"{CLIENT_PREFIX}{number}" for number in range(10, 250)]
_CLIENTS: Final = f"{CLIENT_PREFIX}0/24"


def find_site(name: str) -> int:
    """Returns the site of an address such as 10.2.0.21, or of a gateway such as gateway21."""
    return int(name[-2] if name.startswith("gateway") else name.split(".")[1])


class Path(NamedTuple):
    entry: str | None
    """The gateway that receives the client's packets."""
    exits: frozenset[str]
    """The gateways that can receive the backend's packets."""
    is_complete: bool
    """Whether packets can pass in both directions."""

    @property
    def gateways(self) -> frozenset[str]:
        return self.exits | {self.entry} if self.entry else self.exits

    def __str__(self) -> str:
        state = "" if self.is_complete else ", interrupted"
        return f"in through {self.entry}, back through {'/'.join(sorted(self.exits)) or None}{state}"


class RouteSnapshot:
    """The routes at the time of the last `refresh`. The internet is site 0."""

    def __init__(self, lab: RoutedLab, outages: OutageLog) -> None:
        self._routers = {0: lab.internet, **lab.routers}
        self._outages = outages
        self._tables: dict[int, dict[str, Sequence[str]]] = {}
        self._ecmp_choices: dict[tuple[str, ...], dict[str, str]] = {}

    def refresh(self) -> None:
        for site, router in self._routers.items():
            self._tables[site] = {
                route["dst"]: [hop.get("gateway", "") for hop in route.get("nexthops", [route])]
                for route in json.loads(run_command("ip", "-netns", router.namespace, "-4", "-json", "route"))
                if "type" not in route
            }

    def find_entry(self, source: str) -> str | None:
        """Returns the working gateway that receives this client's packets."""
        site, hops = self._follow(0, SERVICE)
        if len(hops) > 1:
            hops = [self._choose_hop(site, tuple(hops), source)]
        return next(iter(self._name_gateways(hops)), None)

    def trace(self, source: str, backend: str, return_address: str) -> Path:
        entry = self.find_entry(source)
        exits = self._name_gateways(self._follow(find_site(backend), return_address)[1])
        is_complete = bool(
            entry
            and exits
            and not self._outages.has_any((Part.HOST, backend))
            and self._follow(find_site(entry), f"10.{find_site(backend)}.0.0/24")[1]
            and all(self._follow(find_site(name), _CLIENTS)[1] for name in exits)
        )
        return Path(entry, exits, is_complete)

    def _follow(self, site: int, destination: str) -> tuple[int, Sequence[str]]:
        """Returns the last router and its next hops. There are none if the packet is lost."""
        for _ in self._routers:
            hops = self._tables[site].get(destination, ())
            if not hops or self._outages.has_any((Part.ROUTER, f"dc{site}")):
                break
            if hops[0].startswith("10.9.9."):
                if self._outages.has_any(WAN):
                    break
                site = 3 - site
            elif site == 0 and hops[0]:
                site = find_site(hops[0])
            else:
                return site, hops
        return site, ()

    def _name_gateways(self, hops: Sequence[str]) -> frozenset[str]:
        names = (f"gateway{find_site(hop)}{hop[-1]}" for hop in hops if hop)
        return frozenset(name for name in names if not self._outages.has_any((Part.HOST, name)))

    def _choose_hop(self, site: int, hops: tuple[str, ...], source: str) -> str:
        """Queries the kernel once for each set of next hops. Its hash covers only the addresses."""
        if hops not in self._ecmp_choices:
            lines = "".join(f"route get {SERVICE} from {address} iif up0\n" for address in SOURCES)
            output = self._routers[site].run("sh", "-c", "ip -json -force -batch - || true", text=lines)
            choices = {route["from"]: route["gateway"] for line in output.splitlines() for route in json.loads(line)}
            if len(choices) < len(SOURCES) or set(choices.values()) != set(hops):  # the route has just changed
                return choices.get(source, "") if choices.get(source) in hops else ""
            self._ecmp_choices[hops] = choices
        return self._ecmp_choices[hops][source]
