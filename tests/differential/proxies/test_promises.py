"""The promises of backends.md and failover.md, behind each kind of balancer.

The clusters are secure, each caller has the manual's permissions, and dc1's balancer is replaced during each fault."""

import subprocess
import sys
import time

import pytest

from rocinante.errors import FailedPrecondition
from tests.differential.proxies.fleet import KINDS, TTL_S, start_fleet
from tests.differential.proxies.packet_fleets import start_directors, start_gateways
from tests.e2e.guest.machine import TEST_TIMEOUT_S
from tests.integration.agents.affinity.generated import needs_proxies
from tests.integration.agents.affinity.layer4 import needs_envoy, needs_stream_js
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, pytest.mark.extended]
NEW_USERS = 12
"""A balancer that still used one of two backends would miss it once in 4,096 runs."""
ALL_KINDS = [
    *(pytest.param(kind, marks=[needs_proxies, needs_stream_js, needs_envoy, requires("haproxy")]) for kind in KINDS),
    pytest.param("gateway", marks=[pytest.mark.root, requires("bird"), requires("conntrack")]),
    pytest.param("director", marks=[pytest.mark.root, pytest.mark.timeout(TEST_TIMEOUT_S)]),
]


def run_cli(*arguments):
    return subprocess.check_output([sys.executable, "-m", "rocinante", *arguments], text=True)


@pytest.fixture(scope="module", params=ALL_KINDS)
def shared(request, tmp_path_factory):
    """Provides the kind of balancer, or a fleet that starts too slowly for each test to have its own."""
    if request.param in KINDS:
        yield request.param
        return
    directory = tmp_path_factory.mktemp(request.param)
    with start_gateways(directory) if request.param == "gateway" else start_directors(directory, run_cli) as fleet:
        yield fleet


@pytest.fixture
def fleet(shared, tmp_path):
    if shared in KINDS:
        with start_fleet(tmp_path, shared) as fleet:
            yield fleet
    else:
        shared.reset()
        yield shared


def log_in(fleet, datacenter="dc1"):
    """Returns a user with a stored session for each backend of a datacenter, in their order."""
    balancer, users = fleet.balancers[datacenter], {}

    def has_all():
        user = fleet.add_user()
        backend = user.visit(balancer)
        assert user.visit(balancer) == backend
        if users.setdefault(backend, user) is not user:
            user.leave()
        return len(users) == 2

    fleet.wait(has_all, poll_s=0)
    return [users[app.address] for app in fleet.apps[datacenter]]


def list_backends(fleet, user):
    """Returns the backends that serve a user in both datacenters."""
    return {user.visit(balancer) for balancer in fleet.balancers.values()}


def list_new_backends(fleet):
    users = [fleet.add_user() for _ in range(NEW_USERS)]
    backends = {user.visit(fleet.balancers["dc1"]) for user in users}
    for user in users:
        user.leave()
    return backends


def assert_last_backend_stays(fleet, last):
    """Gateways and directors can still use those of the other datacenter."""
    usable = [last, *fleet.apps["dc2"]] if fleet.fails_over else [last]
    with pytest.raises(FailedPrecondition):
        fleet.pipelines["dc2"].backends.change_states([app.address for app in usable], "draining")


def test_user_who_changes_datacenters_keeps_the_backend(fleet):
    users = {app: user for name in fleet.apps for app, user in zip(fleet.apps[name], log_in(fleet, name), strict=True)}
    for app in users:
        fleet.wait_replicated(app)
    for _ in range(2):
        assert all(list_backends(fleet, user) == {app.address} for app, user in users.items())
        fleet.balancers["dc1"].reload()
    assert list_new_backends(fleet) <= {app.address for app in fleet.apps["dc1"]}


def test_drain_keeps_sessions_starts_none_and_ends_after_the_last_user(fleet):
    def assert_user_stays():
        assert user.visit(fleet.balancers["dc2"]) == drained.address
        assert not fleet.get_status(drained).safe_to_stop

    drained, other = fleet.apps["dc1"]
    user, _ = log_in(fleet)
    fleet.wait_replicated(drained)
    fleet.set_state(drained, "draining")
    fleet.wait(lambda: assert_user_stays() or list_new_backends(fleet) == {other.address})
    assert_last_backend_stays(fleet, other)
    assert user.visit(fleet.balancers["dc1"]) == drained.address
    fleet.balancers["dc1"].reload()
    assert list_new_backends(fleet) == {other.address}
    end_s = time.monotonic() + 2.5 * TTL_S  # an idle session would have ended by then
    fleet.wait(lambda: assert_user_stays() or time.monotonic() > end_s, poll_s=0.5)
    user.leave()
    fleet.wait_status(drained, safe_to_stop=True)


def test_disable_moves_sessions_for_good(fleet):
    disabled, other = fleet.apps["dc1"]
    user, _ = log_in(fleet)
    fleet.set_state(disabled, "disabled")
    fleet.balancers["dc1"].reload()
    fleet.wait(lambda: user.visit(fleet.balancers["dc1"]) == other.address)
    fleet.wait_replicated(other)
    fleet.wait(lambda: list_backends(fleet, user) == {other.address})
    fleet.set_state(disabled, "enabled")
    fleet.wait_status(disabled, gets_new_sessions=True, while_waiting=lambda: list_backends(fleet, user))
    assert list_backends(fleet, user) == {other.address}


def test_sessions_leave_a_dead_backend_and_do_not_return(fleet):
    def assert_bystander_stays():
        assert bystander.visit(fleet.balancers["dc1"]) == other.address

    dead, other = fleet.apps["dc1"]
    user, bystander = log_in(fleet)
    dead.stop()
    if not fleet.retries_requests:
        fleet.wait(lambda: assert_bystander_stays() or user.visit(fleet.balancers["dc1"]))
    assert user.visit(fleet.balancers["dc1"]) == other.address
    fleet.balancers["dc1"].reload()
    assert list_new_backends(fleet) == {other.address}
    fleet.wait_status(dead, health="down", while_waiting=assert_bystander_stays)
    assert user.visit(fleet.balancers["dc1"]) == other.address
    assert_last_backend_stays(fleet, other)
    dead.start()
    fleet.wait_status(dead, gets_new_sessions=True, while_waiting=lambda: user.visit(fleet.balancers["dc1"]))
    fleet.wait_replicated(other)
    assert list_backends(fleet, user) == {other.address}


def test_deployment_stops_at_a_broken_release(fleet):
    broken, other = fleet.apps["dc1"]
    fleet.set_state(broken, "disabled")
    fleet.wait_status(broken, safe_to_stop=True)
    if fleet.kind == "python":  # the example's check only connects
        broken.stop()
    broken.status = 500
    fleet.set_state(broken, "enabled")
    fleet.wait_status(broken, health="down", gets_new_sessions=False)
    assert list_new_backends(fleet) == {other.address}
    fleet.balancers["dc1"].reload()
    status = fleet.get_status(broken)  # a Python balancer lists nothing between its processes
    assert not (status and status.gets_new_sessions)
    if fleet.kind == "haproxy":  # it starts with every server up, so that a reload logs no user out
        fleet.wait_status(broken, health="down")
        fleet.wait(lambda: list_new_backends(fleet) == {other.address})
    assert list_new_backends(fleet) == {other.address}


def test_drain_and_failover_status_vouch_for_no_silent_balancer(fleet):
    def get_outcome():
        return fleet.pipelines["dc2"].backends.check_failover().outcome

    drained, _ = fleet.apps["dc1"]
    balancer = fleet.balancers["dc1"]
    users = log_in(fleet)
    fleet.wait(lambda: get_outcome() == "safe", lambda: str(fleet.pipelines["dc2"].backends.check_failover()))
    fleet.wait_replicated(drained)
    balancer.kill_agent()
    if fleet.kind != "python":
        assert [user.visit(balancer) for user in users] == [app.address for app in fleet.apps["dc1"]]
    fleet.set_state(drained, "draining")

    def is_unknown():
        assert not fleet.get_status(drained).safe_to_stop
        return get_outcome() == "unknown"

    fleet.wait(is_unknown, poll_s=0.5)
    balancer.start_agent()
    fleet.wait(lambda: get_outcome() != "unknown")  # a director can miss a close while its agent starts
    users[0].leave()
    fleet.wait_status(drained, safe_to_stop=True)


def test_users_keep_their_backend_without_the_link_and_the_cluster(fleet):
    def assert_users_stay():
        assert [user.visit(balancer) for user in users] == [app.address for app in fleet.apps["dc1"]]

    idle, _ = fleet.apps["dc2"]
    balancer = fleet.balancers["dc1"]
    users = log_in(fleet)
    fleet.datacenters.partition("dc1", "dc2")
    fleet.set_state(idle, "draining")
    balancer.reload()
    end_s = time.monotonic() + 2.5 * TTL_S
    while time.monotonic() < end_s:  # without the partition, the drain would have ended by then
        assert_users_stay()
        assert not fleet.get_status(idle).safe_to_stop
        time.sleep(0.5)
    fleet.datacenters["dc1"].kill(1)
    assert_users_stay()
    fleet.datacenters["dc1"].start()
    fleet.datacenters.heal()
    fleet.wait_status(idle, safe_to_stop=True, while_waiting=assert_users_stay)
