"""Tries every operation of a node with tokens that are limited to services. `service_operations.py` has the
decisions."""

import importlib
import pkgutil

import pytest

from rocinante.pb import etcd, v1
from rocinante.pb.v1 import flow_pb2
from rocinante.server.api.rest.etcd_gateway import METHODS as GATEWAY_METHODS
from rocinante.server.api.rest.routing import all_routes
from tests.integration.auth.service_operations import (
    BACKENDS,
    DECISIONS,
    REFUSED,
    SESSIONS,
    WRITE_STREAM,
    ByOtherMeans,
    ForService,
    Shared,
)
from tests.integration.auth.two_services import ADMIN, OTHER, OWN, TwoServices
from tests.integration.grpc.transports import USE_GRPCIO

pytestmark = pytest.mark.slow
ALL_OF_OWN = (f"sessions: write {OWN.name}", f"backends: write {OWN.name}")
ALL_SERVICES = ("sessions: write", "backends: write")
GATEWAY_ROUTE = "POST /v3/{method}"
GATEWAY = {f"POST /v3/{path}": DECISIONS.get(method.path, []) for path, method in GATEWAY_METHODS.items()}


@pytest.fixture(scope="module")
def site():
    with TwoServices(use_builtin_transport=not USE_GRPCIO) as site:
        site.fill()
        site.record_events()
        yield site


def select(is_selected):
    decisions = ((name, decision) for name, items in (DECISIONS | GATEWAY).items() for decision in items)
    return [pytest.param(name, decision, id=name) for name, decision in decisions if is_selected(decision)]


def list_declared_methods():
    for package in etcd, v1:
        for module in pkgutil.iter_modules(package.__path__, f"{package.__name__}."):
            for service in importlib.import_module(module.name).DESCRIPTOR.services_by_name.values():
                yield from (f"/{service.full_name}/{method.name}" for method in service.methods)


def grant(decision, service):
    return (f"{decision.kind}: {'write' if decision.write else 'read'} {service.name}",)


def list_weaker_grants(decision):
    """Returns the permissions for the own service that must not be enough."""
    other_kind = {SESSIONS: f"backends: write {OWN.name}", BACKENDS: f"sessions: write {OWN.name}"}[decision.kind]
    weaker = [(other_kind,)] if decision.write or decision.kind == SESSIONS else []
    return [*weaker, *([(f"{decision.kind}: read {OWN.name}", other_kind)] if decision.write else [])]


def test_every_operation_has_decision(site):
    methods = {*list_declared_methods(), *site.server.running.router.routes}
    stream_requests = flow_pb2.WriteFlowsRequest.DESCRIPTOR.oneofs_by_name["request"].fields
    operations = methods | {f"{WRITE_STREAM} {field.name}" for field in stream_requests}
    operations |= {f"{route.method} {route.path}" for route in all_routes()}
    assert operations - {WRITE_STREAM, GATEWAY_ROUTE} == DECISIONS.keys()
    assert all(GATEWAY.values())


@pytest.mark.parametrize(("operation", "decision"), select(lambda decision: decision is REFUSED))
def test_operation_without_service_is_refused(site, operation, decision):
    for permissions in ALL_OF_OWN, ALL_SERVICES:
        assert site.send(operation, None, permissions).code == "PERMISSION_DENIED"


@pytest.mark.parametrize(("operation", "decision"), select(lambda decision: isinstance(decision, ForService)))
def test_operation_is_refused_for_other_service(site, operation, decision):
    site.fill()
    stored = site.read_records()
    for request in decision.build(OTHER):
        outcome = site.send(operation, request, ALL_OF_OWN)
        assert outcome.code == "PERMISSION_DENIED", request
        assert f"`{grant(decision, OTHER)[0]}`".encode() in outcome.content
    assert site.read_records() == stored


@pytest.mark.parametrize(("operation", "decision"), select(lambda decision: isinstance(decision, ByOtherMeans)))
def test_operation_does_not_find_other_service(site, operation, decision):
    site.fill()
    stored = site.read_records()
    for request in decision.build(OTHER):
        outcome = site.send(operation, request, (*ALL_OF_OWN, f"backends: read {OTHER.name}"))
        assert outcome.code == "NOT_FOUND", request
        assert OTHER.name.encode() not in outcome.content
    assert site.read_records() == stored


@pytest.mark.parametrize(
    ("operation", "decision"), select(lambda decision: isinstance(decision, ForService | ByOtherMeans))
)
def test_operation_needs_exactly_its_permission_for_own_service(site, operation, decision):
    for request in decision.build(OWN):
        site.fill()
        others = [record for record in site.read_records() if OTHER.name[1:].encode() in record.key]
        for permissions in list_weaker_grants(decision):
            assert site.send(operation, request, permissions).code == "PERMISSION_DENIED", (permissions, request)
        outcome = site.send(operation, request, grant(decision, OWN))
        is_answered = outcome.code == "OK" or b"is not safe to stop" in outcome.content
        assert is_answered, (request, outcome)
        assert not outcome.reveals_other_service, outcome
        assert set(others) <= set(site.read_records())


@pytest.mark.parametrize(("operation", "decision"), select(lambda decision: isinstance(decision, Shared)))
def test_shared_operation_reveals_nothing_of_other_service(site, operation, decision):
    site.fill()
    for request in decision.requests or [None]:
        outcome = site.send(operation, request, ALL_OF_OWN)
        assert outcome.code not in ("PERMISSION_DENIED", "UNAUTHENTICATED"), outcome
        assert not outcome.reveals_other_service, outcome


@pytest.mark.parametrize(
    "operation",
    [
        *(f"/rocinante.v1.{name}" for name in ("Backend/List", "Cluster/Status", "Cluster/ListAgents")),
        *("/rocinante.v1.Cluster/ListEvents", "/rocinante.v1.Flow/List", "GET /v1/flows", "GET /metrics"),
        *("GET /v1/status", "GET /v1/agents", "GET /v1/agents/summary", "GET /v1/history/events"),
    ],
)
def test_administrator_sees_what_the_other_tests_search_for(site, operation):
    site.fill()
    site.node.monitor.run_checks()
    assert site.send(operation, None, ADMIN).reveals_other_service


@pytest.mark.parametrize("operation", ["/rocinante.v1.Cluster/ListAgents", "GET /v1/agents", "GET /v1/backends/status"])
def test_listing_has_own_service(site, operation):
    site.fill()
    assert OWN.name.encode() in site.send(operation, None, (f"backends: read {OWN.name}",)).content
