"""Tests which cookie is a request's key, and which cookie its response sets."""

import struct
from base64 import urlsafe_b64decode, urlsafe_b64encode
from hashlib import blake2s

import pytest

from rocinante.agents.affinity import constants
from rocinante.agents.affinity.browsers import choose_attributes, may_withhold_cookie, widen_attributes
from rocinante.agents.affinity.cookies import RouteCookie
from rocinante.backends.settings import ServiceConfig
from rocinante.flows.session import listing_flow
from tests.support.event_loop import on_event_loop
from tests.unit.agents.affinity.pools import TTL_S, A, B, C, D
from tests.unit.agents.affinity.routers import CHROMIUM, FIREFOX, FOREIGN_POST, TLS, Jar, Service, build_request

SPARE = "route-web~spare"
PLAIN = "Path=/; HttpOnly"
SECURE = "Path=/; HttpOnly; SameSite=None; Secure"
CROSS_SITE = TLS | {"Sec-Fetch-Site": "cross-site"}

pytestmark = pytest.mark.usefixtures("clock")


def issue_as_released(service, backend, issued_s, nonce=b"sixteen bytes..."):
    """Returns a cookie as 0.7.0 issued it, which a browser may still have stored."""
    head = nonce + struct.pack(">I", int(issued_s)) + listing_flow(service, backend).source
    return urlsafe_b64encode(head + blake2s(head + str(backend).encode(), digest_size=9).digest()).decode()


@pytest.mark.parametrize(
    ("headers", "attributes"),
    [
        ({}, PLAIN),
        (FIREFOX, PLAIN),
        ({"X-Forwarded-Proto": "https"}, SECURE),
        (FIREFOX | TLS | {"X-Forwarded-Proto": "http"}, SECURE),
        ({"Sec-Fetch-Site": "none"}, PLAIN),
        *(
            ({"Sec-Fetch-Site": "none", "X-Forwarded-Host": host}, PLAIN)
            for host in ("localhost:8080", "a.localhost", "127.0.0.1", "[::1]:80")
        ),
    ],
)
def test_default_attributes_follow_tls(headers, attributes):
    assert choose_attributes(ServiceConfig("web", ()), build_request(headers)) == attributes
    assert choose_attributes(ServiceConfig("web", (), cookie_attributes="Path=/a"), build_request(headers)) == "Path=/a"


@pytest.mark.parametrize(
    ("same_site", "headers", "may_withhold"),
    [
        ("", {}, False),
        ("", FOREIGN_POST, True),
        ("", {"Origin": "null"}, True),
        ("", {"Origin": "http://WWW.example.com:8080"}, False),
        ("", TLS | FOREIGN_POST | {"Sec-Fetch-Site": "same-site"}, False),
        ("", CROSS_SITE, True),
        ("", CROSS_SITE | FOREIGN_POST, True),
        ("", CROSS_SITE | {"Sec-Fetch-Dest": "image"}, True),
        ("None", CROSS_SITE | FOREIGN_POST, False),
        ("Lax", CROSS_SITE, True),
        ("Strict", CROSS_SITE, True),
        ("Strict", TLS, False),
        ("Strict", {}, True),
        ("Strict", {"User-Agent": "curl/8"}, False),
    ],
)
def test_withheld_cookie_is_suspected_only_in_cross_site_requests(same_site, headers, may_withhold):
    config = ServiceConfig("web", (), cookie_attributes=same_site and f"Path=/; Secure; SameSite={same_site}")
    assert may_withhold_cookie(config, build_request(FIREFOX | headers)) is may_withhold


def test_spare_keeps_all_attributes_but_same_site():
    assert widen_attributes("Path=/a; samesite=Lax; Secure;") == "Path=/a; Secure; SameSite=None"
    assert widen_attributes("SameSite=Strict; Max-Age=9") == "Max-Age=9"


@on_event_loop
async def test_withheld_cookie_is_not_replaced_and_the_next_post_arrives():
    service, jar = Service(cookie_attributes="Path=/; Secure; SameSite=Lax"), Jar(FIREFOX | TLS)
    backend = await jar.log_in(service)
    key = jar.cookies["route"]
    assert await jar.visit(service, CROSS_SITE | FOREIGN_POST, withholds=["route"]) != backend
    assert jar.set_cookie.endswith("; Path=/; Secure; SameSite=None")
    assert await jar.visit(service) == backend
    assert await jar.visit(service, CROSS_SITE | FOREIGN_POST, withholds=["route"]) == backend
    assert not jar.set_cookie
    assert jar.cookies["route"] == key
    assert service.router.find_known_in(jar.header.encode()) == backend


@on_event_loop
async def test_session_that_starts_with_a_cross_site_post_keeps_its_backend(clock):
    service, jar = Service(), Jar()
    backend = await jar.visit(service, FOREIGN_POST)
    clock.now_s += 60
    assert await jar.visit(service, FOREIGN_POST) == backend
    assert list(jar.cookies) == [SPARE]
    assert await jar.visit(service) == backend
    assert jar.cookies[SPARE].startswith(jar.cookies["route"])


@on_event_loop
async def test_spare_stays_recent_for_chromium_without_tls(clock):
    service, jar = Service(), Jar(CHROMIUM)
    backend = await jar.log_in(service)
    key = jar.cookies["route"]
    for _ in range(2):
        clock.now_s += constants.SPARE_RENEWAL_S
        await jar.visit(service)
        assert jar.set_cookie == f"{SPARE}={key}.{clock.now_s:.0f}; {PLAIN}"
        clock.now_s += constants.SPARE_RENEWAL_S - 1
        assert service.router.find_known_in(jar.header.encode()) == backend
    assert await jar.visit(service, FOREIGN_POST, withholds=["route"]) == backend


@pytest.mark.parametrize(
    ("headers", "attributes"), [(FIREFOX, ""), (CHROMIUM | TLS, ""), (CHROMIUM, "Path=/; SameSite=Lax")]
)
@on_event_loop
async def test_other_clients_get_only_one_cookie(clock, headers, attributes):
    service, jar = Service(cookie_attributes=attributes), Jar(headers)
    await jar.log_in(service)
    clock.now_s += TTL_S / 2
    await jar.visit(service)
    assert list(jar.cookies) == ["route"]


@on_event_loop
async def test_two_services_share_a_cookie_name():
    web, shop, jar = Service(), Service("shop"), Jar()
    backends = await jar.log_in(web), await jar.log_in(shop)
    cookies = dict(jar.cookies)
    assert list(cookies) == ["route", "route-shop"]
    assert (await jar.visit(web), await jar.visit(shop)) == backends
    assert jar.cookies == cookies
    assert shop.router.find_known_in(jar.header.encode()) == backends[1]
    del jar.cookies["route"]
    assert await jar.visit(shop) == backends[1]
    assert not jar.set_cookie


@on_event_loop
async def test_every_value_of_an_issued_cookie_is_tried(clock):
    service = Service()
    own = RouteCookie.issue("web", C).encode()
    foreign = "x", "", own + "x", RouteCookie.issue("shop", A).encode(), issue_as_released("shop", A, clock.now_s)
    for value in foreign:
        for header in (f"route={value}; route={own}", f"xroute={value}; route = {own} ;route={value}"):
            assert (await service.route({"Cookie": header}))[:2] == (C, "")


@on_event_loop
async def test_number_of_tried_values_is_limited():
    service = Service()
    values = [RouteCookie.issue("web", D) for _ in range(constants.COOKIE_VALUES_MAX)] + [RouteCookie.issue("web", A)]
    assert (await service.route({"Cookie": "; ".join(f"route={value.encode()}" for value in values)})).set_cookie


@on_event_loop
async def test_every_value_of_a_learned_cookie_is_tried():
    service = Service(is_issued=False, is_learned=True)
    for backend in (A, B, C):
        service.store_key("ann", backend)
        cookie = f"route=foreign; route=ann; rocinante-web={RouteCookie.issue('web', A).encode()}"
        for service.is_reachable in (True, False):
            assert (await service.route({"Cookie": cookie})).backend == backend


@on_event_loop
async def test_cookie_that_cannot_be_checked_is_not_replaced():
    service, jar = Service(), Jar()
    service.is_reachable = False
    jar.cookies["route"] = RouteCookie.issue("web", D).encode()
    await jar.visit(service)
    assert not jar.set_cookie
    jar.cookies[SPARE] = RouteCookie.issue("web", B).encode() + ".1"
    assert await jar.visit(service) == B
    assert not jar.set_cookie


@on_event_loop
async def test_invalid_cookie_is_replaced_with_one_backend_for_parallel_requests(clock):
    service = Service()
    for value in (RouteCookie.issue("web", D).encode(), issue_as_released("web", D, clock.now_s)):
        decisions = [await service.route({"Cookie": f"route={value}"}) for _ in range(3)]
        assert all(decision.set_cookie.startswith("route=") for decision in decisions)
        assert len({decision.backend for decision in decisions}) == 1


@on_event_loop
async def test_cookies_are_compatible_with_the_previous_release(clock):
    service, jar = Service(), Jar(CHROMIUM)
    assert (await service.route({"Cookie": f"route={issue_as_released('web', C, clock.now_s)}"}))[:2] == (C, "")
    backend = await jar.log_in(service)
    nonce = urlsafe_b64decode(jar.cookies["route"])[:16]
    assert jar.cookies["route"] == issue_as_released("web", backend, clock.now_s, nonce)
    clock.now_s += 1
    service.store_key(jar.cookies["route"], C)
    await jar.visit(service)
    assert jar.cookies["route"] == issue_as_released("web", C, clock.now_s, nonce)


@on_event_loop
async def test_moved_session_stays_after_its_record_expires(clock):
    service, jar = Service(), Jar()
    assert await jar.log_in(service) == A
    old = jar.header
    clock.now_s += 2 * TTL_S
    service.store_key(jar.cookies["route"], B)
    assert await jar.visit(service) == B
    assert service.first_visits[jar.cookies["route"]] == B
    assert service.pool.list_awaited(clock.now_s + TTL_S - 1) == [B]
    assert (await service.route({"Cookie": old}))[:2] == (B, jar.set_cookie)
    service.records.clear()
    clock.now_s += 2 * TTL_S
    assert await jar.visit(service) == B
    assert not jar.set_cookie


@on_event_loop
async def test_expired_session_leaves_a_draining_backend_as_a_new_session(clock):
    service, jar = Service(), Jar()
    assert await jar.visit(service) == A
    clock.now_s += 1.1 * TTL_S + 1
    service.host.check("d++")
    service.counts[B] = 9
    assert await jar.visit(service) == C
    assert jar.set_cookie.startswith("route=")


@on_event_loop
async def test_session_that_moves_back_at_once_gets_a_third_key():
    service, jar = Service(), Jar()
    assert await jar.log_in(service) == A
    for service.refusing, expected in (({A}, B), ({B}, A)):
        assert await jar.visit(service, verifies=True) == expected
        assert jar.set_cookie.startswith("route=")
        assert await jar.visit(service) == expected


@on_event_loop
async def test_reissued_cookie_wins_over_its_predecessor_with_another_path():
    service, old = Service(), RouteCookie.issue("web", A)
    header = f"route={old.encode()}; route={old.reissue('web', B, 0).encode()}"
    assert (await service.route({"Cookie": header}))[:2] == (B, "")


@on_event_loop
async def test_reissued_cookie_keeps_its_name():
    shop, jar = Service("shop"), Jar()
    await jar.log_in(Service())
    await jar.log_in(shop)
    shop.store_key(jar.cookies["route-shop"], C)
    assert await jar.visit(shop) == C
    assert jar.set_cookie.startswith("route-shop=")


@on_event_loop
async def test_cookie_is_not_reissued_for_a_substitute_or_a_draining_backend():
    service, jar = Service(), Jar()
    await jar.log_in(service)
    service.substitute = B
    assert await jar.visit(service) == B
    assert not jar.set_cookie
    service.substitute = None
    service.store_key(jar.cookies["route"], C)
    service.host.check("++d")
    assert await jar.visit(service) == C
    assert not jar.set_cookie


@pytest.mark.parametrize("settings", [{}, {"is_learned": True}, {"cookie": b"", "header": b"cookie"}])
@on_event_loop
async def test_key_above_the_size_limit_is_a_session_like_any_other(settings):
    service = Service(is_issued=False, **settings)
    for number, backend in enumerate((A, B, C)):
        cookie = f"route={'x' * 5000}{number}"
        if service.config.is_learned:
            await service.router.observe(build_request({}), backend, cookie.encode(), None)
        first = (await service.route({"Cookie": cookie})).backend
        assert first == backend or not service.config.is_learned
        assert service.router.find_known_in(cookie.encode()) == first
    assert len(service.records) == 3
