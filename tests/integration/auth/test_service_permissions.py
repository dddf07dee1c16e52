"""Tests the limits of a token for one service that no single operation shows: mixed requests, origins, filters, live
streams, the registry, and changes of the access file."""

import json
from dataclasses import replace

import pytest

from rocinante.backends.records import BackendIntent, encode_intent
from rocinante.client import FlowSelection
from rocinante.errors import InvalidArgument, PermissionDenied
from rocinante.flows import FlowRecord, FlowTuple, session_flow
from rocinante.flows.batch import encode_single_batch
from rocinante.flows.key import INDEX_PROBE_KEY, unpack_key
from rocinante.flows.session import SESSION_ZONE, StatusKind, status_flow
from rocinante.formats.agents import AgentView
from rocinante.formats.backends import BackendState
from rocinante.pb.v1 import flow_pb2 as pb
from tests.integration.auth.service_operations import WRITE_STREAM, Http
from tests.integration.auth.two_services import OTHER, OWN, TwoServices
from tests.integration.grpc.transports import USE_GRPCIO
from tests.support.balancers import make_report
from tests.support.polling import wait_until

AGENT = (f"sessions: write {OWN.name}",)
PIPELINE = (f"backends: write {OWN.name}",)
FLOW = "/rocinante.v1.Flow/"
TELL_AGENT = "/rocinante.v1.Cluster/TellAgent"
DENIED = "PERMISSION_DENIED"


@pytest.fixture(scope="module")
def shared_site():
    with TwoServices(use_builtin_transport=not USE_GRPCIO) as site:
        yield site


@pytest.fixture
def site(shared_site):
    shared_site.fill()
    return shared_site


def list_writes(*records, **options):
    batch = encode_single_batch(records)
    update = pb.UpdateFlowsRequest(batch=batch, ttl_ms=60_000, **options)
    deletion = pb.DeleteFlowsRequest(keys=[record.key for record in records], **options)
    return [
        (FLOW + "Put", pb.PutFlowsRequest(batch=batch, **options)),
        *((FLOW + "Update", update), (f"{WRITE_STREAM} update", update)),
        *((FLOW + "Delete", deletion), (f"{WRITE_STREAM} delete", deletion)),
    ]


@pytest.mark.parametrize(
    "writes",
    [
        list_writes(OWN.session, OTHER.session),
        list_writes(OTHER.session, OWN.session),
        list_writes(OWN.session, FlowRecord(FlowTuple.from_text("tcp", "192.0.2.1:1", "192.0.2.2:2"))),
        list_writes(encode_intent(BackendIntent(OWN.name, OWN.spare, BackendState.DISABLED))),
        list_writes(FlowRecord(status_flow(OWN.name, StatusKind.VERDICT, "dc1/0"))),
        list_writes(OWN.session, origin="dc2"),
    ],
    ids=["own first", "other first", "connection", "intent", "verdict", "other origin"],
)
def test_write_with_one_forbidden_part_has_no_effect(site, writes):
    stored = site.read_records()
    for operation, request in writes:
        assert site.send(operation, request, (*AGENT, *PIPELINE)).code == DENIED, operation
    assert site.read_records() == stored


@pytest.mark.parametrize("origin", ["*", "dc2"])
def test_deletion_by_filter_in_other_origin_is_refused(site, origin):
    assert site.send(FLOW + "Delete", pb.DeleteFlowsRequest(filter=OWN.filter, origin=origin), AGENT).code == DENIED


def test_packed_lookup_with_one_foreign_key_is_refused(site):
    request = pb.GetFlowsRequest(packed_keys=OWN.session.key + OTHER.session.key)
    assert site.send(FLOW + "Get", request, AGENT).code == DENIED


def test_deletion_by_filter_removes_only_own_sessions_and_listings():
    with TwoServices() as site:
        site.fill()
        lookalikes = [
            FlowRecord(OWN.session.original._replace(zone=0)),
            FlowRecord(OWN.session.original._replace(source_port=int(StatusKind.INTENT))),
        ]
        site.admin.flows.put(lookalikes, ttl="1h")
        count = len(site.read_records())
        assert site.connect(*AGENT).flows.delete_where(address=OWN.address).deleted == 3
        remaining = {record.key for record in site.read_records()}
        assert len(remaining) == count - 3
        assert remaining >= {record.key for record in (*lookalikes, OTHER.session)}


def test_filter_without_zone_does_not_select_connections(site):
    connection = FlowRecord(OWN.session.original._replace(zone=0, protocol=6))
    site.admin.flows.put([connection], ttl="1h")
    agent = site.connect(*AGENT)
    assert {entry.record.original.zone for entry in agent.flows.list(address=OWN.address)} == {SESSION_ZONE}
    assert agent.flows.count(FlowSelection(address=OWN.address)).flows == 1
    for options in {"count": "1"}, {"order": "updated"}:
        request = Http({"address": OWN.address, **options})
        pages = (site.send("GET /v1/flows", request, permissions) for permissions in (AGENT, ("flows: read",)))
        assert [json.loads(page.content)["matching"] for page in pages] == [1, 2]
    events = site.send("GET /v1/events", Http({"types": "flow", "address": OWN.address, "from_index": 1}), AGENT)
    assert b'"zone":0' not in events.content
    site.admin.flows.delete([connection.original])


def test_mirror_receives_only_own_changes(site):
    with site.connect(*AGENT).flows.mirror(address=OWN.address) as mirror:
        own, other = (FlowRecord(session_flow(service.name, "later"), backend=OWN.backend) for service in (OWN, OTHER))
        connection = FlowRecord(own.original._replace(zone=0))
        mirror.wait(site.admin.flows.put([own, other, connection], ttl="1h"))
        assert [mirror.get(record.original) is not None for record in (own, other, connection)] == [True, False, False]
    site.admin.flows.delete([record.original for record in (own, other, connection)])


def test_index_probe_reveals_no_record(site):
    site.admin.flows.put([FlowRecord(unpack_key(INDEX_PROBE_KEY), backend=OTHER.backend)], ttl="1h")
    request = pb.GetFlowsRequest(packed_keys=INDEX_PROBE_KEY)
    response = pb.GetFlowsResponse.FromString(site.send(FLOW + "Get", request, AGENT).content)
    assert response.index == site.node.state.position.index
    assert response.packed == pb.PackedFlows(found=b"\0")
    assert site.send(FLOW + "Get", request, ("flows: read",)).reveals_other_service


def test_backend_of_two_services_changes_only_in_permitted_one(site):
    site.admin.backends.set_state(OWN.spare, "enabled")
    site.admin.backends.set_state(OWN.spare, "draining", service=OTHER.name, force=True)
    assert site.connect(*PIPELINE).backends.set_state(OWN.spare, "disabled") == (OWN.name,)
    states = {item.name: item.backends[0].state for item in site.admin.backends.list(address=OWN.spare)}
    assert states == {OWN.name: "disabled", OTHER.name: "draining"}


def test_owner_and_deadline_need_no_permission_for_flows(site):
    backends = site.connect(*PIPELINE).backends
    backends.set_state(OWN.spare, "enabled")
    assert backends.change_states(OWN.spare, "draining", owner="release", deadline_s=60).changed
    assert backends.change_states(OWN.spare, "enabled", owner="release").changed


def test_report_cannot_replace_balancer_of_other_service(site):
    for ends in False, True:
        report = make_report(OTHER.instance, name=OWN.name, up_ms=1 << 40, ends=ends)
        assert site.send(TELL_AGENT, report, AGENT).code == "INVALID_ARGUMENT"
    assert OTHER.name in {view.name for view in site.node.balancers.list_reports()}


@pytest.mark.parametrize(
    "view", [AgentView("conntrack", "gateway", instance=3, name=OWN.name), AgentView("balancer", "lb", instance=4)]
)
def test_service_token_reports_only_as_named_balancer(site, view):
    with pytest.raises(PermissionDenied, match="`flows: write`"):
        site.connect(*AGENT).cluster.report_agent(view, ends=True)
    site.connect(*AGENT, "sticks: write").cluster.report_agent(replace(view, instance=5), ends=True)


def test_malformed_listing_cannot_break_listing_of_all_services(site):
    listing = FlowRecord(OWN.session.original._replace(source_port=1), backend=("10.0.0.1", 0))
    with pytest.raises(InvalidArgument, match="IP address and a port"):
        site.connect(*AGENT).flows.put([listing], ttl="1h")


def test_login_names_services_whose_backends_can_change(site):
    def log_in(*permissions):
        identity = json.loads(site.send("GET /v1/login", None, permissions).content)
        return {name for name, value in identity["may"].items() if value}, identity.get("backend_services")

    assert log_in(*AGENT) == ({"write_sessions"}, None)
    assert log_in(*PIPELINE, f"backends: read {OTHER.name}") == ({"write_backends"}, [OWN.name])
    assert log_in("failover") == ({"failover"}, None)
    assert log_in("flows: write") == ({"write_flows", "write_sessions", "write_backends"}, None)


def test_audit_log_names_narrow_permission(site, tmp_path):
    site.store.audit.configure(to_log=False, file=tmp_path / "audit")
    client = site.connect(*AGENT, *PIPELINE)
    client.flows.put([OWN.session], ttl="1h")
    client.backends.set_state(OWN.spare, "enabled")
    wait_until(lambda: "SetState" in (tmp_path / "audit").read_text())
    site.store.audit.close()
    rights = {line["did"]: line["right"] for line in map(json.loads, (tmp_path / "audit").read_text().splitlines())}
    assert rights["rocinante.v1.Flow/Update"] == AGENT[0]
    assert rights["rocinante.v1.Backend/SetState"] == PIPELINE[0]
