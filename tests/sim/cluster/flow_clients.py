"""Simulated flow clients that write batches, delete and look up flows. Some flows have a deadline from a clock that may
be skewed.

Each response is checked against `flow_model.py` at the node's applied index. That index must not be older than one that
any client had observed before the call started."""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import TYPE_CHECKING, Any, Final, TypeVar, cast

from rocinante.flows import FlowRecord, FlowTuple, encode_batch
from rocinante.flows.field_mask import FieldMask
from rocinante.flows.filter import BackendMatch
from rocinante.server.interfaces import Outcome
from rocinante.state.command import Kind
from rocinante.state.flow_update import Existence, FlowUpdate, encode_update
from rocinante.state.machine import StateMachine
from rocinante.tables.flow_commands import encode_delete, encode_put
from rocinante.tables.flow_rows import FlowEntry
from tests.sim.cluster.base_client import Attempt, Caller, read_then
from tests.sim.cluster.clients import History
from tests.sim.cluster.oracle import Oracle
from tests.sim.scheduler import EPOCH_NS, SimulationFailure, World

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host

T = TypeVar("T")
ORIGINS: Final = ("dc1", "dc2")
FLOWS: Final = tuple(FlowTuple.from_text("tcp", f"192.0.2.{number}:1000", "198.51.100.1:443") for number in range(1, 6))
LIVES_MS: Final = (0, 0, 500, 3_000, 300_000)
"""Times until a flow's deadline; 0 means no deadline."""
BACKENDS: Final = ("10.0.0.1:8001", "10.0.0.1:8002", "10.0.0.1:8003")


def has_claims(seed: int) -> bool:
    """Returns whether the flow clients of this seed also make conditional writes. This is false for all regression
    seeds."""
    return seed > 1_000 and seed % 11 in (0, 8, 10)


class TableClient(Caller):
    """Base class for clients of a table whose reference model gives the expected response at each log index."""

    what: str

    def __init__(
        self, world: World, number: int, hosts: Callable[[], list[Host]], history: History, oracle: Oracle
    ) -> None:
        super().__init__(world, number, hosts, history)
        self.history, self.oracle = history, oracle

    def change(
        self,
        kind: Kind,
        body: Callable[[Host], bytes],
        then: Callable[[int], None] = lambda _index: None,
        *,
        rules: int = 0,
    ) -> None:
        """Starts a write and passes its index to `on_done`. A retry that is served from the session cache reports its
        own index, which is later than the index at which the write was executed."""
        least = self.history.index + 1

        def ended(outcome: Outcome) -> None:
            self._answered(outcome.index, least, kind.name)
            then(outcome.index)

        self.write(kind, body, ended, rules=rules)

    def look(self, find: Callable[[StateMachine, int], T], then: Callable[[int, int, T], None]) -> None:
        """Starts a lookup at the time of the node's clock. `on_done` receives the node's applied index, that time in
        milliseconds, and the result."""
        least = self.history.index

        def request(host: Host, _name: object) -> Future[Any]:
            def seen() -> tuple[int, int, T]:
                state, now_ms = host.node.state, host.wall_ms()
                return state.position.index, now_ms, find(state, now_ms)

            return read_then(host, seen)

        def ended(found: tuple[int, int, T]) -> None:
            self._answered(found[0], least, "a lookup")
            then(*found)

        Attempt(self, request, ended, reads=True).begin()

    def _answered(self, index: int, least: int, what: str) -> None:
        if index < least:
            who = f"{self.what} client {self.number}"
            raise SimulationFailure(f"{who}: {what} completed at index {index}, but earlier responses require at least index {least}")
        self.history.index = max(self.history.index, index)
        self.history.done += 1


class FlowClient(TableClient):
    """A client that puts, updates, deletes and looks up flows, and checks the lookups against the reference model."""

    what = "flow"
    origins: tuple[str, ...] = ORIGINS
    """The origins under which the client writes."""
    flows: tuple[FlowTuple, ...] = FLOWS
    """The flows that the client writes and looks up."""
    clock_ms = 0
    """Offset of the client's clock."""
    wrote: Callable[[bytes, int], None] = staticmethod(lambda _body, _index: None)
    """Called with each written batch and its log index."""

    def __init__(
        self, world: World, number: int, hosts: Callable[[], list[Host]], history: History, oracle: Oracle
    ) -> None:
        super().__init__(world, number, hosts, history, oracle)
        self._mark = number << 16

    def call(self) -> None:
        random = self.world.random
        self.idle = False
        if has_claims(self.world.seed) and random.random() < 0.5:
            self._update(random.sample(self.flows, random.randint(1, 3)))
            return
        verb = random.choices(("get", "put", "delete"), (4, 5, 1))[0]
        flows = random.sample(self.flows, 1 if verb == "get" else random.randint(1, 3))
        if verb == "get":
            key = flows[0].key()
            self.look(lambda state, now_ms: state.flows_get([key], now_ms)[0], partial(self._found, key))
        elif verb == "put":
            put = encode_put(random.choice(self.origins), self._batch(flows))
            self.change(Kind.FLOW_PUT, lambda _host: put, partial(self.wrote, put))
        else:
            delete = encode_delete(random.choice(("", *self.origins)), [flow.key() for flow in flows])
            self.change(Kind.FLOW_DELETE, lambda _host: delete)

    def _update(self, flows: list[FlowTuple]) -> None:
        """Starts a conditional write that claims these flows, moves them to another backend, or renews them."""
        random = self.world.random
        old, new = random.sample(BACKENDS, 2)
        update = random.choice(
            (
                FlowUpdate(Existence.ABSENT),
                FlowUpdate(Existence(random.randrange(2)), BackendMatch.parse(old)),
                FlowUpdate(Existence.PRESENT, fields=FieldMask.DEADLINE_MS),
            )
        )
        put, least = encode_put(random.choice(self.origins), self._batch(flows, new)), self.history.index + 1

        def body(host: Host) -> bytes:
            links = host.node.state.links
            times = {"now_ms": host.node.now_ms(), "hold_ms": links.hold_ms, "node_start_ms": links.began_ms}
            return encode_update(update._replace(**times), put)  # type: ignore[arg-type]

        def ended(outcome: Outcome) -> None:
            self._answered(outcome.index, least, "a conditional write")
            for applied in cast(Any, outcome.result).applied:
                self.world.count("conditional writes applied" if applied else "conditional writes not applied")

        self.write(Kind.FLOW_UPDATE, body, ended, rules=5)

    def _batch(self, flows: list[FlowTuple], backend: str | None = None) -> bytes:
        now_ms = int(EPOCH_NS / 1e6 + self.world.now * 1e3) + self.clock_ms
        life_ms = self.world.random.choice(LIVES_MS)
        self._mark += 1
        (batch,) = encode_batch(
            FlowRecord(
                flow, updated_ms=now_ms, deadline_ms=life_ms and now_ms + life_ms, mark=self._mark, backend=backend
            )
            for flow in flows
        )
        return batch

    def _found(self, key: bytes, index: int, now_ms: int, entry: FlowEntry | None) -> None:
        if self.oracle.states.links is not None:
            return
        model, found = self.oracle.states.flows, None if entry is None else (entry.origin, entry.value)
        expected = model.at(index, key, now_ms)
        if expected != found:
            raise SimulationFailure(
                f"flow client {self.number}: flow {key.hex()} at index {index} is {found}, expected {expected}"
            )
        if expected is None and model.at(index, key, 0) is not None:
            self.world.count("flows hidden between deadline and expiry")
