"""Compares the CPU time per request of a proxy and its agent with that of the proxy's own stickiness.

    nginx     an issued cookie: with and without leases
    learned   stored sessions whose ID nginx has learned
    envoy     an issued cookie
    caddy     an issued cookie, with and without the reuse of connections
    haproxy   the generated backend, whose stick table the HAProxy agent replicates
    new       the agent's CPU time per new session, with 100 backends

Each setup has its own proxy process, and they receive the load in turn. docs/internals/benchmarks.md has the method."""

import argparse
import json
import os
import secrets
import statistics
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator, Sequence
from contextlib import chdir
from functools import partial
from pathlib import Path
from typing import Final, NamedTuple
from unittest import mock

from rocinante.identity import split_endpoint
from tests.benchmarks.browsers import CHROMIUM, FIREFOX, Browser, load_pages
from tests.compatibility.released import PREVIOUS_RELEASE, extract_release
from tests.integration.agents.affinity import generated
from tests.integration.agents.affinity.generated import find_current, start_generated
from tests.integration.agents.affinity.harness import Agent, Proxy, Server, Site
from tests.integration.agents.haproxy.processes import GeneratedBalancer
from tests.support.cluster import Cluster
from tests.support.ports import free_ports

BROWSERS: Final = {"nginx": 400, "learned": 250, "envoy": 200, "caddy": 120, "haproxy": 400, "new": 800}
"""The browsers of one round in each row, which keep a proxy busy for up to about two seconds."""
WARM_UP_BROWSERS: Final = 100
PAGE_BACKENDS: Final = 3
NEW_SESSION_BACKENDS: Final = 100
BODY_BYTES: Final = 1000
APPLICATION: Final = """
map $cookie_app $login { "" "app=$request_id; Path=/; HttpOnly"; }
map $uri $caching { / "private, no-cache"; ~^/api/ no-store; default "public, max-age=31536000, immutable"; }
server {
    %s
    keepalive_requests 1000000;
    add_header X-Served-By $server_port;
    add_header Cache-Control $caching;
    add_header Set-Cookie $login;
    return 200 %s;
}
"""
NGINX_SITE: Final = """
upstream web { %s sticky cookie route httponly samesite=lax path=/; keepalive 64; }
map $http_upgrade $connection_upgrade { "" ""; default upgrade; }
server {
    listen 127.0.0.1:%d;
    proxy_http_version 1.1;
    proxy_set_header Host $http_host;
    proxy_set_header Upgrade $http_upgrade;
    proxy_set_header Connection $connection_upgrade;
    proxy_set_header X-Forwarded-For $remote_addr;
    proxy_set_header X-Forwarded-Proto $scheme;
    location / { proxy_pass http://web; }
}
"""
ENVOY_SITE: Final = """
static_resources:
  listeners:
  - address: {socket_address: {address: 127.0.0.1, port_value: %d}}
    filter_chains:
    - filters:
      - name: http
        typed_config:
          "@type": TYPES.filters.network.http_connection_manager.v3.HttpConnectionManager
          stat_prefix: web
          use_remote_address: true
          upgrade_configs: [{upgrade_type: websocket}]
          route_config:
            virtual_hosts: [{name: site, domains: ["*"], routes: [{match: {prefix: /}, route: {cluster: web}}]}]
          http_filters:
          - name: session
            typed_config:
              "@type": TYPES.filters.http.stateful_session.v3.StatefulSession
              session_state:
                name: envoy.http.stateful_session.cookie
                typed_config:
                  "@type": TYPES.http.stateful_session.cookie.v3.CookieBasedSessionState
                  cookie: {name: route, path: /}
          - name: router
            typed_config: {"@type": TYPES.filters.http.router.v3.Router}
  clusters:
  - {name: web, type: STATIC, load_assignment: {cluster_name: web, endpoints: [{lb_endpoints: [%s]}]}}
""".replace("TYPES", "type.googleapis.com/envoy.extensions")
SERVICES: Final = {
    "issued": {"cookie": "route", "issued": True},
    "learned": {"cookie": "app", "learned": True},
    "known": {"header": "X-Tenant"},
}


class Setup(NamedTuple):
    row: str
    name: str
    proxy: Proxy
    agent: Server | None = None
    """None for the proxy's own stickiness, with which the other setups of the row are compared."""
    user_agent: bytes = FIREFOX


class Sample(NamedTuple):
    """The costs per request, or per session in the row `new`."""

    proxy_us: float
    agent_us: float
    generator_us: float
    agent_requests: float
    rate: float

    @property
    def total_us(self) -> float:
        return self.proxy_us + self.agent_us


def start_backends(site: Site) -> list[str]:
    directory, port = site.allocate()
    backends = [f"127.0.0.1:{port}" for port in (port, *free_ports(NEW_SESSION_BACKENDS - 1))]
    text = APPLICATION % ("".join(f"listen {backend};" for backend in backends), "x" * BODY_BYTES)
    site.start_nginx(directory, port, http=text, events="worker_connections 4096;")
    return backends


def start_native(site: Site, row: str, backends: Sequence[str]) -> Setup:
    directory, port = site.allocate()
    if row == "envoy":
        endpoint = "{endpoint: {address: {socket_address: {address: %s, port_value: %s}}}}"
        text = ENVOY_SITE % (port, ", ".join(endpoint % split_endpoint(backend) for backend in backends))
        return Setup(row, "stateful_session", site.start_envoy(directory, port, text))
    if row == "caddy":
        text = f"http://:{port} {{\nreverse_proxy {' '.join(backends)} {{\nlb_policy cookie route\n}}\n}}"
        return Setup(row, "lb_policy cookie", site.start_caddy(directory, port, text, find_current("caddy")))
    text = NGINX_SITE % ("".join(f"server {backend}; " for backend in backends), port)
    return Setup(row, "sticky cookie", site.start_nginx(directory, port, http=text, program=find_current("nginx")))


def start_page_row(site: Site, row: str, agent: Agent, previous: Agent, backends: Sequence[str]) -> Iterator[Setup]:
    def start(name: str, kind: str, service: str = "issued", options: Sequence[str] = ()) -> Setup:
        proxy = start_generated(site, kind, agent, service, options=options)
        return Setup(row, name, proxy, agent)

    yield start_native(site, row, backends)
    if row == "nginx":
        yield start("issued cookie", "current-nginx")
        yield start("Chromium, no TLS", "current-nginx")._replace(user_agent=CHROMIUM)
        yield start("without leases", "current-nginx", options=["--no-leases"])
    elif row == "learned":
        yield start("stored learned ID", "nginx", "learned")
    elif row == "envoy":
        yield start("issued cookie", "envoy")
    else:
        yield start("issued cookie", "current-caddy")
        yield start("with --keepalive", "current-caddy", options=["--keepalive"])
    yield Setup(row, f"release {PREVIOUS_RELEASE}", start_previous_proxy(site, row, previous), previous)


def start_haproxy_row(site: Site, endpoints: Sequence[str], backends: Sequence[str]) -> Iterator[Setup]:
    def start(name: str, text: str, agent: Server | None = None, peer_port: int = 0) -> Setup:
        directory, _ = site.allocate()
        files = GeneratedBalancer(directory, directory, text, peer_port, agent.port if agent else 0)
        site.run(proxy := Proxy(directory, files.port, "haproxy", ["-db", "-f", files.files[0], *files.options]))
        return Setup("haproxy", name, proxy, agent)

    servers = "".join(f"server s{number} {item} cookie s{number} check\n" for number, item in enumerate(backends))
    yield start("cookie insert", f"backend rocinante_web\nbalance roundrobin\ncookie route insert indirect\n{servers}")
    agent, peer_port = site.start_haproxy_agent(endpoints)
    services = agent.directory / "services.yaml"
    services.write_text(json.dumps({"services": {"web": SERVICES["issued"] | {"backends": list(backends)}}}))
    yield start("issued cookie", generated.generate(services, "haproxy", "--no-remote"), agent, peer_port)
    # A cluster of its own keeps each agent from receiving the other's entries.
    cluster = site.enter_context(Cluster(site.allocate()[0], len(endpoints)))
    cluster.start()
    with chdir(extract_release(PREVIOUS_RELEASE)):
        agent, peer_port = site.start_haproxy_agent(cluster.endpoints())
    text = generated.generate_with_release(PREVIOUS_RELEASE, services, "haproxy").replace(":35012", ":25012")
    yield start(f"release {PREVIOUS_RELEASE}", text, agent, peer_port)


def start_previous_proxy(site: Site, row: str, agent: Agent) -> Proxy:
    generate = partial(generated.generate_with_release, PREVIOUS_RELEASE)
    with mock.patch.object(generated, "generate", generate):
        kind = {"learned": "nginx", "envoy": "envoy"}.get(row, f"current-{row}")
        return start_generated(site, kind, agent, "learned" if row == "learned" else "issued")


def start_setups(site: Site, endpoints: Sequence[str], rows: Sequence[str]) -> Iterator[Setup]:
    def start_agent(names: Sequence[str], **settings: object) -> Agent:
        services = {name: SERVICES[name] | settings for name in names}
        agent = site.start_agent(endpoints, services, is_managed=True)
        agent.wait_status(ready=True)
        return agent

    backends = start_backends(site)
    if page_rows := [row for row in rows if row not in ("haproxy", "new")]:
        agent = start_agent(["issued", "learned"], backends=backends[:PAGE_BACKENDS])
        with chdir(extract_release(PREVIOUS_RELEASE)):
            previous = start_agent(["issued", "learned"], backends=backends[:PAGE_BACKENDS])
        for row in page_rows:
            yield from start_page_row(site, row, agent, previous, backends[:PAGE_BACKENDS])
    if "haproxy" in rows:
        yield from start_haproxy_row(site, endpoints, backends[:PAGE_BACKENDS])
    if "new" in rows:
        # Health checks cost the same per second at any rate of sessions, so they are no part of a session's cost.
        agent = start_agent(list(SERVICES), backends=backends, check=False)
        for name in SERVICES:
            yield Setup("new", name, start_generated(site, "nginx", agent, name), agent)


def create_browsers(setup: Setup, count: int) -> list[Browser]:
    """Returns browsers that have a stored session, except in the row `new`."""
    if setup.name == "known":
        return [Browser(extra_headers=f"X-Tenant: {secrets.token_hex()}\r\n".encode()) for _ in range(count)]
    browsers = [Browser(setup.user_agent) for _ in range(count)]
    if setup.row != "new":
        for _ in range(2):  # an issued cookie is stored when it returns
            load_pages(setup.proxy.port, browsers)
    return browsers


def list_resources(count: int) -> list[bytes]:
    """Returns the paths of a page's resources. One in ten is an API call, and the others are cacheable."""
    return [b"/%s/%d" % (b"api" if number % 10 == 9 else b"static", number) for number in range(count)]


def measure(setup: Setup, browsers: Sequence[Browser], resources: Sequence[bytes]) -> Sample:
    def read_counters() -> tuple[float, ...]:
        agent_s = setup.agent.process.cpu_s if setup.agent else 0.0
        return setup.proxy.process.cpu_s, agent_s, time.process_time(), time.monotonic()

    def read_status() -> tuple[int, int]:
        status = setup.agent.status() if isinstance(setup.agent, Agent) else defaultdict(int)
        return status["requests"], status["claims"]

    if isinstance(setup.agent, Agent):
        setup.agent.wait_status(waiting=0)
    requests_before, claims_before = read_status()
    before = read_counters()
    if setup.row == "new":
        for _ in range(2 if setup.name == "issued" else 1):
            count = load_pages(setup.proxy.port, browsers)
        setup.agent.wait_status(claims=claims_before + len(browsers))  # it responds before it stores an issued cookie
    else:
        count = load_pages(setup.proxy.port, browsers, resources)
    proxy_s, agent_s, generator_s, elapsed_s = (new - old for old, new in zip(before, read_counters(), strict=True))
    requests, claims = read_status()
    expected = len(browsers) if setup.row == "new" else 0
    assert claims - claims_before == expected, f"{setup.name} stored {claims - claims_before} sessions, not {expected}"
    proxy_us, agent_us, generator_us = (1e6 * seconds / count for seconds in (proxy_s, agent_s, generator_s))
    return Sample(proxy_us, agent_us, generator_us, (requests - requests_before) / count, count / elapsed_s)


def format_sample(setup: Setup, sample: Sample) -> str:
    unit = "session" if setup.row == "new" else "request"
    return (
        f"{setup.row:8}{setup.name:20} proxy {sample.proxy_us:6.1f} µs, agent {sample.agent_us:6.1f} µs, "
        f"generator {sample.generator_us:4.0f} µs, {sample.agent_requests:.3f} agent calls per {unit}, "
        f"{sample.rate:6,.0f} {unit}s/s"
    )


def print_results(samples: dict[Setup, list[Sample]]) -> None:
    """Prints the medians. A ratio compares the samples of one round, which are close in time."""
    print(f"\nmedians, and each round in parentheses; load average {os.getloadavg()[0]:.1f}")
    native = {setup.row: rounds for setup, rounds in samples.items() if setup.agent is None}
    for setup, rounds in samples.items():
        proxy_us, agent_us, *_ = map(statistics.median, zip(*rounds, strict=True))
        if setup.row == "new":
            values = ", ".join(f"{sample.agent_us:.0f}" for sample in rounds)
            result = f"{agent_us:6.0f} µs of the agent per session ({values})"
        else:
            result = f"{proxy_us:6.1f} + {agent_us:5.1f} µs per request"
            if setup.agent:
                ratios = [ours.total_us / own.total_us for ours, own in zip(rounds, native[setup.row], strict=True)]
                result += f"  {statistics.median(ratios):5.2f} × ({', '.join(f'{ratio:.2f}' for ratio in ratios)})"
        print(f"{setup.row:8}{setup.name:20}{result}")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--row", action="append", choices=list(BROWSERS), help="only this row; may be repeated")
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--browsers", type=int, help="browsers per setup and round (default: depends on the row)")
    parser.add_argument("--resources", type=int, default=39, help="requests per page, besides the document")
    parser.add_argument("--pause", type=float, default=20, help="least time in seconds since a browser's last page")
    parser.add_argument("--nodes", type=int, default=3)
    return parser.parse_args()


def main() -> None:
    arguments = parse_arguments()
    resources = list_resources(arguments.resources)
    with (
        tempfile.TemporaryDirectory() as root,
        Cluster(Path(root, "cluster"), arguments.nodes) as cluster,
        Site(Path(root)) as site,
    ):
        cluster.start()
        setups = list(start_setups(site, cluster.endpoints(), arguments.row or list(BROWSERS)))
        rounds = [
            {setup: create_browsers(setup, arguments.browsers or BROWSERS[setup.row]) for setup in setups}
            for _ in range(arguments.rounds)
        ]
        for setup in setups:
            measure(setup, create_browsers(setup, min(len(rounds[0][setup]), WARM_UP_BROWSERS)), resources[:3])
        if any(setup.row != "new" for setup in setups):
            time.sleep(arguments.pause)
        samples = defaultdict(list)
        for number, browsers in enumerate(rounds, 1):
            for setup in setups if number % 2 else reversed(setups):
                samples[setup].append(sample := measure(setup, browsers[setup], resources))
                print(f"round {number}  {format_sample(setup, sample)}", flush=True)
        print_results(samples)


if __name__ == "__main__":
    main()
