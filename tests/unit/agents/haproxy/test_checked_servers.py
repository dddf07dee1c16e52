"""Tests the responses to HAProxy's agent checks, and what the agent concludes from the checks."""

import pytest

from rocinante.agents.haproxy import checked_servers, constants
from rocinante.agents.haproxy.checked_servers import HaproxyServer
from rocinante.backends.policy import plan_from_view
from rocinante.backends.settings import RemoteProxy
from rocinante.backends.verdicts import ServiceVerdict
from rocinante.backends.view import ServiceView
from rocinante.backends.votes import BackendVerdict
from rocinante.formats.backends import BackendState

A, B, UNLISTED = "10.0.0.5:80", "10.0.0.6:80", "10.0.0.7:80"
S1 = HaproxyServer("127.0.0.1", A, "app/s1", uses_weight=True)
PLAIN = S1._replace(uses_weight=False)
S2 = HaproxyServer("127.0.0.1", B, "app/s2", uses_weight=True)
ENABLED = ServiceView(is_loaded=True, is_current=True)
DRAINING = ENABLED._replace(states={A: BackendState.DRAINING})
DISABLED = ENABLED._replace(states={A: BackendState.DISABLED})


def create_servers(saved, now_s):
    def make_plan(view, servers):
        return plan_from_view(view, [server.address for server in servers])

    return checked_servers.CheckedServers(saved, now_s, make_plan)


@pytest.fixture
def servers():
    return create_servers([(S1, False), (S2, False)], 0)


def with_verdict(**fields):
    return ENABLED._replace(verdict=ServiceVerdict({A: BackendVerdict(is_down=True, **fields)}))


@pytest.mark.parametrize(
    ("view", "response"),
    [
        (ServiceView(), b""),
        (ENABLED, b"up\n"),
        (ENABLED._replace(enabled_ms={A: 0}), b"up\n"),
        (DRAINING, b"0% up\n"),
        (DISABLED, b"down\n"),
        (with_verdict(), b"down\n"),
        (with_verdict(holds_sessions=True), b"0% up\n"),
        (ENABLED._replace(verdict=ServiceVerdict(self_drained=frozenset([A]))), b"0% up\n"),
        (ENABLED._replace(verdict=ServiceVerdict(self_drained=frozenset([A, B]))), b"up\n"),
    ],
)
def test_response_never_changes_the_administrative_state(servers, view, response):
    assert servers.respond(S1, view, 0) == response


def test_weight_is_restored_only_for_a_while_after_a_drain(servers):
    for start_s in (0, 100):
        servers.respond(S1, DRAINING, start_s)
        assert servers.respond(S1, DISABLED, start_s) == b"down\n"
        times_s = (start_s + 1 + offset_s for offset_s in (0, 1, constants.AGENT_CHECK_REPEAT_S, 40))
        assert [servers.respond(S1, ENABLED, now_s) for now_s in times_s] == [b"100% up\n"] * 3 + [b"up\n"]


def test_next_process_ends_the_drain_of_its_predecessor(servers):
    servers.respond(S1, DRAINING, 0)
    assert servers.has_unsaved_drain
    successor = create_servers(servers.export(), 0)
    assert [successor.respond(server, ENABLED, 0) for server in (S1, S2)] == [b"100% up\n", b"up\n"]
    assert create_servers([], 0).respond(S1, ENABLED, 0) == b"100% up\n"


@pytest.mark.parametrize(
    ("view", "response"),
    [(DRAINING, b"drain up\n"), (DISABLED, b"maint\n"), (with_verdict(holds_sessions=True), b"drain up\n")],
)
def test_ready_ends_only_a_state_that_an_agent_has_set(view, response):
    servers = create_servers([(S2, False)], 0)
    assert servers.respond(PLAIN, ENABLED, 0) == b"up\n"
    assert servers.respond(PLAIN, view, 1) == response
    assert create_servers(servers.export(), 2).respond(PLAIN, ENABLED, 2) == b"ready up\n"


def test_recent_enable_marker_ends_the_state_of_an_unknown_server():
    view = ENABLED._replace(enabled_ms={A: 0})
    assert create_servers([], 0).respond(PLAIN, view, 0, 1_000) == b"ready up\n"
    assert create_servers([], 0).respond(PLAIN, view, 0, constants.AGENT_CHECK_MARKER_MS) == b"up\n"
    assert create_servers([(PLAIN, False)], 0).respond(PLAIN, view, 0, 1_000) == b"up\n"


def test_restarted_agent_confirms_only_after_it_has_updated_every_saved_server(servers):
    servers.respond(S2, DRAINING, 0)
    servers.respond(S2, DRAINING, 1)
    assert not servers.has_sent_all(DRAINING)
    assert servers.select_countable(DRAINING, 1) == {}
    assert servers.list_stick_servers() == {A: ("app/s1",), B: ("app/s2",)}
    servers.respond(S1, DRAINING, 5)
    assert servers.has_sent_all(DRAINING)
    assert servers.select_countable(DRAINING, 5) == {A: BackendState.DRAINING}
    assert not servers.has_sent_all(DISABLED)


def test_agent_without_saved_state_waits_for_a_round_of_checks():
    servers = create_servers([], 0)
    servers.respond(S2, DRAINING, 0)
    assert "not yet seen" in servers.find_problem(1)
    servers.respond(S2, DRAINING, 5)
    assert servers.find_problem(5) == ""


def test_backend_that_haproxy_no_longer_lists_is_counted(servers):
    view = ENABLED._replace(states={UNLISTED: BackendState.DRAINING})
    assert servers.select_countable(view, 0) == view.states


@pytest.mark.parametrize(("interval_s", "stale_s"), [(0.5, 10), (5, 15)])
def test_server_that_haproxy_has_stopped_checking_is_unknown(servers, interval_s, stale_s):
    for now_s in (-interval_s, 0):
        servers.respond(S1, DRAINING, now_s)
    assert A in servers.select_countable(DRAINING, stale_s - 0.1)
    assert servers.select_countable(DRAINING, stale_s) == {}
    assert servers.find_problem(stale_s) == "HAProxy has stopped sending agent checks"
    servers.respond(S2, DRAINING, stale_s)
    assert servers.find_problem(stale_s) == ""
    servers.forget_idle(constants.AGENT_CHECK_IDLE_S)
    assert list(servers) == [S2]


def test_server_that_has_left_a_generated_backend_is_soon_forgotten_but_not_in_a_stall():
    kept, removed = (server._replace(stick_server=f"rocinante_web/{server.address}") for server in (S1, S2))
    servers = create_servers([], 0)
    for server in kept, removed:
        servers.respond(server, ENABLED, 0)
    servers.respond(kept, ENABLED, 20)
    servers.forget_idle(20)
    assert list(servers) == [kept, removed]
    servers.respond(kept, ENABLED, 20.5)
    servers.forget_idle(20.5)
    assert list(servers) == [kept]


def test_only_names_in_an_empty_table_are_omitted(servers):
    servers.respond(S1._replace(stick_server="typo/s1"), ENABLED, 0)
    assert servers.list_stick_servers({"app"}) == {A: ("typo/s1",), B: ()}


def test_remote_haproxy_is_a_problem(servers):
    for now_s in (0, 1):
        servers.respond(S1._replace(peer="192.0.2.9", is_local=False), ENABLED, now_s)
    assert (
        servers.find_problem(1)
        == "HAProxy at 192.0.2.9 is outside the agent's network namespace: see `--remote-proxy warn`"
    )
    assert not servers.find_problem(1, RemoteProxy.WARN)
