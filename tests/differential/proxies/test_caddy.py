"""Compares Caddy sites. At the native proxy, the imported snippets have a `reverse_proxy` with `lb_policy cookie`."""

import pytest

from tests.differential.proxies import differences, scenarios
from tests.differential.proxies.backend import Reply
from tests.differential.proxies.client import ClientRequest
from tests.differential.proxies.comparison import Variant, Visit
from tests.differential.proxies.deployments import TLS_HOST, SiteCatalog
from tests.integration.agents.affinity.generated import PASSWORD, needs_proxies

VARIANTS = [
    Variant("current-caddy", "web", Visit.FIRST),
    Variant("current-caddy", "web", Visit.SESSION),
    Variant("current-caddy", "learned", Visit.SESSION),
    Variant("caddy", "web", Visit.SESSION),
]
pytestmark = [pytest.mark.slow, needs_proxies, pytest.mark.parametrize("site", VARIANTS, indirect=True, ids=str)]

SITES = SiteCatalog()
LOGIN = list(PASSWORD.items())
STAFF = "staff $2a$04$abcdefghijklmnopqrstuu2r9OfJnfCsdneAXAGHnS4UpFFP8WIrW"


def format_own_block(settings: str = "", transport: str = "") -> str:
    """Returns the manual's `reverse_proxy` block with the site's settings."""
    return f"""
    import rocinante_web:choose
    reverse_proxy {{
        {settings}
        transport http {{
            import rocinante_web:transport
            {transport}
        }}
        import rocinante_web:backend
    }}
    """


PROXY = format_own_block()


@SITES.define(PROXY)
def test_usual_site_passes_methods_statuses_and_headers(site):
    scenarios.check_methods_and_statuses(site)
    scenarios.check_application_headers(site)
    request = site.send(headers=[("X-Forwarded-For", "192.0.2.1")]).request
    assert request.header("X-Forwarded-For") == site.client_address


@SITES.define(f"""
forward_auth <login> {{
    uri /auth
    copy_headers X-User
}}
header X-Frame-Options DENY
{PROXY}
""")
def test_forward_auth_replaces_the_user_that_the_client_forges(site):
    site.ours.backends.add(site.lab.login.address)
    site.replies["/auth"] = Reply(headers=[("X-User", "ann")])
    response = site.send("/account", "POST", [("X-User", "admin")], body=b"a=1")
    _, request = response.received
    assert (request.header("X-User"), request.body, response.header("X-Frame-Options")) == ("ann", b"a=1", "DENY")
    site.replies["/auth"] = Reply(401)
    response = site.send("/account", headers=[("X-User", "admin")])
    assert (response.status, response.request.target) == (401, "/auth")


@SITES.define(
    format_own_block("""
    header_up Host internal.test
    header_up X-Real-IP {remote_host}
    header_up -X-Internal
    header_down -X-Powered-By
    header_down Location ^http://internal.test /moved
    """)
)
def test_own_block_rewrites_headers_and_redirects(site):
    site.replies["/"] = Reply(302, [("Location", "http://internal.test/next"), ("X-Powered-By", "PHP")])
    response = site.send(headers=[("X-Internal", "1"), ("X-Real-IP", "192.0.2.1")])
    sent = [response.request.header(name) for name in ("Host", "X-Real-IP", "X-Internal")]
    assert sent == ["internal.test", site.client_address, None]
    assert (response.header("Location"), response.header("X-Powered-By")) == ("/moved/next", None)


@SITES.define(format_own_block(transport="response_header_timeout 100ms"))
def test_own_timeout_applies(site):
    scenarios.check_timeout(site, "/short")


@SITES.define(f"""
request_body /small {{
    max_size 1000
}}
{PROXY}
""")
def test_body_limit_applies(site):
    scenarios.check_uploads(site)
    site.permitted.append(differences.rejected_body)
    for is_chunked in (False, True):
        assert site.send("/small", "POST", body=bytes(2000), is_chunked=is_chunked).status in (413, 502)


@SITES.define(f"""
basicauth {{
    {STAFF}
}}
{format_own_block("header_up X-Remote-User {http.auth.user.id}")}
""")
def test_basic_authentication_protects_the_backend(site):
    response = site.send()
    assert (response.status, response.received) == (401, [])
    assert site.send(headers=[*LOGIN, ("X-Remote-User", "admin")]).request.header("X-Remote-User") == "staff"


@SITES.define(f"""
@preflight method OPTIONS
respond @preflight 204
@allowed header Origin https://app.example.com
header @allowed Access-Control-Allow-Origin https://app.example.com
handle {{
    @other not method OPTIONS
    route @other {{
        {PROXY}
    }}
}}
""")
def test_cors_matchers_apply(site):
    origin = [("Origin", "https://app.example.com")]
    response = site.send("/settings.py", headers=origin)
    assert (response.body, response.header("Access-Control-Allow-Origin")) == (Reply().body, origin[0][1])
    assert site.send("/settings.py").header("Access-Control-Allow-Origin") is None
    assert site.send("/api", "OPTIONS", origin).status == 204


@SITES.define(f"""
@writes not method GET HEAD
basicauth @writes {{
    {STAFF}
}}
{PROXY}
""")
def test_only_writes_need_a_password(site):
    assert site.send("/settings.py").body == Reply().body
    assert site.send("/settings.py", "POST", body=b"a=1").status == 401
    assert site.send("/settings.py", "POST", LOGIN, body=b"a=1").request.body == b"a=1"


@SITES.define(f"""
redir /docs /docs/ permanent
rewrite * /app{{uri}}
{PROXY}
""")
def test_rewrites_apply_once(site):
    assert site.send("/docs").header("Location") == "/docs/"
    assert site.send("/docs/a%20b/?x=1", "POST", body=b"a=1").request.target == "/app/docs/a%20b/?x=1"


@SITES.define(f"""
try_files {{path}} /index.php?path={{path}}
handle /logo.txt {{
    file_server
}}
handle {{
    {PROXY}
}}
""")
def test_front_controller_gets_what_is_not_a_file(site):
    assert site.send("/logo.txt").body == b"a static file"
    assert site.send("/blog/1", "POST", body=b"a=1").request.target == "/index.php?path=%2Fblog%2F1"


@SITES.define(f"""
handle_path /app/* {{
    {PROXY}
}}
""")
def test_prefix_is_stripped(site):
    assert site.send("/app/a%20b?x=1").request.target == "/a%20b?x=1"


@SITES.define(PROXY + """# Error page\nrespond "the site's error page" {http.error.status_code}""")
def test_error_page_is_shown_for_a_crash(site):
    site.replies["/crash"] = Reply(before=scenarios.crash)
    response = site.send("/crash", "POST", body=b"order")
    assert (response.status, response.body, len(response.received)) == (502, b"the site's error page", 1)
    site.replies["/page"] = Reply(500)
    assert site.send("/page").body == Reply().body


@SITES.define(
    format_own_block("""
    @failed status 5xx
    handle_response @failed {
        respond "the site's error page" 503
    }
    @accel header X-Accel-Redirect *
    handle_response @accel {
        rewrite * {rp.header.X-Accel-Redirect}
        file_server
    }
    """)
)
def test_own_response_handlers_intercept_errors_and_accel_redirects(site):
    site.replies["/page"] = Reply(500)
    assert site.send("/page").body == b"the site's error page"
    site.replies["/file"] = Reply(headers=[("X-Accel-Redirect", "/protected/report.txt")])
    assert site.send("/file").body == b"a protected file"
    assert site.send("/other").body == Reply().body


@SITES.define(f"encode gzip\n{PROXY}")
def test_responses_are_compressed_once(site):
    scenarios.check_compression(site)


@SITES.define(f'header /assets/* ?Cache-Control "public, max-age=600"\nheader -Server\n{PROXY}')
def test_default_response_headers_apply(site):
    site.permitted.append(differences.default_cache_control)
    response = site.send("/assets/app.js")
    assert response.header("Cache-Control") == ("private" if response.cookies else "public, max-age=600")
    assert response.header("Server") is None


@SITES.define(format_own_block("header_up -Cookie"))
def test_block_that_removes_cookies_keeps_the_session(site):
    assert site.send("/assets/app.js", headers=[("Cookie", "theme=dark")]).request.header("Cookie") is None


@SITES.define(PROXY)
def test_websocket_carries_messages_both_ways(site):
    scenarios.check_websocket(site)


@SITES.define(PROXY)
def test_event_stream_is_not_delayed(site):
    scenarios.check_event_stream(site, "/events", [])


@SITES.define(PROXY)
def test_odd_uris_and_headers_pass_unchanged(site):
    scenarios.check_odd_requests(site)
    body = b"{env.HOME} {http.request.host} \\{x}"
    assert site.send("/form", "POST", body=body).request.body == body


@SITES.define(f"""
handle /shop/* {{
    {PROXY.replace("_web", "_shop")}
}}
handle {{
    {PROXY}
}}
""")
def test_two_services_keep_their_own_sessions(site):
    scenarios.check_two_services(site)


@SITES.define(PROXY, host=TLS_HOST)
def test_tls_site_reports_its_scheme(site):
    response = site.send("/form", "POST", body=b"a=1")
    assert response.request.header("X-Forwarded-Proto") == "https"
    if site.variant.visit is Visit.FIRST:
        assert "; Secure" in response.header("Set-Cookie")


@SITES.define(PROXY, native=format_own_block("lb_try_duration 1m\nlb_try_interval 10ms\nfail_duration 200ms"))
def test_refused_request_is_retried_at_another_backend(site):
    scenarios.check_refused_backend(site, ClientRequest("/page"))
