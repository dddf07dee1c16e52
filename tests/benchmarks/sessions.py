"""Measures nginx with known sessions three ways: with its own hash, with Lua and a local Redis, and with the agent.

Each way has its own nginx process, and they receive wrk's load in turn. The agent's nginx runs the recipe of
docs/sessions.md. Every way is measured with and without persistent connections to the backends."""

from __future__ import annotations

import argparse
import re
import statistics
import subprocess
import tempfile
from collections import defaultdict
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from rocinante.client import Client
from tests.integration.agents.affinity.harness import Agent, Proxy, Server, Site, load_recipe, web_service
from tests.support.cluster import Cluster
from tests.support.ports import free_port

CONNECTIONS = 32
LOAD_SCRIPT = """
local requests = {}
function init()
  for i = 1, %d do requests[i] = wrk.format("GET", "/", {Cookie = "sid=user" .. i}) end
end
function request() return requests[math.random(#requests)] end
"""
REDIS_LOOKUP = """
set $affinity_backend "";
access_by_lua_block {
    local redis = require("nginx.redis"):new()
    assert(redis:connect("127.0.0.1", %d))
    ngx.var.affinity_backend = assert(redis:getex(ngx.var.cookie_sid, "EX", 3600))
    redis:set_keepalive(60000, 64)
}
proxy_pass http://$backend;
"""


class Sample(NamedTuple):
    rate: float
    p99_ms: float
    nginx_us: float
    store_us: float


def start_nginx(site: Site, store: Server | None, ports: Sequence[int], *, keepalive: bool) -> Proxy:
    directory, port = site.allocate()
    text = load_recipe("sessions.conf", port, store.port if store else port, ports)
    modules = []
    if keepalive:
        text = text.replace("consistent;", "consistent; keepalive 64;")
        for backend in ports:
            text = text.replace("    default", f"127.0.0.1:{backend} web{backend};\n    default")
            text += f"upstream web{backend} {{ server 127.0.0.1:{backend}; keepalive 64; }}"
    if not isinstance(store, Agent):  # the others need neither the second location nor the subrequest
        lookup = REDIS_LOOKUP % store.port if store else "proxy_pass http://fallback;"
        headers = 'proxy_http_version 1.1; proxy_set_header Connection ""; proxy_set_header Host $host;'
        text = text.replace('try_files "" @sticky;', lookup + headers)
        modules = ["ndk_http", "ngx_http_lua"] if store else []
    return site.start_nginx(directory, port, http=text, modules=modules)


def start_redis(site: Site, sessions: Mapping[str, str]) -> Server:
    directory, port = site.allocate()
    redis = Server(directory, port, "redis-server", ["--bind", "127.0.0.1", "--port", port, "--save", ""])
    site.run(redis)
    commands = "".join(f"SET {key} {backend}\r\n" for key, backend in sessions.items())
    subprocess.run(["redis-cli", "-p", str(port), "--pipe"], input=commands.encode(), check=True, capture_output=True)
    return redis


def measure(proxy: Proxy, store: Server | None, script: Path, seconds: int) -> Sample:
    nginx_s = proxy.process.cpu_s
    store_s = store.process.cpu_s if store else 0.0
    lookups = store.status()["requests"] if isinstance(store, Agent) else 0
    command = ["wrk", "-t1", f"-c{CONNECTIONS}", f"-d{seconds}", "--latency", f"-s{script}"]
    output = subprocess.check_output([*command, f"http://127.0.0.1:{proxy.port}/"], text=True)
    match = re.search(r"99% +([\d.]+)(\w+)\s+(\d+) requests.*\nRequests/sec: +([\d.]+)", output)
    assert match, f"some requests failed: {output}"
    p99, unit, count, rate = match.groups()
    if isinstance(store, Agent):
        assert store.status()["requests"] - lookups >= int(count), "some requests bypassed the agent"
    return Sample(
        rate=float(rate),
        p99_ms=float(p99) * {"us": 0.001, "ms": 1, "s": 1000}[unit],
        nginx_us=1e6 * (proxy.process.cpu_s - nginx_s) / int(count),
        store_us=1e6 * (store.process.cpu_s - store_s) / int(count) if store else 0.0,
    )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=2)
    parser.add_argument("--sessions", type=int, default=5000)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as root, Cluster(Path(root, "cluster"), 3) as cluster, Site(Path(root)) as site:
        cluster.start()
        client = site.enter_context(Client(cluster.endpoints()))
        directory, port = site.allocate()
        ports = [port, free_port()]
        backends = [f"127.0.0.1:{port}" for port in ports]
        servers = (f"server {{ listen {name}; add_header X-Served-By {name}; return 200 ok; }}" for name in backends)
        site.start_nginx(directory, port, http="".join(servers))
        agent = site.start_agent(cluster.endpoints(), web_service([], backends=backends))
        sessions = agent.backends(f"user{number + 1}" for number in range(arguments.sessions))
        script = Path(root, "load.lua")
        script.write_text(LOAD_SCRIPT % len(sessions))
        stores = {"hash": None, "Redis": start_redis(site, sessions), "agent": agent}
        proxies = {
            (way, keepalive): start_nginx(site, store, ports, keepalive=keepalive)
            for keepalive in (False, True)
            for way, store in stores.items()
        }
        records = {entry.id: entry.record for entry in client.flows.list()}
        claims = agent.status()["claims"]
        samples = defaultdict(list)
        for _ in range(arguments.rounds):
            for (way, keepalive), proxy in proxies.items():
                assert way == "hash" or proxy.route(list(sessions)[:20]).items() <= sessions.items()
                samples[way, keepalive].append(measure(proxy, stores[way], script, arguments.seconds))
        changed = sum(records.get(entry.id) != entry.record for entry in client.flows.list())
        status = agent.status()
    medians = {case: Sample(*map(statistics.median, zip(*rounds, strict=True))) for case, rounds in samples.items()}
    for (way, keepalive), median in medians.items():
        rates = ", ".join(f"{sample.rate:.0f}" for sample in samples[way, keepalive])
        print(
            f"{way:6} {keepalive=!s:5} {median.rate:7,.0f} requests/s ({rates}), "
            f"{median.rate / medians['Redis', keepalive].rate:.2f} of Redis, p99 {median.p99_ms:.1f} ms, "
            f"CPU per request: nginx {median.nginx_us:.0f} µs, store {median.store_us:.0f} µs"
        )
    print(
        f"during the load: {status['claims'] - claims} claims, {status['renewals']} renewals, {changed} changed flows"
    )


if __name__ == "__main__":
    main()
