"""Compares the contents of the sites with the ground truth, using only lookups and the reported health of the links."""

from collections import Counter, defaultdict, deque
from functools import lru_cache
from itertools import product
from typing import Final

from rocinante.flows import unpack_record
from tests.sim.failover.history import Evidence, Item, ItemKind, Violation, Write
from tests.sim.failover.site import Site
from tests.sim.scheduler import Scheduler

LAG_TOLERANCE_S: Final = 2.0
"""Time per hop by which the replica at a healthy site may be older than its reported lag."""
REFRESH_S: Final = 2.0
"""Maximum time for which the lookup results of an idle site are reused."""

SiteView = dict[Item, int]
"""The version of each item that is visible at a site."""


@lru_cache(maxsize=4096)
def _flow_version(key: bytes, value: bytes) -> int:
    return unpack_record(key, value).mark


class Oracle:
    """Checks the sites against the ground truth and collects the first violation of each invariant."""

    def __init__(self, scheduler: Scheduler, sites: dict[str, Site]) -> None:
        self._scheduler, self._sites = scheduler, sites
        self.items: dict[ItemKind, dict[bytes, Item]] = {kind: {} for kind in ItemKind}
        self.violations: dict[str, str] = {}
        self.data_losses: Counter[str] = Counter()
        self._recovering: set[str] = set()
        """Sites that lost data, and have had link alerts since. A stale lookup does not oblige them to keep it."""
        self._unsweepable: set[Write] = set()
        """Writes on a rewound disk that recovery from an incomplete replica cannot remove."""
        self._views: dict[str, SiteView] = {name: {} for name in sites}
        self._view_cache_keys: dict[str, object] = {}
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
            self._scheduler.record_trace(f"VIOLATION {violation.invariant}: {violation.text}")
            self.violations[violation.invariant] = f"at {self._scheduler.now:.1f} s {violation.text}"

    # --- evidence

    def record_acknowledgment(self, item: Item, write: Write) -> None:
        """Records that a site has acknowledged its own write."""
        self.require(write.site, item, write, Evidence.WROTE)
        entry = (self._scheduler.now, item, write)
        self._acknowledged[write.site].append(entry)
        for subscriber in self._sites:
            if subscriber != write.site:
                self._in_transit[write.site, subscriber].append(entry)

    def require(self, site: str, item: Item, write: Write, evidence: Evidence) -> None:
        """Records that a site must reflect a write from now on."""
        item.learn(site, write, evidence)
        self._unchecked[site][item] = None

    def on_disk_rewound(self, site: str, saved_s: float) -> None:
        """Allows the flows on a disk saved at `saved_s` to reappear, if a replica of them is incomplete."""
        if any(other.has_skipped_flows_of(site) for other in self._sites.values() if other.name != site):
            self._scheduler.count("recoveries that may revive flows because of a full table")
            writes = (write for item in self.items[ItemKind.FLOW].values() for write in item.writes.values())
            self._unsweepable = {write for write in writes if write.site == site and write.at_s <= saved_s}

    def on_data_lost(self, site: str) -> None:
        """Releases a site from its obligations. Its writes remain required only where another site has them."""
        self.data_losses[site] += 1
        self._recovering.add(site)
        self._acknowledged[site].clear()
        for items in self.items.values():
            for item in items.values():
                item.known.pop(site, None)
        for other in self._sites:
            self._in_transit[site, other].clear()
            self._in_transit[other, site] = deque(self._acknowledged[other])

    # --- checks

    def check_site(self, site: Site) -> SiteView:
        """Looks up every item at a site, checks the results and returns them."""
        view = self._read_view(site)
        previous, self._views[site.name] = self._views[site.name], view
        changed = [item for item in previous | view if previous.get(item) != view.get(item)]
        unchecked, self._unchecked[site.name] = self._unchecked[site.name], {}
        if changed and self._scheduler.verbose:
            print(f"{self._scheduler.now:10.4f} {site.name:8} shows", *(f"{i.name}=v{view.get(i, 0)}" for i in changed))
        for item in unchecked | dict.fromkeys(changed):
            visible_version = view.get(item, 0)
            if violation := item.check(site.name, visible_version):
                if item.writes.get(visible_version) in self._unsweepable:
                    item.known.pop(site.name)
                else:
                    self.report(violation)
            elif site.name not in self._recovering:
                item.observe(site.name, visible_version)
        return view

    def _read_view(self, site: Site) -> SiteView:
        """Returns the items that are visible at a site. Repeats the lookups only if the site has applied an entry or
        flows may have expired."""
        cache_key = (site.state_version, self._scheduler.now // REFRESH_S)
        if self._view_cache_keys.get(site.name) == cache_key:
            return self._views[site.name]
        self._view_cache_keys[site.name] = cache_key
        flows, keys, sticks = (self.items[kind] for kind in ItemKind)
        view = {flows[key]: _flow_version(key, value) for key, value in site.get_flows(list(flows)).items()}
        view |= {keys[key]: version for key, version in site.get_keys().items()}
        view |= {sticks[key]: version for key, version in site.get_sticks(list(sticks)).items()}
        return view

    def check_all(self) -> None:
        """Checks every running site, including the guarantees implied by its health report."""
        for site in self._sites.values():
            if site.is_ready:
                if not site.link_alerts():
                    self._recovering.discard(site.name)
                    self._require_reported_lag(site)
                self.check_site(site)

    def _require_reported_lag(self, site: Site) -> None:
        self._scheduler.count("health reports checked")
        for link in site.links():
            hops = 1 if link.via == link.datacenter else 2
            until_s = self._scheduler.now - link.lag_ms / 1000 - hops * LAG_TOLERANCE_S
            writes = self._in_transit[link.datacenter, site.name]
            while writes and writes[0][0] <= until_s:
                _, item, write = writes.popleft()
                self.require(site.name, item, write, Evidence.HEALTHY)

    def stored_flows(self) -> dict[Item, str]:
        """Returns each flow that was visible at some site at the last check, with the name of one such site."""
        return {item: name for name, view in self._views.items() for item in view if item.kind is ItemKind.FLOW}

    def find_sites_with(self, item: Item) -> list[str]:
        return [name for name, view in self._views.items() if item in view]

    def find_divergence(self) -> Violation | None:
        """Returns a difference between the sites at their last check, or a link problem that one of them reports."""
        live = {
            name: {item: version for item, version in view.items() if not item.writes[version].is_end}
            for name, view in self._views.items()
        }
        for view, other in product(live.values(), repeat=2):
            for item, version in view.items():
                if other.get(item) != version:
                    summary = ", ".join(
                        f"{name} {item.writes.get(site_view.get(item, 0))}" for name, site_view in live.items()
                    )
                    return Violation(f"{item.kind} diverged", f"the sites differ in {item.name}: {summary}")
        for site in self._sites.values():
            if alerts := site.link_alerts():
                return Violation("link unhealthy", f"{site.name} still reports: {'; '.join(alerts)}")
        return None
