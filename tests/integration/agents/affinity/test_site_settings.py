"""Tests that the settings of an nginx site keep their effect with the router."""

import socket
import subprocess

import pytest

from rocinante.cli.main import run
from tests.integration.agents.affinity.browser import Browser
from tests.integration.agents.affinity.generated import generate, needs_proxies
from tests.integration.agents.affinity.harness import send, web_service
from tests.support.polling import TIMEOUT_S, wait_until
from tests.support.ports import free_port

pytestmark = [pytest.mark.slow, needs_proxies]

SITE = """
proxy_cache_path HERE/cache keys_zone=one:1m;
log_format backend $rocinante_upstream_addr;
server {
    listen 127.0.0.1:PORT;
    access_log HERE/access backend;
    proxy_set_header Host $http_host;
    location / { proxy_pass http://$rocinante_web; }
    location /learned { proxy_pass http://$rocinante_api; }
    location /forced {
        proxy_cache one; proxy_cache_valid 1h; proxy_pass http://rocinante_web;
        proxy_ignore_headers X-Accel-Expires Expires Cache-Control Set-Cookie;
    }
    location /static {
        proxy_cache one; proxy_cache_valid 1h; proxy_pass http://rocinante_files;
        proxy_set_header Host $host; proxy_set_header Cookie ""; proxy_hide_header Set-Cookie;
    }
}
server { listen 127.0.0.1:FILES; add_header Last-Modified "Thu, 01 Jan 2026 00:00:00 GMT"; return 200 $request_id; }
"""


@pytest.fixture
def nginx(site, client):
    apps = site.start_apps(3)
    files_port = free_port()
    services = web_service(apps, cookie="route", issued=True) | {"api": web_service(apps, learned=True)["web"]}
    services["files"] = {"cookie": "files", "issued": True, "check": False, "backends": [f"127.0.0.1:{files_port}"]}
    agent = site.start_agent(client.endpoints, services, is_managed=True)
    directory, port = site.allocate()
    file = agent.directory / "services.yaml"
    (directory / "rocinante.conf").write_text(generate(file, "nginx", f"--agent={agent.address}"))
    text = SITE.replace("PORT", str(port)).replace("FILES", str(files_port)).replace("HERE", str(directory))
    proxy = site.start_nginx(
        directory, port, http=f"include rocinante.conf; {text}", modules=["ndk_http", "ngx_http_lua"]
    )
    proxy.services = file
    return proxy


def test_caches_replace_no_route_cookie_and_still_store_static_files(nginx):
    user = Browser()
    user.open(nginx.port)
    cookie = user.cookies["route"]
    assert "route=" in send(nginx.port, "/forced").headers["Set-Cookie"]
    user.open(nginx.port, "/forced")
    assert user.cookies["route"] == cookie
    assert len({send(nginx.port, "/static").text for _ in range(5)}) == 1


def test_link_from_another_site_replaces_no_cookie_that_the_proxy_has_made_strict(nginx):
    response = send(nginx.port, "/", {"Sec-Fetch-Site": "cross-site", "Sec-Fetch-Dest": "document"})
    assert response.headers["Set-Cookie"].startswith("route-web~spare=")


def test_check_without_a_host_header_reaches_the_backend_as_valid_http(nginx):
    with socket.create_connection(("127.0.0.1", nginx.port), TIMEOUT_S) as connection:
        connection.sendall(b"GET / HTTP/1.0\r\n\r\n")
        with connection.makefile("rb") as response:
            assert b"X-Host: localhost\r\n" in response.read()


def test_log_names_the_backend_and_the_response_does_not(nginx):
    user = Browser()
    responses = [user.open(nginx.port, path) for path in ["/"] * 5 + ["/learned"]]
    assert not any("X-Pad" in response.headers for response in responses)
    log = nginx.directory / "access"
    wait_until(lambda: log.read_text().split() == [item.headers["X-Served-By"] for item in responses], log.read_text)


def test_check_reads_the_output_of_nginx(nginx, capsys):
    dump = nginx.directory / "dump"
    dump.write_bytes(subprocess.check_output(["nginx", "-T", "-e", "stderr", "-c", nginx.directory / "nginx.conf"]))
    assert run(["proxy", "check", f"--services={nginx.services}", f"--nginx={dump}"]) == 0
    (problem,) = capsys.readouterr().err.splitlines()
    number = int(problem.partition("nginx.conf:")[2].partition(":")[0])
    assert "proxy_ignore_headers" in (nginx.directory / "nginx.conf").read_text().splitlines()[number - 1]
