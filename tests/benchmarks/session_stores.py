"""Measures nginx with known sessions three ways: with its own hash, with Lua and a local Redis, and with the agent.

Each way has its own nginx process, and they receive wrk's load in turn. The agent's nginx runs the generated
configuration with issued cookies, without leases. All ways
reuse their connections to the backends.

The agent is then restarted with many sessions, while clients measure their slowest request."""

import argparse
import random
import re
import socket
import statistics
import subprocess
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from rocinante.agents.affinity.cookies import RouteCookie
from rocinante.client import Client
from rocinante.flows import Backend, FlowRecord, session_flow
from rocinante.identity import split_endpoint
from tests.integration.agents.affinity.generated import start_generated
from tests.integration.agents.affinity.harness import Agent, Proxy, Server, Site, load_recipe, web_service
from tests.support.cluster import Cluster
from tests.support.ports import free_port

CONNECTIONS = 32
RESTART_CLIENTS = 4
LOAD_SCRIPT = """
local requests = {}
function init()
  for key in io.lines("%s") do requests[#requests + 1] = wrk.format("GET", "/", {Cookie = "sid=" .. key}) end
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
proxy_pass http://$affinity_backend;
"""


class Sample(NamedTuple):
    rate: float
    p99_ms: float
    nginx_us: float
    store_us: float


def start_nginx(site: Site, store: Server | None, backends: Sequence[str]) -> Proxy:
    if isinstance(store, Agent):
        return start_generated(site, "nginx", store, options=["--no-leases"])
    directory, port = site.allocate()
    servers = "".join(f"server {backend}; " for backend in backends)
    text = f"upstream hashed {{ hash $cookie_sid consistent; {servers} keepalive 64; }}\n"
    for backend in backends:
        text += f"upstream {name_upstream(backend)} {{ server {backend}; keepalive 64; }}\n"
    headers = "".join(re.findall("proxy_set_header .*", load_recipe("nginx/site.conf"))).replace(
        "$rocinante_connection", '""'
    )
    lookup = REDIS_LOOKUP % store.port if store else "proxy_pass http://hashed;"
    text += f"server {{ listen 127.0.0.1:{port}; proxy_http_version 1.1; {headers} location / {{ {lookup} }} }}"
    return site.start_nginx(directory, port, http=text, modules=["ndk_http", "ngx_http_lua"] if store else [])


def name_upstream(backend: str) -> str:
    return f"web{split_endpoint(backend)[1]}"


def start_redis(site: Site, sessions: Mapping[str, str]) -> Server:
    directory, port = site.allocate()
    redis = Server(directory, port, "redis-server", ["--bind", "127.0.0.1", "--port", port, "--save", ""])
    site.run(redis)
    commands = "".join(f"SET {key} {name_upstream(backend)}\r\n" for key, backend in sessions.items())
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


def store_sessions(client: Client, ports: Sequence[int], count: int) -> dict[str, str]:
    """Stores sessions with issued cookies, and returns the backend of each."""
    backends = [Backend("127.0.0.1", port) for port in ports]
    chosen = random.choices(backends, k=count)
    sessions = {RouteCookie.issue("web", backend).encode(): str(backend) for backend in chosen}
    records = [FlowRecord(session_flow("web", key), backend=backend) for key, backend in sessions.items()]
    for start in range(0, count, 5000):
        client.flows.put(records[start : start + 5000], ttl="90m")
    return sessions


def use_all_sessions(agent: Agent, sessions: Mapping[str, str]) -> None:
    items = list(sessions.items())
    with socket.create_connection(("127.0.0.1", agent.port)) as connection, connection.makefile() as responses:
        backends = (line.split()[1] for line in responses if line.startswith("X-Affinity-Backend"))
        for start in range(0, len(items), 100):
            keys, expected = zip(*items[start : start + 100], strict=True)
            connection.sendall(
                "".join(f"GET /route/web HTTP/1.1\r\nCookie: sid={key}\r\n\r\n" for key in keys).encode()
            )
            assert tuple(islice(backends, len(keys))) == expected


def measure_restart(proxy: Proxy, agent: Agent, sessions: Mapping[str, str]) -> float:
    """Returns the duration of the slowest request, from before a restart until 3 s after the agent is ready."""
    keys = list(sessions)
    is_done = threading.Event()

    def browse() -> float:
        slowest_s = 0.0
        while not is_done.wait(0.01):
            key = random.choice(keys)
            started_s = time.monotonic()
            assert proxy.route([key]) == {key: sessions[key]}
            slowest_s = max(slowest_s, time.monotonic() - started_s)
        return slowest_s

    use_all_sessions(agent, sessions)
    with ThreadPoolExecutor(RESTART_CLIENTS) as pool:
        clients = [pool.submit(browse) for _ in range(RESTART_CLIENTS)]
        try:
            agent.stop()
            agent.start()
            agent.wait_status(ready=True)
            is_done.wait(3)
        finally:
            is_done.set()
    return max(client.result() for client in clients)


def print_rates(samples: Mapping[str, list[Sample]]) -> None:
    medians = {way: Sample(*map(statistics.median, zip(*rounds, strict=True))) for way, rounds in samples.items()}
    for way, median in medians.items():
        rates = ", ".join(f"{sample.rate:.0f}" for sample in samples[way])
        print(
            f"{way:9} {median.rate:7,.0f} requests/s ({rates}), {median.rate / medians['Redis'].rate:.2f} of Redis, "
            f"p99 {median.p99_ms:.1f} ms, "
            f"CPU per request: nginx {median.nginx_us:.0f} µs, store {median.store_us:.0f} µs"
        )


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=int, default=3)
    parser.add_argument("--sessions", type=int, default=5000)
    parser.add_argument("--restart-sessions", type=int, default=100_000)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as root, Cluster(Path(root, "cluster"), 3) as cluster, Site(Path(root)) as site:
        cluster.start()
        client = site.enter_context(Client(cluster.endpoints()))
        directory, port = site.allocate()
        ports = [port, free_port()]
        backends = [f"127.0.0.1:{port}" for port in ports]
        servers = (f"server {{ listen {name}; add_header X-Served-By {name}; return 200 ok; }}" for name in backends)
        site.start_nginx(directory, port, http="".join(servers))
        sessions = store_sessions(client, ports, arguments.sessions)
        services = web_service([], backends=backends, issued=True)
        agent = site.start_agent(cluster.endpoints(), services, "--timeout=0.25", "--wait=5", is_managed=True)
        use_all_sessions(agent, sessions)
        Path(root, "keys").write_text("\n".join(sessions))
        script = Path(root, "load.lua")
        script.write_text(LOAD_SCRIPT % Path(root, "keys"))
        stores = {"hash": None, "Redis": start_redis(site, sessions), "agent": agent}
        proxies = {way: start_nginx(site, store, backends) for way, store in stores.items()}
        claims = agent.status()["claims"]
        samples = defaultdict(list)
        for _ in range(arguments.rounds):
            for way, proxy in proxies.items():
                assert way == "hash" or proxy.route(list(sessions)[:20]).items() <= sessions.items()
                samples[way].append(measure(proxy, stores[way], script, arguments.seconds))
        print_rates(samples)
        print(f"during the load: {agent.status()['claims'] - claims} claims, {agent.status()['renewals']} renewals")
        sessions |= store_sessions(client, ports, arguments.restart_sessions - len(sessions))
        proxy = start_generated(site, "nginx", agent, wait_s=0)
        delays = ", ".join(f"{measure_restart(proxy, agent, sessions):.2f} s" for _ in range(arguments.rounds))
        print(f"slowest request during a restart with {len(sessions):,} sessions: {delays}")


if __name__ == "__main__":
    main()
