"""Tests which responses end a learned session."""

from unittest import mock

import pytest

from rocinante.agents.affinity.cookies import parse_set_cookies
from rocinante.agents.affinity.routing import RequestRouter
from rocinante.agents.services.cookie_scopes import CookieScopes
from rocinante.backends.settings import ServiceConfig
from rocinante.backends.verdicts import COOKIE_SCOPES_MAX
from rocinante.flows import session_flow
from rocinante.net.http1 import HttpRequest
from tests.support.event_loop import on_event_loop
from tests.unit.agents.affinity.pools import A, B

NOW_S = 1_800_000_000
LOGIN = "sid=ann; Path=/; HttpOnly"
LOGOUT = "sid=; Path=/; Max-Age=0"
LOGOUTS = {
    "PHP": "sid=deleted; expires=Thu, 01-Jan-1970 00:00:01 GMT; Max-Age=0; path=/",
    "PHP 5.2": "sid=deleted; expires=Mon, 13-Jan-2025 10:00:00 GMT; path=/",
    "Django": 'sid=""; expires=Thu, 01 Jan 1970 00:00:00 GMT; Max-Age=0; Path=/; SameSite=Lax',
    "Rails": "sid=; path=/; max-age=0; expires=Thu, 01 Jan 1970 00:00:00 GMT; SameSite=Lax",
    "Express": "sid=; Path=/; Expires=Thu, 01 Jan 1970 00:00:00 GMT",
    "Tomcat": "sid=ann; Expires=Thu, 01-Jan-1970 00:00:10 GMT; Path=/; HttpOnly",
    "ASP.NET": "sid=; expires=Mon, 11-Oct-1999 22:00:00 GMT; path=/; HttpOnly",
    "negative Max-Age": "sid=ann; Max-Age=-1; Expires=Fri, 01 Jan 2100 00:00:00 GMT; Path=/",
    "empty": "sid=; Path=/",
    "empty in quotes": 'sid=""; Path=/',
    "placeholder": "sid=deleted; Path=/",
    "among others": f"a=1; Expires=Fri, 01 Jan 2100 00:00:00 GMT,{LOGOUT}, b=2",
    "after a new cookie": f"sid=new; Path=/,{LOGOUT}",
}


class Router:
    """The router of a service whose sessions are all on `A`."""

    def __init__(self, **settings):
        config = ServiceConfig("web", (), **{"cookie": b"sid", "is_learned": True} | settings)
        self.scopes = CookieScopes(config.cookie)
        self.service = mock.Mock(config=config, learn=mock.AsyncMock(), store=mock.AsyncMock())
        self.service.monitor.status.cookie_scopes = self.scopes
        self.service.store.find_known.return_value = A
        self._router = RequestRouter(self.service)

    async def is_ended_by(self, issued="", *, cookie="a=1; sid=ann", backend=A, delete_status=None):
        self.service.reset_mock()
        request = HttpRequest("GET", "/", b"", {b"cookie": cookie.encode(), self.service.config.header: b"ann"})
        await self._router.observe(request, backend, issued.encode(), delete_status)
        assert self.service.store.release.mock_calls in ([], [mock.call(session_flow("web", "ann"))])
        return self.service.store.release.called


async def log_in(*logins, **settings):
    router = Router(**settings)
    for login in logins:
        assert not await router.is_ended_by(login, cookie="")
    return router


@pytest.mark.parametrize(
    ("headers", "value"),
    [
        (b"a=1; Expires=Fri, 01 Jan 2100 00:00:00 GMT,sid=x=; Path=/, b=2", b"x="),
        (b"sid=old,sid=new,xsid=1; sid=attribute", b"new"),
        (b"sid=1; Path=/a,sid=2; Path=/b,sid=3; Path=/a", b"3"),
        (b"sid=deleted; expires=Thu, 01-Jan-1970 00:00:01 GMT", b""),
        (b"sid=new; Expires=\xff, sid=deleted; Max-Age=0; Path=/old", b"new"),
        (b"sid=new; Max-Age=60; Expires=Thu, 01 Jan 1970 00:00:00 GMT", b"new"),
        (b"sid=new; Max-Age=soon; Expires=Fri, 01 Jan 99999999999999999999 00:00:00 GMT", b"new"),
    ],
)
def test_set_cookie_yields_the_last_live_value(headers, value):
    assert parse_set_cookies(headers, b"sid", NOW_S).value == value


@pytest.mark.parametrize("logout", LOGOUTS.values(), ids=LOGOUTS)
@on_event_loop
async def test_deletion_ends_the_session_and_is_not_learned(logout):
    router = await log_in(LOGIN)
    assert await router.is_ended_by(logout)
    router.service.learn.assert_not_called()


@on_event_loop
async def test_response_that_deletes_and_sets_the_cookie_keeps_both_keys():
    router = await log_in(LOGIN)
    assert not await router.is_ended_by(f"{LOGOUT},sid=new; Path=/")
    router.service.learn.assert_called_once_with(session_flow("web", "new"), A)
    assert not await router.is_ended_by(f"{LOGOUT},{LOGIN}")
    assert not await router.is_ended_by(f"{LOGOUT},sid=ann; Path=/new")


@on_event_loop
async def test_deletion_in_another_scope_keeps_the_session():
    router = await log_in("sid=ann; Path=/; Domain=example.com")
    for scope in ("", "Path=/", "Path=/old; Domain=example.com", "Path=/; Domain=www.example.com"):
        assert not await router.is_ended_by(f"sid=; Max-Age=0; {scope}")
    assert not await router.is_ended_by(f"{LOGOUT}; Domain=example.com; Partitioned")
    assert not await router.is_ended_by(f"x{LOGOUT}; Domain=example.com")
    assert await router.is_ended_by(f"{LOGOUT}; domain=.Example.com")


@on_event_loop
async def test_deletion_must_cover_the_scopes_of_all_hosts():
    router = await log_in(LOGIN)
    router.scopes.shared = frozenset((await log_in("sid=bob; Path=/admin")).scopes.own)
    assert not await router.is_ended_by(LOGOUT)
    assert await router.is_ended_by(f"{LOGOUT},sid=; Path=/admin")


@on_event_loop
async def test_deletion_keeps_the_session_while_no_scope_is_known():
    router = Router()
    assert not await router.is_ended_by(LOGOUT)
    router.scopes.shared = frozenset((await log_in(LOGIN)).scopes.own)
    assert await router.is_ended_by(LOGOUT)


@on_event_loop
async def test_deletion_keeps_the_session_if_the_scopes_are_too_many_to_remember():
    paths = [f"Path=/{number}" for number in range(2 * COOKIE_SCOPES_MAX)]
    router = await log_in(*(f"sid=ann; {path}" for path in paths))
    assert len(router.scopes.own) == COOKIE_SCOPES_MAX
    assert not await router.is_ended_by(",".join(f"sid=; {path}" for path in paths))


@on_event_loop
async def test_scopes_of_a_replaced_cookie_are_forgotten():
    router = await log_in(LOGIN)
    router.scopes.set_name(b"sid")
    assert router.scopes.own
    router.scopes.set_name(b"other")
    assert not router.scopes.own


@pytest.mark.parametrize("cookie", ["sid=ann; sid=old", "", "sid="], ids=range(3))
@on_event_loop
async def test_deletion_needs_one_valid_cookie_in_the_request(cookie):
    assert not await (await log_in(LOGIN)).is_ended_by(LOGOUT, cookie=cookie)


@on_event_loop
async def test_only_the_sessions_own_backend_ends_it():
    router = await log_in(LOGIN)
    assert not await router.is_ended_by(LOGOUT, backend=B)
    router.service.store.find_known.return_value = None
    assert not await router.is_ended_by(LOGOUT)


@on_event_loop
async def test_key_that_is_not_learned_has_no_logout():
    assert not await (await log_in(LOGIN, is_learned=False)).is_ended_by(LOGOUT)


@pytest.mark.parametrize("status", [None, 200, 202, 204, 307, 401, 404, 405, 500])
@on_event_loop
async def test_delete_ends_an_mcp_session_only_if_it_is_accepted(status):
    router = Router(cookie=b"", header=b"mcp-session-id")
    assert await router.is_ended_by("ann", delete_status=status) == (status in (200, 202, 204))


@on_event_loop
async def test_delete_of_a_resource_keeps_the_session():
    assert not await Router(cookie=b"", header=b"x-session").is_ended_by(delete_status=204)
    assert not await (await log_in(LOGIN)).is_ended_by(delete_status=204)
