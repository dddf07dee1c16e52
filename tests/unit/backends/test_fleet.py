"""Tests what a node concludes when balancers come and go, and when a drain meets a failure or a deadline."""

from unittest import mock

import pytest

from rocinante.backends.records import HAPROXY_AGENT, BalancerReport, encode_report
from rocinante.backends.votes import Loss
from rocinante.client.backends import identity as host_identity
from rocinante.client.backends.identity import HostFacts
from rocinante.errors import FailedPrecondition
from rocinante.flows.session import StatusKind
from rocinante.formats.backends import BackendHealth, BackendState
from rocinante.limits import FLOW_APPLICATION_DATA_BYTES_MAX
from rocinante.server.api.handlers.backend_targets import Target, select_backends
from tests.unit.server.monitoring.fleet import IDLE, Fleet
from tests.unit.server.monitoring.status_records import DEAD, START_MS, UP, A, B

HOST = HostFacts("lb", b"id", "boot 1", ("192.0.2.1", "02:00:00:00:00:01"))
REBOOTED = HOST._replace(namespace="boot 2", addresses=("192.0.2.9", HOST.addresses[1]))
CLONE = HOST._replace(namespace="boot 3", addresses=("192.0.2.2", "02:00:00:00:00:02"))


def identify(host, listener="127.0.0.1:8082"):
    with mock.patch.object(host_identity, "read_host_facts", return_value=host):
        return host_identity.derive_identity([listener])


@pytest.fixture
def fleet():
    fleet = Fleet()
    fleet.change(BackendState.DRAINING)
    return fleet


def start(fleet, identity, **fields):
    fleet.confirm(**identity._asdict() | {"host": "lb", "pid": 1, "started_ms": fleet.now_ms()} | fields)
    fleet.publish()


def list_alerts(fleet):
    fleet.directory.refresh()
    return [alert.kind for alert in fleet.directory.alerts]


def test_identity_depends_on_the_kernel_and_not_on_the_addresses():
    assert identify(HOST).instance == identify(HOST._replace(addresses=())).instance
    assert identify(HOST).instance != identify(CLONE._replace(addresses=HOST.addresses)).instance
    assert identify(HOST._replace(namespace="")).instance != identify(CLONE._replace(namespace="")).instance


@pytest.mark.parametrize("stopped_ms", [0, START_MS])
@pytest.mark.parametrize(("host", "is_successor"), [(REBOOTED, True), (CLONE, False)])
def test_rebooted_host_replaces_its_report_but_a_clone_does_not(fleet, host, is_successor, stopped_ms):
    start(fleet, identify(HOST), stopped_ms=stopped_ms)
    fleet.now_s = 40
    start(fleet, identify(host))
    assert fleet.is_safe() == is_successor


def test_silent_agent_is_not_replaced_by_its_neighbor(fleet):
    start(fleet, identify(HOST))
    fleet.now_s = 40
    start(fleet, identify(HOST, "127.0.0.1:9000"))
    assert not fleet.is_safe()


def test_service_is_dropped_once_the_next_process_has_reported_all_others(fleet):
    start(fleet, identify(HOST), stopped_ms=START_MS)
    fleet.now_s = 1
    for service in "api", "shop":
        assert not fleet.is_safe()
        start(fleet, identify(HOST), service=service, service_count=2)
    assert fleet.is_safe()


def test_silent_host_is_shown_and_then_forgotten_but_not_just_after_an_outage(fleet):
    fleet.confirm(1, forget_after_ms=60_000)
    assert not list_alerts(fleet)
    fleet.now_s = 59
    fleet.confirm(2)
    fleet.publish()
    assert fleet.describe().absent == ("affinity agent on lb1 in dc1, pid 1: silent for 59 s",)
    assert list_alerts(fleet) == ["drains-blocked"]
    fleet.planner.resume(59)
    for fleet.now_s in 73, 74:
        assert not fleet.is_safe()
        fleet.publish()
    assert fleet.is_safe()


@pytest.mark.parametrize(("deadline_s", "end_s"), [(1, 16), (40, 40)])
def test_deadline_waits_briefly_and_only_for_live_balancers(fleet, deadline_s, end_s):
    fleet.confirm(1)
    fleet.now_s = deadline_s
    fleet.set_state(A, BackendState.DISABLED, deadline_ms=fleet.now_ms())
    for fleet.now_s in deadline_s, end_s:
        assert fleet.get_backend().deadline_ends_wait == (fleet.now_s == end_s)
    assert not fleet.is_safe()


def test_deadline_of_the_last_working_backend_raises_an_alert(fleet):
    fleet.set_state(A, BackendState.DRAINING, deadline_ms=START_MS + 60_000)
    fleet.confirm(1)
    assert not list_alerts(fleet)
    fleet.report(1, {A: IDLE, B: DEAD})
    assert "last-backend-deadline" in list_alerts(fleet)


@pytest.mark.parametrize(
    ("loss", "age_s", "connections", "is_safe"),
    [
        (Loss.NONE, 6, 0, False),
        (Loss.NONE, 60, 0, True),
        (Loss.NONE, 60, 11, False),
        (Loss.SESSIONS, 6, 0, True),
        (Loss.SESSIONS, 60, 11, False),
        (Loss.CONNECTIONS, 30, 11, True),
    ],
)
def test_failed_backend_is_waited_for_unless_its_users_are_lost(fleet, loss, age_s, connections, is_safe):
    fleet.add_session("ann")
    fleet.now_s = age_s
    fleet.confirm(1, DEAD._replace(loss=loss, connections=connections))
    assert fleet.is_safe() == is_safe


@pytest.mark.parametrize("idle_s", [0, 29, 30])
def test_backend_that_ignores_its_checks_is_waited_for_while_its_connections_have_packets(fleet, idle_s):
    fleet.confirm(1, DEAD._replace(loss=Loss.CONNECTIONS, connections=11, idle_s=idle_s))
    assert fleet.is_safe() == (idle_s == 30)


def test_dead_backend_is_safe_only_once_every_balancer_has_confirmed(fleet):
    dead = DEAD._replace(loss=Loss.CONNECTIONS, connections=11)
    fleet.confirm(1, dead)
    fleet.confirm(2, dead, intents_digest=0)
    assert fleet.get_backend().health is BackendHealth.DOWN
    assert not fleet.is_safe(), "it would get new sessions there as soon as it recovers"
    fleet.confirm(2, dead)
    assert fleet.is_safe()


def test_unknown_port_is_safe_only_if_its_host_has_no_users(fleet):
    def is_safe():
        return fleet.directory.describe_drain("web", f"{A}80").backends[0].safe_to_stop

    for connections in 0, 1:
        fleet.confirm(1, IDLE._replace(connections=connections))
        assert is_safe() == (not connections)
    fleet.report(1, {f"{A}80": UP})
    fleet.directory.refresh()
    fleet.confirm(1, IDLE._replace(connections=1))
    assert is_safe(), "the service has had this port"


def test_drain_that_would_omit_a_hidden_service_is_refused(fleet):
    def select(service, *, is_drain=True):
        targets = [Target("10.0.0.1", 80, ("10.0.0.1",))]
        return list(select_backends(fleet.directory, targets, service, {"web"}, force=False, is_drain=is_drain))

    fleet.confirm(1, service="api")
    assert select("web") == select("", is_drain=False) == [("web", A)]
    with pytest.raises(FailedPrecondition, match="--service"):
        select("")


def test_hold_of_a_crashed_observer_ends_on_time(fleet):
    fleet.confirm(1, DEAD._replace(holds_sessions=True), next_report_ms=5000)
    fleet.confirm(2, DEAD)
    for fleet.now_s in 4, 5, 8:
        assert fleet.get_verdict().backends[A].moves_sessions == (fleet.now_s == 8)


def test_verdict_has_flapping_backends_and_idle_sessions(fleet):
    for number in 1, 2:
        fleet.confirm(number, UP._replace(is_flapping=True, idle_sessions=10))
        assert fleet.get_verdict().idle_sessions == {A: 10}
    fleet.now_s = 5
    assert fleet.get_verdict().idle_sessions == {A: 20}
    assert fleet.get_verdict().flapping == {A}


def test_longest_report_fits_into_a_record():
    entry = IDLE._replace(stick_servers=("t" * 129,) * 4, connections=10**6, owners="u" * 32, is_draining=True)
    report = BalancerReport(0, 0, {f"[{'ffff:' * 7}ffff]:65535": entry}, "s" * 63, HAPROXY_AGENT, "h" * 64, 2**22, 1)
    report = report._replace(**identify(HOST)._asdict(), problem="p" * 120, stopped_ms=START_MS, forget_after_ms=10**8)
    (record,) = encode_report("web", StatusKind.REPORT, report, 0)
    assert len(record.application_data) <= FLOW_APPLICATION_DATA_BYTES_MAX
