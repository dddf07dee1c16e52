"""The status of an agent, as agents report it and nodes show it."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from enum import StrEnum
from typing import Annotated, Any, Final

from rocinante.errors import InvalidArgument
from rocinante.formats.dataclass_convert import values_of

SILENT_MS: Final = 35_000
"""Agents report every 10 s. One that has been silent for this long may be gone."""
_TEXT_BYTES_MAX: Final = {"kind": 32, "host": 255, "place": 255, "version": 64, "problem": 1_000, "about": 1_000}


class AgentState(StrEnum):
    READY = "ready"
    NOT_READY = "not ready"
    SILENT = "silent"


@dataclass(frozen=True, slots=True)
class AgentView:
    """One agent's last report, from `heard_ms` ago. The texts describe the fields in the OpenAPI document, too."""

    kind: Annotated[str, "conntrack, haproxy or sniff"]
    host: str
    place: Annotated[str, "The place at which it listens or captures; empty: the default"] = ""
    ready: bool = True
    problem: Annotated[str, "Why it is not ready, for people"] = ""
    about: Annotated[str, "A description of its work, in one line"] = ""
    coverage: Annotated[float | None, "For a gateway: the share of its flows that another one could take over"] = None
    waiting: Annotated[int, "Flows or entries that the cluster does not have yet"] = 0
    lag_ms: Annotated[
        int, "How far the cluster is behind: the time of the last batch, or the time since it accepts none"
    ] = 0
    up_ms: int = 0
    version: str = ""
    instance: Annotated[int, "A random number of its process"] = 0
    heard_ms: Annotated[int, "The time since this report"] = 0

    @property
    def state(self) -> AgentState:
        if self.heard_ms > SILENT_MS:
            return AgentState.SILENT
        return AgentState.READY if self.ready else AgentState.NOT_READY


def newest(views: Iterable[AgentView]) -> tuple[AgentView, ...]:
    """The last report of each process, ordered by kind, host and place. If an agent was killed and started again, only
    the new process counts. Two processes that both report are on hosts with the same name."""
    views = sorted(views, key=lambda view: -view.heard_ms)
    processes = {view.instance: view for view in views}
    last = {_who(view): view for view in views}
    shown = [view for view in processes.values() if view is last[_who(view)] or view.heard_ms < SILENT_MS / 2]
    return tuple(sorted(shown, key=lambda view: (_who(view), view.instance)))


def connected_gateways(views: Iterable[AgentView]) -> int:
    """Count the conntrack agents that are still reporting. Only these close connections that are cut off."""
    return sum(view.kind == "conntrack" and view.state is not AgentState.SILENT for view in views)


def _who(view: AgentView) -> tuple[str, str, str]:
    return view.kind, view.host, view.place


def check_agent(view: AgentView) -> None:
    """Checks a report before it is kept and shown. Raises InvalidArgument."""
    for name, most in _TEXT_BYTES_MAX.items():
        if (size := len(getattr(view, name).encode())) > most:
            raise InvalidArgument(f"agent.{name}", f"has {size} bytes, at most {most} are expected")
    if not view.kind or not view.host or not view.instance:
        raise InvalidArgument("agent", "says not who it is: kind, host and instance are expected")
    if view.coverage is not None and not 0 <= view.coverage <= 1:
        raise InvalidArgument("agent.coverage", f"is {view.coverage}, from 0 to 1 is expected")


def agent_to_json(view: AgentView) -> dict[str, Any]:
    """An agent as in the REST API."""
    return values_of(view) | {"instance": f"{view.instance:016x}", "state": view.state}


def agent_from_json(item: dict[str, Any]) -> AgentView:
    return AgentView(**{name: item[name] for name in AgentView.__slots__} | {"instance": int(item["instance"], 16)})
