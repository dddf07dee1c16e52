"""Decides whether a gateway or director can serve its clients. Performs no I/O.

keepalived's fault file, the routes for BIRD, the metrics and the reports all come from the result of `decide_serving`.
Each address family, which is identified by its IP version, has its own state.

| State | Fault file | Own return address | Listen addresses |
| --- | --- | --- | --- |
| FORWARDING_DISABLED, BACKENDS_UNREACHABLE, PREVIOUS_FAULT | yes | withdrawn | withdrawn |
| DROPPING | yes | lowest rank | lowest rank |
| NO_RETURN_PATH | yes | announced | withdrawn |
| NO_RULES, STARTING | no | withdrawn | withdrawn |
| TESTING_RETURN_PATH | no | announced | withdrawn |
| LAST_RESORT, STANDBY, PREFERRED | no | announced | announced |

An evacuated host keeps its state. Its routes lose against those of every gateway in service that has the flows, and it
fails `/ready`, which lowers its VRRP priority. The traffic therefore returns to it if all others die, without a
decision that would need the cluster.

A finding that is unknown changes nothing: it neither ends a fault, nor withdraws a host that serves. A host that
is untestable serves, and its reports state that it is not tested (readiness.py)."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace
from enum import Enum, IntEnum, StrEnum, auto
from typing import Final, NamedTuple


class Outcome(Enum):
    """The members are ordered from the best to the worst."""

    PASSED = auto()
    UNTESTABLE = auto()
    """The test cannot give a result on this host, so waiting for one would keep a working host from serving."""
    UNKNOWN = auto()
    FAILED = auto()


def get_ip_version(address: bytes) -> int:
    return 4 if len(address) == 4 else 6


@dataclass(frozen=True, slots=True)
class Finding:
    """The result of one test of a host. The reason is only displayed."""

    outcome: Outcome
    reason: str = ""
    families: Mapping[int, Finding] = field(default_factory=dict, compare=False)
    """The result for each family that was tested. Without any, this one applies to both."""

    @classmethod
    def failed(cls, reason: str) -> Finding:
        return cls(Outcome.FAILED, reason)

    @classmethod
    def combine(cls, families: Mapping[int, Finding]) -> Finding:
        return replace(max(families.values(), key=lambda item: item.outcome.value, default=PASSED), families=families)

    def select(self, version: int) -> Finding:
        return self.families.get(version, PASSED) if self.families else self


PASSED: Final = Finding(Outcome.PASSED)
UNTESTABLE: Final = Finding(Outcome.UNTESTABLE)
UNKNOWN: Final = Finding(Outcome.UNKNOWN)


class FlowCopies(Enum):
    """What a gateway has of the other gateways' flows."""

    MISSING = auto()
    """It has not received them since it booted."""
    OUTDATED = auto()
    """Its agent was absent, and has not caught up. It keeps its clients, because no other gateway has the flows that
    have begun here during that absence."""
    RECEIVED = auto()
    """An outage of the cluster does not change this. A gateway cannot know whether the others share the outage, and
    moving its traffic would break the flows that have begun since."""


class RouteMetric(IntEnum):
    """The rank of an announced route. Configurations of routing daemons depend on the numbers."""

    PREFERRED = 1
    STANDBY = 2
    BACKUP = 3
    """It is another gateway's return address."""
    LAST_RESORT = 4
    EVACUATED = 5
    """It ranks between the previous two (agents/gateway/announcements.py)."""
    DROPPING = 6
    """The gateway drops its clients' packets, so any other is better. If there is none, it keeps what still works.
    An evacuated standby has it too, as does a backup route with outdated copies."""


Routes = Mapping[bytes, RouteMetric]


class HostFacts(NamedTuple):
    """The defaults describe a director, which announces no route and resets no client."""

    has_rules: bool
    forwarding: Finding
    backend_path: Finding
    return_path: Finding = PASSED
    """Whether the backends' responses to the return address arrive."""
    passage: Finding = PASSED
    """Whether the clients' packets pass its firewalls and interfaces."""
    is_vrrp_member: bool = False
    is_standby: bool = False
    """Whether another gateway holds this one's virtual addresses."""
    copies: FlowCopies = FlowCopies.RECEIVED
    has_all_flows: bool = False
    """Whether the kernel has every flow of the cluster at this moment."""
    links: Finding = UNKNOWN
    """Whether the cluster has every flow of the other datacenters."""
    listen_addresses: frozenset[bytes] = frozenset()
    own_return_addresses: frozenset[bytes] = frozenset()
    other_return_addresses: frozenset[bytes] = frozenset()
    is_evacuated: bool = False


class ServingState(StrEnum):
    FORWARDING_DISABLED = auto()
    BACKENDS_UNREACHABLE = auto()
    DROPPING = auto()
    NO_RETURN_PATH = auto()
    PREVIOUS_FAULT = auto()
    """The previous process found a fault, and this one has not finished its tests."""
    NO_RULES = auto()
    STARTING = auto()
    TESTING_RETURN_PATH = auto()
    LAST_RESORT = auto()
    STANDBY = auto()
    PREFERRED = auto()

    @property
    def is_fault(self) -> bool:
        """Whether keepalived must give up the address. It tests the rules itself, also while the agent is stopped."""
        return not self.is_served and self not in (self.NO_RULES, self.STARTING, self.TESTING_RETURN_PATH)

    @property
    def can_serve(self) -> bool:
        return not self.is_fault and self is not ServingState.NO_RULES

    @property
    def attracts_clients(self) -> bool:
        return self.is_served or self is ServingState.DROPPING

    @property
    def is_served(self) -> bool:
        return self in (self.LAST_RESORT, self.STANDBY, self.PREFERRED)

    @property
    def attracts_responses(self) -> bool:
        """The route of a return address can pass its test only while it is announced."""
        return self.attracts_clients or self in (self.NO_RETURN_PATH, self.TESTING_RETURN_PATH)


class Serving(NamedTuple):
    """The state is that of a family that is served, or else that of a family with a fault."""

    state: ServingState
    reason: str
    routes: Routes = frozendict()
    may_reset: bool = False
    """Whether the host may reset a client for whose connection it has no entry."""
    families: Mapping[int, Serving] = frozendict()
    handover: str = ""
    """Why it has the fault file without a fault, or ""."""

    @classmethod
    def combine(cls, families: Mapping[int, Serving]) -> Serving:
        first = min(families.values(), key=lambda item: (not item.state.is_served, not item.state.is_fault))
        return first._replace(families=families)

    def select(self, version: int) -> Serving:
        return self.families.get(version, self)

    @property
    def family_fault(self) -> str:
        """Names the fault of one family while the other is served."""
        faults = (
            f"IPv{key} is not served: {item.reason}" for key, item in self.families.items() if item.state.is_fault
        )
        return "" if self.state.is_fault else next(faults, "")


_REASONS: Final = {
    ServingState.NO_RULES: "the rules have not been applied yet",
    ServingState.STARTING: "the host has not been tested yet",
    ServingState.TESTING_RETURN_PATH: "the route of the return address has not been tested yet",
    ServingState.LAST_RESORT: "this gateway lacks flows of the other gateways",
    ServingState.STANDBY: "another gateway holds the virtual addresses",
    ServingState.PREFERRED: "this host has no fault",
}
AFTER_BOOT: Final = Serving(ServingState.STARTING, _REASONS[ServingState.STARTING])


def decide_serving(facts: HostFacts, previous: Serving) -> Serving:
    """Returns what a host must do. `previous` is the last decision since it booted, or AFTER_BOOT."""
    families = {
        version: Serving(*_select_state(facts, version, previous.select(version)))
        for version in _list_versions(facts, previous)
    }
    serving = Serving.combine(families)
    routes = {
        address: metric
        for version in (4, 6)
        for address, metric in _select_routes(serving.select(version).state, facts).items()
        if get_ip_version(address) == version
    }
    is_synchronized = facts.has_all_flows and facts.links.outcome is Outcome.PASSED
    return serving._replace(routes=routes, may_reset=serving.state.is_served and is_synchronized)


def _list_versions(facts: HostFacts, previous: Serving) -> list[int]:
    """Returns the families that the host must serve. Not all are known until its services have started."""
    versions = {*facts.forwarding.families, *facts.backend_path.families, *map(get_ip_version, facts.listen_addresses)}
    if facts.backend_path == UNKNOWN and not facts.backend_path.families:
        versions.update(previous.families)
    return sorted(versions) or [4]


def _select_state(facts: HostFacts, version: int, previous: Serving) -> tuple[ServingState, str]:
    findings = {
        ServingState.FORWARDING_DISABLED: facts.forwarding.select(version),
        ServingState.BACKENDS_UNREACHABLE: facts.backend_path.select(version),
        ServingState.DROPPING: facts.passage.select(version),
        # A VRRP pair shares its return address, so moving the traffic within it would not repair that route.
        ServingState.NO_RETURN_PATH: PASSED if facts.is_vrrp_member else facts.return_path.select(version),
    }
    for fault, finding in findings.items():
        if finding.outcome is Outcome.FAILED:
            return fault, finding.reason
    unknown = [fault for fault, finding in findings.items() if finding.outcome is Outcome.UNKNOWN]
    if unknown and previous.state.is_fault:
        return previous.state, previous.reason
    if not facts.has_rules:
        state = ServingState.NO_RULES
    elif unknown and not previous.state.attracts_clients:
        state = ServingState.TESTING_RETURN_PATH if unknown == [ServingState.NO_RETURN_PATH] else ServingState.STARTING
    elif facts.copies is FlowCopies.MISSING:
        state = ServingState.LAST_RESORT
    else:
        state = ServingState.STANDBY if facts.is_standby else ServingState.PREFERRED
    return state, _REASONS[state]


def _select_routes(state: ServingState, facts: HostFacts) -> Routes:
    if facts.is_standby and facts.copies is FlowCopies.MISSING:  # it would tie with a master that has just booted too
        return {}
    if state is ServingState.DROPPING:  # a standby would tie with a master that has the same fault
        addresses = () if facts.is_standby else facts.listen_addresses | facts.own_return_addresses
        return dict.fromkeys(addresses, RouteMetric.DROPPING)
    own = _rank_own_addresses(facts)
    routes: dict[bytes, RouteMetric] = {}
    if state.attracts_responses:
        routes |= dict.fromkeys(facts.own_return_addresses, own)
    if state.attracts_clients:
        routes |= dict.fromkeys(facts.listen_addresses, own)
        if facts.copies is not FlowCopies.MISSING:  # otherwise it would take responses for which it has no entry
            routes |= dict.fromkeys(facts.other_return_addresses, _rank_backup_routes(facts))
    return routes


def _rank_own_addresses(facts: HostFacts) -> RouteMetric:
    if facts.copies is FlowCopies.MISSING:
        return RouteMetric.LAST_RESORT
    if facts.is_evacuated:  # it must not tie with a gateway that lacks flows, or with its master
        return RouteMetric.DROPPING if facts.is_standby else RouteMetric.EVACUATED
    return RouteMetric.STANDBY if facts.is_standby else RouteMetric.PREFERRED


def _rank_backup_routes(facts: HostFacts) -> RouteMetric:
    if facts.copies is FlowCopies.OUTDATED:  # a withdrawal would break the flows of an address that only it announces
        return RouteMetric.DROPPING
    if facts.is_evacuated:  # it must not tie with another evacuated gateway for that one's address
        return RouteMetric.DROPPING if facts.is_standby else RouteMetric.LAST_RESORT
    return RouteMetric.BACKUP
