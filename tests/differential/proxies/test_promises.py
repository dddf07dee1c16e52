"""The promises of backends.md and failover.md, behind each kind of proxy and a Python balancer.

The clusters are secure, each caller has the manual's permissions, and dc1's balancer is replaced during each fault."""

import time

import pytest

from rocinante.errors import FailedPrecondition
from tests.differential.proxies.fleet import KINDS, TTL_S, User, start_fleet
from tests.integration.agents.affinity.generated import needs_proxies
from tests.integration.agents.affinity.layer4 import needs_envoy, needs_stream_js
from tests.support.polling import wait_until
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, pytest.mark.extended, needs_proxies, needs_stream_js, needs_envoy, requires("haproxy")]
NEW_USERS = 12
"""A balancer that still used one of two backends would miss it once in 4,096 runs."""


@pytest.fixture(params=KINDS)
def fleet(request, tmp_path):
    with start_fleet(tmp_path, request.param) as fleet:
        yield fleet


def log_in(fleet, datacenter="dc1"):
    """Returns a user with a stored session for each backend of a datacenter, in their order."""
    balancer, users = fleet.balancers[datacenter], {}

    def has_all():
        user = User()
        users[backend := user.visit(balancer)] = user
        assert user.visit(balancer) == backend
        return len(users) == 2

    wait_until(has_all)
    return [users[app.address] for app in fleet.apps[datacenter]]


def list_backends(fleet, user):
    """Returns the backends that serve a user in both datacenters."""
    return {user.visit(balancer) for balancer in fleet.balancers.values()}


def list_new_backends(fleet):
    return {User().visit(fleet.balancers["dc1"]) for _ in range(NEW_USERS)}


def wait_replicated(fleet, app):
    wait_until(lambda: fleet.get_status(app, "dc1").sessions and fleet.get_status(app, "dc2").sessions)


def test_user_who_changes_datacenters_keeps_the_backend(fleet):
    users = {app: user for name in fleet.apps for app, user in zip(fleet.apps[name], log_in(fleet, name), strict=True)}
    for app in users:
        wait_replicated(fleet, app)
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
    wait_replicated(fleet, drained)
    fleet.set_state(drained, "draining")
    wait_until(lambda: assert_user_stays() or list_new_backends(fleet) == {other.address})
    with pytest.raises(FailedPrecondition):
        fleet.set_state(other, "draining")
    assert user.visit(fleet.balancers["dc1"]) == drained.address
    fleet.balancers["dc1"].reload()
    assert list_new_backends(fleet) == {other.address}
    end_s = time.monotonic() + 2.5 * TTL_S  # an idle session would have ended by then
    wait_until(lambda: assert_user_stays() or time.monotonic() > end_s, poll_s=0.5)
    fleet.wait_status(drained, safe_to_stop=True)


def test_disable_moves_sessions_for_good(fleet):
    disabled, other = fleet.apps["dc1"]
    user, _ = log_in(fleet)
    fleet.set_state(disabled, "disabled")
    fleet.balancers["dc1"].reload()
    wait_until(lambda: user.visit(fleet.balancers["dc1"]) == other.address)
    wait_until(lambda: list_backends(fleet, user) == {other.address})
    fleet.set_state(disabled, "enabled")
    fleet.wait_status(disabled, gets_new_sessions=True, while_waiting=lambda: list_backends(fleet, user))
    assert list_backends(fleet, user) == {other.address}


def test_sessions_leave_a_dead_backend_and_do_not_return(fleet):
    def assert_bystander_stays():
        assert bystander.visit(fleet.balancers["dc1"]) == other.address

    dead, other = fleet.apps["dc1"]
    user, bystander = log_in(fleet)
    dead.stop()
    assert user.visit(fleet.balancers["dc1"]) == other.address
    fleet.balancers["dc1"].reload()
    assert list_new_backends(fleet) == {other.address}
    fleet.wait_status(dead, health="down", while_waiting=assert_bystander_stays)
    assert user.visit(fleet.balancers["dc1"]) == other.address
    with pytest.raises(FailedPrecondition):
        fleet.set_state(other, "draining")
    dead.start()
    fleet.wait_status(dead, gets_new_sessions=True, while_waiting=lambda: user.visit(fleet.balancers["dc1"]))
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
    assert list_new_backends(fleet) == {other.address}


def test_drain_and_failover_status_vouch_for_no_silent_balancer(fleet):
    def get_outcome():
        return fleet.pipelines["dc2"].backends.check_failover().outcome

    drained, _ = fleet.apps["dc1"]
    balancer = fleet.balancers["dc1"]
    users = log_in(fleet)
    wait_until(lambda: get_outcome() == "safe", lambda: str(fleet.pipelines["dc2"].backends.check_failover()))
    balancer.agent.kill()
    if fleet.kind != "python":
        assert [user.visit(balancer) for user in users] == [app.address for app in fleet.apps["dc1"]]
    fleet.set_state(drained, "draining")

    def is_unknown():
        assert not fleet.get_status(drained).safe_to_stop
        return get_outcome() == "unknown"

    wait_until(is_unknown, poll_s=0.5)
    balancer.start_agent()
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
