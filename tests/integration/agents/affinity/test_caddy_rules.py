"""Tests that a Caddy site's rules have the same effect with the manual's examples as with a plain reverse_proxy."""

from __future__ import annotations

import http.client
import re

import pytest

from tests.integration.agents.affinity.browser import Browser
from tests.integration.agents.affinity.generated import find_current, generate, needs_proxies
from tests.integration.agents.affinity.harness import load_recipe, send, web_service
from tests.support.ports import free_port

pytestmark = [pytest.mark.slow, needs_proxies, pytest.mark.parametrize("kind", ["caddy", "current-caddy"])]

RULES = """
@outside {{
    path /admin/*
    not remote_ip 192.0.2.1
}}
respond @outside 403
abort /abort/*
error /error 404
metrics /metrics
route /route {{
    respond 410
}}
handle /handle {{
    respond 409
}}
redir /redir /
reverse_proxy /other/* {other}
reverse_proxy /dead/* {dead}
@named path /named /named/*
reverse_proxy @named {other}
php_fastcgi /later.php {dead}
file_server /later.txt
"""
"""Has each directive that Caddy sorts between `route` and `reverse_proxy`, and some on either side."""
KEPT_PATHS = (
    "/admin/a",
    "/abort/a",
    "/error",
    "/metrics",
    "/route",
    "/handle",
    "/redir",
    "/dead/a",
    "/other/a",
    "/named",
)
PROXIED_PATHS = ("/", "/later.php", "/later.txt")
HEADERS = "header {\nX-Frame-Options DENY\ndefer\n}"
HANDOVER = "import rocinante_web:handover\nreverse_proxy {0} {{\nimport rocinante_web:mark\n}}"


class Sites:
    """One Caddy with a control, and with other sites that have the same rules. Each has its name as its host."""

    def __init__(self, site, kind, app, snippets, texts):
        directory, self.port = site.allocate()
        self.app = app
        (other,) = site.start_apps(1)
        rules = RULES.format(other=other.address, dead=f"127.0.0.1:{free_port()}")
        text = f"import {directory}/rocinante.caddy\n"
        (directory / "rocinante.caddy").write_text(snippets)
        for name, body in {"control": wrap(f"reverse_proxy {app.address}"), **texts}.items():
            body, count = re.subn("# The site's .*", rules, body)
            assert count == 1
            body = re.sub(r"(?<=[( ])(responses|routes)(?=[)\n])", rf"\1_{name}", body)
            body = body.replace("import /etc/caddy/rocinante.caddy", "")
            text += body.replace("www.example.com", f"http://{name}:{self.port}")
        site.start_caddy(directory, self.port, text, "caddy" if kind == "caddy" else find_current("caddy"))

    def log_in(self, name):
        cookie = send(self.port, "/", {"Host": name}).headers["Set-Cookie"]
        return {"Cookie": cookie.partition(";")[0]}

    def visit(self, name, headers):
        """Returns the status and the backend for each path."""
        results = {}
        for path in (*KEPT_PATHS, *PROXIED_PATHS):
            self.app.paths.clear()
            try:
                response = send(self.port, path, {"Host": name, **headers})
                results[path] = response.status, response.headers["X-Served-By"]
            except http.client.RemoteDisconnected:
                results[path] = None
            assert self.app.paths == [path] * (path in PROXIED_PATHS), name
        return results


def wrap(directives):
    return f"www.example.com {{\n# The site's rules\n{directives}\n}}\n"


def generate_snippets(agent, *options):
    return generate(agent.directory / "services.yaml", "caddy", f"--agent={agent.address}", *options)


@pytest.mark.parametrize("options", [[], ["--fallback", "--no-guess"]], ids=["plain", "fallback"])
def test_rules_apply_with_and_without_the_agent(site, client, kind, options):
    (app,) = site.start_apps(1)
    agent = site.start_agent(client.endpoints, web_service([app], issued=True))
    texts = {
        "first": load_recipe("caddy/Caddyfile"),
        "errors": load_recipe("Caddyfile.errors"),
        "settings": load_recipe("Caddyfile.settings"),
        "short": "www.example.com {\nimport rocinante_web\n# The site's rules\n}\n",
    }
    sites = Sites(site, kind, app, generate_snippets(agent, "--agent-timeout=60", *options), texts)
    control = sites.visit("control", {})
    error_page = {"/error": (500, None), "/dead/a": (500, None)}
    expected = {"first": control, "errors": control | error_page, "settings": control | error_page, "short": control}
    users = {}, sites.log_in("first")
    for headers in users:
        assert {name: sites.visit(name, headers) for name in texts} == expected
    agent.kill()
    if not options:
        statuses = [send(sites.port, path, {"Host": "first"}).status for path in ("/", "/admin/a", "/error")]
        assert statuses == [503, 403, 404]
        return
    expected["settings"] = control | {"/error": (502, None)}  # the routes already run in the error handler
    for headers in users:
        assert {name: sites.visit(name, headers) for name in texts} == expected


def test_rules_apply_in_the_handover(site, tmp_path, kind):
    app, own = site.start_apps(2)
    services = tmp_path / "services.yaml"
    services.write_text(f"services: {{web: {{cookie: route, issued: true, backends: ['{app.address}']}}}}")
    texts = {
        "manual": load_recipe("Caddyfile.handover", backend_ports=[app.port] * 3),
        "nested": wrap(f"handle /nested {{\n{HANDOVER.format(own.address)}\n}}\n{HANDOVER.format(own.address)}"),
        "reordered": wrap(f"{HANDOVER.format(app.address)}\nreverse_proxy /late/* {own.address}"),
    }
    sites = Sites(site, kind, app, generate(services, "caddy", "--handover"), texts)
    control = sites.visit("control", {})
    cookie = send(sites.port, "/", {"Host": "reordered"}).headers["Set-Cookie"].partition(";")[0]
    for name, headers in ("manual", {}), ("manual", {"Cookie": cookie}), ("nested", {"Cookie": cookie}):
        assert sites.visit(name, headers) == control
    for name, path, headers, backend in (
        ("nested", "/nested", {}, own),
        ("nested", "/nested", {"Cookie": cookie}, app),
        ("reordered", "/late/a", {"Cookie": cookie}, own),
    ):
        assert send(sites.port, path, {"Host": name, **headers}).headers["X-Served-By"] == backend.address


@pytest.mark.parametrize("recipe", ["caddy/Caddyfile", "Caddyfile.errors", "Caddyfile.settings"])
def test_deferred_header_applies_to_a_retry_and_to_the_fallback(site, client, kind, recipe):
    first, spare = site.start_apps(2)
    backends = [{"address": spare.address, "draining": True}, first.address]
    services = web_service([], backends=backends, check={"interval": "1h", "timeout": "30s"}, issued=True)
    agent = site.start_agent(client.endpoints, services)
    text = re.sub("header -Server|encode gzip", HEADERS, load_recipe(recipe))
    sites = Sites(site, kind, first, generate_snippets(agent, "--agent-timeout=60", "--fallback"), {"127.0.0.1": text})

    def check_response(user, backend):
        headers = user.open(sites.port).headers
        assert (headers["X-Served-By"], headers.get_all("X-Frame-Options")) == (backend.address, ["DENY"])
        assert user.cookies

    user = Browser()
    check_response(user, first)
    first.stop()
    check_response(Browser(), spare)
    first.start()
    agent.kill()
    check_response(user, first)
