"""The gateway as a load balancer: applies the plans of `agents/balancer` with nftables, and counts and cuts flows in
the conntrack table.

Counts come from a dump, not from the agent's mirror of the table, which lacks the connections that are not replicated
and can miss events. Unless a drain waits for the count of a large table, the replication's scan serves as that dump.

A cut deletes this gateway's entries, and the replication logic decides whether other gateways learn of that
(agents/conntrack/flow_removals.py)."""

import threading
import time
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence, Set
from itertools import chain, islice
from typing import Final, NamedTuple

from rocinante.agents.balancer.data_plane import ConnectionCounts, DataPlaneError
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.gateway import Gateway
from rocinante.agents.conntrack.layout import SEEN_REPLY, TCP
from rocinante.agents.conntrack.local_balancer import LocalBalancer, Route, ScanObserver, get_route
from rocinante.agents.conntrack.omissions import Omission
from rocinante.agents.conntrack.record_conversion import HALF_OPEN_STATES
from rocinante.agents.conntrack.sysctl import read_table_usage
from rocinante.agents.gateway.constants import CARRIED_SAMPLE_SIZE
from rocinante.agents.gateway.entry_filter import EntryFilter, FilteredTable, make_filter
from rocinante.agents.gateway.entry_tally import EntryTally
from rocinante.agents.gateway.idle_tracker import IdleTracker
from rocinante.agents.gateway.nftables import NftablesTable
from rocinante.agents.gateway.return_addresses import split_prefixes
from rocinante.agents.gateway.return_ports import ReturnPortUsage
from rocinante.agents.gateway.return_rules import NO_RETURN_PATHS, ReturnPaths
from rocinante.agents.gateway.ruleset import build_ruleset
from rocinante.agents.gateway.tcp_reset import ResetSender
from rocinante.agents.gateway.unanswered_flows import UnansweredFlows
from rocinante.backends.flow_planner import Plan
from rocinante.backends.readiness import LeftOut
from rocinante.backends.settings import Frontend, ServiceConfig
from rocinante.flows import Backend, TcpState
from rocinante.flows.record import CLOSED_STATES

_NO_CLIENT_STATES: Final = {TcpState.TIME_WAIT, *HALF_OPEN_STATES}
"""The client has closed, or will repeat its SYN. CLOSE can also be a NAT's response to another gateway's probe."""


def explain_unsupported(config: ServiceConfig) -> str:
    """Returns why a gateway cannot serve a service, or "" if it can."""
    for backend in config.backends:
        if backend.address in config.listen:
            return f"{backend.address} cannot be both a listen address and a backend"
    return ""


_Served = Mapping[EntryFilter, tuple[str, Frontend]]
"""The frontends whose traffic this gateway may carry, with the names of their services."""


class _Scan(NamedTuple):
    tally: EntryTally
    served: _Served


class NftablesDataPlane(LocalBalancer):
    """Implements `DataPlane` for the balancer, and `LocalBalancer` for replication."""

    def __init__(self, gateway: Gateway, table: NftablesTable, entries: FilteredTable, resets: ResetSender) -> None:
        self._gateway = gateway
        self._table = table
        self._entries = entries
        self.deleter_port = entries.port
        self._resets = resets
        self._unanswered = UnansweredFlows(gateway)
        self._unattended_closes = table.list_closes()
        self._early_cuts: list[ConntrackEntry] | None = []
        """The connections that were cut before the first plan, without which they cannot be reset."""
        self._frontends: frozenset[EntryFilter] = frozenset()
        """The frontends of the last applied plan."""
        self._swept: frozenset[EntryFilter] = frozenset()
        """The frontends that have had rules since their unbalanced entries were deleted."""
        self._table_lock = threading.Lock()
        self._deletion_lock = threading.Lock()
        self._scan: _Scan | None = None
        """The replication's last scan, unless an operation has made it outdated."""
        self._finished_scan: _Scan | None = None
        self.plan: Plan | None = None
        """The last applied plan. Any thread may read it and the following attributes."""
        self._dead_routes: Set[Route] = frozenset()
        self.return_paths = NO_RETURN_PATHS
        self.used_return_addresses: frozenset[bytes] | None = None
        """The translated sources that flows had in the last count, or None if that is unknown."""
        self.return_ports = ReturnPortUsage()
        self.carried_counts: ConnectionCounts = {}
        """The connections in the last count whose packets pass through this gateway."""
        self.idle_times: Mapping[str, Mapping[Backend, float]] = {}
        """The seconds for which those of a backend without new flows have had no packet."""
        self._idle_tracker = IdleTracker()
        self._unshared = Counter[tuple[str, Omission]]()
        self._uninstalled = Counter[str]()

    @property
    def left_out(self) -> Mapping[str, LeftOut]:
        """The connections of each service that are not replicated. Thread-safe."""
        unshared, uninstalled = self._unshared, self._uninstalled
        return {
            name: LeftOut(
                masqueraded=unshared[name, Omission.MASQUERADED],
                local=unshared[name, Omission.LOCAL],
                filtered=unshared[name, Omission.FILTERED],
                uninstalled=uninstalled[name],
            )
            for name in {*uninstalled, *(name for name, _ in unshared)}
        }

    @property
    def addresses(self) -> frozenset[bytes]:
        """The IP addresses that the rules balance. Thread-safe."""
        return frozenset(frontend.address for frontend in self._frontends)

    @property
    def lacks_resets(self) -> bool:
        """Whether there is a TCP service, but no permission to reset its clients. Thread-safe."""
        return not self._resets.is_permitted and any(frontend.protocol == TCP for frontend in self._frontends)

    def explain_unsupported(self, config: ServiceConfig) -> str:
        own = self.return_paths.own
        for item in (*config.listen, *(backend.address for backend in config.backends)):
            if isinstance(item, Backend) and item.address in own:
                return f"{item.host} is also the --return-address, which must be an address of its own"
        for item in config.listen:
            if own and len(item.address) not in map(len, own):
                return f"listen {item} needs a --return-address of its address family"
        return explain_unsupported(config)

    def has_rules(self) -> bool:
        with self._table_lock:
            return self._table.exists()

    def is_intact(self) -> bool:
        with self._table_lock:
            return self._table.is_intact()

    def set_return_paths(self, paths: ReturnPaths) -> None:
        """Updates the rules, unless the next `apply` must replace them anyway. Thread-safe."""
        with self._table_lock:
            has_changed = paths != self.return_paths
            self.return_paths = paths
            if has_changed and self.plan is not None and self._table.is_intact():
                self._table.update(build_ruleset(self.plan, paths))

    def apply(self, plan: Plan) -> None:
        frontends = frozenset(make_filter(item) for service in plan.values() for item in service.config.frontends)
        with self._table_lock:
            if self._table.update(build_ruleset(plan, self.return_paths)):
                self._swept = frozenset()
            self.plan = plan
        # A UDP flow may have begun again elsewhere, so each gateway ends its own. But a copy without a backend would
        # keep its client from getting one.
        unbalanced = [_make_unbalanced_filter(item) for item in frontends if item.protocol != TCP]
        self.ending_routes = frozenset([*(item for item in list_filters(plan) if item.protocol == TCP), *unbalanced])
        self._dead_routes = frozenset(list_filters(plan, are_dead=True))
        self._frontends = frontends
        early_cuts, self._early_cuts = self._early_cuts, None
        self.reset_connections(early_cuts or ())
        self._delete_unbalanced_entries(frontends - self._swept)
        self._swept = frontends
        self._scan = None

    def count_connections(self, plan: Plan) -> ConnectionCounts:
        served = self._list_served(plan)
        if served and self._gateway.is_taking_over:
            raise DataPlaneError("the flows of other gateways are not installed yet")
        tally = self._create_tally(plan, served)
        entries = iter(self._entries.list_entries(served, skips_closed=True, closed=tally.closed))
        while batch := list(islice(entries, CARRIED_SAMPLE_SIZE)):
            tally.add(batch)
        self._scan = None
        return self._evaluate(tally, plan, served)

    def observe_scan(self) -> EntryTally | None:
        if (plan := self.plan) is None:
            return None
        uninstalled = self._gateway.omissions.estimate_uninstalled(CARRIED_SAMPLE_SIZE)
        self._uninstalled = _group_by_service(uninstalled, plan, _list_frontends(plan))
        if self._gateway.is_taking_over or not (served := self._list_served(plan)):
            return None
        self._scan = scan = _Scan(self._create_tally(plan, served), served)
        return scan.tally

    def finish_scan(self, observer: ScanObserver) -> None:
        if (scan := self._scan) is not None and scan.tally is observer:
            self._finished_scan = scan

    def take_scanned_counts(self, plan: Plan) -> ConnectionCounts | None:
        """Returns the counts of a scan that began after the last `apply`, `cut` and count, if there is one."""
        scan, self._finished_scan = self._finished_scan, None
        if scan is None or scan is not self._scan or scan.served != self._list_served(plan):
            return None
        return None if self._gateway.is_taking_over else self._evaluate(scan.tally, plan, scan.served)

    def _create_tally(self, plan: Plan, served: _Served) -> EntryTally:
        kept_hosts = {backend.address for service in plan.values() for backend in service.kept}
        is_routed = bool(self.return_paths.own)
        counts_closed = is_routed and self._needs_port_count(plan)
        return EntryTally(
            served, kept_hosts, self._gateway.measure_idle_time, counts_ports=is_routed, counts_closed=counts_closed
        )

    def _needs_port_count(self, plan: Plan) -> bool:
        """With extra ports, one client's flows all have the same address."""
        is_random = not any(service.config.extra_ports for service in plan.values())
        spread = min(map(len, split_prefixes(self.return_paths.sources))) if is_random else 1
        return self.return_ports.needs_count(read_table_usage().entries, spread, time.monotonic())

    def _list_served(self, plan: Plan) -> _Served:
        """A standby counts nothing, because its entries are copies that outlast their connections."""
        return {key: item for key, item in _list_frontends(plan).items() if self._gateway.carries_traffic(key.address)}

    def _evaluate(self, tally: EntryTally, plan: Plan, served: _Served) -> ConnectionCounts:
        if plan == self.plan:
            self._count_carried(tally, plan, served)
            self._record_idle_times(tally, plan, served)
            if self.return_paths.own:
                self._record_return_ports(tally, is_complete=bool(served))
        return _group_by_backend(tally.totals, plan, served)

    def _record_idle_times(self, tally: EntryTally, plan: Plan, served: _Served) -> None:
        standby_addresses = {key.address for key in _list_frontends(plan) if key not in served}
        by_route = self._idle_tracker.update(tally, standby_addresses, time.monotonic())
        idle_times: dict[str, dict[Backend, float]] = {}
        for name, backend, idle_s in _identify_backends(by_route, plan, served):
            times = idle_times.setdefault(name, {})
            times[backend] = min(idle_s, times.get(backend, idle_s))
        self.idle_times = idle_times

    def _count_carried(self, tally: EntryTally, plan: Plan, served: _Served) -> None:
        """A routed gateway carries the responses to its own return address, and the flows whose clients it sees.
        A restored UDP entry can outlast its flow and its record, so it counts only after a packet."""
        own = self.return_paths.own
        carried: dict[Omission | None, list[ConntrackEntry]] = defaultdict(list)
        for entry in tally.sample:
            omission = self._gateway.omissions.find(entry)
            is_unused = (
                entry.protocol != TCP and entry.has_counters and not entry.packets_original + entry.packets_reply
            )
            if omission or (entry.reply_destination in own and not is_unused) or self._gateway.carries_entry(entry):
                carried[omission].append(entry)
        self.carried_counts = _group_by_backend(tally.extrapolate(chain(*carried.values())), plan, served)
        self._unshared = Counter(
            {
                (name, omission): count
                for omission, entries in carried.items()
                if omission
                for name, count in _group_by_service(tally.extrapolate(entries), plan, served).items()
            }
        )

    def _record_return_ports(self, tally: EntryTally, *, is_complete: bool) -> None:
        ports = tally.count_ports()
        self.used_return_addresses = frozenset(key[0] for key in ports) if is_complete else None
        if tally.closed is not None:
            self.return_ports.record(ports, self.return_paths.own, read_table_usage().entries, time.monotonic())

    def cut(self, plan: Plan) -> int:
        dead = set(list_filters(plan, are_dead=True))
        entries = (entry for entry in self._entries.list_entries(dead, skips_closed=True) if get_route(entry) in dead)
        deleted = self._unanswered.select(entries, self.return_paths.own, time.monotonic())
        with self._deletion_lock:
            self._entries.delete(deleted)
            deleted += self._entries.delete_matching(set(list_filters(plan)))
        self._resets.submit(self._select_open(deleted))
        self._scan = None
        return sum(entry.tcp_state not in CLOSED_STATES for entry in deleted)

    def cut_stalled(self, entries: Iterable[ConntrackEntry]) -> None:
        """Cuts those of these stalled connections whose backend is dead. Thread-safe."""
        if stalled := self._select_open(entry for entry in entries if get_route(entry) in self._dead_routes):
            with self._deletion_lock:
                self._entries.delete(stalled)
            self._resets.submit(stalled)

    def reset_connections(self, deleted: Sequence[ConntrackEntry]) -> None:
        if (early_cuts := self._early_cuts) is not None:
            early_cuts += deleted
        if entries := self._select_open(filter(self.is_balanced, deleted)):
            self._resets.submit(entries)

    def take_unattended_closes(self) -> Mapping[tuple[object, ...], float]:
        closes, self._unattended_closes = self._unattended_closes, {}
        return {_decode_connection(key): closed_s for key, closed_s in closes.items()}

    def close(self) -> None:
        for resource in (self._resets, self._entries, self._table):
            resource.close()

    def is_balanced(self, entry: ConntrackEntry) -> bool:
        return (entry.protocol, entry.destination, entry.destination_port, b"", 0) in self._frontends

    def _select_open(self, entries: Iterable[ConntrackEntry]) -> list[ConntrackEntry]:
        """Returns the open TCP connections whose packets may arrive at this gateway."""
        opened = [entry for entry in entries if entry.protocol == TCP and entry.tcp_state not in _NO_CLIENT_STATES]
        served = set(filter(self._gateway.carries_traffic, {entry.destination for entry in opened}))
        return [entry for entry in opened if entry.destination in served]

    def _delete_unbalanced_entries(self, frontends: Iterable[EntryFilter]) -> None:
        """Deletes the entries of flows that began while their frontend had no rule. Only the first packet of a flow
        passes the rules, so a client that keeps sending would never get a backend. A TCP connection that some other
        server has accepted stays."""
        filters = set(map(_make_unbalanced_filter, frontends))
        entries = [
            entry
            for entry in self._entries.list_entries(filters)
            if get_route(entry) in filters and not (entry.protocol == TCP and entry.status & SEEN_REPLY)
        ]
        with self._deletion_lock:
            self._entries.delete(entries)


def _decode_connection(key: bytes) -> tuple[object, ...]:
    """Returns the addresses and ports in an element of the table's sets, in which a port is padded to four bytes."""
    source, destination = key[: len(key) // 2], key[len(key) // 2 :]
    return source[:-4], destination[:-4], int.from_bytes(source[-4:-2]), int.from_bytes(destination[-4:-2])


def _identify_backends[T](by_route: Mapping[Route, T], plan: Plan, served: _Served) -> Iterator[tuple[str, Backend, T]]:
    for (protocol, address, port, target_address, target_port), value in by_route.items():
        target = Backend(target_address, target_port)
        if (owner := served.get(EntryFilter(protocol, address, port))) and target != Backend(address, port):
            name, frontend = owner
            yield name, plan[name].identify_backend(frontend, target), value


def _group_by_backend(totals: Counter[Route], plan: Plan, served: _Served) -> ConnectionCounts:
    counts = {name: Counter[Backend]() for name in plan}
    for name, backend, count in _identify_backends(totals, plan, served):
        counts[name][backend] += count
    return counts


def _group_by_service(totals: Counter[Route], plan: Plan, served: _Served) -> Counter[str]:
    return +Counter({name: sum(counts.values()) for name, counts in _group_by_backend(totals, plan, served).items()})


def _list_frontends(plan: Plan) -> _Served:
    return {make_filter(item): (name, item) for name, service in plan.items() for item in service.counted_frontends}


def list_filters(plan: Plan, *, are_dead: bool = False) -> Iterator[EntryFilter]:
    """Yields a filter for each frontend and each of its ending backends, or each of its dead ones."""
    for service in plan.values():
        backends = service.dead if are_dead else service.ending
        for frontend in service.counted_frontends:
            for backend in backends:
                target = Backend(backend.address, frontend.address.port) if frontend.is_extra else backend
                is_same_family = len(target.address) == len(frontend.address.address)
                if is_same_family and service.identify_backend(frontend, target) in backends:
                    yield make_filter(frontend)._replace(target_address=target.address, target_port=target.port)


def _make_unbalanced_filter(frontend: EntryFilter) -> EntryFilter:
    return frontend._replace(target_address=frontend.address, target_port=frontend.port)
