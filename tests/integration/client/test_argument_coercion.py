"""Tests of the arguments that new users are likely to try: a single item for a list, a string for an address, wrong
types."""

import json
import pickle
import socket
import time
from collections.abc import Callable, Iterator
from copy import copy
from datetime import timedelta
from ipaddress import ip_address, ip_network
from types import SimpleNamespace
from typing import Any

import httpx
import pytest

from rocinante import errors
from rocinante.client import Client, EventKind, FlowSelection, RestClient
from rocinante.errors import ConfigError, InvalidArgument, NotApplied
from rocinante.flows import Backend, FlowColumns, FlowError, FlowFlag, FlowRecord, FlowTuple, TcpState, encode_batch
from rocinante.limits import VALUE_BYTES_MAX
from rocinante.stick_tables import StickError
from tests.integration.client.servers import WAIT_TIMEOUT_S, in_process_cluster

FLOW = FlowTuple.from_text("tcp", "192.0.2.1:41234", "198.51.100.7:443")
OTHER = FlowTuple.from_text("tcp", "192.0.2.2:41234", "198.51.100.7:443")
BACKEND = Backend(bytes([10, 0, 0, 5]), 8443)


@pytest.fixture(scope="module", params=["grpc", "rest"])
def any_client(request: pytest.FixtureRequest) -> Iterator[Client | RestClient]:
    with in_process_cluster(rest=True) as cluster:
        client_class: Callable[..., Client | RestClient] = Client if request.param == "grpc" else RestClient
        with client_class(
            cluster.endpoints if request.param == "grpc" else cluster.urls, timeout_s=WAIT_TIMEOUT_S
        ) as client:
            yield client


def test_client_reads_default_endpoints_from_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    with in_process_cluster() as cluster:
        monkeypatch.setenv("ROCINANTE_CLUSTER", cluster.endpoints[0])
        with Client(timeout_s=WAIT_TIMEOUT_S) as client:
            assert client.kv.get("nothing") is None
    monkeypatch.delenv("ROCINANTE_CLUSTER")
    client = Client()
    assert client.endpoints == tuple(f"127.0.0.1:{port}" for port in (35001, 35002, 35003))
    assert "ROCINANTE_CLUSTER is not set" in client._connection.router.default_endpoints_hint


def test_flow_calls_accept_single_flow(any_client: Client | RestClient) -> None:
    record = FlowRecord(FLOW, backend="10.0.0.5:8443")
    assert any_client.flows.put(record).records == 1
    entry = any_client.flows.get(FLOW)
    assert entry is not None
    assert entry.record.backend == BACKEND
    for flow_arg in (
        FLOW.turned(),
        record,
        entry,
        record.key,
        entry.id,
        str(FLOW),
        "tcp 192.0.2.1:41234 198.51.100.7:443",
    ):
        assert any_client.flows.get(flow_arg) == entry
    assert any_client.flows.get([FLOW, OTHER]) == (entry, None)
    assert any_client.flows.get(OTHER) is None
    assert any_client.flows.delete(OTHER).deleted == 0
    assert any_client.flows.delete(entry).deleted == 1


def test_flow_filter_accepts_scalars_in_place_of_lists(any_client: Client | RestClient) -> None:
    any_client.flows.put([FlowRecord(FLOW), FlowRecord(OTHER)])
    selection = FlowSelection(address="192.0.2.1", port=443, protocol="tcp", tcp_state="NONE")
    assert [entry.record.original for entry in any_client.flows.list(selection)] == [FLOW]
    assert len(list(any_client.flows.list(FlowSelection(protocol=6, tcp_state=0)))) == 2
    assert len(list(any_client.flows.list(FlowSelection(address=ip_network("192.0.2.0/31"), port={443, 80})))) == 1


@pytest.mark.parametrize(
    "backend",
    ["10.0.0.5:8443", BACKEND, ("10.0.0.5", 8443), Backend("10.0.0.5", 8443), Backend(ip_address("10.0.0.5"), 8443)],  # type: ignore[arg-type]
)
def test_record_accepts_all_backend_forms(backend: Any) -> None:
    assert encode_batch([FlowRecord(FLOW, backend=backend)]) == encode_batch([FlowRecord(FLOW, backend=BACKEND)])


def test_record_treats_empty_backend_as_none() -> None:
    """An empty backend is what an empty cell in an input file yields."""
    assert FlowRecord(FLOW, backend="").backend is None


def test_record_accepts_string_fields(any_client: Client | RestClient) -> None:
    text = "tcp 192.0.2.1:41234 > 198.51.100.7:443"
    record = FlowRecord(text, backend="10.0.0.5:8443", tcp_state="established")
    assert (record.original.source_port, record.backend and record.backend.port) == (41234, 8443)
    assert record.tcp_state is TcpState.ESTABLISHED
    any_client.flows.put(record)
    entry = any_client.flows.get(record)
    assert entry is not None
    assert (entry.record.original, entry.backend, entry.record.tcp_state) == (FLOW, BACKEND, TcpState.ESTABLISHED)
    assert FlowTuple.from_text(text) == FLOW == FlowTuple.from_text(f"{text} zone 0")
    assert any_client.flows.delete(record).deleted == 1
    if isinstance(any_client, Client):
        with any_client.flows.writer() as writer, any_client.flows.mirror() as mirror:
            mirror.wait(writer.put([record, FlowRecord(str(OTHER), backend_name="web")], until="committed").index)
            assert [entry.backend for entry in mirror.list(port=443, backend="10.0.0.5:8443")] == [BACKEND]
            assert mirror.count(backend="web").flows == len(mirror.first("bytes", address="192.0.2.2")) == 1


def test_record_repr_is_compact() -> None:
    record = FlowRecord(FLOW, TcpState.ESTABLISHED, FlowFlag.SEEN_REPLY, backend=BACKEND, mark=7)
    flow_text = "tcp 192.0.2.1:41234 > 198.51.100.7:443"
    fields_text = "tcp_state='ESTABLISHED', flags='SEEN_REPLY', mark=7, backend='10.0.0.5:8443'"
    assert repr(record) == f"FlowRecord({flow_text!r}, {fields_text})"
    assert repr(FlowRecord("tcp", backend="10.0.0.5:1")) == "FlowRecord('tcp', backend='10.0.0.5:1')"
    assert repr(FLOW) == f"FlowTuple.from_text({flow_text!r})"
    assert repr(FLOW._replace(source=b"x")).startswith("FlowTuple(zone=0, protocol=6, source=b'x'")


def test_unfiltered_delete_error_suggests_explicit_delete_all_flag(any_client: Client | RestClient) -> None:
    with pytest.raises(InvalidArgument, match=r"^selection: is empty: pass everything=True to delete all flows"):
        any_client.flows.delete_where()
    with pytest.raises(TypeError, match=r"unexpected keyword argument 'all': .*; everything=True deletes all flows"):
        any_client.flows.delete_where(all=True)  # type: ignore[call-arg]


def test_put_counts_already_expired_records(any_client: Client | RestClient) -> None:
    now_ms = int(time.time() * 1000)
    result = any_client.flows.put(
        [FlowRecord(FLOW, deadline_ms=now_ms), FlowRecord(OTHER, deadline_ms=now_ms + 3_600_000)]
    )
    assert (result.records, result.ended) == (2, 1)
    assert any_client.flows.get([FLOW, OTHER])[0] is None
    assert any_client.flows.put(FlowRecord(FLOW)).ended == 0


@pytest.mark.slow
def test_prefix_reduces_page_size_for_large_values(any_client: Client | RestClient) -> None:
    value = b"v" * VALUE_BYTES_MAX
    names = [f"large/{number:02}" for number in range(12)]
    for name in names:
        any_client.kv.put(name, value)
    sizes = [(item.key.decode(), len(item.value)) for item in any_client.kv.prefix("large/")]
    assert sizes == [(name, VALUE_BYTES_MAX) for name in names]


@pytest.mark.parametrize(
    ("selection", "message"),
    [
        ("port=443", r"^selection: must be a FlowSelection such as FlowSelection\(port=443\), not str"),
        (FlowSelection(port=None), "^port: is None, must be a number"),  # type: ignore[arg-type]
        (FlowSelection(tcp_state=1.5), "^tcp_state: is 1.5, must be a number"),  # type: ignore[arg-type]
        (FlowSelection(address=None), r"^address\[0\]: 'None' is not"),  # type: ignore[arg-type]
    ],
)
def test_invalid_selection_error_names_field(any_client: Client | RestClient, selection: Any, message: str) -> None:
    for operation in (any_client.flows.list, any_client.flows.delete_where):
        with pytest.raises(InvalidArgument, match=message):
            list(operation(selection))  # type: ignore[call-overload]


def test_timeout_must_be_number_of_seconds(any_client: Client | RestClient) -> None:
    for invalid in ("5s", timedelta(seconds=5)):
        with pytest.raises(InvalidArgument, match=r"^timeout_s: is .* must be a number of seconds"):
            any_client.kv.get("x", timeout_s=invalid)  # type: ignore[arg-type]


def test_mirror_wait_rejects_invalid_position(any_client: Client | RestClient) -> None:
    if isinstance(any_client, Client):
        with any_client.flows.writer() as writer, any_client.flows.mirror() as flows, any_client.kv.mirror() as keys:
            with pytest.raises(InvalidArgument, match=r"^written: must be the index .* not NoneType.*`flush`"):
                flows.wait(writer.put(FlowRecord(FLOW)))  # type: ignore[arg-type]
            with pytest.raises(InvalidArgument, match=r"^written: must be the revision .* not str"):
                keys.wait("x")  # type: ignore[arg-type]


INVALID_RECORDS: list[tuple[Any, str]] = [
    (None, r"^flows: must be a FlowRecord, an iterable of them, .* not None"),
    (FLOW, r"^flows: must be a FlowRecord, an iterable of them, .* not FlowTuple"),
    ("192.0.2.1", r"^flows: must be a FlowRecord, .* not str"),
    ([FLOW], r"^flows\[0\]: is FlowTuple.*must be a FlowRecord"),
    ([FlowRecord(FLOW), 7], r"^flows\[1\]: is 7 \(int\), must be a FlowRecord"),
    (
        FlowRecord("tcp"),
        r"^flows\[0\].original: 'tcp' is not a flow tuple, such as 'tcp 192.0.2.1:41234 > 198.51.100.7:443'",
    ),
    (FlowRecord(7), r"^flows\[0\].original: is 7 \(int\), must be a FlowTuple"),  # type: ignore[arg-type]
    (FlowRecord(FLOW, backend="10.0.0.5:x"), r"^flows\[0\].backend: port 'x'"),
    (
        FlowRecord(FLOW, backend="web-1"),
        r"^flows\[0\].backend: 'web-1' is not an IP address \(for a name, use backend_name\)",
    ),
    (
        FlowRecord(FLOW, backend=8443),
        r'^flows\[0\].backend: is 8443 \(int\), must be a Backend or a string such as "10.0.0.5:8443"',
    ),  # type: ignore[arg-type]
    (FlowRecord(FLOW, backend=Backend(b"\n\0\0\5", "x")), r"^flows\[0\].backend.port: is 'x'"),  # type: ignore[arg-type]
    (FlowRecord(FLOW, backend=Backend(b"\n", 1)), r"^flows\[0\].backend.address: has 1 bytes"),
    (FlowRecord(FLOW, tcp_state="UP"), r"^flows\[0\].tcp_state: 'UP' is not one of NONE, SYN_SENT"),
    (FlowRecord(FLOW, mark=1.5), r"^flows\[0\].mark: is 1.5 \(float\), must be a whole number"),  # type: ignore[arg-type]
    (FlowRecord(FLOW, backend_name=None), r"^flows\[0\].backend_name: is None"),  # type: ignore[arg-type]
    (FlowRecord(FLOW, application_data="x"), r"^flows\[0\].application_data: is 'x' \(str\), must be bytes"),  # type: ignore[arg-type]
    (FlowRecord(FLOW, reply="x"), r"^flows\[0\].reply: 'x' is not a flow tuple"),
    (FlowRecord(FLOW._replace(source="192.0.2.1")), r"^flows\[0\].original.source: is '192.0.2.1'.*from_text"),  # type: ignore[arg-type]
]


@pytest.mark.parametrize(("value", "message"), INVALID_RECORDS)
def test_invalid_record_error_names_field(any_client: Client | RestClient, value: Any, message: str) -> None:
    with pytest.raises(InvalidArgument, match=message):
        any_client.flows.put(value)
    if isinstance(any_client, Client):
        with any_client.flows.writer() as writer, pytest.raises(InvalidArgument, match=message):
            writer.put(value)


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (None, r"^flows: must be a FlowTuple, .* or an iterable of them, not None"),
        (7, r"^flows: .* not int"),
        ([None], r"^flows\[0\]: must be a FlowTuple, .* not None"),
        ((0, 6, b"", 1), r"^flows\[0\]: must be a FlowTuple, .* not int"),
        ("192.0.2.1:443", r"^flows: '192.0.2.1:443' is neither a flow ID"),
        (FLOW._replace(source="192.0.2.1"), r"^flows.source: is '192.0.2.1'.*from_text"),  # type: ignore[arg-type]
    ],
)
def test_invalid_flow_argument_error_names_field(any_client: Client | RestClient, value: Any, message: str) -> None:
    operations: list[Callable[[Any], object]] = [any_client.flows.get, any_client.flows.delete]
    if isinstance(any_client, Client):
        operations += [any_client.flows.get_many, any_client.flows.lookup]
    for operation in operations:
        with pytest.raises(InvalidArgument, match=message):
            operation(value)


def test_flow_filters_are_accepted_as_keyword_arguments(any_client: Client | RestClient) -> None:
    any_client.flows.delete_where(everything=True)
    any_client.flows.put([FlowRecord(FLOW, backend=BACKEND), FlowRecord(OTHER)])
    assert [entry.record.original for entry in any_client.flows.list(backend="10.0.0.5:8443")] == [FLOW]
    assert len(any_client.flows.page(port=443, limit=1).flows) == 1
    with pytest.raises(InvalidArgument, match="use either a selection or keyword arguments"):
        list(any_client.flows.list(FlowSelection(port=443), backend="10.0.0.5:8443"))
    assert any_client.flows.delete_where(backend="10.0.0.5:8443").deleted == 1
    assert any_client.flows.delete_where(port=443, origin="*").deleted == 1


def test_flow_put_accepts_columnar_input(any_client: Client | RestClient) -> None:
    columns = FlowColumns(source=["192.0.2.1", "2001:db8::1"], destination=["198.51.100.7", "2001:db8::7"], protocol=6)
    assert any_client.flows.put(columns).records == 2
    assert any_client.flows.delete_where(protocol="tcp", address=["192.0.2.1", "2001:db8::1"]).deleted == 2


@pytest.mark.parametrize("ttl", [100, 99.5, timedelta(seconds=100)])
def test_put_with_ttl_attaches_lease(any_client: Client | RestClient, ttl: Any) -> None:
    any_client.kv.put("session", "1", ttl=ttl)
    item = any_client.kv.get("session")
    assert item is not None
    assert item.lease != 0
    any_client.kv.put("session", "2")
    item = any_client.kv.get("session")
    assert (item and item.lease) == 0, "a put without a TTL removes the lease, as in etcd"


@pytest.mark.parametrize("ttl", [0, -1, "soon", float("nan"), float("inf")])
def test_put_rejects_invalid_ttl(any_client: Client | RestClient, ttl: Any) -> None:
    with pytest.raises(InvalidArgument, match="ttl"):
        any_client.kv.put("session", "1", ttl=ttl)


def test_watch_reports_deleted_flows() -> None:
    with in_process_cluster() as cluster, Client(cluster.endpoints, timeout_s=WAIT_TIMEOUT_S) as client:
        client.flows.put(FlowRecord(FLOW, TcpState.ESTABLISHED))
        with client.flows.watch(snapshot=True) as watch:
            changes = iter(watch)
            while next(changes).kind is not EventKind.SYNCED:
                pass
            client.flows.delete(FLOW)
            change = next(changes)
    assert change.deleted in ((FLOW,), (FLOW.turned(),))
    assert str(change) == f"DELETE at {change.index}: {change.deleted[0]}"


def test_states_and_flags_format_as_names() -> None:
    record = FlowRecord(FLOW, TcpState.ESTABLISHED, FlowFlag.SEEN_REPLY | FlowFlag.ASSURED)
    assert f"{record.tcp_state} {record.flags}" == "ESTABLISHED SEEN_REPLY|ASSURED"
    assert json.dumps([record.tcp_state, record.flags]) == "[3, 6]"


def test_enums_backends_and_flow_tuples_equal_their_string_form() -> None:
    for value, text, number in (
        (EventKind.PUT, "PUT", 0),
        (TcpState.ESTABLISHED, "ESTABLISHED", 3),
        (BACKEND, "10.0.0.5:8443", (bytes([10, 0, 0, 5]), 8443)),
        (FLOW, "tcp 192.0.2.1:41234 > 198.51.100.7:443", tuple(FLOW)),
    ):
        assert value == text == value
        assert value == number == value
        if value is BACKEND:  # one hash cannot match both forms, and applications keep backends as strings
            assert {text: "found"}[value] == "found"
        else:
            assert {number: "found"}[value] == "found", "must stay compatible with earlier releases"
        assert not value != text  # noqa: SIM202  # `__ne__` is a separate method
        assert value != "DELETE"
    assert Backend(ip_address("2001:db8::1").packed, 80) == "[2001:DB8:0::1]:80"
    assert (BACKEND.host, FLOW.source_host, FLOW.destination_host) == ("10.0.0.5", "192.0.2.1", "198.51.100.7")
    assert EventKind.PUT, "every event kind must be truthy"


_ERROR_ARGS: dict[type[Exception], tuple[Any, ...]] = {
    InvalidArgument: ("key", "is empty"),
    NotApplied: (7, {"node2": "is away"}),
    FlowError: ("tcp_state", "200 is not in 0 to 9", 57),
    StickError: ("key", "is too long"),
    ConfigError: (["line 1", "line 2"],),
}
"""Constructor arguments for the error types that take more than a message."""


@pytest.mark.parametrize(
    "error_type",
    [
        *(kind for kind in vars(errors).values() if isinstance(kind, type) and issubclass(kind, Exception)),
        *(FlowError, StickError),
    ],
    ids=lambda kind: kind.__name__,
)
def test_errors_survive_pickle_and_copy(error_type: type[Exception]) -> None:
    error = error_type(*_ERROR_ARGS.get(error_type, ("text",)))
    error.__dict__["leader"] = 7
    for restored in (pickle.loads(pickle.dumps(error)), copy(error)):
        assert type(restored) is error_type
        assert (str(restored), vars(restored)) == (str(error), vars(error))


def test_invalid_flow_string_raises_invalid_argument() -> None:
    with pytest.raises(InvalidArgument, match=r"source: '10\.0\.0' is not an IP address") as raised:
        FlowTuple.from_text("tcp", "10.0.0:1", "10.0.0.1:2")
    assert isinstance(raised.value, ValueError), "must stay compatible with earlier releases"


def test_timestamp_in_seconds_logs_warning(caplog: pytest.LogCaptureFixture) -> None:
    with in_process_cluster() as cluster, Client(cluster.endpoints, timeout_s=WAIT_TIMEOUT_S) as client:
        client.flows.put(FlowRecord(FLOW, updated_ms=int(time.time() * 1000)))
        assert not caplog.records
        client.flows.put([FlowRecord(flow, updated_ms=1_790_000_000) for flow in (FLOW, OTHER)])
    assert [record.getMessage() for record in caplog.records] == [
        "updated_ms=1790000000 is a time in the year 1970: the unit must be milliseconds, not seconds"
    ]


@pytest.mark.parametrize("draw", [lambda _bits: 0, lambda bits: 2**bits - 1], ids=["lowest", "highest"])
def test_large_integers_are_json_strings(monkeypatch: pytest.MonkeyPatch, draw: Callable[[int], int]) -> None:
    """Generated lease IDs and the maximum deadline exceed 2^53, so JSON must encode them as strings."""
    monkeypatch.setattr("rocinante.server.api.handlers.keys.secrets", SimpleNamespace(randbits=draw))
    with in_process_cluster(rest=True) as cluster, RestClient(cluster.urls, timeout_s=WAIT_TIMEOUT_S) as client:
        client.kv.put("session", "1", ttl=3600)
        client.flows.put(FlowRecord(FLOW, deadline_ms=2**64 - 1))
        item = client.kv.get("session")
        (key,) = httpx.get(f"{cluster.urls[0]}/v1/kv").json()["keys"]
        assert item is not None
        assert key["lease"] == str(item.lease)
        (flow,) = httpx.get(f"{cluster.urls[0]}/v1/flows").json()["flows"]
        assert flow["deadline_ms"] == str(2**64 - 1)
        assert httpx.post(f"{cluster.urls[0]}/v1/flows", json=[flow]).status_code == 200
        assert [entry.record.deadline_ms for entry in client.flows.list()] == [2**64 - 1]


def test_backend_with_a_string_address_is_a_socket_address() -> None:
    with socket.create_server(("127.0.0.1", 0)) as listener, socket.socket() as connection:
        backend = Backend(*listener.getsockname())
        connection.connect(backend)
        assert connection.getpeername() == backend
