"""The status of an agent, as reported by agents and displayed by nodes."""

from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, Any, Final

from rocinante.errors import InvalidArgument
from rocinante.formats.dataclass_convert import dataclass_to_dict, rename_keys
lazy from rocinante.pb.v1 import cluster_pb2

BALANCER_KIND: Final = "balancer"
"""The kind of a load balancer that uses a flow affinity."""
AGENT_SILENT_MS: Final = 35_000
"""An agent that has not reported for this long is considered silent and may have exited. Agents report every 10 s."""
HELD_ADDRESSES_MAX: Final = 256
"""Number of a host's virtual addresses that are compared with those of the others."""
_ADDRESS_CHARACTERS_MAX: Final = 45
_TEXT_BYTES_MAX: Final = {
    "kind": 32,
    "name": 255,
    "host": 255,
    "place": 255,
    "version": 64,
    "status_instance": 16,
    "problem": 1_000,
    "about": 1_000,
}


class AgentState(StrEnum):
    READY = "ready"
    NOT_READY = "not ready"
    SILENT = "silent"


@dataclass(frozen=True, slots=True)
class AgentView:
    """The last status report of an agent, received `last_contact_ms` ago. The annotations also serve as field
    descriptions in the OpenAPI document."""

    kind: Annotated[str, "balancer, conntrack, haproxy, ipvs, ratelimit or sniff"]
    host: str
    place: Annotated[str, "Where the agent listens or captures; empty for the default"] = ""
    ready: bool = True
    problem: Annotated[str, "Human-readable reason why the agent is not ready"] = ""
    about: Annotated[str, "One-line summary of what the agent is doing"] = ""
    coverage: Annotated[
        float | None, "For a gateway, the fraction of its flows that another gateway could take over"
    ] = None
    waiting: Annotated[int, "Number of flows or entries that have not been written to the cluster yet"] = 0
    lag_ms: Annotated[
        int,
        "Write lag: the latency of the last batch, or the time since the cluster stopped accepting batches. "
        "For a balancer, the age of its copy of the flows",
    ] = 0
    up_ms: Annotated[int, "Time since the agent started"] = 0
    version: str = ""
    instance: Annotated[int, "Random ID of the agent process"] = 0
    last_contact_ms: Annotated[int, "Time since this report was received"] = 0
    name: Annotated[str, "For a balancer, the name by which it is grouped"] = ""
    claims: Annotated[int, "For a balancer, the number of its claims"] = 0
    fallbacks: Annotated[int, "For a balancer, the local choices that it used without the cluster's confirmation"] = 0
    conflicts: Annotated[int, "For a balancer, the flows for which it used another backend than the others"] = 0
    recent_conflicts: Annotated[int, "For a balancer, its conflicts in the last five minutes"] = 0
    pid: Annotated[int, "For a balancer, its process ID"] = 0
    status_instance: Annotated[
        str, "The ID of the agent's reports on the backends, which a restart keeps; empty if it may write none"
    ] = ""

    @property
    def state(self) -> AgentState:
        """`SILENT` after 35 s without a report, otherwise the readiness that the agent reported."""
        if self.last_contact_ms > AGENT_SILENT_MS:
            return AgentState.SILENT
        return AgentState.READY if self.ready else AgentState.NOT_READY


AGENT_API_NAMES: Final = {name: name for name in AgentView.__slots__} | {"last_contact_ms": "heard_ms"}
"""The name in JSON and protobuf of each field of `AgentView`."""


def latest_agent_reports(views: Iterable[AgentView]) -> tuple[AgentView, ...]:
    """Returns the latest report of each agent process, sorted by kind, host and `place`.

    If an agent was killed and restarted, only the new process is included. Two such processes that both keep reporting
    run on different hosts with the same name. Balancers are all included, because a process may have several, and the
    nodes detect their restarts."""
    views = sorted(views, key=lambda view: -view.last_contact_ms)
    processes = {view.instance: view for view in views}
    latest = {_agent_identity(view): view for view in views}
    current = [
        view
        for view in processes.values()
        if view.kind == BALANCER_KIND
        or view is latest[_agent_identity(view)]
        or view.last_contact_ms < AGENT_SILENT_MS / 2
    ]
    return tuple(sorted(current, key=lambda view: (_agent_identity(view), view.instance)))


def is_same_agent(one: AgentView, other: AgentView) -> bool:
    """Returns whether either process could be a restart of the other."""
    return one.kind != BALANCER_KIND and _agent_identity(one) == _agent_identity(other)


def count_connected_gateways(views: Iterable[AgentView]) -> int:
    """Returns the number of conntrack and IPVS agents that are still reporting. Only these agents can close
    connections that have been cut."""
    return sum(view.kind in ("conntrack", "ipvs") and view.state is not AgentState.SILENT for view in views)


def _agent_identity(view: AgentView) -> tuple[str, str, str]:
    return view.kind, view.host, view.place


def validate_agent_report(view: AgentView) -> None:
    """Validates an agent's report before it is stored and displayed. Raises InvalidArgument."""
    for name, size_max in _TEXT_BYTES_MAX.items():
        if (size := len(getattr(view, name).encode())) > size_max:
            raise InvalidArgument(f"agent.{name}", f"must be at most {size_max} bytes, got {size}")
    if not view.kind or not view.host or not view.instance:
        raise InvalidArgument("agent", "must include kind, host and instance")
    if view.coverage is not None and not 0 <= view.coverage <= 1:
        raise InvalidArgument("agent.coverage", f"must be between 0 and 1, got {view.coverage}")


def validate_held_addresses(held: cluster_pb2.HeldAddresses) -> None:
    """Raises InvalidArgument."""
    if len(held.held_ms) > HELD_ADDRESSES_MAX or any(len(text) > _ADDRESS_CHARACTERS_MAX for text in held.held_ms):
        raise InvalidArgument("held", f"must have at most {HELD_ADDRESSES_MAX} IP addresses")


def agent_to_fields(view: AgentView) -> dict[str, Any]:
    """Returns the fields of an agent's protobuf message."""
    return rename_keys(dataclass_to_dict(view), AGENT_API_NAMES)


def agent_to_json(view: AgentView) -> dict[str, Any]:
    """Converts an agent's status to its REST API representation."""
    return agent_to_fields(view) | {"instance": f"{view.instance:016x}", "state": view.state}


def agent_from_json(item: dict[str, Any]) -> AgentView:
    """Converts an agent's REST API representation. A field that the node does not send gets its default."""
    fields = {name: item[key] for name, key in AGENT_API_NAMES.items() if key in item}
    fields["instance"] = int(item["instance"], 16)
    return AgentView(**fields)


def agent_from_message(message: cluster_pb2.Agent) -> AgentView:
    """Converts an agent's protobuf message."""
    fields = {name: getattr(message, key) for name, key in AGENT_API_NAMES.items()}
    if not message.HasField("coverage"):
        fields["coverage"] = None
    return AgentView(**fields)
