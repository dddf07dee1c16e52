"""A node with balancers that confirm its states, for the tests of drains."""

from rocinante.backends.records import (
    digest_intents,
    parse_backend_address,
)
from rocinante.flows import FlowRecord
from rocinante.flows.session import session_flow
from rocinante.formats.backends import BackendState
from tests.unit.server.monitoring.status_records import UP, A, B, StatusNode

IDLE = UP._replace(connections=0)


class Fleet(StatusNode):
    """Two balancers that count connections, and confirm the states that `change` sets."""

    digest = 0

    def change(self, state):
        intent = self.set_state(A, state)
        self.digest = digest_intents([] if state is BackendState.ENABLED else [intent])

    def confirm(self, instance, entry=IDLE, origin="dc1", **fields):
        entries = {B: UP} if entry is None else {A: entry, B: UP}
        defaults = {"intents_digest": self.digest, "counts_connections": True, "check_group": 1}
        self.report(instance, entries, origin, **defaults | fields)

    def add_session(self, name, lifetime_s=600, origin="dc1"):
        deadline_ms = self.now_ms() + 1000 * lifetime_s
        self.put(
            [FlowRecord(session_flow("web", name), backend=parse_backend_address(A), deadline_ms=deadline_ms)], origin
        )

    def describe(self, *exclude):
        (service,) = self.directory.list_services("web", A, counts_sessions=True, exclude=exclude)
        return service

    def is_safe(self, *exclude):
        return self.describe(*exclude).backends[0].safe_to_stop

    def forget(self, place):
        found = self.directory.find_forgettable(place)
        for keys in found.values():
            self.delete(*keys)
        return list(found)
