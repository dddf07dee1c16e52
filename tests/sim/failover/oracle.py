"""Compares the contents of the sites with the ground truth, using only lookups and the reported health of the links."""

from __future__ import annotations

from collections import defaultdict, deque
from functools import lru_cache
from itertools import product
from typing import Final

from rocinante.flows import unpack_record
from tests.sim.failover.history import Evidence, Item, ItemKind, Violation, Write
from tests.sim.failover.plan import FLOWS_MAX
from tests.sim.failover.site import Site
from tests.sim.scheduler import World

LAG_TOLERANCE_S: Final = 2.0
"""Time per hop by which the replica at a healthy site may be older than its reported lag."""
LINK_FLOWS_MAX: Final = FLOWS_MAX * 90 // 100
"""Number of flows at which links start to skip new flows."""
REFRESH_S: Final = 2.0
"""Maximum time for which the lookup results of an idle site are reused."""

View = dict[Item, int]
"""The version of each item that is visible at a site."""


@lru_cache(maxsize=4096)
def _flow_version(key: bytes, value: bytes) -> int:
    return unpack_record(key, value).mark


class Oracle:
    """Checks the sites against the ground truth and collects the first violation of each invariant."""

    def __init__(self, world: World, sites: dict[str, Site]) -> None:
        self._world, self._sites = world, sites
        self.items: dict[ItemKind, dict[bytes, Item]] = {kind: {} for kind in ItemKind}
        self.violations: dict[str, str] = {}
        self.rewound: set[str] = set()
        """Sites that lost data. Their lookups may be stale, so a result does not oblige them to keep it."""
        self._short_of_room = False
        """Whether a link may have skipped flows."""
        self._unsweepable: set[Write] = set()
        """Writes on a rewound disk that recovery from an incomplete replica cannot remove."""
        self._views: dict[str, View] = {name: {} for name in sites}
        self._looked_at: dict[str, object] = {}
        self._unchecked: dict[str, dict[Item, None]] = {name: {} for name in sites}
        """Site → ordered set of the items with a newly required write."""
        self._acknowledged: dict[str, list[tuple[float, Item, Write]]] = defaultdict(list)
        """Site → the writes that it has acknowledged since it last lost its disk."""
        self._in_transit: dict[tuple[str, str], deque[tuple[float, Item, Write]]] = defaultdict(deque)
        """(source, subscriber) → the writes that no health report of the subscriber has covered yet."""

    def add(self, kind: ItemKind, name: str, key: bytes) -> Item:
        item = self.items[kind][key] = Item(kind, name, key)
        return item

    def report(self, violation: Violation) -> None:
        if violation.invariant not in self.violations:
            self._world.note(f"VIOLATION {violation.invariant}: {violation.text}")
            self.violations[violation.invariant] = f"at {self._world.now:.1f} s {violation.text}"

    # --- evidence

    def acknowledged(self, item: Item, write: Write) -> None:
        """Records that a site has acknowledged its own write."""
        self.require(write.site, item, write, Evidence.WROTE)
        entry = (self._world.now, item, write)
        self._acknowledged[write.site].append(entry)
        for reader in self._sites:
            if reader != write.site:
                self._in_transit[write.site, reader].append(entry)

    def require(self, site: str, item: Item, write: Write, evidence: Evidence) -> None:
        """Records that a site must reflect a write from now on."""
        item.learn(site, write, evidence)
        self._unchecked[site][item] = None

    def disk_rewound(self, site: str, saved_s: float) -> None:
        """Allows the flows on a disk saved at `saved_s` to reappear, if a replica may be incomplete."""
        if self._short_of_room:
            self._world.count("recoveries that may revive flows because of a full table")
            writes = (write for item in self.items[ItemKind.FLOW].values() for write in item.writes.values())
            self._unsweepable = {write for write in writes if write.site == site and write.at_s <= saved_s}

    def data_lost(self, site: str) -> None:
        """Releases a site from its obligations. Its writes remain required only where another site has them."""
        self.rewound.add(site)
        self._acknowledged[site].clear()
        for items in self.items.values():
            for item in items.values():
                item.known.pop(site, None)
        for other in self._sites:
            self._in_transit[site, other].clear()
            self._in_transit[other, site] = deque(self._acknowledged[other])

    # --- checks

    def look(self, site: Site) -> View:
        """Looks up every item at a site, checks the results and returns them."""
        view = self._look_up(site)
        before, self._views[site.name] = self._views[site.name], view
        changed = [item for item in before | view if before.get(item) != view.get(item)]
        unchecked, self._unchecked[site.name] = self._unchecked[site.name], {}
        if changed and self._world.verbose:
            print(f"{self._world.now:10.4f} {site.name:8} shows", *(f"{i.name}=v{view.get(i, 0)}" for i in changed))
        for item in unchecked | dict.fromkeys(changed):
            shown = view.get(item, 0)
            if violation := item.check(site.name, shown):
                if item.writes.get(shown) in self._unsweepable:
                    item.known.pop(site.name)
                else:
                    self.report(violation)
            elif site.name not in self.rewound:
                item.observe(site.name, shown)
        return view

    def _look_up(self, site: Site) -> View:
        """Returns the items that are visible at a site. Repeats the lookups only if the site has applied an entry or
        flows may have expired."""
        moment = (site.applied, self._world.now // REFRESH_S)
        if self._looked_at.get(site.name) == moment:
            return self._views[site.name]
        self._looked_at[site.name] = moment
        flows, keys, sticks = (self.items[kind] for kind in ItemKind)
        view = {flows[key]: _flow_version(key, value) for key, value in site.get_flows(list(flows)).items()}
        view |= {keys[key]: version for key, version in site.get_keys().items()}
        view |= {sticks[key]: version for key, version in site.get_sticks(list(sticks)).items()}
        return view

    def check_all(self) -> None:
        """Checks every running site, including the guarantees implied by its health report."""
        for site in self._sites.values():
            if site.is_ready:
                concerns = site.concerns()
                if not concerns:
                    self._require_reported_lag(site)
                flows = sum(item.kind is ItemKind.FLOW for item in self.look(site))
                self._short_of_room |= flows >= LINK_FLOWS_MAX or any("out of capacity" in text for text in concerns)

    def _require_reported_lag(self, site: Site) -> None:
        self._world.count("health reports checked")
        for link in site.links():
            hops = 1 if link.via == link.datacenter else 2
            until_s = self._world.now - link.lag_ms / 1000 - hops * LAG_TOLERANCE_S
            writes = self._in_transit[link.datacenter, site.name]
            while writes and writes[0][0] <= until_s:
                _, item, write = writes.popleft()
                self.require(site.name, item, write, Evidence.HEALTHY)

    def stored_flows(self) -> dict[Item, str]:
        """Returns each flow that was visible at some site at the last check, with the name of one such site."""
        return {item: name for name, view in self._views.items() for item in view if item.kind is ItemKind.FLOW}

    def divergence(self) -> Violation | None:
        """Returns a difference between the sites at their last check, or a link problem that one of them reports."""
        live = {
            name: {item: version for item, version in view.items() if not item.writes[version].is_end}
            for name, view in self._views.items()
        }
        for view, other in product(live.values(), repeat=2):
            for item, version in view.items():
                if other.get(item) != version:
                    shown = ", ".join(f"{name} {item.writes.get(each.get(item, 0))}" for name, each in live.items())
                    return Violation(f"{item.kind} diverged", f"the sites differ in {item.name}: {shown}")
        for site in self._sites.values():
            if concerns := site.concerns():
                return Violation("link unhealthy", f"{site.name} still reports: {'; '.join(concerns)}")
        return None
