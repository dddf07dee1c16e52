"""Tests that a destructive call rejects an empty condition, and deletes everything only if it is told to."""

import asyncio
import copy
from collections.abc import Callable, Iterator
from typing import Any

import httpx
import pytest

from rocinante.client import Client, FlowSelection, RestClient, aio, txn
from rocinante.client.flow_messages import FLOW_DELETE
from rocinante.client.stick_tables import STICK_CLEAR
from rocinante.errors import InvalidArgument, NotFound
from rocinante.flows import FlowRecord
from rocinante.pb.v1 import flow_pb2, stick_pb2
from rocinante.stick_tables import KeyType, StickTable
from rocinante.stick_tables.batch import StickEntry
from tests.integration.cli.runner import RunCli, cli
from tests.integration.client.servers import InProcessCluster, in_process_cluster
from tests.integration.rest.harness import NO_TLS

__all__ = ["cli"]

FLOWS = [FlowRecord(f"tcp 192.0.2.{number}:1000 > 198.51.100.7:443") for number in (1, 2, 3)]
TABLE = StickTable("web", KeyType.IPV4, 4, 3_600_000, ())
BACKEND = "10.0.0.5:80"


@pytest.fixture(scope="module")
def cluster() -> Iterator[InProcessCluster]:
    with in_process_cluster(rest=True) as cluster:
        yield cluster


@pytest.fixture
def filled(cluster: InProcessCluster) -> Iterator[Client]:
    """Yields a client of a cluster that has a key, flows and a stick table entry."""
    with Client(cluster.endpoints) as client:
        client.kv.put("a", "1")
        client.flows.put(FLOWS)
        client.sticks.put(TABLE, [StickEntry(TABLE.key("192.0.2.1"), b"")])
        yield client


@pytest.fixture
def untouched(filled: Client) -> Iterator[Client]:
    """Like `filled`, and checks that the test changes none of the data."""

    def read_all() -> list[Any]:
        return [*filled.kv.prefix(), *filled.flows.list(), *(entry.key for entry in filled.sticks.list())]

    before = read_all()
    yield filled
    assert read_all() == before


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("address", []),
        ("address", ()),
        ("address", iter([])),
        ("port", set()),
        ("protocol", []),
        ("tcp_state", []),
        ("backend", ""),
        ("backend", None),
        ("origin", ""),
    ],
)
def test_empty_flow_condition_is_rejected(untouched: Client, cluster: InProcessCluster, name: str, value: Any) -> None:
    conditions: dict[str, Any] = {"zone": 0, name: value}
    selection = FlowSelection(**conditions)
    with RestClient(cluster.urls) as rest:
        for flows in (untouched.flows, rest.flows):
            for call in (flows.delete_where, flows.cut):
                with pytest.raises(InvalidArgument, match=f"^{name}: is empty"):
                    call(selection, everything=True)
            if name != "origin":  # as a keyword, it is not a condition
                with pytest.raises(InvalidArgument, match=f"^{name}: is empty"):
                    flows.delete_where(**conditions)


@pytest.mark.parametrize(
    ("call", "message"),
    [
        (lambda client: client.flows.delete_where(address=[], port=443), "^address: is empty"),
        (lambda client: client.flows.delete_where(origin="*"), "everything=True"),
        (lambda client: client.flows.cut(FlowSelection()), "everything=True"),
        (lambda client: client.flows.cut(FlowSelection(origin="dc1")), "only an origin: pass everything=True"),
        (lambda client: client.flows.update(FLOWS, fields="mark", if_backend=""), "^if_backend"),
        (lambda client: client.kv.delete("", prefix=True), "everything=True"),
        (lambda client: client.kv.delete("\0", range_end="\0"), "everything=True"),
        (lambda client: client.kv.delete("a", range_end=""), "^range_end: is empty"),
        (lambda client: client.kv.delete("", range_end="z"), "^key: is empty"),
        (lambda client: client.kv.txn().then(txn.delete("", prefix=True)).commit(), "everything=True"),
        (lambda client: client.sticks.clear("web", None), "everything=True"),
        (lambda client: client.sticks.clear("web", source=""), "everything=True"),
        (lambda client: client.sticks.clear("", everything=True), "^table: must not be empty"),
        (lambda client: client.backends.set_state(BACKEND, "disabled", service=""), "^service: is empty"),
        (lambda client: client.backends.change_states(BACKEND, "disabled", service=""), "^service: is empty"),
        (lambda client: client.backends.change_states(BACKEND, "enabled", owner=""), "^owner: is empty"),
        (lambda client: client.backends.change_states([], "disabled"), "^backends"),
        (lambda client: client.backends.forget(""), "^place"),
    ],
)
def test_call_without_condition_is_rejected(
    untouched: Client, cluster: InProcessCluster, call: Callable[[Any], Any], message: str
) -> None:
    async def call_in_asyncio() -> None:
        async with aio.Client(cluster.endpoints) as client:
            await call(client)

    with pytest.raises(InvalidArgument, match=message):
        call(untouched)
    with pytest.raises(InvalidArgument, match=message):
        asyncio.run(call_in_asyncio())


def test_empty_rate_limit_key_matches_no_other_key(filled: Client) -> None:
    filled.limits.take("shop", "ann", limit=1, window_s=3600)
    with pytest.raises(NotFound):
        filled.limits.clear("shop", "")


def test_grpc_request_without_condition_requires_all(untouched: Client) -> None:
    with pytest.raises(InvalidArgument, match=r"^all: must be true"):
        untouched._connection.read(FLOW_DELETE, flow_pb2.DeleteFlowsRequest(filter={"address": []}, origin="*"))
    with pytest.raises(InvalidArgument, match=r"^all: must be true"):
        untouched._connection.write(STICK_CLEAR, stick_pb2.ClearSticksRequest(table="web", key="192.0.2.9"))


@pytest.mark.usefixtures("untouched")
@pytest.mark.parametrize(
    "target",
    ["flows?origin=*", "flows?origin=&port=443", "flows?address=&port=443", "stick/web", "stick/web?source=", "kv/"],
)
def test_rest_request_without_condition_is_rejected(cluster: InProcessCluster, target: str) -> None:
    assert httpx.delete(f"{cluster.urls[0]}/v1/{target}", verify=NO_TLS).status_code == 400


@pytest.mark.usefixtures("untouched")
@pytest.mark.parametrize("query", ["all=", "%61ll=", "all=&cursor=", "all=%20"])
@pytest.mark.parametrize(("method", "path"), [("DELETE", "flows"), ("POST", "flows/cut"), ("DELETE", "stick/web")])
def test_rest_request_with_empty_all_is_rejected(cluster: InProcessCluster, method: str, path: str, query: str) -> None:
    response = httpx.request(method, f"{cluster.urls[0]}/v1/{path}?{query}", json={}, verify=NO_TLS)
    assert response.status_code == 400
    assert response.json()["error"]["message"].startswith("all: must be true or false")


@pytest.mark.usefixtures("filled")
def test_rest_request_accepts_all_without_value(cluster: InProcessCluster) -> None:
    assert httpx.delete(f"{cluster.urls[0]}/v1/flows?all", verify=NO_TLS).json()["deleted"] == len(FLOWS)


@pytest.mark.usefixtures("untouched")
@pytest.mark.parametrize(
    "command",
    [
        "flow del --origin *",
        *(f"flow del --zone 0 --{name}=" for name in ("address", "port", "protocol", "state", "service", "origin")),
        "flow cut --port 443 --origin=",
        "flow cut --origin dc1 --yes",
        "flow cut --origin * --yes",
        "stick clear web",
        "stick clear web --all --source=",
        "stick clear web 192.0.2.1 --all",
        f"backend disable {BACKEND} --service=",
    ],
)
def test_command_without_condition_is_rejected(cli: RunCli, cluster: InProcessCluster, command: str) -> None:
    assert cli("-c", cluster.endpoints[0], *command.split()).status == 2


@pytest.mark.usefixtures("filled")
def test_rest_cut_of_whole_origin_requires_all(cluster: InProcessCluster) -> None:
    url = f"{cluster.urls[0]}/v1/flows/cut?origin=dc1"
    assert httpx.post(url, json={}, verify=NO_TLS).json()["error"]["message"].startswith("all: must be true")
    assert httpx.post(f"{url}&all", json={}, verify=NO_TLS).json()["cut"] == len(FLOWS)


def test_cut_of_every_origin_matches_all_flows(filled: Client) -> None:
    assert filled.flows.cut(FlowSelection(origin="*"), everything=True).cut == len(FLOWS)


def test_everything_is_deleted_on_request(filled: Client) -> None:
    assert filled.kv.delete("", prefix=True, everything=True).deleted == 1
    filled.kv.put("a", "1")
    filled.kv.txn().then(txn.delete("", prefix=True, everything=True)).commit()
    assert filled.kv.get("a") is None
    assert filled.sticks.clear("web", everything=True).cleared == 1
    assert filled.flows.delete_where(copy.deepcopy(FlowSelection()), origin="*", everything=True).deleted == len(FLOWS)


def test_iterator_condition_applies_to_every_page(filled: Client) -> None:
    addresses: Any = (f"192.0.2.{number}" for number in (1, 2))
    assert len(list(filled.flows.list(address=addresses, page=1))) == 2
