"""The Python client over gRPC.

    with Client("127.0.0.1:35001") as client:
        client.kv.put("greeting", "hello")
        print(client.kv.get("greeting").value)
        client.flows.put([record])

A `Client` is thread-safe. It discovers the other members from any one node, sends requests to the leader if it is
known, and retries a failed call until the timeout, on other nodes if necessary. Each write carries a request ID
(client/session.py), so a retried write is applied only once, even across a leader change.

Methods raise only the errors of `rocinante.errors`. The two most important are Unavailable (the request was definitely
not executed) and OutcomeUnknown (the call timed out, and the write may have been applied).

The sub-clients are imported on first use, so a program that only reads a key does not pay for loading all of them."""

from collections.abc import Callable, Iterable
from typing import Unpack

from rocinante.client import atfork
from rocinante.client.callbacks import adapt_callback
from rocinante.client.connection import ClosingContext, Connection, Options
lazy from rocinante.client.admin import AdminClient
lazy from rocinante.client.backends.api import BackendClient
lazy from rocinante.client.cluster import ClusterClient
lazy from rocinante.client.datacenter_links import control_link, list_datacenter_links, list_link_conflicts
lazy from rocinante.client.flows import FlowTableClient
lazy from rocinante.client.kv import KvClient
lazy from rocinante.client.rate_limits import RateLimitClient
lazy from rocinante.client.stick_tables import StickTableClient
lazy from rocinante.formats.datacenter_links import KeyConflicts, LinkAction, LinkActionResult, LinkView


class _LazySubclient[T]:
    """A descriptor that creates a sub-client on first access. A fork waits for the creation to finish, because a lock
    that another thread holds for an import (or for `cached_property`) would stay locked in the child."""

    def __init__(self, factory: Callable[[Client], T]) -> None:
        self._factory, self.__doc__ = factory, factory.__doc__

    def __get__(self, client: Client | None, owner: type[Client]) -> T:
        if client is None:
            return self  # type: ignore[return-value]  # documentation tools access the attribute on the class
        with atfork.fork_guard:
            subclient: T = client.__dict__.setdefault(self._factory.__name__, self._factory(client))
        return subclient


class CommonClient(ClosingContext):
    """Base class with the methods that `Client` and `RestClient` share."""

    _connection: Connection

    @property
    def endpoints(self) -> tuple[str, ...]:
        """All known nodes, as HOST:PORT or, over REST, as base URLs. The configured endpoints come first."""
        return self._connection.router.endpoints

    @property
    def leader(self) -> str:
        """The endpoint of the last known leader, in the same form as `endpoints`, or "" if the leader is unknown."""
        return self._connection.router.leader

    def close(self) -> None:
        """Flushes the client's flow writers, closes its session on the cluster (waiting at most half a second), and
        closes its connections.

        Calls in flight fail. Idempotent. If a writer could not be flushed, raises its error."""
        self._connection.close()

    def links(self, *, include_removed: bool = False, timeout_s: float | None = None) -> tuple[LinkView, ...]:
        """Returns the other configured datacenters and the status of the replication link to each. Any node can serve
        this request. `include_removed` adds those that are no longer configured but still have flows here."""
        return list_datacenter_links(self._connection, timeout_s, include_removed=include_removed)

    def link_conflicts(self, *, timeout_s: float | None = None) -> KeyConflicts:
        """Returns the last 1,000 conflicts between concurrent writes of a key in different datacenters, newest first.
        Any node can serve this request."""
        return list_link_conflicts(self._connection, timeout_s)

    def control_link(
        self,
        datacenter: str,
        action: LinkAction | str,
        *,
        timeout_s: float | None = None,
        on_step: Callable[[LinkActionResult], object] | None = None,
    ) -> LinkActionResult:
        """Performs an administrative action on the replication link to another datacenter.

        - `pause`, `resume`: pauses or resumes the link.
        - `resync`: repeats the full sync of the datacenter's table.
        - `takeover`: makes filtered deletions include the other's flows, and `forget` keep them. If it is no longer
          configured, they are copied to the local origin. It does not pause the link.
        - `forget`: deletes the other datacenter's flows.

        Without `timeout_s`, `takeover` and `forget` run until they are complete. They report their progress to
        `on_step`. Raises NotFound or FailedPrecondition."""
        return control_link(self._connection, datacenter, action, timeout_s, adapt_callback(on_step, "on_step"))


class Client(CommonClient):
    """A thread-safe gRPC client for a Rocinante cluster. It connects on the first call.

    - `endpoints`: HOST:PORT (the gRPC port) of one or more nodes, as a list or a comma-separated string. Defaults to
      ROCINANTE_CLUSTER or, if that is not set, to the local nodes that `make run` starts.
    - `timeout_s`: the default timeout of a call, including all retries.
    - `try_timeout_s`: the timeout of one attempt, after which another node is tried.
    - `discover`: whether to use the member addresses that the cluster advertises. Disable it behind a proxy or NAT, so
      that only `endpoints` are used.
    - `token`: the access token. Defaults to ROCINANTE_TOKEN. A token from `rocinante access token` carries the
      cluster's CA, so that all connections use TLS without `cacert`.
    - `cacert`: the certificate file of the CA that signed the nodes' certificates. If it is set, all connections use
      TLS. Defaults to ROCINANTE_CACERT.
    - `cert`, `key`: the client's certificate and private key files. They default to ROCINANTE_CERT and
      ROCINANTE_KEY.

    The client ignores the environment variable http_proxy."""

    def __init__(self, endpoints: str | Iterable[str] | None = None, **options: Unpack[Options]) -> None:
        self._connection = Connection(endpoints, **options)

    @_LazySubclient
    def kv(self) -> KvClient:
        """The key-value API: keys, locks and transactions with etcd's semantics."""
        return KvClient(self._connection)

    @_LazySubclient
    def cluster(self) -> ClusterClient:
        """The cluster API: membership, leadership and node status."""
        return ClusterClient(self._connection)

    @_LazySubclient
    def admin(self) -> AdminClient:
        """The admin API: maintenance operations on a single node."""
        return AdminClient(self._connection)

    @_LazySubclient
    def flows(self) -> FlowTableClient:
        """The flow table API."""
        return FlowTableClient(self._connection)

    @_LazySubclient
    def backends(self) -> BackendClient:
        """The API for the state and health of the application's backends."""
        return BackendClient(self._connection)

    @_LazySubclient
    def sticks(self) -> StickTableClient:
        """The API for HAProxy stick tables."""
        return StickTableClient(self._connection)

    @_LazySubclient
    def limits(self) -> RateLimitClient:
        """The API for rate limits that are enforced across all processes."""
        return RateLimitClient(self._connection)
