"""Tests what the agent does for a proxy that can serve without it."""

import asyncio
from collections import Counter
from dataclasses import replace
from unittest import mock

from rocinante.agents.affinity import constants
from rocinante.agents.affinity.cookies import format_marker, get_backend_tag
from rocinante.agents.affinity.fallback import ProxyFallback
from rocinante.agents.affinity.route_directory import KnownBackends, RouteDirectory, plan_routes
from rocinante.agents.affinity.server import _limit_wait, _name_current
from rocinante.backends.settings import BackendConfig
from rocinante.cli.main import run
from rocinante.formats.backends import BackendChanges, BackendState, ServiceStatus
from tests.unit.agents.affinity.pools import TTL_S, A, B, C, Host


def test_drains_wait_for_users_who_came_during_a_restart_or_a_stall():
    pool = Host(A, B).pool
    pool.apply_states({A: BackendState.DRAINING})
    ProxyFallback(pool).advance(0)
    assert not pool.list_awaited(0)
    fallback = ProxyFallback(pool, b"")
    for now_s in 0, 0.5, 3, 3.5:
        fallback.advance(now_s)
    assert [set(pool.list_awaited(TTL_S + offset_s)) for offset_s in (-1, 0, 3)] == [{A, B}, {B}, set()]
    assert fallback.may_have_served(TTL_S - 1)
    assert not fallback.may_have_served(TTL_S)


def test_drains_wait_for_the_users_of_a_handover():
    pool = Host(A, B).pool
    pool.config = replace(pool.config, is_issued=True)
    pool.apply_states({A: BackendState.DRAINING})
    fallback = ProxyFallback(pool)
    fallback.advance(10)
    fallback.record_request(b"")
    assert pool.list_awaited(TTL_S + 9) == [B]
    assert not pool.list_awaited(TTL_S + 10)


def test_disable_warns_of_a_host_that_may_serve_without_its_agent(capsys):
    client = mock.MagicMock()
    client.backends.change_states.return_value = BackendChanges(True, ("web",), ())
    client.backends.list.return_value = [
        ServiceStatus(name, 1, (), (), absent=(f"{name}-host: stopped",)) for name in ("web", "api")
    ]
    with mock.patch("rocinante.cli.backend.get_settings") as get_settings:
        get_settings().connect().__enter__.return_value = client
        assert run(["backend", "disable", str(A)]) == 0
    (warning,) = capsys.readouterr().err.splitlines()
    assert "web-host: stopped" in warning


def test_proxy_may_be_serving_while_its_owner_listens_or_is_unknown():
    fallback = ProxyFallback(Host(A).pool, b"")
    with mock.patch("rocinante.agents.affinity.fallback.list_listening_owners", return_value={(33, 7)}):
        assert not fallback.may_be_serving([(99, 5)])
        assert all(map(fallback.may_be_serving, ([(33, 5)], [(99, 7)], [(99, 0)], [])))


def test_proxy_gets_the_current_backend_while_the_verdict_is_open(monkeypatch):
    async def request():
        return await _limit_wait(asyncio.Future(), lambda: _name_current(mock.Mock(find_current=lambda _: A), None))

    monkeypatch.setattr(constants, "FALLBACK_RESPONSE_S", 0)
    assert asyncio.run(request()).headers == (("X-Affinity-Backend", str(A)),)


def test_routes_follow_the_weights_and_avoid_a_dead_backend():
    host = Host(BackendConfig(A, weight=3), B, C)
    host.check("++r", 2)
    routes = plan_routes(host.pool, host.now_s, KnownBackends({}, "web"))
    assert Counter(backend for key, backend in routes.items() if key.startswith("new-")) == {A: 12, B: 4}
    assert C not in routes.values()


def test_routes_know_the_backends_of_other_hosts_and_replace_removed_ones(tmp_path):
    def list_targets(pool, known):
        routes = plan_routes(pool, 0, known)
        RouteDirectory(tmp_path).write({pool.config.name: routes})
        return [routes.get(get_backend_tag(format_marker(pool.config.name, backend))) for backend in (A, B, C)]

    def record_listed(known, *backends, balancers=2):
        statuses = [mock.Mock(address=str(backend), datacenters=("dc2",)) for backend in backends]
        known.record_status(mock.Mock(backends=statuses, balancers=balancers), 0, 1)

    before, pool = Host(A, B).pool, Host(A).pool
    known = KnownBackends({}, name := pool.config.name)
    assert list_targets(before, known) == [A, B, None]
    record_listed(known, A, C)
    assert list_targets(pool, known) == [A, A, C]
    assert [backend for key, backend in plan_routes(pool, 0, known).items() if key.startswith("keep-")] == [C]
    restarted = KnownBackends(RouteDirectory(tmp_path).read(name), name)
    assert list_targets(pool, restarted) == [A, A, C]
    pool.apply_states({C: BackendState.DISABLED})
    assert list_targets(pool, restarted) == [A, A, A]
    record_listed(known, balancers=1000)
    assert known.due_s == 100


def test_directory_keeps_only_the_current_routes_and_the_files_of_others(tmp_path):
    (tmp_path / "other").symlink_to("elsewhere")
    RouteDirectory(tmp_path).write({"web": {"key": A}, "api": {"key": A}})
    RouteDirectory(tmp_path).write({"web": {"key": B}})
    assert (tmp_path / "web/key").read_text().startswith(f"key@{B}@")
    assert sorted(path.name[:7] for path in tmp_path.iterdir()) == [".routes", "other", "web"]
    (blocked := RouteDirectory(tmp_path / "web/key/routes")).write({})
    assert "--routes-dir" in blocked.problem
