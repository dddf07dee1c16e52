"""Tests that every nginx site in the project keeps the settings on which a location's security depends."""

import re

import pytest

from tests.integration.agents.affinity.generated import PASSWORD, PATIENT_S, generate
from tests.integration.agents.affinity.harness import Site, send
from tests.integration.agents.ratelimit.harness import LIMITS_TEMPLATE, load_limited_site, run_agent
from tests.integration.client.servers import in_process_cluster
from tests.support.cluster import Cluster
from tests.support.ports import free_port
from tests.support.tools import ROOT, requires

pytestmark = [pytest.mark.slow, requires("nginx")]

SOURCE = "<?php $password = 1;"
LIMITED_SITE = "docs/examples/limits/limited-site.conf"
SITE_PATTERN = re.compile(r"^( *)server \{\n.*?^\1\}", re.M | re.S)
COPIED_FILE_PATTERN = re.compile(r"```\w+ source=.*?```", re.S)


def find_examples():
    """Returns the HTTP server blocks of the manual and the packaged examples, by file. The limiter is not a site."""
    paths = [*ROOT.glob("*.md"), *ROOT.glob("ansible/*.md"), *ROOT.glob("docs/**/*.md")]
    paths += [path for name in ("docs", "packaging", "ansible/examples") for path in (ROOT / name).rglob("*.conf")]
    return [
        (str(path.relative_to(ROOT)), match[0])
        for path in sorted(paths)
        for match in SITE_PATTERN.finditer(COPIED_FILE_PATTERN.sub("", path.read_text()))
        if "location" in match[0] and path.name != "limiter.conf"
    ]


EXAMPLES = find_examples()


class Lab:
    """The agents, and an application that responds with the user that it was sent."""

    def __init__(self, site, endpoints):
        self._site = site
        self.root, self._app = site.allocate()
        (self.root / "config.php").write_text(SOURCE)
        (self.root / "passwords").write_text("staff:{PLAIN}secret\n")
        (self.root / "limits.yaml").write_text(LIMITS_TEMPLATE % 1000)
        grpc_app = free_port()
        application = f"""server {{
            listen 127.0.0.1:{self._app}; listen 127.0.0.1:{grpc_app} http2; client_max_body_size 0;
            location / {{ return 200 "user=$http_x_user"; }}
            location /echo {{ return 200 "$http_host $http_upgrade $http_x_forwarded_for $content_length"; }}
            location /download {{ add_header X-Accel-Redirect /own; return 200; }}
            location /forbidden {{ return 403 application; }}
            location /crash {{ return 444; }}
        }}"""
        site.start_nginx(self.root, self._app, http=application)
        web = {"cookie": "route", "issued": True, "check": False, "backends": [f"127.0.0.1:{self._app}"]}
        rpc = web | {"protocol": "grpc", "backends": [f"127.0.0.1:{grpc_app}"]}
        self._agent = site.start_agent(endpoints, {"web": web, "api": web, "rpc": rpc})
        cluster = site.enter_context(in_process_cluster())
        self._limiter = site.enter_context(run_agent(cluster, self.root / "limits.yaml", "lb1"))

    def start(self, file, text, *, location="", server="", http=""):
        """Starts an example with additional settings in each block, and returns its port."""
        directory, port = self._site.allocate()
        options = [self._agent.directory / "services.yaml", "nginx", f"--agent={self._agent.address}"]
        options += [f"--relay={directory}/relay"]
        if file == LIMITED_SITE:
            text = load_limited_site(self._limiter, directory, p8000=str(self._app))
            text = text.replace("100ms", "60s")
        else:
            http += generate(*options, wait_s=PATIENT_S)
        if "proxy_set_header" in http and file == LIMITED_SITE:  # the manual's line belongs next to the others
            text = re.sub("proxy_set_header X-Real-IP.*", "", text)
        if "grpc_pass" in text:
            text = text.replace("rocinante_web", "rocinante_rpc")
            location = location.replace("proxy_", "grpc_")
        text = re.sub("listen .*?;", f"listen 127.0.0.1:{port}; root {self.root}; {server}", text, count=1)
        assert "location / {" in text
        text = text.replace("location / {", f"location / {{ {location}", 1).replace("/etc/nginx", str(directory))
        self._site.start_nginx(directory, port, http=http + text)
        return port


@pytest.fixture(scope="module")
def lab(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("cluster"), 1) as cluster, Site(tmp_path_factory.mktemp("site")) as site:
        cluster.start()
        yield Lab(site, cluster.endpoints())


@pytest.fixture(params=EXAMPLES, ids=[file for file, _ in EXAMPLES])
def example(request):
    return request.param


def request_source(lab, example):
    port = lab.start(*example, location="if ($arg_debug) { set $debug 1; }")
    return send(port, "/config.php?debug=1").text


def forge_user(lab, example):
    port = lab.start(*example, location="proxy_set_header X-User ann;")
    return send(port, "/", {"X-User": "admin"}).text


def test_search_finds_the_known_examples():
    pages = {LIMITED_SITE, "docs/examples/nginx/grpc.conf", "docs/examples/nginx/site.conf", "docs/tutorial-login.md"}
    assert dict(EXAMPLES).keys() >= {*pages, "packaging/kubernetes/nginx/nginx.conf"}


def test_if_exposes_no_file(lab, example):
    assert request_source(lab, example) == "user="


def test_limit_except_exposes_no_file(lab, example):
    port = lab.start(*example, location="limit_except POST { allow all; }")
    assert send(port, "/config.php").text == "user="


def test_location_replaces_a_forged_header(lab, example):
    assert forge_user(lab, example) == "user=ann"


def test_satisfy_any_still_requires_the_password(lab, example):
    rules = f"satisfy any; deny all; auth_basic staff; auth_basic_user_file {lab.root}/passwords;"
    port = lab.start(*example, server=rules)
    assert send(port).status == 401
    assert send(port, "/", PASSWORD).text == "user="


def test_inherited_auth_request_still_decides(lab, example):
    login = "auth_request /login; location = /login { if ($cookie_login) { return 204; } return 401; }"
    port = lab.start(*example, server=login)
    assert send(port).status == 401
    assert send(port, "/", {"Cookie": "login=1"}).text == "user="


def test_limiter_keeps_the_settings_of_the_site(lab):
    port = lab.start(
        LIMITED_SITE,
        "",
        http="""
            client_max_body_size 1k; add_header X-Frame-Options DENY;
            limit_conn_zone $binary_remote_addr zone=clients:1m; limit_conn clients 1;
            proxy_set_header X-Forwarded-For $proxy_add_x_forwarded_for; proxy_set_header Upgrade $http_upgrade;
        """,
        server="location = /own { internal; return 200 site; }",
        location="client_max_body_size 4m; error_page 502 /own;",
    )
    response = send(port, "/echo", {"Upgrade": "websocket", "X-User": "ann"}, "POST", "x" * 2_000_000)
    assert response.text == "app websocket 127.0.0.1 2000000"
    assert response.headers.get_all("X-Frame-Options") == ["DENY"]
    assert "Retry-After" not in response.headers
    assert send(port, "/download")[:2] == (200, "site")
    assert send(port, "/forbidden")[:2] == (403, "application")
    assert send(port, "/crash")[:2] == (502, "site")
