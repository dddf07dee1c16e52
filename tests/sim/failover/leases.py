"""Clients that attach replicated keys to leases, and keep some of these alive, as the holder of a lock does."""

from dataclasses import dataclass
from typing import Final

from tests.sim.failover.history import Item, ItemKind, Violation
from tests.sim.failover.oracle import Oracle
from tests.sim.failover.site import KEY_PREFIX, Site
from tests.sim.scheduler import Scheduler

TTL_S: Final = 4
KEEPALIVE_S: Final = 2.0


@dataclass(slots=True)
class _Holder:
    item: Item
    site: Site
    lease_id: int
    renewed_s: float
    keeps_alive: bool


class LeaseClients:
    """Records an expiry as a deletion, once it may happen. The oracle reports an earlier one as a lost key."""

    def __init__(self, scheduler: Scheduler, oracle: Oracle) -> None:
        self._scheduler = scheduler
        self._oracle = oracle
        self._items: list[Item] = []
        self._holders: list[_Holder] = []

    def put(self, site: Site, *, keeps_alive: bool) -> None:
        lease_id = 100 + len(self._items)
        item = self._oracle.add(ItemKind.KEY, f"key{lease_id}", f"{KEY_PREFIX}{lease_id}".encode())
        self._items.append(item)
        self._holders.append(_Holder(item, site, lease_id, self._scheduler.now, keeps_alive))
        self._scheduler.record_trace(f"{site.name}: put {item.name} with a lease, keepalive {keeps_alive}")
        self._scheduler.count("key: put with a lease")
        write = item.begin_write(site.name, self._scheduler.now, 0, is_end=False, is_timed=False)
        site.grant_lease(lease_id, TTL_S)
        site.put_key(item.key, write.version, lease_id)
        self._oracle.record_acknowledgment(item, write)

    def step(self, step_s: float) -> None:
        """Sends the due keepalives, and allows the expiries that are due before the next step."""
        for holder in list(self._holders):
            age_s = self._scheduler.now - holder.renewed_s
            if holder.keeps_alive and age_s >= KEEPALIVE_S:
                holder.renewed_s = self._scheduler.now
                holder.site.renew_lease(holder.lease_id)
            elif age_s + step_s >= TTL_S:
                self._allow_expiry(holder)

    def stop_keepalives(self) -> None:
        for holder in self._holders:
            holder.keeps_alive = False

    def on_site_lost(self, site: Site) -> None:
        """Ends the leases of a site. An older disk lacks their last renewals."""
        for holder in [holder for holder in self._holders if holder.site is site]:
            self._allow_expiry(holder)

    def _allow_expiry(self, holder: _Holder) -> None:
        self._holders.remove(holder)
        holder.item.begin_write(holder.site.name, self._scheduler.now, 1, is_end=True, is_timed=False)

    def find_unexpired_key(self) -> Violation | None:
        for item in self._items:
            if sites := self._oracle.find_sites_with(item):
                return Violation("key never expired", f"{item.name} is still in {', '.join(sites)}")
        return None
