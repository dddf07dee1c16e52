"""The summary of a fleet of load balancers, whose size is bounded however many there are."""

from collections import Counter, defaultdict
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Annotated, Final

from rocinante.formats.agents import AgentState, AgentView

DEFAULT_NAME: Final = "default"
OTHER_NAMES: Final = "(other)"
GROUPS_MAX: Final = 20
"""Maximum number of names with a group of their own. It bounds the tables and the metrics' label values."""
LISTED_BALANCERS_MAX: Final = 20
"""Maximum number of individual balancers in a summary."""
RECENT_CONFLICTS_S: Final = 300.0
"""How long a conflict counts as recent, and so how long its alert lasts."""
COUNTER_NAMES: Final = ("claims", "fallbacks", "conflicts")


@dataclass(frozen=True, slots=True)
class BalancerGroup:
    """The balancers with one name. The counters are sums over the current members."""

    name: str
    balancers: int
    ready: int
    not_ready: int
    silent: Annotated[int, "Number of balancers that have not reported for 35 s"]
    lag_ms: Annotated[int, "The highest lag of a balancer that is reporting"]
    claims: int
    fallbacks: Annotated[int, "Local choices that were used without the cluster's confirmation"]
    conflicts: Annotated[int, "Flows for which a balancer used another backend than the others"]
    recent_conflicts: Annotated[int, "Conflicts in the last five minutes, of the balancers that are reporting"]


def group_balancers(views: Iterable[AgentView]) -> list[BalancerGroup]:
    """Groups balancers by name, largest group first. The names beyond `GROUPS_MAX` share the last group."""
    by_name: dict[str, list[AgentView]] = defaultdict(list)
    for view in views:
        by_name[view.name or DEFAULT_NAME].append(view)
    others = by_name.pop(OTHER_NAMES, [])
    names = sorted(by_name, key=lambda name: (-len(by_name[name]), name))
    others += [view for name in names[GROUPS_MAX:] for view in by_name[name]]
    groups = [summarize_group(name, by_name[name]) for name in names[:GROUPS_MAX]]
    return [*groups, summarize_group(OTHER_NAMES, others)] if others else groups


def summarize_group(name: str, members: Sequence[AgentView]) -> BalancerGroup:
    states = Counter(view.state for view in members)
    reporting = [view for view in members if view.state is not AgentState.SILENT]
    return BalancerGroup(
        name=name,
        balancers=len(members),
        ready=states[AgentState.READY],
        not_ready=states[AgentState.NOT_READY],
        silent=states[AgentState.SILENT],
        lag_ms=max((view.lag_ms for view in reporting), default=0),
        claims=sum(view.claims for view in members),
        fallbacks=sum(view.fallbacks for view in members),
        conflicts=sum(view.conflicts for view in members),
        recent_conflicts=sum(view.recent_conflicts for view in reporting),
    )


def select_balancers(views: Iterable[AgentView], search: str = "") -> list[AgentView]:
    """Returns the balancers whose description contains `search`, or without it those with a problem, worst first."""
    if search:
        selected = [view for view in views if search.casefold() in describe_balancer(view).casefold()]
    else:
        selected = [view for view in views if view.state is not AgentState.READY or view.recent_conflicts]
    return sorted(
        selected,
        key=lambda view: (
            view.state is not AgentState.SILENT,
            view.ready,
            -view.recent_conflicts,
            describe_balancer(view),
        ),
    )


def describe_balancer(view: AgentView) -> str:
    return f"{view.name or DEFAULT_NAME} on {view.host}{f' ({view.place})' if view.place else ''}"
