"""Tests that nginx's internal router changes nothing between a site and its backends, except for the cookie."""

import re
import socket

import pytest

from tests.integration.agents.affinity.browser import Browser
from tests.integration.agents.affinity.generated import PATIENT_S, find_current, generate, start_generated
from tests.integration.agents.affinity.harness import Agent, run_agent, send, web_service
from tests.support.polling import TIMEOUT_S, wait_until
from tests.support.ports import free_port
from tests.support.tools import requires

pytestmark = [pytest.mark.slow, requires("nginx")]
each_nginx = pytest.mark.parametrize("kind", ["nginx", "current-nginx"])
RARE_CHECKS = {"interval": "1h", "timeout": "30s"}
POOLED = 'proxy_http_version 1.1; proxy_set_header Connection ""; proxy_set_header Host $http_host;'

RESTRICTIVE_HTTP_BLOCK = """
deny all; auth_basic closed; auth_basic_user_file /dev/null; auth_request /missing;
limit_req_zone all zone=requests:1m rate=1r/m; limit_req zone=requests;
limit_conn_zone all zone=connections:1m; limit_conn connections 1;
client_max_body_size 1; client_body_timeout 1ms; proxy_read_timeout 1ms; limit_rate 1;
add_header X-Added http always; expires 1h; gzip on; gzip_min_length 1; gzip_proxied any; charset koi8-r;
sub_filter first changed; add_after_body /missing; ssi on; mirror /mirrored;
proxy_intercept_errors on; error_page 404 /missing;
proxy_cache_path cache keys_zone=cache:1m; proxy_cache cache; proxy_cache_valid any 1h; proxy_cache_methods POST;
proxy_ignore_headers Set-Cookie;
proxy_set_header X-User nobody; proxy_pass_request_headers off; proxy_hide_header X-Large;
proxy_redirect / /changed/; proxy_cookie_path / /changed; proxy_cookie_flags ~ secure;
"""
PERMISSIVE_SERVER_BLOCK = """
access_log off; allow all; auth_basic off; auth_request off; limit_req_dry_run on;
client_max_body_size 0; client_body_timeout 1h; proxy_read_timeout 1h; limit_rate 0;
add_header X-Added site always; expires off; gzip off; charset off;
sub_filter $https ""; add_after_body ""; ssi off; mirror off;
proxy_intercept_errors off; proxy_cache off; proxy_pass_request_headers on; proxy_hide_header X-Other;
proxy_redirect off; proxy_cookie_path off; proxy_cookie_flags off;
large_client_header_buffers 4 64k; underscores_in_headers on; ignore_invalid_headers off;
proxy_buffering off; proxy_request_buffering off; proxy_buffer_size 64k; proxy_buffers 4 64k;
proxy_ignore_headers X-Accel-Redirect; proxy_pass_header X-Accel-Redirect;
proxy_pass_header Server; proxy_pass_header Date;
"""


def start_agent(site, client, services):
    directory, _ = site.allocate()
    return Agent(directory, site.enter_context(run_agent(client, directory, services)), "", [])


def find_nginx(kind):
    return "nginx" if kind == "nginx" else find_current("nginx")


def start_nginx(site, agent, server, *options, kind="nginx", http=""):
    directory, port = site.allocate()
    arguments = ["nginx", f"--agent=127.0.0.1:{agent.port}", *options]
    text = generate(agent.directory / "services.yaml", *arguments, wait_s=PATIENT_S)
    text += f"{http} server {{ listen 127.0.0.1:{port}; {server} }}"
    return site.start_nginx(directory, port, http=text, program=find_nginx(kind), access_log=f"{directory}/access")


def read_until(connection, end):
    data = b""
    while end not in data:
        chunk = connection.recv(1 << 20)
        assert chunk, data
        data += chunk
    return data


def accept_request(listener):
    """Returns the next connection that is not a health check."""
    while True:
        connection = listener.accept()[0]
        connection.settimeout(TIMEOUT_S)
        if connection.recv(1, socket.MSG_PEEK):
            return connection
        connection.close()


def stream_exchange(port, listener, path):
    """Returns what the backend and the client receive. Each sends the end of its body only after the other has its
    beginning."""
    headers = [b"Host: Example.com:81", b"X-User: ann", b"X_Under.dot: 1", b"X-Twice: 1", b"X-Twice: 2"]
    headers += [b"X-Large: " + b"x" * 40_000, b"Accept-Encoding: gzip", b"Transfer-Encoding: chunked"]
    with socket.create_connection(("127.0.0.1", port), TIMEOUT_S) as user:
        user.sendall(b"\r\n".join([b"POST %s HTTP/1.1" % path, *headers, b"", b"5\r\nfirst\r\n"]))
        with accept_request(listener) as backend:
            request = read_until(backend, b"first\r\n")
            user.sendall(b"0\r\n\r\n")
            request += read_until(backend, b"0\r\n\r\n")
            headers = [b"Server: app", b"Date: Mon, 01 Jan 2001 00:00:00 GMT", b"Content-Type: text/html"]
            headers += [b"Location: /a", b"Set-Cookie: a=1; Path=/", b"X-Accel-Redirect: /b", b"Connection: close"]
            headers += [b"X-Large: " + b"x" * 40_000, b"Content-Length: 9"]
            backend.sendall(b"\r\n".join([b"HTTP/1.1 404 Gone Fishing", *headers, b"", b"first"]))
            response = read_until(user, b"first")
            backend.sendall(b"last")
            return request, response + read_until(user, b"last")


@each_nginx
def test_router_inherits_nothing_from_the_http_block(site, client, kind):
    listener = site.enter_context(socket.create_server(("127.0.0.1", port := free_port())))
    listener.settimeout(TIMEOUT_S)
    agent = start_agent(site, client, {"web": {"header": "X-User", "backends": [f"127.0.0.1:{port}"], "check": False}})
    targets = f"if ($arg_direct) {{ proxy_pass http://127.0.0.1:{port}; }} proxy_pass http://$rocinante_web;"
    server = f"{PERMISSIVE_SERVER_BLOCK} {POOLED} location / {{ {targets} }}"
    proxy = start_nginx(site, agent, server, kind=kind, http=RESTRICTIVE_HTTP_BLOCK)
    request, response = stream_exchange(proxy.port, listener, b"/a%2Fb//../c?direct=1")
    for _ in range(2):
        routed = stream_exchange(proxy.port, listener, b"/a%2Fb//../c?direct=0")
        assert routed == (request.replace(b"direct=1", b"direct=0"), response)
    assert (proxy.directory / "access").read_text() == ""


@each_nginx
def test_site_handles_a_failed_backend_as_its_own_error(site, client, kind):
    first, spare = site.start_apps(2)
    backends = [first.address, {"address": spare.address, "draining": True}]
    agent = start_agent(site, client, web_service([], backends=backends, check=RARE_CHECKS, issued=True))
    server = f"{POOLED} error_page 502 @sorry; location @sorry {{ return 200 sorry; }}"
    port = start_nginx(site, agent, f"{server} location / {{ proxy_pass http://$rocinante_web; }}", kind=kind).port
    user = Browser()
    for _ in range(2):  # the second failure is on a reused connection to the router
        assert user.open(port, "/crash")[:2] == (502, "sorry")
        assert user.open(port, "/../route").status == 400
        assert user.open(port, "/route").text == "GET /route 0"
    assert first.paths.count("/crash") == 2
    first.status = 502
    assert user.open(port)[:2] == (502, "GET / 0")

    wait_until(lambda: not first.connections, "the router to close its idle connections")
    first.stop()
    assert user.open(port, "/", "x" * 100_000).text == "POST / 100000"
    spare.stop()
    for body in (None, "x", "x" * 100_000):
        assert user.open(port, "/", body)[:2] == (502, "sorry")


@each_nginx
def test_request_that_nginx_cannot_repeat_gets_a_new_connection_to_the_router(site, client, kind):
    """A reload closes idle connections at any moment. The router copies its count of requests into the response."""
    agent = start_agent(site, client, web_service(site.start_apps(1), issued=True))
    text = generate(agent.directory / "services.yaml", "nginx", f"--agent=127.0.0.1:{agent.port}")
    text = text.replace("access_log off;", "add_header X-Count $connection_requests;")
    directory, port = site.allocate()
    locations = "location / { proxy_pass http://$rocinante_web; } location /plain { proxy_pass http://rocinante_web; }"
    text += f"server {{ listen 127.0.0.1:{port}; {POOLED} {locations} }}"
    site.start_nginx(directory, port, http=text, program=find_nginx(kind))
    for method, path, counts in [("GET", "/", "12"), ("POST", "/", "11"), ("GET", "/plain", "11")]:
        assert "".join(send(port, path, {"Cookie": "a=1"}, method).headers["X-Count"] for _ in counts) == counts


def test_fallback_does_not_replace_a_running_agent(site, client):
    (app,) = site.start_apps(1)
    agent = start_agent(site, client, web_service([app], issued=True))
    port = start_nginx(site, agent, "location / { proxy_pass http://rocinante_web; }").port
    wait_until(lambda: client.backends.list("web", app.address))
    client.backends.change_states([app.address], "disabled", service="web", force=True)
    wait_until(lambda: send(agent.port, "/route/web").status == 503)
    assert send(port).status == 502
    assert app.paths == []


def test_cookie_is_private_and_never_added_to_a_shareable_response(site, client):
    (app,) = site.start_apps(1)
    agent = start_agent(site, client, web_service([app], cookie="route", issued=True))
    port = start_generated(site, "nginx", agent).port
    for headers, is_shareable in [
        ([], False),
        ([("Cache-Control", "max-age=0")], False),
        ([("Cache-Control", "public"), ("Cache-Control", "no-cache")], False),
        ([("Cache-Control", "Private, max-age=60")], False),
        ([("Cache-Control", "no-store"), ("X-Accel-Expires", "0")], False),
        ([("Cache-Control", "public"), ("Set-Cookie", "a=1")], False),
        ([("Cache-Control", "Public")], True),
        ([("Cache-Control", "max-age=60")], True),
        ([("Cache-Control", "max-age=0, s-maxage=60")], True),
        ([("Cache-Control", "no-cache"), ("X-Accel-Expires", "60")], True),
        ([("Cache-Control", "no-cache"), ("CDN-Cache-Control", "max-age=60")], True),
    ]:
        app.extra_headers = headers
        received = send(port).headers
        assert bool(re.search("route=", str(received))) != is_shareable, headers
        sent = [value for name, value in headers if name == "Cache-Control"]
        assert received.get_all("Cache-Control", []) == sent + ["private"] * (not is_shareable)


def test_host_header_can_be_the_key(site, client):
    apps = site.start_apps(2)
    agent = start_agent(site, client, {"web": {"header": "Host", "backends": [app.address for app in apps]}})
    port = start_generated(site, "nginx", agent).port
    for app in apps:
        assert agent.call("learn", f"tenant{app.port}", app.address).status == 200
        assert send(port, "/", {"Host": f"tenant{app.port}"}).headers["X-Served-By"] == app.address


def test_instances_with_the_same_file_start_and_survive_each_other(site, client):
    (app,) = site.start_apps(1)
    agent = start_agent(site, client, web_service([app], issued=True))
    first, second = (start_nginx(site, agent, "location / { proxy_pass http://$rocinante_web; }") for _ in range(2))
    first.kill()
    assert send(second.port).status == 200
    second.kill()
    first.start()
    assert send(first.port).status == 200
