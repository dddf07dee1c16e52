"""Clients that behave like applications: pools that reconnect, and visitors whose number comes in bursts."""

from typing import TYPE_CHECKING, Final

from tests.sim.conntrack.kernel.packet import TCP

from .traffic import Flow, FlowState

if TYPE_CHECKING:
    from .world import World

_RECONNECT_S: Final = 0.25
_POOL_INTERVAL_S: Final = 1.0
_VISITOR_INTERVAL_S: Final = 2.0
"""The mean times between the requests of a pooled connection and between visitors, at the average level."""
_VISIT_REQUEST_S: Final = 0.4


class Application:
    """Its activity changes every few seconds, mostly between a third and three times the average."""

    def __init__(self, world: World, pool_size: int) -> None:
        self._world = world
        self._scheduler = world.scheduler
        self._level = 1.0
        self.is_active = True
        self.pool = [self._connect() for _ in range(pool_size)]
        self._vary()
        self._visit()
        self._replace_broken()

    def _connect(self) -> Flow:
        return self._world.traffic.open_flow(TCP, _POOL_INTERVAL_S / self._level)

    def _vary(self) -> None:
        if self.is_active:
            self._level = self._scheduler.random.lognormvariate(0, 1)
            for flow in self.pool:
                flow.interval_s = max(_POOL_INTERVAL_S / self._level, _VISIT_REQUEST_S)
            self._scheduler.schedule(self._scheduler.random.uniform(3, 8), None, "burst", self._vary)

    def _visit(self) -> None:
        """A third of the visitors end their connection with a reset."""
        if self.is_active:
            random = self._scheduler.random
            flow, resets = self._world.traffic.open_flow(TCP, _VISIT_REQUEST_S), random.random() < 0.3
            self._scheduler.schedule(random.choice((0.5, 1.0, 4.0)), None, "leave", lambda: self._leave(flow, resets))
            pause_s = random.expovariate(min(self._level, 3.0) / _VISITOR_INTERVAL_S)
            self._scheduler.schedule(pause_s, None, "visit", self._visit)

    def _leave(self, flow: Flow, resets: bool) -> None:
        if flow.state is FlowState.CONNECTING:
            self._scheduler.schedule(1.0, None, "leave", lambda: self._leave(flow, resets))
        else:
            flow.close(resets=resets)

    def _replace_broken(self) -> None:
        if self.is_active:
            alive = FlowState.CONNECTING, FlowState.OPEN
            self.pool = [flow if flow.state in alive else self._connect() for flow in self.pool]
            self._scheduler.schedule(_RECONNECT_S, None, "reconnect", self._replace_broken)
