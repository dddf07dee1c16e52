"""Tests with real nodes that the states of backends do not share the fate of the flows around them."""

import json
from collections.abc import Iterator

import httpx
import pytest

from rocinante.client import Client
from rocinante.client.affinity.agent_affinity import AgentAffinity
from rocinante.flows.batch import encode_single_batch
from rocinante.flows.session import SESSION_ZONE, StatusKind, is_status_key, service_address, status_flow
from tests.integration.cli.runner import RunCli, cli
from tests.integration.links.sites import linked_sites, wait_equal, wait_in_sync
from tests.integration.rest.event_stream import parse_events
from tests.support.datacenters import Datacenters
from tests.support.polling import TIMEOUT_S, wait_until
from tests.support.status_records import BACKEND, LISTING, STATUS_RECORDS, make_listing, make_session, make_sessions

__all__ = ["cli"]
pytestmark = pytest.mark.slow
FLOWS_MAX = 1_000
ZONE = ("--zone", str(SESSION_ZONE))
RECORDS_IN_ZONE = 5 + len(STATUS_RECORDS)
"""With two sessions, a listing, a state, and dc2's record that dc1 has the service."""
FILTERS = [(), ("--protocol", "253"), ("--state", "NONE"), ("--address", "::/0"), ("--port", "2"), ZONE]


@pytest.fixture(scope="module")
def running_sites(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Datacenters]:
    with linked_sites(tmp_path_factory.mktemp("status"), flows={"max": FLOWS_MAX}) as sites:
        yield sites


@pytest.fixture
def sites(running_sites: Datacenters, monkeypatch: pytest.MonkeyPatch, cli: RunCli) -> Datacenters:
    """Two linked datacenters without flows. The CLI talks to dc1."""

    def clear() -> bool:  # a leader writes the record of a datacenter again while it still sees a listing
        clients = [running_sites.clients(name) for name in running_sites]
        for client in clients:
            client.flows.delete_where(zone=SESSION_ZONE)
        wait_in_sync(running_sites)
        return not any(list(client.flows.list(zone=SESSION_ZONE)) for client in clients)

    wait_until(clear)
    monkeypatch.setenv("ROCINANTE_CLUSTER", running_sites["dc1"].endpoint(1))
    return running_sites


def set_state(client: Client, state: str) -> None:
    client.backends.set_state(BACKEND, state, service="web", force=True)


def get_state(client: Client) -> str:
    return next((service.backends[0].state for service in client.backends.list("web", BACKEND)), "enabled")


def write_flows(client: Client) -> None:
    set_state(client, "disabled")
    client.flows.put([LISTING, make_session(0), make_session(1), *STATUS_RECORDS], ttl=600)
    wait_until(lambda: client.flows.get(status_flow("web", StatusKind.DATACENTER, "dc1")))


@pytest.mark.parametrize("conditions", FILTERS, ids=" ".join)
def test_list_count_and_deletion_select_same_flows(sites: Datacenters, cli: RunCli, conditions) -> None:
    client = sites.clients("dc1")
    write_flows(client)
    expected = {ZONE: RECORDS_IN_ZONE, ("--port", "2"): 0}.get(conditions, 3)

    def run_json(*arguments: str):
        return json.loads(cli("flow", *arguments, "-o", "json").text)

    assert len(run_json("list", *conditions)) == expected
    sessions = min(expected, 2)  # counts and rankings also omit the listing
    assert len(run_json("list", "--sort", "updated", *conditions)) == sessions
    assert run_json("list", "--count", *conditions)["flows"] == sessions
    assert run_json("count", *conditions)["flows"] == sessions
    assert run_json("cut", "--yes", *conditions or ["--all"])["cut"] == min(expected, 3)
    assert get_state(client) == "disabled"
    owned = expected - (conditions == ZONE)  # a deletion by filter leaves dc2's record alone, like all its flows
    assert run_json("del", "--yes", *conditions or ["--all"])["deleted"] == owned
    assert get_state(client) == ("enabled" if conditions == ZONE else "disabled")


def test_totals_mirrors_and_events_omit_status_records(sites: Datacenters) -> None:
    client = sites.clients("dc1")
    url = sites["dc1"].url(1)
    start_index = client.flows.put([LISTING], ttl=600).index
    write_flows(client)
    for conditions, expected in (({}, 3), ({"zone": SESSION_ZONE}, RECORDS_IN_ZONE)):
        page = httpx.get(f"{url}/v1/flows", params=conditions | {"count": "true"}).json()
        assert len(page["flows"]) == page["total"] == expected
        with client.flows.mirror(**conditions) as mirror:
            assert len(mirror) == len(list(mirror)) == expected
            assert mirror.count().flows == page["matching"] == 2
    wait_equal(lambda: sites.links("dc2")["dc1"]["flows"], 3, "the link's flows")

    client.flows.delete([record.original for record in STATUS_RECORDS])
    client.flows.delete([LISTING.original])
    query = {"types": "flow", "from_index": start_index}
    keys: list[bytes] = []
    with httpx.stream("GET", f"{url}/v1/events", params=query, timeout=TIMEOUT_S) as response:
        for event in parse_events(response.iter_lines()):
            keys += map(bytes.fromhex, event.data.get("ids") or [flow["id"] for flow in event.data["flows"]])
            if LISTING.key.hex() in event.data.get("ids", ()):
                break
    assert len(keys) == 4
    assert not any(map(is_status_key, keys))


def test_later_enabling_overrides_drain_in_partitioned_datacenter(sites: Datacenters) -> None:
    sites.partition("dc1", "dc2")
    set_state(sites.clients("dc2"), "draining")
    (drain,) = sites.clients("dc2").flows.list(zone=SESSION_ZONE)

    def enable() -> bool:  # each datacenter estimates the other's clock
        set_state(sites.clients("dc1"), "enabled")
        (marker,) = sites.clients("dc1").flows.list(zone=SESSION_ZONE)
        return marker.record.updated_ms > drain.record.updated_ms

    wait_until(enable)
    sites["dc1"].restart(1)
    sites.heal()
    wait_in_sync(sites)
    wait_equal(lambda: [get_state(sites.clients(name)) for name in sites], ["enabled"] * 2, "the states")


def test_full_tables_accept_and_replicate_states(sites: Datacenters) -> None:
    first, second = (sites.clients(name) for name in sites)
    extra_session = encode_single_batch([make_session(FLOWS_MAX)])
    for name in sites:
        sites.clients(name).flows.put(list(map(make_session, range(FLOWS_MAX))), ttl=600)
        headers = {"Content-Type": "application/octet-stream"}
        response = httpx.post(f"{sites[name].url(1)}/v1/flows", content=extra_session, headers=headers)
        assert "the flow table is full" in response.text
    for state in ("draining", "enabled", "disabled"):
        set_state(first, state)
        assert get_state(first) == state
        wait_equal(lambda: get_state(second), state, "the state in dc2")
    first.flows.put(STATUS_RECORDS, ttl=600)
    wait_equal(
        lambda: len(list(second.flows.list(zone=SESSION_ZONE))), FLOWS_MAX + 1 + len(STATUS_RECORDS), "dc2's records"
    )


def test_full_tables_accept_and_replicate_listings_and_small_services(sites: Datacenters) -> None:
    first, second = (sites.clients(name) for name in sites)
    for name in sites:
        sites.clients(name).flows.put(list(map(make_session, range(FLOWS_MAX))), ttl=600)
    first.flows.put(make_sessions("api", 5), ttl=600)
    listing = make_listing(1)
    options = {"name": "web", "ttl": 600, "timeout_s": TIMEOUT_S, "program": "test", "get_problem": str}
    with AgentAffinity(first, address=service_address("web"), **options) as affinity:
        for session in make_sessions("web", 200, FLOWS_MAX):
            affinity.get_or_assign(session.original, lambda: BACKEND)
        affinity.get_or_assign(listing.original, lambda: listing.backend)
        assert affinity.list_pending_backends() == {BACKEND}
        wait_until(lambda: second.flows.get(listing.original))
    assert len(list(second.flows.list(address=service_address("api")))) == 5


def test_deadline_and_owner_apply_in_other_datacenter(sites: Datacenters) -> None:
    first, second = (sites.clients(name) for name in sites)
    second.backends.change_states(BACKEND, "draining", service="web", force=True, owner="ci", deadline_s=2)
    wait_until(lambda: get_state(first) != "enabled")
    sites["dc2"].kill(1)
    wait_equal(lambda: get_state(first), "disabled", "the state in dc1")
    sites["dc2"].start(1)
    sites.wait_links()
    wait_equal(lambda: get_state(second), "disabled", "the state in dc2")

    first.backends.change_states(BACKEND, "enabled", owner="ci")
    wait_equal(lambda: [entry.origin for entry in second.flows.list(zone=SESSION_ZONE)], ["dc1"], "only the marker")
    assert [get_state(first), get_state(second)] == ["enabled"] * 2
