"""Checks that each standard name in the public API is equivalent to the released name that it replaces."""

import dataclasses
from types import SimpleNamespace

import pytest

from rocinante.client import cluster, flows, limits, stick_tables, types
from rocinante.client.aio import client as aio
from rocinante.formats import agents, datacenter_links
from rocinante.sticks import batch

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
METHOD_ALIASES = {"deleted": "gone", "lookup": "look_up", "refund": "give_back", "report_agent": "tell_agent"}
CLASSES = [
    value
    for module in (agents, aio, batch, cluster, flows, limits, datacenter_links, stick_tables, types)
    for value in vars(module).values()
    if isinstance(value, type) and value.__module__ == module.__name__
]


def list_fields(cls):
    if dataclasses.is_dataclass(cls):
        return [field.name for field in dataclasses.fields(cls)]
    return getattr(cls, "_fields", ())


@pytest.mark.parametrize(("standard", "released"), FIELD_ALIASES.items())
def test_standard_property_returns_released_field(standard, released):
    owners = [cls for cls in CLASSES if released in list_fields(cls) and hasattr(cls, standard)]
    assert owners
    value = object()
    for cls in owners:
        assert getattr(cls, standard).fget(SimpleNamespace(**{released: value})) is value, cls


@pytest.mark.parametrize(("standard", "released"), METHOD_ALIASES.items())
def test_released_method_is_the_standard_method(standard, released):
    owners = [cls for cls in CLASSES if released in vars(cls)]
    assert owners
    for cls in owners:
        assert vars(cls)[released] is vars(cls)[standard], cls
