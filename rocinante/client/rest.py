"""The Python client over REST, for networks that block gRPC. It offers keys, flows and status with the same interface
as `Client`.

    with RestClient("http://127.0.0.1:8001") as client:
        client.kv.put("greeting", "hello")

Sessions, retries and errors work as in `Client` (client/client.py). Transactions, watches and backups are available
only over gRPC. `GET /v1/events` is intended for browsers."""

from collections.abc import Iterable, Iterator, Sequence
from typing import Any, Unpack

from rocinante.client.backends.api import CommonBackends
from rocinante.client.client import CommonClient
from rocinante.client.cluster import ClusterClient
from rocinante.client.cluster_types import Member, Members
from rocinante.client.connection import Connection, Options
from rocinante.client.constants import CLIENT_ENDPOINTS_MAX, CLIENT_RANGE_PAGE_KEYS
from rocinante.client.flow_messages import (
    Flow,
    FlowSelection,
    destructive_selection_to_pb,
    encode_flow_keys,
)
from rocinante.client.flows import CommonFlows
from rocinante.client.key_types import KeyValue, Ttl, reduce_page_size, to_bytes, ttl_to_seconds
from rocinante.client.key_write_results import DeleteResult, PutResult
from rocinante.client.rest_transport import (
    BYTES,
    HTTP,
    JSON,
    RestRequest,
    RestTransport,
    build_query,
    bytes_from_json,
    filter_to_query,
    key_path,
)
from rocinante.client.retry import Deadline, Timeout
from rocinante.client.types import CutFlowsResult, FlowEntry
from rocinante.errors import InvalidArgument, NotFound, ResourceExhausted
from rocinante.formats.agents import AgentView, agent_from_json
from rocinante.net.tokens import split_token
from rocinante.pb.v1 import cluster_pb2


def _parse_base_urls(endpoints: str | Iterable[str] | None) -> tuple[str, ...]:
    """Validates the base URLs and returns them without trailing slashes. Raises InvalidArgument."""
    texts = endpoints.split(",") if isinstance(endpoints, str) else list(endpoints or ())
    urls = tuple(dict.fromkeys(text.strip().rstrip("/") for text in texts if text.strip()))
    for url in urls:
        if not url.startswith(("http://", "https://")):
            raise InvalidArgument("base_urls", f"{url!r} is not an HTTP or HTTPS URL such as http://127.0.0.1:8001")
    if not 1 <= len(urls) <= CLIENT_ENDPOINTS_MAX:
        raise InvalidArgument("base_urls", f"{len(urls)} URLs specified, expected 1 to {CLIENT_ENDPOINTS_MAX}")
    return urls


class RestConnection(Connection):
    """A `Connection` that sends its requests over REST. It supports only the requests that the REST API offers."""

    # Only watches and futures need the gRPC transport's other methods.
    transport: RestTransport  # type: ignore[assignment]
    _parse_endpoints = staticmethod(_parse_base_urls)

    def __init__(self, base_urls: str | Iterable[str], **options: Unpack[Options]) -> None:
        self._urls: dict[str, str] = {}
        """The base URL of each member, by gRPC address. Responses identify the leader by its gRPC address."""
        super().__init__(base_urls, **options)
        if split_token(self._token).authorities and any(url.startswith("http://") for url in self._seeds):
            raise InvalidArgument("base_urls", "the token belongs to a cluster with TLS, expected https:// URLs")
        self.transport.http()  # fail early if the certificates are invalid

    def _create_transport(self) -> Any:
        is_tls = any(url.startswith("https://") for url in self._seeds)
        return RestTransport(self._record_leader, self._token, tls=is_tls, files=self._tls)

    def after_fork(self) -> None:
        self.transport.after_fork()
        super().after_fork()

    def _check_first_contact(self, endpoint: str, deadline: Deadline) -> None:
        """Does nothing, because the HTTP library cannot connect without a request."""

    def update_members(self, answer: cluster_pb2.MembersResponse) -> None:
        self._urls = {
            super(RestConnection, self).endpoint_of(member): self.endpoint_of(member) for member in answer.members
        }
        super().update_members(answer)

    def endpoint_of(self, member: cluster_pb2.Member | Member) -> str:
        """Returns the base URL of a member, or "" if it has no REST port."""
        host = f"[{member.address}]" if ":" in member.address else member.address
        return f"{self._seeds[0].partition('://')[0]}://{host}:{member.rest}" if member.rest else ""

    def _record_leader(self, endpoint: str) -> None:
        if url := self._urls.get(endpoint):
            self.router.record_leader(url)


class RestKv:
    """The key-value API over REST. Text arguments are encoded as UTF-8, and results are always bytes."""

    def __init__(self, connection: RestConnection) -> None:
        self._connection = connection

    def put(
        self,
        key: bytes | str,
        value: bytes | str,
        *,
        ttl: Ttl | None = None,
        timeout_s: float | None = None,
    ) -> PutResult:
        """Writes a key. `ttl` is the same as for `Client.kv.put`. Raises InvalidArgument, OutcomeUnknown, Unavailable
        or ResourceExhausted."""
        query = build_query(ttl=None if ttl is None else ttl_to_seconds(ttl))
        request = RestRequest("PUT", _build_key_path(key), query, body=to_bytes(value, "value"), content_type=BYTES)
        return PutResult(int(self._connection.write(HTTP, request, timeout_s)["revision"]), None)

    def get(
        self, key: bytes | str, *, revision: int = 0, serializable: bool = False, timeout_s: float | None = None
    ) -> KeyValue | None:
        """Returns a key with its current value, or its value at `revision`. Returns None if the key does not exist.
        Raises OutOfRange."""
        request = RestRequest("GET", _build_key_path(key), build_query(revision=revision, serializable=serializable))
        try:
            return _key_from_json(self._connection.read(HTTP, request, timeout_s))
        except NotFound:
            return None

    def delete(self, key: bytes | str, *, timeout_s: float | None = None) -> DeleteResult:
        """Deletes a key. If it does not exist, the result's `deleted` is 0 and no error is raised."""
        response = self._connection.write(HTTP, RestRequest("DELETE", _build_key_path(key)), timeout_s)
        return DeleteResult(int(response["deleted"]), int(response["revision"]), ())

    def prefix(
        self,
        prefix: str = "",
        *,
        revision: int = 0,
        keys_only: bool = False,
        serializable: bool = False,
        page: int = CLIENT_RANGE_PAGE_KEYS,
        timeout_s: float | None = None,
    ) -> Iterator[KeyValue]:
        """Iterates in order over all keys that start with `prefix`. All pages are read at the revision of the first
        page."""
        if page < 1:
            raise InvalidArgument("page", f"is {page}, must be at least 1")
        cursor = ""
        while True:
            query = build_query(
                prefix=prefix,
                limit=page,
                cursor=cursor,
                revision=revision,
                keys_only=keys_only,
                serializable=serializable,
            )
            try:
                response = self._connection.read(HTTP, RestRequest("GET", "/v1/kv", query), timeout_s)
            except ResourceExhausted as error:
                page = reduce_page_size(page, error)
                continue
            revision = revision or int(response["revision"])
            yield from map(_key_from_json, response["keys"])
            cursor = response["cursor"]
            if not cursor:
                return


class RestFlows(CommonFlows):
    """The flow table API over REST. The `index` and `age_ms` of a page are always 0, because REST does not report
    them."""

    _DELETE_KEYS_MAX = 1

    def _get_entries(self, keys: Sequence[bytes], stale: bool, timeout_s: Timeout) -> tuple[FlowEntry | None, ...]:
        """Looks up flows with one HTTP request per flow."""
        deadline = self._connection.caller.deadline(timeout_s)
        return tuple(self._get_one(key, stale, deadline) for key in keys)

    def _get_one(self, key: bytes, stale: bool, timeout_s: Timeout) -> FlowEntry | None:
        try:
            return super()._get_entries([key], stale, timeout_s)[0]
        except NotFound:
            return None

    def cut(
        self, flows: FlowSelection | Flow | Iterable[Flow], *, everything: bool = False, timeout_s: float | None = None
    ) -> CutFlowsResult:
        """Terminates connections on all gateways, like `Client.flows.cut`."""
        if isinstance(flows, FlowSelection):
            params = {
                **filter_to_query(destructive_selection_to_pb(flows, "cut", everything=everything)),
                "all": everything,
            }
        else:
            params = {"id": [key.hex() for key in encode_flow_keys(flows)]}
        cut = index = 0
        cursor = ""
        while True:
            request = RestRequest("POST", "/v1/flows/cut", build_query(cursor=cursor, **params), b"{}", JSON)
            response = self._connection.read(HTTP, request, timeout_s)
            cut, index = cut + int(response["cut"]), max(index, int(response["index"]))
            cursor = str(response["cursor"])
            if not cursor:
                return CutFlowsResult(cut, index, response.get("gateways"))


class RestClient(CommonClient):
    """A REST client for a Rocinante cluster.

    `base_urls` are the URLs of one or more nodes, such as `http://127.0.0.1:8001`, as a list or a comma-separated
    string. The other arguments are the same as for `Client`.

    It does not support transactions, locks, watches, mirrors, writers or affinities, and reads either one key or a
    prefix."""

    _connection: RestConnection

    def __init__(self, base_urls: str | Iterable[str], **options: Unpack[Options]) -> None:
        self._connection = RestConnection(base_urls, **options)
        self.kv = RestKv(self._connection)
        self.flows = RestFlows(self._connection)
        self.backends = CommonBackends(self._connection)

    def status(self, *, timeout_s: float | None = None) -> dict[str, Any]:
        """Returns the status of the node that responds, including the status of its peers (`GET /v1/status`). Works
        without a leader."""
        response: dict[str, Any] = self._connection.read(HTTP, RestRequest("GET", "/v1/status"), timeout_s)
        return response

    def members(self, *, timeout_s: float | None = None) -> Members:
        """Returns the members of the cluster."""
        return ClusterClient(self._connection).members(timeout_s=timeout_s)

    def agents(self, *, timeout_s: float | None = None) -> tuple[AgentView, ...]:
        """Returns the agents that have reported to the node that responds."""
        response = self._connection.read(HTTP, RestRequest("GET", "/v1/agents"), timeout_s)
        return tuple(map(agent_from_json, response["agents"]))


def _build_key_path(key: bytes | str) -> str:
    name = to_bytes(key, "key")
    if not name:
        raise InvalidArgument("key", "is empty")
    return f"/v1/kv/{key_path(name)}"


def _key_from_json(item: dict[str, Any]) -> KeyValue:
    """Converts a key from the REST API's JSON to a `KeyValue`."""
    return KeyValue(
        key=bytes_from_json(item, "key"),
        value=bytes_from_json(item, "value"),
        create_revision=int(item["create_revision"]),
        mod_revision=int(item["mod_revision"]),
        version=int(item["version"]),
        lease=int(item["lease"]),
    )
