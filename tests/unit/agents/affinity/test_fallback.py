"""Tests what the agent does for a proxy that can serve without it."""

from __future__ import annotations

import asyncio
from collections import Counter
from unittest import mock

from rocinante.agents.affinity import constants
from rocinante.agents.affinity.fallback import ProxyFallback
from rocinante.agents.affinity.route_directory import RouteDirectory, plan_routes
from rocinante.agents.affinity.server import _limit_wait
from rocinante.backends.settings import BackendConfig
from rocinante.formats.backends import BackendState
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


def test_proxy_may_be_serving_while_its_owner_listens_or_is_unknown():
    fallback = ProxyFallback(Host(A).pool, b"")
    with mock.patch("rocinante.agents.affinity.fallback.list_listening_owners", return_value={(33, 7)}):
        assert not fallback.may_be_serving([(99, 5)])
        assert all(map(fallback.may_be_serving, ([(33, 5)], [(99, 7)], [(99, 0)], [])))


def test_proxy_gets_the_current_backend_while_the_verdict_is_open(monkeypatch):
    async def request():
        return await _limit_wait(asyncio.Future(), mock.Mock(find_current=lambda _: A), None)

    monkeypatch.setattr(constants, "FALLBACK_RESPONSE_S", 0)
    assert asyncio.run(request()).headers == (("X-Affinity-Backend", str(A)),)


def test_routes_follow_the_weights_and_avoid_a_dead_backend():
    host = Host(BackendConfig(A, weight=3), B, C)
    host.check("++r", 2)
    routes = plan_routes(host.pool, host.now_s)
    assert Counter(backend for key, backend in routes.items() if key.startswith("new-")) == {A: 12, B: 4}
    assert C not in routes.values()


def test_directory_keeps_only_the_current_routes_and_the_files_of_others(tmp_path):
    (tmp_path / "other").symlink_to("elsewhere")
    RouteDirectory(tmp_path).write({"web": {"key": A}, "api": {"key": A}})
    RouteDirectory(tmp_path).write({"web": {"key": B}})
    assert (tmp_path / "web/key").read_text().startswith(f"key@{B}@")
    assert sorted(path.name[:7] for path in tmp_path.iterdir()) == [".routes", "other", "web"]
    (blocked := RouteDirectory(tmp_path / "web/key/routes")).write({})
    assert "--routes-dir" in blocked.problem
