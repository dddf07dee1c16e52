"""Tests that the Python client works with the least permissions of the manual, and reports when it lacks one."""

import pytest

from rocinante.client import Client
from rocinante.errors import PermissionDenied, Unauthenticated
from rocinante.flows.session import service_address
from tests.integration.auth.two_services import TwoServices

SESSIONS = {"address": service_address("web"), "name": "web"}


@pytest.fixture(scope="module")
def site():
    with TwoServices() as site:
        yield site


def test_key_mirror_needs_only_its_prefix(site):
    client = site.connect("keys: write status/")
    with client.kv.mirror("status/") as mirror:
        mirror.wait(client.kv.put("status/a", "up"))
        assert mirror.get("status/a").value == b"up"
        assert mirror.problem is None


@pytest.mark.parametrize("mirror", [True, False], ids=["mirror", "no-mirror"])
@pytest.mark.parametrize(
    ("permission", "selection", "is_enough"),
    [
        ("flows: write", {"port": 443}, True),
        ("flows: write zone 7", {"zone": 7}, True),
        ("sessions: write web", SESSIONS, True),
        ("flows: read", {"port": 443}, False),
        ("flows: read zone 7", {"zone": 7}, False),
        ("sessions: read web", SESSIONS, False),
        ("sessions: write blog", SESSIONS, False),
    ],
)
def test_affinity_wait_raises_unless_the_token_may_write(site, permission, selection, is_enough, mirror):
    with site.connect(permission).flows.affinity(mirror=mirror, **selection) as affinity:
        if is_enough:
            assert affinity.wait(30)
            assert not site.admin.flows.count().flows
        else:
            with pytest.raises(PermissionDenied):
                affinity.wait(30)


@pytest.mark.parametrize("permission", ["sessions: read web", "sessions: write blog"])
def test_tracker_wait_raises_unless_the_token_may_write(site, permission):
    with site.connect(permission).backends.track("web", ["10.0.0.5:80"]) as tracker, pytest.raises(PermissionDenied):
        tracker.wait(30)


def test_wait_raises_without_a_token(site):
    with Client(site.endpoint, discover=False) as client:
        for resource in client.flows.affinity(), client.backends.track("web", ["10.0.0.5:80"]):
            with resource, pytest.raises(Unauthenticated):
                resource.wait(30)
