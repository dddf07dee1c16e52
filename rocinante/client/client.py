"""The Python client over gRPC.

    with Client("127.0.0.1:35001") as client:
        client.kv.put("greeting", "hello")
        print(client.kv.get("greeting").value)
        client.flows.put([record])

Contract: any number of threads may use one `Client`. It discovers the other members from any one node, asks the leader
if it is known, and repeats a failed call, on other nodes if need be, until the timeout. Each write has a name
(client/session.py), so a repeated write is applied once, also across a change of leader. Every method raises only the
errors of `rocinante.errors`. Two of them matter most: Unavailable (certainly not done) and OutcomeUnknown (the timeout
came first, and the write may have been done).

Each part is loaded on first use, so that a program that only reads a key does not wait for all of them.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Generic, TypeVar, Unpack

from rocinante.client import atfork
from rocinante.client.connection import Closing, Connection, Options
from rocinante.client.kv import Kv

if TYPE_CHECKING:
    from rocinante.client.cluster import Admin, ClusterClient
    from rocinante.client.flows import Flows
    from rocinante.client.limits import Limits
    from rocinante.client.sticks import Sticks
    from rocinante.formats.links import KeyConflicts, LinkAction, LinkDone, LinkView

T = TypeVar("T")


class _Part(Generic[T]):
    """An attribute that is created on first use. A fork waits for that as it does for a call: a lock that another
    thread holds for an import (or for `cached_property`) would stay locked in the child."""

    def __init__(self, make: Callable[[Client], T]) -> None:
        self._make, self.__doc__ = make, make.__doc__

    def __get__(self, client: Client | None, owner: type[Client]) -> T:
        if client is None:
            return self  # type: ignore[return-value]  # documentation tools read the attribute of the class
        with atfork.busy:
            made: T = client.__dict__.setdefault(self._make.__name__, self._make(client))
        return made


class CommonClient(Closing):
    """The methods that `Client` and `RestClient` share."""

    _connection: Connection

    @property
    def endpoints(self) -> tuple[str, ...]:
        """All known nodes as HOST:PORT, or as base URLs over REST; those that the client was given come first."""
        return self._connection.router.endpoints

    @property
    def leader(self) -> str:
        """The leader's last known endpoint, in the same form; "" when not known."""
        return self._connection.router.leader

    def close(self) -> None:
        """Writes the remaining records of its flow writers, ends the session on the cluster (waits at most half a
        second), and closes the connections. Calls in flight fail. May be repeated. Raises the error of a writer that
        could not write."""
        self._connection.close()

    def links(self, *, timeout_s: float | None = None) -> tuple[LinkView, ...]:
        """The other datacenters of the configuration and the links to them. Any node answers."""
        from rocinante.client.cluster import list_links

        return list_links(self._connection, timeout_s)

    def link_conflicts(self, *, timeout_s: float | None = None) -> KeyConflicts:
        """Concurrent writes of keys in several datacenters: the last 1,000, the newest first. Any node answers."""
        from rocinante.client.cluster import list_conflicts

        return list_conflicts(self._connection, timeout_s)

    def control_link(
        self,
        datacenter: str,
        action: LinkAction | str,
        *,
        timeout_s: float | None = None,
        on_step: Callable[[LinkDone], None] | None = None,
    ) -> LinkDone:
        """Acts on the link to a datacenter: `pause` or `resume` it, transfer its whole table again (`resync`), make its
        flows this datacenter's (`takeover`), or drop them (`forget`). Without a timeout, the last two take as long as
        they need; `on_step` is called with their progress. `takeover` does not pause the link. Raises NotFound,
        FailedPrecondition."""
        from rocinante.client.cluster import control_link

        return control_link(self._connection, datacenter, action, timeout_s, on_step)


class Client(CommonClient):
    """A connection to a cluster.

    `endpoints`: HOST:PORT of one or more nodes (gRPC ports), as a list or separated by commas. None: those of
    ROCINANTE_CLUSTER, otherwise this host's, as `make run` starts them. `timeout_s`: the default for a whole call with
    all its attempts. `try_timeout_s`: after this time without an answer another node is asked. `discover`: use the
    addresses that the cluster gives for its members; if off, only `endpoints` are used (behind a proxy or address
    translation). `token`: the access token to present; None: that of ROCINANTE_TOKEN, if it is set. `cacert`: the file
    of the authority that signed the nodes' certificates; with it all connections use TLS. `cert` and `key`: this
    client's own certificate. None: the files that ROCINANTE_CACERT, ROCINANTE_CERT and ROCINANTE_KEY name. Nothing is
    sent before the first call.
    """

    def __init__(self, endpoints: str | Iterable[str] | None = None, **options: Unpack[Options]) -> None:
        self._connection = Connection(endpoints, **options)

    @_Part
    def kv(self) -> Kv:
        """Keys, locks and transactions, as in etcd."""
        return Kv(self._connection)

    @_Part
    def cluster(self) -> ClusterClient:
        """The members, the leader, and the status of each node."""
        from rocinante.client.cluster import ClusterClient

        return ClusterClient(self._connection)

    @_Part
    def admin(self) -> Admin:
        """Actions on one node."""
        from rocinante.client.cluster import Admin

        return Admin(self._connection)

    @_Part
    def flows(self) -> Flows:
        """The flow table."""
        from rocinante.client.flows import Flows

        return Flows(self._connection)

    @_Part
    def sticks(self) -> Sticks:
        """HAProxy's stick tables."""
        from rocinante.client.sticks import Sticks

        return Sticks(self._connection)

    @_Part
    def limits(self) -> Limits:
        """Rate limits that hold over all processes."""
        from rocinante.client.limits import Limits

        return Limits(self._connection)
