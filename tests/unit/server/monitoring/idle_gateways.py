"""A service whose gateways report idle connections."""

from rocinante.backends.records import CONNTRACK_AGENT
from rocinante.formats.backends import BackendState
from tests.unit.server.monitoring.fleet import IDLE, Fleet


class Gateways(Fleet):
    """lb1 has three connections that have been idle for 12.5 minutes."""

    def __init__(self, state=BackendState.DRAINING):
        super().__init__()
        self.change(state)
        self.count(1, 3, 750)

    def count(self, instance, connections, idle_s, kind=CONNTRACK_AGENT, **fields):
        self.confirm(instance, IDLE._replace(connections=connections, idle_s=idle_s), kind=kind, **fields)
