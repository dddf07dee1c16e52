"""Starts the proxies. One process serves all sites by their host names, except those that change the http block."""

import json
import re
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from rocinante.net.ca import create_ca, issue_certificate
from tests.differential.proxies.backend import Application, Backend
from tests.integration.agents.affinity.generated import PATIENT_S, find_current, generate
from tests.integration.agents.affinity.harness import Proxy, Site, load_recipe
from tests.support.ports import free_port

SERVICES: Final[Mapping[str, Mapping[str, object]]] = {
    "web": {"cookie": "route", "issued": True},
    "shop": {"cookie": "route-shop", "issued": True},
    "learned": {"cookie": "session", "learned": True},
}
LOGIN_HOST: Final = "login.test"
"""A site without features, at which clients get their cookies. /shop/ leads to the second service."""
TLS_HOST: Final = "tls.test"
FILES: Final = {
    "settings.py": "SECRET_KEY = 1",
    "index.php": "<?php",
    "logo.txt": "a static file",
    "errors/50x.html": "the site's error page",
    "protected/report.txt": "a protected file",
    "passwords": "staff:{PLAIN}secret\n",
}
_NGINX_LOGIN: Final = """
limit_req_zone "" zone=login:32k rate=1000r/s;
server {
    listen 127.0.0.1:<port>;
    server_name login.test;
    allow all; auth_basic off; auth_request off; limit_req zone=login burst=1000 nodelay;
    proxy_cache off; proxy_read_timeout 1m;
    proxy_set_header Host $host;
    location / { proxy_pass http://$rocinante_web; }
    location /shop/ { proxy_pass http://$rocinante_shop; }
}
"""
_CADDY_PROXY: Final = "import rocinante_{0}:choose\nreverse_proxy {{\nimport rocinante_{0}:backend\n}}"
_CADDY_LOGIN: Final = f"""
http://login.test:<port> {{
    handle /shop/* {{
        {_CADDY_PROXY.format("shop")}
    }}
    handle {{
        {_CADDY_PROXY.format("web")}
    }}
}}
"""
_CADDY_NATIVE: Final = """
(rocinante_<name>:choose) {
    vars stickiness native
}
(rocinante_<name>:recover) {
    vars stickiness native
}
(rocinante_<name>:transport) {
    dial_timeout 1m
}
(rocinante_<name>:backend) {
    to <backends>
    lb_policy cookie <cookie>
}
"""


class SiteConfig(NamedTuple):
    """The text of a site, in which <root>, <state>, <certificate>, <login>, <port> and <tls_port> are replaced."""

    host: str
    server: str
    definitions: str
    """Zones, maps and snippets, which do not affect other sites."""
    inherited: str
    """Settings in nginx's http block, which every server inherits. Such a site gets its own process."""
    native: str
    """Replaces `server` at the native proxy, if that needs settings for what the generated configuration includes."""


class SiteCatalog(dict[str, SiteConfig]):
    """The sites of a module, by the names of their tests."""

    def define[Test: Callable[..., None]](
        self, server: str, *, definitions: str = "", inherited: str = "", native: str = "", host: str = ""
    ) -> Callable[[Test], Test]:
        def register(test: Test) -> Test:
            self[test.__name__] = SiteConfig(host or f"site{len(self)}.test", server, definitions, inherited, native)
            return test

        return register

    def list_neighbors(self, config: SiteConfig) -> tuple[SiteConfig, ...]:
        """Returns the sites that share a process with this one, including itself."""
        return (config,) if config.inherited else tuple(other for other in self.values() if not other.inherited)


class Deployment(NamedTuple):
    proxy: Proxy
    tls_port: int


class Lab:
    """The backends, the agent and the proxies, which are started when a test first needs them."""

    def __init__(self, site: Site, endpoints: Sequence[str]) -> None:
        self._site = site
        self._deployments: dict[object, Deployment] = {}
        self.application = Application()
        self.backends = {name: [Backend(self.application) for _ in range(2)] for name in SERVICES}
        self.native_backends = {name: [Backend(self.application) for _ in range(2)] for name in SERVICES}
        """The agent does not check these. A backend that it sees fail three times is flapping, and gets no leases."""
        self.login = Backend(self.application)
        """An authentication server, which belongs to no service."""
        for backends in (*self.backends.values(), *self.native_backends.values(), [self.login]):
            for backend in backends:
                site.callback(backend.stop)
        services = {
            name: {**settings, "backends": self.list_addresses(name), "check": {"interval": "0.2s", "timeout": "30s"}}
            for name, settings in SERVICES.items()
        }
        self.agent = site.start_agent(endpoints, services, is_managed=True)
        self._root, _ = site.allocate()
        for name, text in FILES.items():
            (self._root / name).parent.mkdir(exist_ok=True)
            (self._root / name).write_text(text)
        self._certificates, _ = site.allocate()
        self.ca = create_ca(self._certificates, "test")
        issue_certificate(self._certificates, "site", [TLS_HOST])
        self.agent.wait_status(ready=True)

    def list_addresses(self, service: str, *, is_native: bool = False) -> list[str]:
        return [backend.address for backend in (self.native_backends if is_native else self.backends)[service]]

    def deploy(self, kind: str, service: str, sites: tuple[SiteConfig, ...], *, is_native: bool) -> Deployment:
        """Returns a proxy whose sites use `service` in the place of `web`. `kind` may have the prefix `current-`."""
        key = (kind, service, sites, is_native)
        if key not in self._deployments:
            directory, port = self._site.allocate()
            tls_port = free_port()
            name = kind.removeprefix("current-")
            program = name if name == kind else find_current(name)
            if is_native:
                sites = tuple(site._replace(server=site.native or site.server) for site in sites)
            text = _format_nginx_sites(sites) if name == "nginx" else _format_caddy_sites(sites)
            text = text.replace("rocinante_web", f"rocinante_{service}")
            values = {"root": self._root, "certificate": self._certificates / "site", "state": directory}
            text = _substitute(text, values | {"port": port, "tls_port": tls_port, "login": self.login.address})
            if name == "nginx":
                proxy = self._start_nginx(directory, port, program, text, service, is_native)
            else:
                snippets = self._format_caddy_snippets() if is_native else self._generate("caddy", service)
                proxy = self._site.start_caddy(directory, port, snippets + text, program)
            self._deployments[key] = Deployment(proxy, tls_port)
        return self._deployments[key]

    def _start_nginx(self, directory: Path, port: int, program: str, text: str, service: str, is_native: bool) -> Proxy:
        if is_native:
            text = self._format_nginx_upstreams(has_sticky=program != "nginx") + text.replace("$rocinante", "rocinante")
        else:
            text = self._generate("nginx", service, f"--relay={directory}/internal") + text
        modules = ["ndk_http", "ngx_http_lua"] if "_by_lua" in text else []
        return self._site.start_nginx(
            directory, port, http=text, modules=modules, program=program, access_log=f"{directory}/access.log"
        )

    def _generate(self, proxy: str, service: str, *options: str) -> str:
        """Generates a file for two services, because not every build of a proxy supports the learned one."""
        services = json.loads((self.agent.directory / "services.yaml").read_text())["services"]
        path = self.agent.directory / "selected.yaml"
        path.write_text(json.dumps({"services": {name: services[name] for name in (service, "shop")}}))
        return generate(path, proxy, f"--agent={self.agent.address}", *options, wait_s=PATIENT_S)

    def _format_nginx_upstreams(self, *, has_sticky: bool) -> str:
        """Returns the native upstreams. Debian's nginx has no `sticky`, so it hashes the client's address."""
        text = ""
        for name, settings in SERVICES.items():
            servers = "".join(f"server {item} max_fails=0; " for item in self.list_addresses(name, is_native=True))
            method = f"sticky cookie {settings['cookie']} path=/" if has_sticky else "hash $remote_addr"
            text += f"upstream rocinante_{name} {{ {servers}{method}; keepalive 8; }}\n"
        return text

    def _format_caddy_snippets(self) -> str:
        return "".join(
            _substitute(
                _CADDY_NATIVE,
                {
                    "name": name,
                    "backends": " ".join(self.list_addresses(name, is_native=True)),
                    "cookie": f"route-{name}",
                },
            )
            for name in SERVICES
        )


def _format_nginx_sites(sites: Sequence[SiteConfig]) -> str:
    text = "".join(site.definitions + site.inherited for site in sites) + _NGINX_LOGIN
    for site in sites:
        listen = "<tls_port> ssl" if site.host == TLS_HOST else "<port>"
        text += f"server {{ listen 127.0.0.1:{listen}; server_name {site.host}; root <root>;\n{site.server}\n}}\n"
    return text


def _format_caddy_sites(sites: Sequence[SiteConfig]) -> str:
    text = "".join(site.definitions for site in sites) + _CADDY_LOGIN
    for site in sites:
        address = f"https://{site.host}:<tls_port>" if site.host == TLS_HOST else f"http://{site.host}:<port>"
        routes, _, error_page = site.server.partition("# Error page")
        tls = "\ntls <certificate>.crt <certificate>.key" * (site.host == TLS_HOST)
        own = load_recipe("caddy/Caddyfile").partition("www.example.com {")[2].replace("routes", site.host)
        own = own.replace("# Your error page belongs here.", error_page)
        text += f"({site.host}) {{\nhandle {{\nroot * <root>\n{routes}\n}}\n}}\n{address} {{{tls}{own}"
    return text


def _substitute(text: str, values: Mapping[str, object]) -> str:
    return re.sub(f"<({'|'.join(values)})>", lambda match: str(values[match[1]]), text)
