"""Simulates the visitors of a service named `sample`, so that a new development cluster has something to show.

`rocinante dev --sample-traffic` runs this module once for each balancer. It acts as a real one does: it assigns
sessions through an affinity, and follows `rocinante backend drain` and `disable`. The visitors and backends have
loopback addresses but no sockets, so only the cluster receives packets."""

import random
import signal
import socket
import sys
import time
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from rocinante.client import BackendTracker, Client, FlowAffinity
from rocinante.errors import RocinanteError
from rocinante.flows import Backend, FlowFlag, FlowRecord, FlowTuple, TcpState, service_address, session_flow

SERVICE: Final = "sample"
FRONTEND: Final = "127.99.0.80:9443"
BACKENDS: Final = ("127.99.0.1:9000", "127.99.0.2:9000", "127.99.0.3:9000")
VISITORS_MAX: Final = 30
ARRIVALS_PER_STEP_MAX: Final = 5
VISIT_RANGE_S: Final = (10.0, 60.0)
STEP_INTERVAL_S: Final = 1.0
TTL_S: Final = 30
"""Lifetime of an unused sample flow, so that none stays in the cluster after the traffic has stopped."""
_PACKET_BYTES: Final = 1_400
_ACK_BYTES: Final = 60


@dataclass(slots=True)
class _Visitor:
    source: str
    session: FlowTuple
    connection: FlowTuple
    departure_s: float
    packets_per_step: int
    packets: int = 0


class SampleBalancer:
    """Keeps a session and a connection in the cluster for each simulated visitor."""

    def __init__(self, client: Client, affinity: FlowAffinity, tracker: BackendTracker) -> None:
        self._client = client
        self._affinity = affinity
        self._tracker = tracker
        self._visitors: list[_Visitor] = []

    def step(self, now_s: float) -> None:
        """Ends the visits that are over, admits new visitors, and serves all of them once. Raises RocinanteError."""
        for visitor in [visitor for visitor in self._visitors if visitor.departure_s <= now_s]:
            self._visitors.remove(visitor)
            self._affinity.release(visitor.session)
            self._client.flows.delete(visitor.connection)
        available = [backend for backend in BACKENDS if self._tracker.gets_new_sessions(backend)]
        if available:
            arrivals = min(ARRIVALS_PER_STEP_MAX, VISITORS_MAX - len(self._visitors))
            self._visitors += [_create_visitor(now_s) for _ in range(arrivals)]
        records = [
            _transfer_data(visitor, backend)
            for visitor in self._visitors
            if (backend := self._find_backend(visitor.session, available)) is not None
        ]
        self._tracker.set_session_count(len(records))
        if records:
            self._client.flows.put(records)

    def _find_backend(self, session: FlowTuple, available: list[str]) -> Backend | None:
        backend = self._affinity.get(session)
        if backend is not None and self._tracker.keeps_sessions(backend):
            return backend
        if not available:
            return None
        if backend is None:
            return self._affinity.get_or_assign(session, lambda: random.choice(available))
        return self._affinity.reassign(session, backend, lambda: random.choice(available))


def _create_visitor(now_s: float) -> _Visitor:
    source = f"127.99.1.{random.randint(1, 254)}:{random.randint(32_768, 60_999)}"
    return _Visitor(
        source,
        session_flow(SERVICE, source),
        FlowTuple.from_text("tcp", source, FRONTEND),
        departure_s=now_s + random.uniform(*VISIT_RANGE_S),
        packets_per_step=2 ** random.randrange(8),
    )


def _transfer_data(visitor: _Visitor, backend: Backend) -> FlowRecord:
    """Advances the visitor's counters, and returns the record of its connection, as a gateway would write it."""
    visitor.packets += visitor.packets_per_step
    return FlowRecord(
        visitor.connection,
        TcpState.ESTABLISHED,
        deadline_ms=int(1000 * (time.time() + TTL_S)),
        flags=FlowFlag.NAT_DST,
        reply=FlowTuple.from_text("tcp", str(backend), visitor.source),
        backend=backend,
        packets_original=visitor.packets,
        bytes_original=visitor.packets * _ACK_BYTES,
        packets_reply=visitor.packets,
        bytes_reply=visitor.packets * _PACKET_BYTES,
    )


def main(host: str, endpoints: list[str]) -> None:
    """Writes sample traffic until SIGTERM. The launcher displays the last line of the output."""
    # Each process stands for a host. Under this machine's name, they would all fail together in a failover check.
    socket.gethostname = lambda: host
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with (
        suppress(KeyboardInterrupt),
        Client(endpoints) as client,
        client.flows.affinity(address=service_address(SERVICE), ttl=f"{TTL_S}s", name=SERVICE) as affinity,
        client.backends.track(SERVICE, BACKENDS, counts_connections=True) as tracker,
    ):
        while not (affinity.wait() and tracker.wait()):
            print("waiting for the cluster")
        balancer = SampleBalancer(client, affinity, tracker)
        previous_status = ""
        while True:
            status = "simulating visitors"
            try:
                balancer.step(time.monotonic())
            except RocinanteError as error:
                status = f"cannot write: {error.message}"
            if status != previous_status:
                print(status)
                previous_status = status
            time.sleep(STEP_INTERVAL_S)


if __name__ == "__main__":
    main(sys.argv[1], sys.argv[2:])
