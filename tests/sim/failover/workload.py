"""The failover workload: load balancers that open, move, renew and close connections, and clients that write replicated
keys and stick entries."""

from collections.abc import Callable, Sequence
from functools import partial
from random import Random
from typing import Final

from rocinante.errors import ResourceExhausted
from rocinante.flows import FlowRecord, FlowTuple, TcpState
from tests.sim.failover.history import Evidence, Item, ItemKind, Violation, Write
from tests.sim.failover.oracle import Oracle, SiteView
from tests.sim.failover.plan import FLOWS_MAX, Plan
from tests.sim.failover.site import KEY_PREFIX, Site
from tests.sim.scheduler import Scheduler

KEY_COUNT: Final = 4
"""Number of replicated keys, and also of stick entries."""
BATCH_FLOWS_MAX: Final = 3
RENEW_PROBABILITY: Final = 0.3
"""Fraction of requests that are preceded by a renewal."""
RENEWAL_TTLS_MS: Final = (86_400_000, 864_000_000)
"""One is shorter and one longer than the timeout of an established connection."""
CONFIRM_PROBABILITY: Final = 0.3
"""Fraction of flow and stick writes for which the writer requests a confirmation from another site."""


class Workload:
    """Makes random requests and records them in the oracle."""

    def __init__(
        self, scheduler: Scheduler, random: Random, plan: Plan, sites: dict[str, Site], oracle: Oracle
    ) -> None:
        self._scheduler, self._random, self._sites, self._oracle = scheduler, random, sites, oracle
        self._renewal_random = Random(repr(plan))
        self._target = FLOWS_MAX * plan.fill_percent // 100
        self._has_skew = len(set(plan.clock_offsets_s.values())) > 1
        self.serving = list(sites)
        """The sites that get traffic."""
        self.restarted: set[str] = set()
        """Sites that may not know the clocks of the others."""
        self._connections: dict[Item, str] = {}
        """Live connection → the site that handles it."""
        self._tuples: dict[Item, FlowTuple] = {}
        self._expiring: set[Item] = set()
        """Flows in state CLOSE. They may occupy the table after lookups have stopped returning them."""
        self._keys = [oracle.add(ItemKind.KEY, f"key{n}", f"{KEY_PREFIX}{n}".encode()) for n in range(KEY_COUNT)]
        self._sticks = [oracle.add(ItemKind.STICK, f"stick{n}", n.to_bytes(4)) for n in range(KEY_COUNT)]

    def fill(self) -> None:
        """Opens the planned number of connections, spread over the sites."""
        for number, site in enumerate(self._sites.values()):
            if count := len(range(number, self._target, len(self._sites))):
                self._open(site, count)

    def send_random_request(self, name: str = "") -> None:
        """Makes one random request at the named site, or at any site that gets traffic."""
        site = self._sites[name or self._random.choice(self.serving)]
        if not site.is_ready:
            return
        if self._renewal_random.random() < RENEW_PROBABILITY:
            self._renew(site)
        actions = (self._open_random_batch, self._refresh, self._move, self._close, self._write_key, self._write_stick)
        weights = (4 if len(self._connections) <= self._target else 0.5, 2, 3, 3, 1.5, 1.5)
        self._random.choices(actions, weights)[0](site)

    def drain(self, flows_max: int) -> None:
        """Deletes flows until the sites together have at most `flows_max` distinct ones."""
        stored = self._oracle.stored_flows()
        surplus = self._random.sample(list(stored), max(0, len(stored) - flows_max))
        for site in self._sites.values():
            self._delete(site, [item for item in surplus if stored[item] == site.name])

    # --- connections

    def _open_random_batch(self, site: Site) -> None:
        self._open(site, self._random.randint(1, BATCH_FLOWS_MAX))

    def _open(self, site: Site, count: int) -> None:
        items = []
        for number in range(len(self._tuples), len(self._tuples) + count):
            flow = FlowTuple.from_text("tcp", f"192.0.2.1:{1000 + number}", "198.51.100.1:443")
            items.append(self._oracle.add(ItemKind.FLOW, f"flow{number}", flow.key()))
            self._tuples[items[-1]] = flow
        self._put(site, "open", items)

    def _renew(self, site: Site) -> None:
        """Extends the lifetime of flows that the site shows, even if they have since moved or closed elsewhere. The
        oracle records no write, because a renewal must not change what any site shows."""
        view = self._oracle.check_site(site)
        items = [item for item, version in view.items() if item in self._tuples and not item.writes[version].is_end]
        if items := self._renewal_random.sample(items, min(len(items), BATCH_FLOWS_MAX)):
            self._scheduler.record_trace(f"{site.name}: renew {' '.join(item.name for item in items)}")
            site.renew_flows([self._tuples[item] for item in items], self._renewal_random.choice(RENEWAL_TTLS_MS))
            self._scheduler.count("flow: renew", len(items))

    def _refresh(self, site: Site) -> None:
        self._put(site, "refresh", self._pick_connections(lambda owner: owner == site.name))

    def _move(self, site: Site) -> None:
        self._put(site, "move", self._pick_connections(lambda owner: owner != site.name))

    def _close(self, site: Site) -> None:
        """Closes connections of this site, or of a site whose traffic has failed over."""
        items = self._pick_connections(lambda owner: owner == site.name or owner not in self.serving)
        if self._random.random() < 0.2:
            self._put(site, "close", items, TcpState.CLOSE)
        else:
            self._delete(site, items)

    def _pick_connections(self, accepts_owner: Callable[[str], bool]) -> list[Item]:
        items = [item for item, owner in self._connections.items() if accepts_owner(owner)]
        return self._random.sample(items, min(len(items), self._random.randint(1, BATCH_FLOWS_MAX)))

    def _put(self, site: Site, operation: str, items: list[Item], state: TcpState = TcpState.ESTABLISHED) -> None:
        def send(writes: Sequence[Write]) -> int:
            records = [
                FlowRecord(self._tuples[item], state, mark=write.version, backend=f"10.0.0.{write.version}:8443")
                for item, write in zip(items, writes, strict=True)
            ]
            return site.put_flows(records)

        is_end = state is TcpState.CLOSE
        if not self._write(site, operation, items, send, is_end=is_end):
            return
        for item in items:
            if is_end:
                self._expiring.add(item)
                del self._connections[item]
            else:
                self._connections[item] = site.name

    def _delete(self, site: Site, items: list[Item]) -> None:
        """Deletes the given flows that exist at the site. Deleting an unknown flow guarantees nothing."""
        view = self._oracle.check_site(site) if items else {}
        items = [item for item in items if item in view]
        if self._write(site, "delete", items, lambda _: site.delete_flows([item.key for item in items]), is_end=True):
            for item in items:
                self._connections.pop(item, None)

    # --- keys and stick entries

    def _write_key(self, site: Site) -> None:
        self._put_or_delete(site, self._random.choice(self._keys), site.put_key, site.delete_key)

    def _write_stick(self, site: Site) -> None:
        self._put_or_delete(site, self._random.choice(self._sticks), site.put_stick, site.clear_stick)

    def put_stick(self, site: Site) -> None:
        item = self._random.choice(self._sticks)
        self._write(site, "put", [item], lambda writes: site.put_stick(item.key, writes[0].version), is_end=False)

    def clear_stick_table(self, site: Site) -> None:
        self.put_stick(site)  # a site can clear only a table that it knows
        self._write(site, "clear table", self._sticks, lambda _: site.clear_stick_table(), is_end=True)

    def _put_or_delete(
        self, site: Site, item: Item, put: Callable[[bytes, int], int], delete: Callable[[bytes], int]
    ) -> None:
        if self._random.random() < 0.4 and item in self._oracle.check_site(site):
            self._write(site, "delete", [item], lambda _: delete(item.key), is_end=True)
        else:
            self._write(site, "put", [item], lambda writes: put(item.key, writes[0].version), is_end=False)

    # --- all writes

    def _write(
        self, site: Site, operation: str, items: list[Item], send: Callable[[Sequence[Write]], int], *, is_end: bool
    ) -> bool:
        """Sends one request that writes these items. Returns whether the site accepted it."""
        if not items:
            return False
        scheduler, kind, view = self._scheduler, items[0].kind, self._oracle.check_site(site)
        knows_clocks = not (self._has_skew and site.name in self.restarted)
        is_timed = kind is ItemKind.FLOW and knows_clocks
        writes = {
            item: item.begin_write(site.name, scheduler.now, view.get(item, 0), is_end=is_end, is_timed=is_timed)
            for item in items
        }
        scheduler.record_trace(
            f"{site.name}: {operation} {' '.join(f'{item.name}=v{w.version}' for item, w in writes.items())}"
        )
        try:
            index = send(list(writes.values()))
        except ResourceExhausted as error:
            for item, write in writes.items():
                del item.writes[write.version]
            self._check_rejection(site, items, view, error)
            return False
        scheduler.count(f"{kind}: {operation}", len(items))
        for item, write in writes.items():
            write.knows_clocks = knows_clocks
            self._oracle.record_acknowledgment(item, write)
        if kind is not ItemKind.KEY and self._random.random() < CONFIRM_PROBABILITY:
            other = self._random.choice([name for name in self._sites if name != site.name])
            site.confirm(other, index, partial(self._on_confirmed, other, writes, self._oracle.data_losses[other]))
        return True

    def _on_confirmed(self, other: str, writes: dict[Item, Write], data_losses: int) -> None:
        if data_losses != self._oracle.data_losses[other]:
            return  # The site lost its disk while the confirmation was in transit.
        self._scheduler.count("writes confirmed", len(writes))
        for item, write in writes.items():
            item.known.get(other, {}).pop(write, None)  # A confirmation is the strongest evidence to report.
            self._oracle.require(other, item, write, Evidence.CONFIRMED)

    def _check_rejection(self, site: Site, items: list[Item], before: SiteView, error: ResourceExhausted) -> None:
        """Checks that a rejected request would have raised the number of distinct flows above `flows.max`."""
        self._scheduler.record_trace(f"{site.name}: refused: {error}")
        self._scheduler.count("requests rejected by a full table")
        after = self._oracle.check_site(site)
        flows = {item for item in (*before, *after, *self._expiring, *items) if item.kind is ItemKind.FLOW}
        if all(item in before and item in after for item in items):
            self._oracle.report(Violation("update refused", f"{site.name} refused to change {items[0].name}: {error}"))
        elif len(flows) <= FLOWS_MAX:
            text = f"{site.name} refused {items[0].name}, which would make {len(flows)} distinct flows: {error}"
            self._oracle.report(Violation("new flow refused", text))
