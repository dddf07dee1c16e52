"""Decides whether this host forwards the packets of its services, which it does not under the FORWARD policy of Docker
or ufw, or with forwarding disabled on one interface. Performs no I/O of its own, and takes the time as an argument.

The gateway passes three *kinds* of packets through its own kernel (packet_injector.py). That needs no traffic, no peer
and no live backend, so a standby finds the fault too, and a gateway that has given up its traffic finds the repair.

A working firewall also drops packets, by their source, port or rate. A drop therefore counts only under these rules:

- The packets imitate flows that have been *served*, here or at another gateway. A kind passes if any of them passes.
- Without such flows, they come from an invented client. An allowlist would refuse it, so only its responses count.
- Requests and new connections are no fault while the host forwards the first packets of real clients.
- Once a new connection has passed, no other is tried until the firewall changes. It would use up a rate limit.

The host has passed only if all three kinds have. With neither that result nor a drop that counts, it is untestable."""

from collections.abc import Collection, Iterable, Iterator, Sequence
from enum import StrEnum
from itertools import islice
from math import inf
from typing import Final, NamedTuple, Protocol

from rocinante.agents.balancer.serving import PASSED, UNKNOWN, UNTESTABLE, Finding, Outcome, get_ip_version
from rocinante.agents.conntrack.entry import ConntrackEntry
from rocinante.agents.conntrack.layout import DST_NAT, SEEN_REPLY
from rocinante.agents.gateway import constants
from rocinante.agents.gateway.entry_filter import EntryFilter, make_filter
from rocinante.backends.flow_planner import Plan
from rocinante.flows import Backend

_CLIENTS_MAX: Final = 3
"""Number of served clients that are imitated. A firewall may have banned one or two since."""
_ENTRIES_MAX: Final = 4_096
"""Number of entries among which they are sought."""
_SAMPLE_INTERVAL_S: Final = 60.0


class PacketKind(StrEnum):
    REQUEST = "requests"
    RESPONSE = "responses"
    NEW = "new connections"


_ROUNDS: Final = {PacketKind.REQUEST: 3, PacketKind.RESPONSE: 3, PacketKind.NEW: 10}
"""The consecutive rounds with drops that make a fault. A rate limit passes a new connection in between."""


class _Result(NamedTuple):
    finding: Finding
    kind: PacketKind
    """The kind of packets that has decided it."""

    @property
    def is_drop(self) -> bool:
        return self.finding.outcome is Outcome.FAILED


class Injector(Protocol):
    """`PacketInjector` describes the methods."""

    def list_entries(self, frontends: Collection[EntryFilter]) -> Iterable[ConntrackEntry]: ...

    def list_admitting_addresses(self, version: int) -> Collection[bytes]: ...

    def inject(self, flow: ConntrackEntry, kind: PacketKind) -> Finding: ...


class ForwardProbe:
    """Tests one address family."""

    def __init__(self, version: int, injector: Injector) -> None:
        self._version = version
        self._injector = injector
        self._served: Sequence[ConntrackEntry] = ()
        self._sampled_s = self._due_s = -inf
        self._generation: int | None = None
        self._admits_clients = False
        """Whether a new connection has passed since the firewall changed."""
        self._failed_rounds = 0
        self._finding = UNKNOWN

    def run_round(self, plan: Plan, generation: int, now_s: float) -> Finding:
        """`generation` changes with the host's nftables rules, which include those of iptables."""
        if generation != self._generation:
            self._generation = generation
            self._admits_clients = False
        elif now_s < self._due_s:
            return self._finding
        self._due_s = now_s + constants.FORWARD_PROBE_INTERVAL_S
        frontends = dict(self._list_frontends(plan))
        finding, kind = self._test_family(frontends, now_s) if frontends else _Result(UNTESTABLE, PacketKind.REQUEST)
        if finding.outcome is not Outcome.FAILED:
            self._failed_rounds = 0
            self._finding = finding
            return finding
        self._failed_rounds += 1
        if self._failed_rounds < _ROUNDS[kind]:
            self._due_s = now_s
        else:
            problem = f"this host does not forward the IPv{self._version} {kind} of its services"
            self._finding = Finding.failed(f"{problem}: {finding.reason}")
        return self._finding

    def _list_frontends(self, plan: Plan) -> Iterator[tuple[EntryFilter, Backend]]:
        """Yields each frontend with one of its targets. One without a target rejects its clients on purpose."""
        for service in plan.values():
            for frontend in service.config.frontends:
                if get_ip_version(frontend.address.address) == self._version:
                    for target in islice(service.select_targets(frontend), 1):
                        port = frontend.address.port if frontend.is_extra else target.port
                        yield make_filter(frontend), Backend(target.address, port)

    def _test_family(self, frontends: dict[EntryFilter, Backend], now_s: float) -> _Result:
        self._served = [flow for flow in self._served if _get_frontend(flow) in frontends]
        invented = [_invent_flow(*item) for item in islice(frontends.items(), _CLIENTS_MAX)]
        if now_s < self._sampled_s + _SAMPLE_INTERVAL_S:
            result = self._test_kinds(invented)
            if not result.is_drop:
                return result
        # A drop is judged by the current clients. Those of a host that has the fault may all have left.
        self._sampled_s = now_s
        self._served = self._sample_flows(frontends) or (self._served if self._failed_rounds else ())
        result = self._test_kinds(invented)
        if self._served or not result.is_drop:
            return result
        response = self._test_kind(invented, PacketKind.RESPONSE)
        return response if response.is_drop else result._replace(finding=UNTESTABLE)

    def _sample_flows(self, frontends: Collection[EntryFilter]) -> list[ConntrackEntry]:
        by_client: dict[bytes, ConntrackEntry] = {}
        for entry in islice(self._injector.list_entries(frontends), _ENTRIES_MAX):
            if entry.status & SEEN_REPLY and entry.status & DST_NAT and _get_frontend(entry) in frontends:
                by_client[entry.source] = entry
                if len(by_client) == _CLIENTS_MAX:
                    break
        return list(by_client.values())

    def _test_kinds(self, invented: Sequence[ConntrackEntry]) -> _Result:
        """Returns the worst result, and stops at the first drop."""
        flows = [*self._served, *(invented if len(self._served) < _CLIENTS_MAX else ())]
        tests = {PacketKind.REQUEST: flows, PacketKind.RESPONSE: flows}
        if not self._admits_clients:
            # The invented client comes first, because a firewall may limit the new connections of each real one.
            tests[PacketKind.NEW] = [*invented, *self._served]
        results = []
        for kind, imitated in tests.items():
            results.append(self._test_kind(imitated, kind))
            if results[-1].is_drop:
                break
        return max(results, key=lambda result: result.finding.outcome.value)

    def _test_kind(self, flows: Sequence[ConntrackEntry], kind: PacketKind) -> _Result:
        drops = []
        for flow in flows:
            finding = self._injector.inject(flow, kind)
            if finding.outcome is Outcome.PASSED:
                self._admits_clients |= kind is PacketKind.NEW
                return _Result(PASSED, kind)
            # The drop of an invented client proves nothing if the served ones cannot be tested.
            if finding.outcome is Outcome.FAILED and (flow in self._served or not self._served):
                drops.append(finding)
        if not drops:
            return _Result(UNTESTABLE, kind)
        if kind is not PacketKind.RESPONSE:
            admitting = self._injector.list_admitting_addresses(self._version)
            if any(flow.destination in admitting for flow in flows):
                return _Result(PASSED, kind)
        return _Result(drops[0], kind)


def _get_frontend(entry: ConntrackEntry) -> EntryFilter:
    return EntryFilter(entry.protocol, entry.destination, entry.destination_port)


def _invent_flow(frontend: EntryFilter, backend: Backend) -> ConntrackEntry:
    """The client is a neighbor of the listen address, so it is on that segment, or else behind the default route."""
    client = frontend.address[:-1] + bytes((frontend.address[-1] ^ 2,))
    return ConntrackEntry(
        source=client,
        destination=frontend.address,
        destination_port=frontend.port,
        reply_source=backend.address,
        reply_source_port=backend.port,
        protocol=frontend.protocol,
    )
