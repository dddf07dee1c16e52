"""A data plane in memory."""

from collections import Counter

from rocinante.agents.balancer.data_plane import DataPlaneError


class FakePlane:
    """Holds the flows of the service `web`. The operations in `failing` raise, and those in `hooks` run one first."""

    def __init__(self):
        self.plan = None
        self.flows = Counter()
        self.calls = Counter()
        self.failing = set()
        self.hooks = {}

    @property
    def targets(self):
        return set(self.plan["web"].targets) if self.plan else None

    def _begin(self, operation):
        self.calls[operation] += 1
        self.hooks.get(operation, list)()
        if operation in self.failing:
            raise DataPlaneError(f"{operation} is broken")

    def explain_unsupported(self, config):
        return "no extra ports" if config.extra_ports else ""

    def has_rules(self):
        self._begin("inspect")
        return self.plan is not None

    def apply(self, plan):
        self._begin("apply")
        self.plan = plan

    def is_intact(self):
        return self.plan is not None

    def count_connections(self, plan):
        self._begin("count")
        return {name: dict(self.flows) for name in plan if name == "web"}

    def cut(self, plan):
        self._begin("cut")
        return sum(self.flows.pop(backend, 0) for item in plan.values() for backend in item.ending)
