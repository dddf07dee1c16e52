"""Tests that a client's parallel first requests reach one backend, and that different users are still spread."""

import pytest

from rocinante.agents.affinity import constants
from rocinante.agents.affinity.first_requests import FirstRequestGroups
from tests.support.event_loop import on_event_loop
from tests.unit.agents.affinity.pools import A, B, C
from tests.unit.agents.affinity.routers import FIREFOX, TLS, Jar, Service, build_request

pytestmark = pytest.mark.usefixtures("clock")
LEARNED = {"is_issued": False, "is_learned": True}


async def route_all(service, requests, **options):
    return [(await service.route(headers, **options)).backend for headers in requests]


@pytest.mark.parametrize("settings", [{}, LEARNED])
@on_event_loop
async def test_parallel_requests_share_a_backend_but_no_cookie(settings):
    service = Service(**settings)
    decisions = [await service.route(FIREFOX | {"X-Forwarded-For": f"192.0.2.1, 10.1.1.{hop}"}) for hop in range(6)]
    assert {decision.backend for decision in decisions} == {A}
    assert len({decision.set_cookie for decision in decisions}) == (1 if settings else 6)
    assert service.counts[A] == 6


@pytest.mark.parametrize("settings", [{}, LEARNED, LEARNED | {"cookie": b"", "header": b"x-key"}])
@on_event_loop
async def test_shortcut_for_requests_without_a_key_equals_the_general_path(settings):
    def describe(decision):
        return decision.backend, decision.set_cookie.partition("=")[0], decision.set_cookie.partition(";")[2]

    fast, general = Service(**settings), Service(**settings)
    for headers in (FIREFOX, FIREFOX | TLS, {}, {"Cookie": "other=1"}, FIREFOX | {"Sec-Fetch-Site": "cross-site"}):
        request = build_request(headers)
        expected = await general.router.route(request, verifies=False)
        assert describe(fast.router.route_without_key(request)) == describe(expected)
    assert (fast.counts, len(fast.first_visits)) == (general.counts, len(general.first_visits))
    with_key = build_request({"Cookie": f"other=1; {fast.config.cookie.decode()}=1", "X-Key": "1"})
    assert fast.router.route_without_key(with_key) is None


@on_event_loop
async def test_different_or_unidentified_clients_are_not_grouped():
    for requests in (
        [FIREFOX | {"X-Forwarded-For": f"192.0.2.{number}"} for number in range(3)],
        [{"User-Agent": str(number)} for number in range(3)],
        [{"X-Forwarded-For": "192.0.2.1"}] * 3,
    ):
        assert await route_all(Service(), requests) == [A, B, C]


@on_event_loop
async def test_clients_without_cookies_are_not_grouped():
    assert await route_all(Service(**LEARNED, cookie=b""), [FIREFOX] * 3) == [A, B, C]


@on_event_loop
async def test_group_ends_when_its_issued_cookie_returns():
    service = Service()
    assert [await Jar().log_in(service) for _ in range(3)] == [A, B, C]


@on_event_loop
async def test_group_ends_when_its_learned_cookie_returns():
    service = Service(**LEARNED)
    for number, backend in enumerate((A, B, C)):
        assert await route_all(service, [FIREFOX]) == [backend]
        await service.router.observe(build_request(FIREFOX), backend, b"route=%d" % number, None)
        assert await route_all(service, [FIREFOX, {"Cookie": f"route={number}"}]) == [backend] * 2


@on_event_loop
async def test_cookie_of_an_earlier_group_does_not_end_the_current_one():
    service, earlier = Service(), Jar()
    await earlier.log_in(service)
    first = await Jar().visit(service)
    await earlier.visit(service)
    assert await Jar().visit(service) == first


@on_event_loop
async def test_group_ends_after_a_short_time(clock):
    service, backends = Service(), []
    for _ in range(3):
        backends += await route_all(service, [FIREFOX])
        clock.now_s += constants.FIRST_GROUP_S / 2
    assert backends == [A, A, B]


@pytest.mark.parametrize(("destination", "size"), [("", 8), ("document", 8), ("image", 100)])
@on_event_loop
async def test_full_group_ends_so_that_a_load_test_is_spread(destination, size):
    requests = [FIREFOX | TLS | {"Sec-Fetch-Dest": destination}] * (size + 1)
    assert await route_all(Service(), requests) == [A] * size + [B]


@on_event_loop
async def test_group_leaves_a_backend_that_drains_or_refuses():
    service = Service()
    assert await route_all(service, [FIREFOX]) == [A]
    service.host.check("d++")
    assert await route_all(service, [FIREFOX] * 2) == [B, B]
    service.refusing = {A, B}
    assert await route_all(service, [FIREFOX], verifies=True) + await route_all(service, [FIREFOX]) == [C, C]


def test_agents_agree_on_seeds_that_never_repeat():
    request = build_request(FIREFOX)
    busy, idle = FirstRequestGroups(), FirstRequestGroups()
    seeds = [busy.join(request, now_s).seed for now_s in range(0, 120, 10)]
    assert len(set(seeds)) == 12
    assert idle.join(request, 60.1).seed == seeds[6]


def test_memory_is_bounded_and_keeps_the_latest_groups(monkeypatch):
    monkeypatch.setattr(constants, "FIRST_GROUPS_MAX", 2)
    groups = FirstRequestGroups()
    first, second, third = (build_request({"User-Agent": name}) for name in "abc")
    joined = [groups.join(request, 10 * at) for at, request in enumerate((first, second, first, third))]
    assert [groups.find(request) for request in (first, second, third)] == [joined[2], None, joined[3]]
    for at, group in enumerate(joined):
        groups.record_key(group, b"%d" % at)
    for at in range(4):
        groups.record_return(b"%d" % at)
    assert [group.has_ended for group in joined] == [False, False, True, True]
