"""`client.backends`: lists the application's backends, and drains, disables and enables them."""

from collections.abc import Callable, Iterable
from typing import Final

from rocinante.client.backends.moves import move_traffic
from rocinante.client.connection import Connection
from rocinante.client.constants import BACKEND_CHECK_INTERVAL_S
from rocinante.client.key_types import Ttl
from rocinante.client.methods import ClientMethod
from rocinante.errors import InvalidArgument
from rocinante.formats.backends import BackendChanges, BackendState, ServiceStatus
from rocinante.formats.dataclass_convert import message_to_dataclass
from rocinante.formats.evacuation import MoveAction, TrafficMove
from rocinante.formats.failover import FailoverStatus
from rocinante.limits import DRAIN_DEADLINE_S_MAX
from rocinante.pb.v1 import backend_pb2 as pb
lazy from rocinante.client.backends.tracker import BackendTracker
lazy from rocinante.flows import Backend

_LIST: Final = ClientMethod("/rocinante.v1.Backend/List", pb.ListBackendsRequest, pb.ListBackendsResponse)
_FORGET: Final = ClientMethod("/rocinante.v1.Backend/Forget", pb.ForgetBalancersRequest, pb.ForgetBalancersResponse)
_SET_STATE: Final = ClientMethod(
    "/rocinante.v1.Backend/SetState", pb.SetBackendStateRequest, pb.SetBackendStateResponse
)
_CHECK_FAILOVER: Final = ClientMethod("/rocinante.v1.Backend/CheckFailover", pb.CheckFailoverRequest, pb.FailoverStatus)
_CHANGE: Final = ClientMethod("/rocinante.v1.Backend/Change", pb.ChangeBackendsRequest, pb.ChangeBackendsResponse)


def _reject_empty(**conditions: str | None) -> None:
    """Raises InvalidArgument for an empty condition of a change, which the node would treat as omitted."""
    for name, value in conditions.items():
        if value == "":
            raise InvalidArgument(name, "is empty: pass a name, or omit it")


class CommonBackends:
    """The methods of `client.backends` that work over gRPC and REST."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def list(
        self,
        service: str = "",
        address: Backend | str = "",
        *,
        sessions: bool = True,
        stale: bool = False,
        exclude: Iterable[str] = (),
        timeout_s: float | None = None,
    ) -> tuple[ServiceStatus, ...]:
        """Returns the services with their backends, optionally only one service or one backend of each.
        `sessions=False` saves the scan that counts the sessions, and leaves `safe_to_stop` false. `exclude` names
        hosts and datacenters whose balancers `safe_to_stop` does not wait for."""
        request = pb.ListBackendsRequest(
            service=service,
            address=str(address),
            skip_sessions=not sessions,
            stale=stale,
            exclude=[exclude] if isinstance(exclude, str) else exclude,
        )
        response = self._connection.read(_LIST, request, timeout_s)
        return tuple(message_to_dataclass(ServiceStatus, item) for item in response.services)

    def check_failover(
        self,
        service: str = "",
        *,
        without: Iterable[str] = (),
        sessions: bool = True,
        stale: bool = False,
        timeout_s: float | None = None,
    ) -> FailoverStatus:
        """Returns the balancers of all datacenters, and the result of losing each host and each datacenter, or else all
        those in `without` together. Before you stop them, poll until a `StopConfirmation` accepts the result.
        `sessions=False` uses session counts that are up to a minute old, which saves a scan.

        Raises NotFound for an unknown service or name in `without`."""
        request = pb.CheckFailoverRequest(
            service=service,
            without=[without] if isinstance(without, str) else without,
            skip_sessions=not sessions,
            stale=stale,
        )
        return message_to_dataclass(FailoverStatus, self._connection.read(_CHECK_FAILOVER, request, timeout_s))

    def move_traffic(
        self, action: MoveAction | str, place: str, *, reason: str = "", owner: str | None = None, force: bool = False
    ) -> TrafficMove:
        """Runs an `evacuate`, a `return` or a `drill` of the gateways and directors of a host or datacenter, and
        returns its result within about a minute. Check its `has_succeeded`, because an undone move raises no error.

        With `owner`, raises FailedPrecondition instead of changing an evacuation that has another owner, or none.
        `force` begins the move although `check_failover` is not safe, and keeps an evacuation that is not verified.
        A forced return takes effect at once, and is not watched.
        Raises NotFound for an unknown place, and FailedPrecondition during another move."""
        _reject_empty(owner=owner)
        request = pb.MoveTrafficRequest(action=str(action), place=place, reason=reason, owner=owner, force=force)
        return move_traffic(self._connection, request, lambda: self.check_failover(sessions=False))

    def forget(self, place: str, *, timeout_s: float | None = None) -> tuple[str, ...]:
        """Ends the wait for the silent and stopped balancers of a host or datacenter that has been retired, and
        describes them. Raises NotFound if there are none."""
        return tuple(self._connection.write(_FORGET, pb.ForgetBalancersRequest(place=place), timeout_s).forgotten)

    def set_state(
        self,
        address: Backend | str,
        state: BackendState | str,
        *,
        service: str | None = None,
        reason: str = "",
        force: bool = False,
        timeout_s: float | None = None,
    ) -> tuple[str, ...]:
        """Sets a backend to `draining`, `disabled` or `enabled` in one service, or by default in each that has it.
        Returns the names of those services.

        Raises NotFound for an unknown address, and FailedPrecondition for the last usable backend of a service.
        `force` overrides both; an unknown address then needs `service`."""
        _reject_empty(service=service)
        request = pb.SetBackendStateRequest(
            address=str(address), state=str(state), service=service, reason=reason, force=force
        )
        return tuple(self._connection.write(_SET_STATE, request, timeout_s).services)

    def change_states(
        self,
        backends: Iterable[Backend | str] | Backend | str,
        state: BackendState | str,
        *,
        service: str | None = None,
        reason: str = "",
        owner: str | None = None,
        deadline_s: float | None = None,
        force: bool = False,
        timeout_s: float | None = None,
    ) -> BackendChanges:
        """Like `set_state`, but changes several backends together or not at all, and returns what has changed. Each is
        IP:PORT, NAME:PORT, or a host without a port for all its backends.

        With `owner`, raises FailedPrecondition instead of replacing a state that was set with another owner, or with
        none. `deadline_s` disables a drained backend after that time; the same value again keeps the deadline."""
        _reject_empty(service=service, owner=owner)
        if deadline_s is not None and not 0 < deadline_s <= DRAIN_DEADLINE_S_MAX:
            raise InvalidArgument("deadline_s", f"must be greater than 0 and at most {DRAIN_DEADLINE_S_MAX}")
        request = pb.ChangeBackendsRequest(
            backends=map(str, [backends] if isinstance(backends, str | Backend) else backends),
            state=str(state),
            service=service,
            reason=reason,
            force=force,
            owner=owner,
            deadline_after_ms=max(1, round(1000 * deadline_s)) if deadline_s else 0,
        )
        return message_to_dataclass(BackendChanges, self._connection.write(_CHANGE, request, timeout_s))


class BackendClient(CommonBackends):
    """The API for the state and health of the application's backends (`client.backends`)."""

    def track(
        self,
        service: str,
        backends: Iterable[Backend | str],
        *,
        counts_connections: bool = False,
        check: Callable[[Backend], object] | None = None,
        check_interval_s: float = BACKEND_CHECK_INTERVAL_S,
        forget_after: Ttl | None = None,
    ) -> BackendTracker:
        """Returns a local copy of the states of a service's backends, and registers this process as a balancer that
        uses `backends`. Does not wait for the cluster. Close the result, or use it as a context manager.

        - `counts_connections`: the process must wrap every connection to a backend in `BackendTracker.connection`,
          and drains wait for those connections.
        - `check`: called with each backend every `check_interval_s`, in a thread, or in the current event loop if it is
          a coroutine function. It fails if it returns False, raises an exception, or takes longer than that interval.
          The results count like an agent's, in all datacenters.
        - `forget_after`: the time for which this balancer blocks drains once it is silent, as after a crash without a
          restart. The default is a week."""
        return BackendTracker(
            self._connection, service, backends, counts_connections, check, check_interval_s, forget_after
        )
