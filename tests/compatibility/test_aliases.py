"""Checks that each standard name in the public API is equivalent to the released name that it replaces."""

import dataclasses
from importlib import import_module
from types import SimpleNamespace

import pytest

from rocinante import client
from rocinante.client import (
    cluster,
    connection,
    flows,
    kv_watch,
    log_watch,
    rate_limits,
    rest,
    rest_transport,
    stick_tables,
    streams,
    types,
)
from rocinante.client.aio import client as aio
from rocinante.client.writer import writer
from rocinante.formats import agents, datacenter_links
from rocinante.stick_tables import batch

FIELD_ALIASES = {
    "health_summary": "headline",
    "is_deleted": "is_gone",
    "is_uncommitted": "is_early",
    "last_contact_ms": "heard_ms",
    "metrics": "figures",
    "remaining": "left",
    "scanned": "looked_at",
    "ttl_ms": "left_ms",
}
METHOD_ALIASES = {
    "access_key": "sees",
    "call_non_idempotent": "change",
    "close_other_connections": "keep_only",
    "command_node": "act",
    "deleted": "gone",
    "in_flight_count": "under_way",
    "iter_responses": "answers",
    "lookup": "look_up",
    "move_to_leader": "go_to_leader",
    "query_node": "ask",
    "refund": "give_back",
    "report_agent": "tell_agent",
    "request_progress": "ask_progress",
    "resolve_endpoint": "only",
    "try_close_session": "forget_session",
    "update_members": "take_members",
}
MODULES = [agents, aio, batch, cluster, connection, datacenter_links, flows, kv_watch, rate_limits, log_watch, rest]
MODULES += [rest_transport, stick_tables, streams, types, writer]
CLASSES = [
    value
    for module in MODULES
    for value in vars(module).values()
    if isinstance(value, type) and value.__module__ == module.__name__
]


def list_fields(cls):
    if dataclasses.is_dataclass(cls):
        return [field.name for field in dataclasses.fields(cls)]
    return getattr(cls, "_fields", ())


@pytest.mark.parametrize(("standard", "released"), FIELD_ALIASES.items())
def test_alias_property_returns_value_of_legacy_field(standard, released):
    owners = [cls for cls in CLASSES if released in list_fields(cls) and hasattr(cls, standard)]
    assert owners
    value = object()
    for cls in owners:
        assert getattr(cls, standard).fget(SimpleNamespace(**{released: value})) is value, cls


@pytest.mark.parametrize(("standard", "released"), METHOD_ALIASES.items())
def test_legacy_method_name_is_alias_of_new_name(standard, released):
    owners = [cls for cls in CLASSES if released in vars(cls)]
    assert owners
    for cls in owners:
        assert vars(cls)[released] is vars(cls)[standard], cls


@pytest.mark.parametrize(
    ("standard", "released"), [("FlowLookupResult", "FlowsFound"), ("LinkActionResult", "LinkDone")]
)
def test_legacy_class_name_is_alias_of_new_name(standard, released):
    assert getattr(client, released) is getattr(client, standard)


def test_released_module_exports_the_standard_objects():
    released, standard = (import_module(f"rocinante.{name}") for name in ("sticks", "stick_tables"))
    assert released.__all__ == standard.__all__
    assert all(getattr(released, name) is getattr(standard, name) for name in standard.__all__)
