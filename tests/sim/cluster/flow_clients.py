"""Simulated flow clients that write batches, delete and look up flows. Some flows have a deadline from a clock that may
be skewed.

Each response is checked against `flow_model.py` at the node's applied index. That index must not be older than one that
any client had observed before the call started."""

from collections.abc import Callable
from concurrent.futures import Future
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

from rocinante.flows import FlowRecord, FlowTuple, encode_batch
from rocinante.flows.field_mask import FieldMask
from rocinante.flows.filter import BackendMatch
from rocinante.server.interfaces import ProposalOutcome
from rocinante.state.command import CommandKind
from rocinante.state.flow_update import ExistenceCondition, FlowUpdateOptions, encode_flow_update
from rocinante.state.machine import StateMachine
from rocinante.tables.flow_commands import encode_delete, encode_put
from rocinante.tables.flow_rows import StoredFlow
from tests.sim.cluster.base_client import BaseClient, RetryingCall, linearizable_read
from tests.sim.cluster.clients import CallHistory
from tests.sim.cluster.oracle import Oracle
from tests.sim.scheduler import EPOCH_NS, Scheduler, SimulationFailure

if TYPE_CHECKING:
    from tests.sim.cluster.host import Host

ORIGINS: Final = ("dc1", "dc2")
FLOWS: Final = tuple(FlowTuple.from_text("tcp", f"192.0.2.{number}:1000", "198.51.100.1:443") for number in range(1, 6))
LIFETIMES_MS: Final = (0, 0, 500, 3_000, 300_000)
"""Times until a flow's deadline; 0 means no deadline."""
BACKENDS: Final = ("10.0.0.1:8001", "10.0.0.1:8002", "10.0.0.1:8003")


def has_conditional_writes(seed: int) -> bool:
    """Returns whether the flow clients of this seed also make conditional writes. This is false for all regression
    seeds."""
    return seed > 1_000 and seed % 11 in (0, 8, 10)


class TableClient(BaseClient):
    """Base class for clients of a table whose reference model gives the expected response at each log index."""

    table_kind: str

    def __init__(
        self, scheduler: Scheduler, number: int, hosts: Callable[[], list[Host]], history: CallHistory, oracle: Oracle
    ) -> None:
        super().__init__(scheduler, number, hosts, history)
        self.history, self.oracle = history, oracle

    def start_write(
        self,
        kind: CommandKind,
        build_body: Callable[[Host], bytes],
        on_done: Callable[[int], None] = lambda _index: None,
    ) -> None:
        """Starts a write and passes its index to `on_done`. A retry that is served from the session cache reports its
        own index, which is later than the index at which the write was executed."""
        min_index = self.history.index + 1

        def on_result(outcome: ProposalOutcome) -> None:
            self._check_response_index(outcome.index, min_index, kind.name)
            on_done(outcome.index)

        self.write(kind, build_body, on_result)

    def start_lookup[T](self, lookup: Callable[[StateMachine, int], T], on_done: Callable[[int, int, T], None]) -> None:
        """Starts a lookup at the time of the node's clock. `on_done` receives the node's applied index, that time in
        milliseconds, and the result."""
        min_index = self.history.index

        def request(host: Host, _request_id: object) -> Future[Any]:
            def read_state() -> tuple[int, int, T]:
                state, now_ms = host.node.state, host.wall_ms()
                return state.position.index, now_ms, lookup(state, now_ms)

            return linearizable_read(host, read_state)

        def on_result(result: tuple[int, int, T]) -> None:
            self._check_response_index(result[0], min_index, "a lookup")
            on_done(*result)

        RetryingCall(self, request, on_result, is_read=True).start_attempt()

    def _check_response_index(self, index: int, min_index: int, operation: str) -> None:
        if index < min_index:
            client_name = f"{self.table_kind} client {self.number}"
            raise SimulationFailure(
                f"{client_name}: {operation} completed at index {index}, but earlier responses require at "
                f"least index {min_index}"
            )
        self.history.index = max(self.history.index, index)
        self.history.done += 1


class FlowClient(TableClient):
    """A client that puts, updates, deletes and looks up flows, and checks the lookups against the reference model."""

    table_kind = "flow"
    origins: tuple[str, ...] = ORIGINS
    """The origins under which the client writes."""
    flows: tuple[FlowTuple, ...] = FLOWS
    """The flows that the client writes and looks up."""
    clock_offset_ms = 0
    """Offset of the client's clock."""
    on_write: Callable[[bytes, int], None] = staticmethod(lambda _body, _index: None)
    """Called with each written batch and its log index."""

    def __init__(
        self, scheduler: Scheduler, number: int, hosts: Callable[[], list[Host]], history: CallHistory, oracle: Oracle
    ) -> None:
        super().__init__(scheduler, number, hosts, history, oracle)
        self._mark = number << 16

    def start_call(self) -> None:
        random = self.scheduler.random
        self.idle = False
        if has_conditional_writes(self.scheduler.seed) and random.random() < 0.5:
            self._start_conditional_write(random.sample(self.flows, random.randint(1, 3)))
            return
        operation = random.choices(("get", "put", "delete"), (4, 5, 1))[0]
        flows = random.sample(self.flows, 1 if operation == "get" else random.randint(1, 3))
        if operation == "get":
            key = flows[0].key()
            self.start_lookup(lambda state, now_ms: state.get_flows([key], now_ms)[0], partial(self._check_lookup, key))
        elif operation == "put":
            put = encode_put(random.choice(self.origins), self._build_batch(flows))
            self.start_write(CommandKind.FLOW_PUT, lambda _host: put, partial(self.on_write, put))
        else:
            delete = encode_delete(random.choice(("", *self.origins)), [flow.key() for flow in flows])
            self.start_write(CommandKind.FLOW_DELETE, lambda _host: delete)

    def _start_conditional_write(self, flows: list[FlowTuple]) -> None:
        """Starts a conditional write that claims these flows, moves them to another backend, or renews them."""
        random = self.scheduler.random
        old, new = random.sample(BACKENDS, 2)
        update = random.choice(
            (
                FlowUpdateOptions(ExistenceCondition.ABSENT),
                FlowUpdateOptions(ExistenceCondition(random.randrange(2)), BackendMatch.parse(old)),
                FlowUpdateOptions(ExistenceCondition.PRESENT, fields=FieldMask.DEADLINE_MS),
            )
        )
        put, min_index = encode_put(random.choice(self.origins), self._build_batch(flows, new)), self.history.index + 1

        def build_body(host: Host) -> bytes:
            links = host.node.state.links
            times = {"now_ms": host.node.now_ms(), "hold_ms": links.hold_ms, "node_start_ms": links.started_ms}
            return encode_flow_update(update._replace(**times), put)  # type: ignore[arg-type]

        def on_result(outcome: ProposalOutcome) -> None:
            self._check_response_index(outcome.index, min_index, "a conditional write")
            for applied in cast(Any, outcome.result).applied:
                self.scheduler.count("conditional writes applied" if applied else "conditional writes not applied")

        self.write(CommandKind.FLOW_UPDATE, build_body, on_result)

    def _build_batch(self, flows: list[FlowTuple], backend: str | None = None) -> bytes:
        now_ms = int(EPOCH_NS / 1e6 + self.scheduler.now * 1e3) + self.clock_offset_ms
        lifetime_ms = self.scheduler.random.choice(LIFETIMES_MS)
        self._mark += 1
        (batch,) = encode_batch(
            FlowRecord(
                flow,
                updated_ms=now_ms,
                deadline_ms=lifetime_ms and now_ms + lifetime_ms,
                mark=self._mark,
                backend=backend,
            )
            for flow in flows
        )
        return batch

    def _check_lookup(self, key: bytes, index: int, now_ms: int, entry: StoredFlow | None) -> None:
        if self.oracle.states.links is not None:
            return
        model, actual = self.oracle.states.flows, None if entry is None else (entry.origin, entry.value)
        expected = model.lookup(index, key, now_ms)
        if expected != actual:
            raise SimulationFailure(
                f"flow client {self.number}: flow {key.hex()} at index {index} is {actual}, expected {expected}"
            )
        if expected is None and model.lookup(index, key, 0) is not None:
            self.scheduler.count("flows hidden between deadline and expiry")
