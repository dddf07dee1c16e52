"""Tests browser login: the login page, session cookies and protection against cross-site requests."""

from __future__ import annotations

import time
from collections.abc import Iterator

import httpx
import pytest

from rocinante.net.tokens import Tokens, bearer
from rocinante.server.api.rest import RestServer
from rocinante.server.auth import bounds
from rocinante.server.auth.browser_sessions import Sessions
from rocinante.server.auth.policy import hash_of
from tests.integration.auth.principals import ADMIN, TOKENS, keyring
from tests.integration.rest.harness import NO_TLS, Rest
from tests.support.local_node import LocalNode
from tests.support.policy_stores import NEW

BROWSER = {"Accept": "text/html,application/xhtml+xml,*/*;q=0.8", "User-Agent": "Mozilla/5.0"}
SCRIPT = {"X-Requested-With": "XMLHttpRequest"}


@pytest.fixture
def closed() -> Iterator[Rest]:
    """Serves a node that requires a login."""
    with LocalNode() as node:
        server = RestServer(node, host="127.0.0.1", port=0, threads=8, keyring=keyring())
        server.start()
        with httpx.Client(base_url=f"http://127.0.0.1:{server.port}", timeout=30, verify=NO_TLS) as http:
            yield Rest(node, server, http)
        server.stop()


def log_in(rest: Rest, name: str) -> httpx.Response:
    return rest.http.post("/v1/login", json={"token": TOKENS.get(name, name)}, headers=SCRIPT)


def test_a_person_is_asked_by_a_page_and_a_program_by_a_challenge(closed: Rest) -> None:
    page = closed.http.get("/", headers=BROWSER)
    assert (page.status_code, page.headers["www-authenticate"]) == (401, 'Bearer realm="Rocinante"')
    assert 'id="login"' in page.text
    for file in ("login.js", "base.css", "parts.css", "theme.js", "favicon.svg"):
        assert f"/login/{file}" in page.text
        assert closed.http.get(f"/login/{file}").status_code == 200
    assert closed.http.get("/login/index.html").status_code == 404
    assert closed.http.get("/login/..%2Findex.html").status_code == 401
    assert closed.http.get("/").headers["www-authenticate"].startswith("Basic ")


def test_a_session_is_its_owners_and_ends_with_his_right(closed: Rest) -> None:
    answer = log_in(closed, "writes keys")
    assert answer.json() == {"name": "writes keys"}
    cookie = answer.headers["set-cookie"]
    assert all(part in cookie for part in ("; HttpOnly", "; SameSite=Strict", "; Path=/", "; Max-Age=3600"))
    assert "Secure" not in cookie, "a Secure cookie is never sent over plaintext HTTP"
    assert TOKENS["writes keys"] not in cookie
    assert closed.json("GET", "/v1/login")["rights"] == ["keys: write"]
    assert closed.http.get("/", headers=BROWSER).status_code == 200
    closed.json("PUT", "/v1/kv/k", content=b"v")
    assert "lacks the required permission `flows: read`" in closed.error("GET", "/v1/flows", 403)
    assert closed.http.get("/v1/flows", headers=bearer(ADMIN)).status_code == 200, "a token must override the cookie"
    with closed.http.stream("GET", "/v1/events?types=kv") as stream:
        chunks = stream.iter_bytes()
        assert next(chunks)
        closed.server._context.keyring.adopt(Tokens(NEW, (NEW,), anonymous=False), ())
        assert b"event: kv" not in b"".join(chunks), "the stream must close without an event"
    assert closed.http.get("/v1/login").status_code == 401


def test_logging_out_ends_it_for_copies_of_the_cookie_too(closed: Rest) -> None:
    log_in(closed, "reads keys")
    copy = dict(closed.http.cookies)
    assert closed.http.delete("/v1/login").headers["set-cookie"].partition("=")[2].startswith("; Max-Age=0")
    assert not closed.http.cookies
    assert httpx.get(f"http://127.0.0.1:{closed.server.port}/v1/login", cookies=copy).status_code == 401


def test_a_token_that_is_none(closed: Rest) -> None:
    assert "the presented token is unknown" in closed.error("POST", "/v1/login", 401, json={"token": NEW})
    assert "token: is missing" in closed.error("POST", "/v1/login", 400, json={})
    assert closed.server._context.keyring.refused == 1


def test_a_page_of_another_site_changes_nothing(closed: Rest) -> None:
    log_in(closed, "writes keys")
    closed.json("PUT", "/v1/kv/k", content=b"v")
    for site, status in (("cross-site", 403), ("same-site", 403), ("same-origin", 200), ("none", 200)):
        headers = {"Sec-Fetch-Site": site}
        assert closed.http.put("/v1/kv/k", content=b"v", headers=headers).status_code == status
        assert closed.http.get("/v1/kv/k", headers=headers).status_code == 200
    own = f"http://127.0.0.1:{closed.server.port}"
    for origin, status in ((own, 200), ("http://127.0.0.1:1", 403), ("null", 403), ("http://localhost:1", 200)):
        assert closed.http.put("/v1/kv/k", content=b"v", headers={"Origin": origin}).status_code == status, origin
    assert (
        closed.http.post("/v1/login", json={"token": NEW}, headers={"Sec-Fetch-Site": "cross-site"}).status_code == 403
    )


def test_a_form_of_another_site_changes_nothing_where_nobody_is_asked_who_he_is(rest: Rest) -> None:
    """Browsers submit forms without a preflight request, and over plaintext HTTP only `Origin` identifies the site."""
    body = '{"key": "aw==", "value": "dg=="}'
    for kind in ("text/plain", "application/x-www-form-urlencoded", "multipart/form-data; boundary=x", ""):
        headers = {"Origin": "http://example.com", "Content-Type": kind}
        assert "cross-site write requests" in rest.error("POST", "/v3/kv/put", 403, content=body, headers=headers)
    own = {"Origin": f"http://127.0.0.1:{rest.server.port}", "Content-Type": "text/plain"}
    assert rest.http.post("/v3/kv/put", content=body, headers=own).status_code != 403
    behind_proxy = {"Origin": "http://proxy.example", "Content-Type": "application/json"}
    assert rest.http.post("/v1/sessions", json={}, headers=behind_proxy).status_code == 201


def test_a_cookie_holds_at_all_nodes_for_an_hour_and_cannot_be_made_up(monkeypatch: pytest.MonkeyPatch) -> None:
    policy = keyring().policy
    here, there = Sessions(), Sessions()
    cookie = here.begin(policy, hash_of(TOKENS["reads keys"]))
    found = there.find(policy, cookie)
    assert found is not None
    assert (found.holder.name, found.is_aging) == ("reads keys", False)
    for wrong in ("", "x", cookie[:-4], cookie[:50] + cookie[50:].swapcase(), cookie.swapcase(), "é"):
        assert here.find(policy, wrong) is None
    now_s = time.time()
    monkeypatch.setattr(time, "time", lambda: now_s + bounds.SESSION_RENEWED_AFTER_S + 1)
    aging = here.find(policy, cookie)
    assert aging is not None
    assert aging.is_aging
    renewed = here.renewed(policy, cookie)
    monkeypatch.setattr(time, "time", lambda: now_s + bounds.SESSION_S + 1)
    assert here.find(policy, cookie) is None
    assert here.find(policy, renewed) is not None
    here.end(policy, renewed)
    assert here.find(policy, renewed) is None, "a renewed cookie belongs to the same session"
