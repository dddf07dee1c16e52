"""Tests which return addresses a node reports as shared or retired."""

import pytest

from rocinante.backends import constants
from rocinante.backends.return_addresses import list_shared_return_addresses
from tests.unit.server.monitoring.status_records import UP, A, StatusNode

ADDRESSES = ("10.255.0.1",)


@pytest.mark.parametrize(("second_host", "shared"), [("gateway1", ()), ("gateway2", ADDRESSES)])
def test_rebooted_gateway_does_not_share_an_address_with_its_previous_process(second_host, shared):
    node = StatusNode()
    for instance, host in enumerate(("gateway1", second_host), 1):
        node.report(instance, {A: UP}, service="web", host=host, started_ms=node.now_ms(), return_addresses=ADDRESSES)
        node.now_s += 5
    with node.directory.feed.open_index() as index:
        assert list_shared_return_addresses(index.services["web"]) == shared


def test_address_is_retired_after_its_report_has_been_deleted():
    node = StatusNode()
    node.list_backend(A)
    node.report(1, {A: UP})
    node.publish()
    records = node.report(1, {A: UP}, return_addresses=ADDRESSES, used_return_addresses=("10.255.0.2",))
    node.publish()
    assert not node.directory.list_services("web")[0].retired_return_addresses
    node.delete(*(record.key for record in records))
    (service,) = node.directory.list_services("web")
    assert not service.return_addresses
    assert service.retired_return_addresses == (*ADDRESSES, "10.255.0.2")


def test_limited_number_of_addresses_is_recorded_and_renewed_hourly(monkeypatch):
    monkeypatch.setattr(constants, "RETURN_ADDRESS_RECORDS_MAX", 1)
    node = StatusNode()
    node.report(1, {A: UP}, check_timeout_ms=0, return_addresses=(*ADDRESSES, "10.255.0.2"))
    for node.now_s, expected in ((0, [b"10.255.0.1"]), (3000, []), (4000, [b"10.255.0.1"])):
        assert [record.application_data for record in node.publish().puts] == expected


@pytest.mark.parametrize(("second", "shared"), [("10.255.0.32", ()), ("10.255.0.18", ("10.255.0.18",))])
def test_address_within_the_prefix_of_another_gateway_is_shared(second, shared):
    node = StatusNode()
    for instance, addresses in enumerate([("10.255.0.16", "10.255.0.16/28"), (second, "10.0.0.0/8", "x/y")], 1):
        node.report(instance, {A: UP}, service="web", host=f"gateway{instance}", return_addresses=addresses)
    with node.directory.feed.open_index() as index:
        assert list_shared_return_addresses(index.services["web"]) == shared


def test_prefixes_are_allowed_only_if_every_routed_gateway_knows_them():
    node = StatusNode()
    node.list_backend(A)
    node.report(1, {A: UP})
    node.report(2, {A: UP}, return_addresses=ADDRESSES, knows_return_prefixes=True)
    for is_known in (False, True):
        node.report(3, {A: UP}, return_addresses=("10.255.0.2",), knows_return_prefixes=is_known)
        assert node.directory.list_services("web")[0].allows_return_prefixes == is_known


def test_absent_gateway_does_not_prevent_prefixes():
    node = StatusNode()
    node.list_backend(A)
    node.report(1, {A: UP}, return_addresses=("10.255.0.2",))
    node.now_s += 3600
    node.report(2, {A: UP}, return_addresses=ADDRESSES, knows_return_prefixes=True)
    assert node.directory.list_services("web")[0].allows_return_prefixes
