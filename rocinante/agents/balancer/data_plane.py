"""The interface between the balancer and the kernel."""

from collections.abc import Mapping
from typing import Protocol

from rocinante.backends.flow_planner import Plan
from rocinante.backends.settings import ServiceConfig
from rocinante.flows import Backend


class DataPlaneError(Exception):
    """An operation on the kernel has failed. The message is shown to operators."""


ConnectionCounts = Mapping[str, Mapping[Backend, int]]
"""The number of open connections by service and backend. An omitted one has none."""


class DataPlane(Protocol):
    """The rules and flows of one kernel balancer.

    `explain_unsupported` may be called on any thread. The other methods may block, and raise `DataPlaneError`. They are
    called one at a time, on a thread that is not the agent's event loop. Nothing is removed when the agent stops."""

    def explain_unsupported(self, config: ServiceConfig) -> str:
        """Returns why this data plane cannot serve a service as it is described, or "". The file is then invalid."""

    def has_rules(self) -> bool:
        """Returns whether any rules are in effect, even those of an earlier process or plan."""

    def apply(self, plan: Plan) -> None:
        """Replaces all rules, atomically if possible, and returns when new flows follow them. It moves no flow."""

    def is_intact(self) -> bool:
        """Returns whether the last applied plan is still in effect. It is called at most twice a second."""

    def count_connections(self, plan: Plan) -> ConnectionCounts:
        """Counts the open connections on the `counted_frontends`, including those to backends that the plan lacks.

        The plan is the applied one, or has only a service that has just been removed from it."""

    def cut(self, plan: Plan) -> int:
        """Ends the flows from each service's `counted_frontends` to its `ending` backends, and returns their number.

        The data plane decides which flows of a `dead` backend end too, but ends none that may still work.

        It is called after `apply` when a backend begins to end, becomes dead or recovers, and again whenever a count
        finds a flow to an `evacuated` backend. A recovery lets the data plane forget what it saw during the outage."""
