"""Compares nginx sites. The native ones have an upstream with `sticky cookie` in the place of `$rocinante_web`."""

import base64
import hashlib
import time

import pytest

from tests.differential.proxies import differences, scenarios
from tests.differential.proxies.backend import Reply
from tests.differential.proxies.client import ClientRequest
from tests.differential.proxies.comparison import Variant, Visit
from tests.differential.proxies.deployments import TLS_HOST, SiteCatalog
from tests.integration.agents.affinity.generated import PASSWORD, needs_proxies
from tests.support.polling import wait_until

VARIANTS = [
    pytest.param(Variant("current-nginx", "web", Visit.LEASE), marks=pytest.mark.extended),
    Variant("nginx", "web", Visit.LEASE),
    Variant("current-nginx", "web", Visit.FIRST),
    pytest.param(Variant("current-nginx", "web", Visit.SESSION), marks=pytest.mark.extended),
    Variant("nginx", "web", Visit.SESSION),
    Variant("nginx", "learned", Visit.FIRST),
    Variant("nginx", "learned", Visit.SESSION),
]
"""Only Debian's nginx has the Lua module, which a learned service needs. The leases come first, because the last test
stops a backend for each variant, and one that has failed three times is flapping and gets no leases."""
pytestmark = [pytest.mark.slow, needs_proxies, pytest.mark.parametrize("site", VARIANTS, indirect=True, ids=str)]

SITES = SiteCatalog()
HOST = "proxy_set_header Host $host;"
PASS = "proxy_pass http://$rocinante_web;"
LOGIN = list(PASSWORD.items())
USUAL_SITE = f"""
proxy_http_version 1.1;
proxy_set_header Host $http_host;
proxy_set_header Connection "";
proxy_set_header X-Real-IP $remote_addr;
proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for;
proxy_set_header X-Forwarded-Proto $scheme;
location / {{ {PASS} }}
"""


@SITES.define(USUAL_SITE)
def test_usual_site_passes_methods_statuses_and_headers(site):
    scenarios.check_methods_and_statuses(site)
    scenarios.check_application_headers(site)
    request = site.send(headers=[("X-Forwarded-For", "192.0.2.1")]).request
    assert request.header("X-Forwarded-For") == f"192.0.2.1, {site.client_address}"


@SITES.define(USUAL_SITE)
def test_only_a_request_with_a_lease_skips_the_agent(site):
    """Shows that the variants take different paths."""

    def skips_agent():
        requests = site.lab.agent.status()["requests"]
        site.send()
        return site.lab.agent.status()["requests"] == requests

    if site.variant.visit is Visit.LEASE:
        wait_until(skips_agent, "a request completes during a lease")
    else:
        assert not skips_agent()


@SITES.define(f"location / {{ {PASS} }}")
def test_site_without_settings_gets_the_defaults_of_nginx(site):
    site.permitted.append(differences.default_host)
    response = site.send()
    assert response.request.header("X-Forwarded-For") is None
    assert response.body == b"from the application"


@SITES.define(f"""
location / {{
    auth_request /auth;
    auth_request_set $user $upstream_http_x_user;
    {HOST} proxy_set_header X-User $user; proxy_set_header X-Internal "";
    add_header X-Frame-Options DENY;
    {PASS}
}}
location = /auth {{ internal; {HOST} proxy_pass_request_body off; proxy_set_header Content-Length ""; {PASS} }}
location /public/ {{ {HOST} proxy_set_header X-User ""; expires 1h; {PASS} }}
""")
def test_location_headers_replace_those_that_the_client_forges(site):
    forged = [("X-User", "admin"), ("X-Internal", "1")]
    site.replies["/auth"] = Reply(headers=[("X-User", "ann")])
    response = site.send("/account", "POST", forged, body=b"a=1")
    _, request = response.received
    assert (request.header("X-User"), request.header("X-Internal"), request.body) == ("ann", None, b"a=1")
    assert response.header("X-Frame-Options") == "DENY"
    response = site.send("/public/page", headers=forged)
    assert response.request.header("X-User") is None
    assert "max-age=3600" in response.header("Cache-Control")
    site.replies["/auth"] = Reply(401)
    response = site.send("/account", headers=forged)
    assert (response.status, len(response.received)) == (401, 1)


@SITES.define(f"{HOST} location / {{ {PASS} }} location /short {{ proxy_read_timeout 100ms; {PASS} }}")
def test_location_timeout_applies(site):
    scenarios.check_timeout(site, "/short")


@SITES.define(f"""
{HOST} proxy_http_version 1.1;
location /small {{ client_max_body_size 1k; {PASS} }}
location /large {{ client_max_body_size 4m; {PASS} }}
location /streamed {{ client_max_body_size 4m; proxy_request_buffering off; {PASS} }}
""")
def test_location_body_limits_apply(site):
    scenarios.check_uploads(site)
    for is_chunked in (False, True):
        assert site.send("/small", "POST", body=bytes(2000), is_chunked=is_chunked).status == 413
        request = site.send("/streamed", "POST", body=bytes(2_000_000), is_chunked=is_chunked).request
        assert (len(request.body), request.header("Transfer-Encoding")) == (
            2_000_000,
            "chunked" if is_chunked else None,
        )


@SITES.define(
    f"""
    {HOST} proxy_cache pages; add_header X-Cache $upstream_cache_status;
    location / {{ proxy_cache_key $host$request_uri; {PASS} }}
    location /default-key/ {{ {PASS} }}
    """,
    definitions="proxy_cache_path <state>/pages keys_zone=pages:1m;",
)
def test_cache_stores_what_the_application_allows(site):
    for prefix, caching, second in (
        ("/public", "public, max-age=600", "HIT"),
        ("/max-age", "max-age=600", "HIT"),
        ("/default-key", "public, max-age=600", "HIT"),
        ("/private", "private, max-age=600", "MISS"),
    ):
        site.replies[path := prefix + site.unique_path] = Reply(headers=[("Cache-Control", caching)])
        assert [site.send(path).header("X-Cache") for _ in range(2)] == ["MISS", second]
    site.replies[path := "/accel" + site.unique_path] = Reply(headers=[("X-Accel-Expires", "600")])
    assert [site.send(path).header("X-Cache") for _ in range(2)] == ["MISS", "HIT"]


@SITES.define(
    f"""
    {HOST} proxy_cache micro; proxy_cache_key $host$request_uri; proxy_cache_valid 200 10m;
    add_header X-Cache $upstream_cache_status;
    location / {{ {PASS} }}
    location /forced/ {{ proxy_ignore_headers Set-Cookie Cache-Control Expires; {PASS} }}
    """,
    definitions="proxy_cache_path <state>/micro keys_zone=micro:1m;",
)
@pytest.mark.parametrize("prefix", ["/valid", "/forced"])
def test_cache_with_its_own_lifetime_stores_no_cookie(site, prefix):
    site.permitted.append(differences.uncached_cookie_response)
    first, second = (site.send(prefix + site.unique_path) for _ in range(2))
    assert (first.header("X-Cache"), second.header("X-Cache")) == ("MISS", "MISS" if first.cookies else "HIT")


@SITES.define(f'{HOST} location / {{ {PASS} }} location /assets/ {{ {HOST} proxy_set_header Cookie ""; {PASS} }}')
def test_location_that_removes_cookies_keeps_the_session(site):
    """The router cannot see the session of such a request, so any backend may serve it."""
    site.ours.backends.update(site.lab.list_addresses(site.variant.service))
    assert site.send("/assets/app.js", headers=[("Cookie", "theme=dark")]).request.header("Cookie") is None


@SITES.define(f"""
location / {{
    auth_basic staff; auth_basic_user_file <root>/passwords;
    {HOST} proxy_set_header X-Remote-User $remote_user; proxy_set_header Authorization "";
    {PASS}
}}
""")
def test_basic_authentication_protects_the_backend(site):
    response = site.send()
    assert (response.status, response.received) == (401, [])
    request = site.send(headers=[*LOGIN, ("X-Remote-User", "admin")]).request
    assert (request.header("X-Remote-User"), request.header("Authorization")) == ("staff", None)


@SITES.define(rf"""
{HOST}
location / {{
    if ($request_method = OPTIONS) {{ add_header Access-Control-Allow-Methods "GET, POST"; return 204; }}
    if ($http_origin ~ \.example\.com$) {{ add_header Access-Control-Allow-Origin $http_origin always; }}
    {PASS}
}}
""")
def test_cors_condition_reaches_the_application_and_not_the_files(site):
    origin = [("Origin", "https://app.example.com")]
    response = site.send("/settings.py", headers=origin)
    assert (response.body, response.header("Access-Control-Allow-Origin")) == (Reply().body, origin[0][1])
    assert site.send("/settings.py").header("Access-Control-Allow-Origin") is None
    assert site.send("/api", "OPTIONS", origin).status == 204


@SITES.define(f"""
{HOST} location / {{ limit_except GET {{ auth_basic staff; auth_basic_user_file <root>/passwords; }} {PASS} }}
""")
def test_limit_except_passes_authorized_writes(site):
    assert site.send("/settings.py").body == Reply().body
    assert site.send("/settings.py", "POST", body=b"a=1").status == 401
    assert site.send("/settings.py", "POST", LOGIN, body=b"a=1").request.body == b"a=1"


@SITES.define(f"""
{HOST}
rewrite ^([^.]*[^/])$ $1/ permanent;
rewrite ^/(.*)$ /app/$1;
location /app/ {{ {PASS} }}
location /app/v1/ {{ rewrite ^/app/v1/(.*)$ /api/$1?version=1 break; {PASS} }}
""")
def test_server_rewrites_apply_once(site):
    assert site.send("/docs").header("Location").endswith("/docs/")
    assert site.send("/docs/a%20b/?x=1").request.target == "/app/docs/a%20b/?x=1"
    assert site.send("/v1/users/?x=1").request.target == "/api/users/?version=1&x=1"


@SITES.define(f"""
{HOST}
location / {{ try_files $uri /index.php?path=$uri&$args; }}
location = /index.php {{ {PASS} }}
location /named/ {{ try_files $uri @application; }}
location @application {{ {PASS} }}
""")
def test_front_controller_gets_what_is_not_a_file(site):
    assert site.send("/logo.txt").body == b"a static file"
    assert site.send("/blog/1?x=1", "POST", body=b"a=1").request.target == "/index.php?path=/blog/1&x=1"
    assert site.send("/named/1?x=1").request.target == "/named/1?x=1"


@SITES.define(f"""
{HOST}
error_page 500 502 503 504 /errors/50x.html;
error_page 404 /not-found;
location / {{ proxy_intercept_errors on; {PASS} }}
location /api/ {{ {PASS} }}
location /errors/ {{ internal; }}
""")
def test_error_pages_replace_the_intercepted_errors(site):
    site.replies["/not-found"] = Reply(body=b"the application's error page")
    for status, body in ((500, b"the site's"), (502, b"the site's"), (404, b"the application's"), (403, b"from the")):
        site.replies["/page"] = site.replies["/api/call"] = Reply(status)
        response = site.send("/page")
        assert (response.status, response.body[: len(body)]) == (status, body)
        assert site.send("/api/call").body == Reply().body
    site.replies["/crash"] = Reply(before=scenarios.crash)
    response = site.send("/crash", "POST", body=b"order")
    assert (response.status, response.body, len(response.received)) == (502, b"the site's error page", 1)


@SITES.define(f"""
{HOST} error_page 502 /errors/50x.html;
location / {{ {PASS} }}
location /errors/ {{ internal; }}
""")
def test_error_page_is_shown_for_a_crash_without_interception(site):
    site.replies["/crash"] = Reply(before=scenarios.crash)
    response = site.send("/crash", "POST", body=b"order")
    assert (response.status, response.body, len(response.received)) == (502, b"the site's error page", 1)


@SITES.define(f"""
{HOST}
location /app/ {{ proxy_pass http://rocinante_web/v2/; }}
location /stripped/ {{ proxy_pass http://rocinante_web/; }}
location ~ ^/users/(\\d+)$ {{ proxy_pass http://$rocinante_web/profile?id=$1; }}
""")
def test_uri_after_the_target_replaces_the_prefix(site):
    assert site.send("/app/a%20b?x=1").request.target == "/v2/a%20b?x=1"
    assert site.send("/stripped/page").request.target == "/page"
    assert site.send("/users/7").request.target == "/profile?id=7"


@SITES.define(rf"""
location ~ ^/tenants/(\w+)/(?<page>\w+)$ {{
    {HOST} proxy_set_header X-Tenant $1; proxy_set_header X-Page $page; add_header X-Tenant $1;
    {PASS}
}}
""")
def test_captures_of_a_location_stay_valid(site):
    response = site.send("/tenants/acme/orders")
    assert (response.request.header("X-Tenant"), response.request.header("X-Page")) == ("acme", "orders")
    assert response.header("X-Tenant") == "acme"


@SITES.define(f"""
location /app/ {{ proxy_pass http://rocinante_web/; }}
location / {{
    {HOST}
    proxy_redirect http://internal:8000/ /moved/;
    proxy_cookie_domain internal $host;
    proxy_cookie_path /private/ /moved/;
    {PASS}
}}
""")
def test_redirects_and_cookies_are_rewritten(site):
    site.replies["/default"] = Reply(302, [("Location", f"http://rocinante_{site.variant.service}/next")])
    assert site.send("/app/default").header("Location").endswith("/app/next")
    cookie = ("Set-Cookie", "cart=1; Domain=internal; Path=/private/")
    site.replies["/explicit"] = Reply(302, [("Location", "http://internal:8000/next"), cookie])
    response = site.send("/explicit")
    assert response.header("Location").endswith("/moved/next")
    assert f"cart=1; Domain={site.host}; Path=/moved/" in response.header("Set-Cookie")
    for location in ("/relative", "../up", "https://elsewhere.test/"):
        site.replies["/other"] = Reply(302, [("Location", location)])
        assert site.send("/other").header("Location") == location


@SITES.define(f"""
{HOST}
location / {{ {PASS} }}
location /protected/ {{ internal; }}
location /internal/ {{ internal; {PASS} }}
location @named {{ return 200 named; }}
location /ignored/ {{ proxy_ignore_headers X-Accel-Redirect; {PASS} }}
""")
def test_accel_redirect_is_handled_by_the_site(site):
    for location, body in (("/protected/report.txt", b"a protected file"), ("@named", b"named")):
        site.replies["/file"] = Reply(headers=[("X-Accel-Redirect", location), ("Content-Disposition", "attachment")])
        response = site.send("/file")
        assert (response.body, response.header("Content-Disposition")) == (body, "attachment")
    site.replies["/file"] = site.replies["/ignored/file"] = Reply(headers=[("X-Accel-Redirect", "/internal/a?b=1")])
    assert [request.target for request in site.send("/file").received] == ["/file", "/internal/a?b=1"]
    assert site.send("/ignored/file").request.target == "/ignored/file"
    assert site.send("/protected/report.txt").status == 404


@SITES.define(f"{HOST} gzip on; gzip_vary on; location / {{ {PASS} }}")
def test_responses_are_compressed_once(site):
    scenarios.check_compression(site)


@SITES.define(f"""
location / {{
    proxy_http_version 1.1;
    {HOST} proxy_set_header Upgrade $http_upgrade; proxy_set_header Connection "upgrade";
    {PASS}
}}
""")
def test_websocket_carries_messages_both_ways(site):
    scenarios.check_websocket(site)
    assert site.send("/page").status == 200


@SITES.define(f"{HOST} location / {{ {PASS} }} location /unbuffered {{ proxy_buffering off; {PASS} }}")
def test_event_stream_is_not_delayed(site):
    scenarios.check_event_stream(site, "/unbuffered", [])
    scenarios.check_event_stream(site, "/events", [("X-Accel-Buffering", "no")])


@SITES.define(f"""
{HOST} underscores_in_headers on; large_client_header_buffers 4 32k;
proxy_buffer_size 32k; proxy_buffers 4 32k;
location / {{ {PASS} }}
location /server {{ proxy_pass_header Server; proxy_pass_header Date; proxy_hide_header X-Powered-By; {PASS} }}
""")
def test_odd_uris_and_headers_pass_unchanged(site):
    scenarios.check_odd_requests(site)
    site.replies["/server"] = Reply(headers=[("Server", "gunicorn"), ("X-Powered-By", "PHP")])
    response = site.send("/server")
    assert (response.header("Server"), response.header("X-Powered-By")) == ("gunicorn", None)


@SITES.define(f"""
{HOST}
location / {{
    secure_link $arg_md5,$arg_expires;
    secure_link_md5 "$secure_link_expires$uri secret";
    if ($secure_link = "") {{ return 403; }}
    if ($secure_link = "0") {{ return 410; }}
    {PASS}
}}
""")
def test_own_secure_link_still_decides(site):
    def sign(expires_s):
        digest = hashlib.md5(f"{expires_s}/video secret".encode()).digest()
        return f"/video?md5={base64.urlsafe_b64encode(digest).decode().rstrip('=')}&expires={expires_s}"

    targets = (sign(int(time.time()) + 3600), sign(1000), "/video")
    assert [site.send(target).status for target in targets] == [200, 410, 403]


@SITES.define(f"{HOST} location / {{ {PASS} }} location /shop/ {{ proxy_pass http://$rocinante_shop; }}")
def test_two_services_keep_their_own_sessions(site):
    scenarios.check_two_services(site)


@SITES.define(
    f"ssl_certificate <certificate>.crt; ssl_certificate_key <certificate>.key; {USUAL_SITE}",
    host=TLS_HOST,
)
def test_tls_site_reports_its_scheme(site):
    response = site.send("/form", "POST", body=b"a=1")
    assert response.request.header("X-Forwarded-Proto") == "https"
    if site.variant[1:] == ("web", Visit.FIRST):
        assert "; Secure" in response.header("Set-Cookie")


@SITES.define(
    f"{HOST} location / {{ {PASS} }}",
    inherited="""
    limit_req_zone $binary_remote_addr zone=requests:1m rate=1r/m;
    limit_req zone=requests burst=2 nodelay;
    limit_conn_zone $server_name zone=connections:1m;
    limit_conn connections 1;
    """,
)
def test_http_block_limits_count_each_request_once_per_client(site):
    assert [site.send().status for _ in range(4)] == [200, 200, 200, 503]


@SITES.define(
    f"location / {{ {PASS} }} location /open {{ auth_basic off; {PASS} }}",
    inherited=f"""
    {HOST} proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for; proxy_set_header X-Remote-User $remote_user;
    proxy_set_header Authorization "";
    set_real_ip_from 127.0.0.0/8; set_real_ip_from unix:; real_ip_header X-Forwarded-For;
    allow 127.1.0.0/16; allow 192.0.2.1; deny all;
    auth_basic staff; auth_basic_user_file <root>/passwords;
    """,
)
def test_http_block_access_rules_and_headers_apply_once(site):
    assert site.send().status == 401
    request = site.send(headers=LOGIN).request
    assert (request.header("X-Forwarded-For"), request.header("X-Remote-User")) == (site.client_address, "staff")
    assert site.send("/open", headers=[("X-Forwarded-For", "192.0.2.1")]).status == 200
    assert site.send("/open", headers=[("X-Forwarded-For", "192.0.2.2")]).status == 403


@SITES.define(
    f"""
    location / {{ {PASS} }}
    location /raw/ {{
        gzip off; expires off; charset off; ssi off; sub_filter a a; add_header X-Raw 1; proxy_hide_header X-Other;
        proxy_redirect off; proxy_cookie_path off; proxy_intercept_errors off;
        {PASS}
    }}
    location /errors/ {{ internal; }}
    """,
    inherited=f"""
    {HOST} add_header X-Frame-Options DENY always; expires -1; charset utf-8; gzip on; gzip_http_version 1.0; ssi on;
    sub_filter application "application!"; proxy_hide_header X-Powered-By;
    proxy_redirect /old/ /old/old/; proxy_cookie_path /cart /cart/cart;
    proxy_intercept_errors on; error_page 404 500 502 /errors/50x.html; server_tokens off;
    """,
)
def test_http_block_response_filters_apply_once(site):
    headers = [("Location", "/old/page"), ("Set-Cookie", "cart=1; Path=/cart"), ("X-Powered-By", "PHP")]
    body = b'application <!--# echo var="uri" -->' + scenarios.LONG_TEXT
    site.replies["/page"] = site.replies["/raw/page"] = Reply(201, headers, body)
    site.replies["/text"] = site.replies["/raw/text"] = Reply(body=body)
    site.replies["/missing"] = site.replies["/raw/missing"] = Reply(404)
    response = site.send("/page")
    assert response.body.startswith(b"application! /page")
    assert response.header("Location").endswith(f"{site.ours.deployment.proxy.port}/old/old/page")
    assert response.header("X-Frame-Options") == "DENY"
    response = site.send("/raw/page")
    assert (response.body, response.header("X-Powered-By"), response.header("X-Frame-Options")) == (body, "PHP", None)
    assert site.send("/text", headers=[("Accept-Encoding", "gzip")]).header("Content-Encoding") == "gzip"
    assert site.send("/raw/text", headers=[("Accept-Encoding", "gzip")]).header("Content-Encoding") is None
    assert site.send("/missing").body == b"the site's error page"
    assert site.send("/raw/missing").body == Reply().body


@SITES.define(
    f"""
    location / {{ proxy_cache off; proxy_read_timeout 1m; client_max_body_size 1m; {PASS} }}
    location /cached/ {{ proxy_read_timeout 1m; {PASS} }}
    """,
    inherited=f"""
    {HOST} proxy_read_timeout 20ms; client_max_body_size 1k;
    proxy_cache_path <state>/all keys_zone=all:1m; proxy_cache all; proxy_cache_valid any 10m; proxy_cache_key $uri;
    """,
)
def test_location_overrides_the_limits_and_the_cache_of_the_http_block(site):
    site.replies["/slow"] = Reply(before=lambda: time.sleep(0.06))
    assert site.send("/slow").status == 200
    assert site.send("/upload", "POST", body=bytes(100_000)).status == 200
    site.replies[path := "/cached" + site.unique_path] = site.replies["/page"] = Reply(
        headers=[("Cache-Control", "public, max-age=600")]
    )
    assert [len(site.send("/page").received) for _ in range(2)] == [1, 1]
    assert [len(site.send(path).received) for _ in range(2)] == [1, 0]


@SITES.define(f"{HOST} location / {{ {PASS} }}")
def test_http_block_access_log_has_one_line_per_request(site):
    site.send(site.unique_path)
    site.send(site.unique_path + "/last")
    for visitor in (site.native, site.ours):
        log = visitor.deployment.proxy.directory / "access.log"
        wait_until(lambda log=log: f" {site.unique_path}/last " in log.read_text())
        lines = [line for line in log.read_text().splitlines() if f" {site.unique_path} " in line]
        assert [line.split()[0] for line in lines] == [site.client_address]


@SITES.define(USUAL_SITE)
def test_refused_request_is_retried_at_another_backend(site):
    scenarios.check_refused_backend(site, ClientRequest("/page"))
