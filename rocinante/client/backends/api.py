"""`client.backends`: lists the application's backends, and drains, disables and enables them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

from rocinante.client.connection import Connection
from rocinante.client.methods import ClientMethod
from rocinante.formats.backends import BackendState, ServiceStatus
from rocinante.formats.dataclass_convert import message_to_dataclass
from rocinante.pb.v1 import backend_pb2 as pb

if TYPE_CHECKING:
    from rocinante.client.backends.tracker import BackendTracker
    from rocinante.flows import Backend

_LIST: Final = ClientMethod("/rocinante.v1.Backend/List", pb.ListBackendsRequest, pb.ListBackendsResponse)
_SET_STATE: Final = ClientMethod(
    "/rocinante.v1.Backend/SetState", pb.SetBackendStateRequest, pb.SetBackendStateResponse
)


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

    def set_state(
        self,
        address: Backend | str,
        state: BackendState | str,
        *,
        service: str = "",
        reason: str = "",
        force: bool = False,
        timeout_s: float | None = None,
    ) -> tuple[str, ...]:
        """Sets a backend to `draining`, `disabled` or `enabled` in one service, or by default in each that has it.
        Returns the names of those services.

        Raises NotFound for an unknown address, and FailedPrecondition for the last usable backend of a service.
        `force` overrides both; an unknown address then needs `service`."""
        request = pb.SetBackendStateRequest(
            address=str(address), state=str(state), service=service, reason=reason, force=force
        )
        return tuple(self._connection.write(_SET_STATE, request, timeout_s).services)


class BackendClient(CommonBackends):
    """The API for the state and health of the application's backends (`client.backends`)."""

    def track(self, service: str, backends: Iterable[Backend | str]) -> BackendTracker:
        """Returns a local copy of the states of a service's backends, and registers this process as a balancer that
        uses `backends`. Does not wait for the cluster. Close the result, or use it as a context manager."""
        from rocinante.client.backends.tracker import BackendTracker

        return BackendTracker(self._connection, service, backends)
