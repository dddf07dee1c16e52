"""Tests browser login: the login page, session cookies and protection against cross-site requests."""

import time
from collections.abc import Iterator

import httpx
import pytest

from rocinante.errors import Unavailable
from rocinante.net.tokens import TokenSet, bearer_header
from rocinante.server.api.rest import RestServer
from rocinante.server.auth import constants
from rocinante.server.auth.browser_sessions import BrowserSessionManager
from rocinante.server.auth.policy import hash_token
from tests.integration.auth.principals import ADMIN, TOKENS, make_policy_store
from tests.integration.rest.harness import NO_TLS, RestHarness
from tests.support.local_node import LocalNode
from tests.support.policy_stores import NEW_TOKEN

BROWSER_HEADERS = {"Accept": "text/html,application/xhtml+xml,*/*;q=0.8", "User-Agent": "Mozilla/5.0"}
XHR_HEADERS = {"X-Requested-With": "XMLHttpRequest"}


@pytest.fixture
def secured() -> Iterator[RestHarness]:
    """Serves a node that requires a login."""
    with LocalNode() as node:
        server = RestServer(node, host="127.0.0.1", port=0, threads=8, policy_store=make_policy_store())
        server.start()
        with httpx.Client(base_url=f"http://127.0.0.1:{server.port}", timeout=30, verify=NO_TLS) as http:
            yield RestHarness(node, server, http)
        server.stop()


def log_in(rest: RestHarness, name: str) -> httpx.Response:
    return rest.http.post("/v1/login", json={"token": TOKENS.get(name, name)}, headers=XHR_HEADERS)


def test_browser_gets_login_page_and_script_gets_challenge(secured: RestHarness) -> None:
    page = secured.http.get("/", headers=BROWSER_HEADERS)
    assert (page.status_code, page.headers["www-authenticate"]) == (401, 'Bearer realm="Rocinante"')
    assert 'id="login"' in page.text
    for file in ("login.js", "base.css", "parts.css", "theme.js", "favicon.svg"):
        assert f"/login/{file}" in page.text
        assert secured.http.get(f"/login/{file}").status_code == 200
    assert secured.http.get("/login/index.html").status_code == 404
    assert secured.http.get("/login/..%2Findex.html").status_code == 401
    assert secured.http.get("/").headers["www-authenticate"].startswith("Basic ")


@pytest.mark.slow
def test_session_has_owner_permissions_until_token_is_revoked(secured: RestHarness) -> None:
    response = log_in(secured, "writes keys")
    assert response.json() == {"name": "writes keys"}
    cookie = response.headers["set-cookie"]
    assert all(part in cookie for part in ("; HttpOnly", "; SameSite=Strict", "; Path=/", "; Max-Age=3600"))
    assert "Secure" not in cookie, "a Secure cookie is never sent over plaintext HTTP"
    assert TOKENS["writes keys"] not in cookie
    assert secured.json("GET", "/v1/login")["rights"] == ["keys: write"]
    assert secured.http.get("/", headers=BROWSER_HEADERS).status_code == 200
    secured.json("PUT", "/v1/kv/k", content=b"v")
    assert "lacks the required permission `flows: read`" in secured.error("GET", "/v1/flows", 403)
    assert secured.http.get("/v1/flows", headers=bearer_header(ADMIN)).status_code == 200, (
        "a token must override the cookie"
    )
    with secured.http.stream("GET", "/v1/events?types=kv") as stream:
        chunks = stream.iter_bytes()
        assert next(chunks)
        secured.server._server_state.policy_store.replace_policy(TokenSet(NEW_TOKEN, (NEW_TOKEN,), anonymous=False), ())
        assert b"event: kv" not in b"".join(chunks), "the stream must close without an event"
    assert secured.http.get("/v1/login").status_code == 401


def test_logout_revokes_copies_of_session_cookie(secured: RestHarness) -> None:
    log_in(secured, "reads keys")
    copied_cookies = dict(secured.http.cookies)
    assert secured.http.delete("/v1/login").headers["set-cookie"].partition("=")[2].startswith("; Max-Age=0")
    assert not secured.http.cookies
    assert httpx.get(f"http://127.0.0.1:{secured.server.port}/v1/login", cookies=copied_cookies).status_code == 401
    other = RestServer(secured.node, host="127.0.0.1", port=0, threads=2, policy_store=make_policy_store())
    other.start()
    try:
        url = f"http://127.0.0.1:{other.port}/v1/login"
        assert httpx.get(url, cookies=copied_cookies).status_code == 401
        log_in(secured, "reads keys")
        assert httpx.get(url, cookies=dict(secured.http.cookies)).status_code == 200
    finally:
        other.stop()
    assert secured.json("GET", "/v1/flows", headers=bearer_header(ADMIN))["flows"] == []


def test_logout_deletes_cookie_if_cluster_cannot_store_it(secured: RestHarness, monkeypatch) -> None:
    def refuse(*_arguments, **_options):
        raise Unavailable("no leader")

    log_in(secured, "reads keys")
    copied_cookies = dict(secured.http.cookies)
    monkeypatch.setattr(secured.node, "propose", refuse)
    assert secured.http.delete("/v1/login").status_code == 200
    assert not secured.http.cookies
    assert httpx.get(f"http://127.0.0.1:{secured.server.port}/v1/login", cookies=copied_cookies).status_code == 401


def test_login_rejects_unknown_or_missing_token(secured: RestHarness) -> None:
    assert "the presented token is unknown" in secured.error("POST", "/v1/login", 401, json={"token": NEW_TOKEN})
    assert "token: is missing" in secured.error("POST", "/v1/login", 400, json={})
    assert secured.server._server_state.policy_store.rejected_count == 1


def test_cross_site_writes_are_rejected(secured: RestHarness) -> None:
    log_in(secured, "writes keys")
    secured.json("PUT", "/v1/kv/k", content=b"v")
    for site, status in (("cross-site", 403), ("same-site", 403), ("same-origin", 200), ("none", 200)):
        headers = {"Sec-Fetch-Site": site}
        assert secured.http.put("/v1/kv/k", content=b"v", headers=headers).status_code == status
        assert secured.http.get("/v1/kv/k", headers=headers).status_code == 200
    own_origin = f"http://127.0.0.1:{secured.server.port}"
    for origin, status in ((own_origin, 200), ("http://127.0.0.1:1", 403), ("null", 403), ("http://localhost:1", 200)):
        assert secured.http.put("/v1/kv/k", content=b"v", headers={"Origin": origin}).status_code == status, origin
    assert (
        secured.http.post("/v1/login", json={"token": NEW_TOKEN}, headers={"Sec-Fetch-Site": "cross-site"}).status_code
        == 403
    )


@pytest.mark.parametrize("origin", ["example.com", "localhost:3000", "node1:3000", "rocinante.example:3000"])
def test_cross_site_form_is_rejected_without_authentication(rest: RestHarness, origin: str) -> None:
    """Browsers submit forms without a preflight request, and over plaintext HTTP only `Origin` identifies the site."""
    body = '{"key": "aw==", "value": "dg=="}'
    for content_type in ("text/plain", "application/x-www-form-urlencoded", "multipart/form-data; boundary=x", ""):
        headers = {"Origin": f"http://{origin}", "Content-Type": content_type}
        assert "cross-site write requests" in rest.error("POST", "/v3/kv/put", 403, content=body, headers=headers)
    same_origin = {"Origin": f"http://127.0.0.1:{rest.server.port}", "Content-Type": "text/plain"}
    assert rest.http.post("/v3/kv/put", content=body, headers=same_origin).status_code != 403
    behind_proxy = {"Origin": "http://proxy.example", "Content-Type": "application/json"}
    assert rest.http.post("/v1/sessions", json={}, headers=behind_proxy).status_code == 201


def test_session_cookie_works_on_any_node_unless_expired_or_forged(monkeypatch: pytest.MonkeyPatch) -> None:
    policy = make_policy_store().policy
    first_node, second_node = BrowserSessionManager(lambda _: False), BrowserSessionManager(lambda _: False)
    cookie = first_node.create_session(policy, hash_token(TOKENS["reads keys"]))
    session = second_node.find_session(policy, cookie)
    assert session is not None
    assert (session.principal.name, session.needs_renewal) == ("reads keys", False)
    for forged in ("", "x", cookie[:-4], cookie[:50] + cookie[50:].swapcase(), cookie.swapcase(), "é"):
        assert first_node.find_session(policy, forged) is None
    now_s = time.time()
    monkeypatch.setattr(time, "time", lambda: now_s + constants.SESSION_RENEW_AFTER_S + 1)
    aging = first_node.find_session(policy, cookie)
    assert aging is not None
    assert aging.needs_renewal
    renewed = first_node.renew_cookie(policy, cookie)
    monkeypatch.setattr(time, "time", lambda: now_s + constants.SESSION_TIMEOUT_S + 1)
    assert first_node.find_session(policy, cookie) is None
    assert first_node.find_session(policy, renewed) is not None
    first_node.revoke_session(policy, renewed)
    assert first_node.find_session(policy, renewed) is None, "a renewed cookie belongs to the same session"
    monkeypatch.setattr(constants, "REVOKED_SESSIONS_MAX", 1)
    assert first_node.revoke_session(policy, first_node.create_session(policy, hash_token(ADMIN))) is None
