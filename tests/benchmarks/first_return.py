"""Measures how long a proxy waits for its agent when an issued cookie returns for the first time, and for a stored
session. The previous release takes turns with this one. The times include the round trip on a loopback connection."""

import argparse
import re
import socket
import statistics
import tempfile
import time
from collections import defaultdict
from contextlib import chdir
from pathlib import Path
from typing import Final

from tests.compatibility.released import PREVIOUS_RELEASE, extract_release
from tests.integration.agents.affinity.harness import Agent, Site
from tests.support.cluster import Cluster

SERVICES: Final = {
    "web": {"cookie": "route", "issued": True, "check": False, "backends": ["127.0.0.1:1", "127.0.0.1:2"]}
}
INTERVAL_S: Final = 0.005
"""Paces the load, so that each request finds the agent idle."""


def route(connection: socket.socket, cookie: bytes) -> tuple[bytes, float]:
    """Returns the agent's response, and the seconds until it arrived."""
    time.sleep(INTERVAL_S)
    started_s = time.perf_counter()
    connection.sendall(b"GET /route/web HTTP/1.1\r\nHost: agent\r\nCookie: %s\r\n\r\n" % cookie)
    response = connection.recv(4096)
    elapsed_s = time.perf_counter() - started_s
    assert b"X-Affinity-Backend" in response, response
    return response, elapsed_s


def measure(agent: Agent, users: int) -> dict[str, float]:
    """Returns the median of each kind of request, in microseconds."""
    claims = agent.status()["claims"]
    with socket.create_connection(("127.0.0.1", agent.port)) as connection:
        cookies = [re.findall(rb"route=[-\w]+", route(connection, b"")[0])[0] for _ in range(users)]
        medians = {
            kind: 1e6 * statistics.median(route(connection, cookie)[1] for cookie in cookies)
            for kind in ("first return", "stored session")
        }
    agent.wait_status(claims=claims + users)
    return medians


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--users", type=int, default=100, help="users per release and round")
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as root, Cluster(Path(root, "cluster")) as cluster, Site(Path(root)) as site:
        cluster.start()
        agents = {"this tree": site.start_agent(cluster.endpoints(), SERVICES, is_managed=True)}
        with chdir(extract_release(PREVIOUS_RELEASE)):
            agents[f"release {PREVIOUS_RELEASE}"] = site.start_agent(cluster.endpoints(), SERVICES, is_managed=True)
        for agent in agents.values():
            agent.wait_status(ready=True)
        rounds = defaultdict(list)
        for _ in range(arguments.rounds):
            for name, agent in agents.items():
                for kind, median_us in measure(agent, arguments.users).items():
                    rounds[name, kind].append(median_us)
    for (name, kind), values in rounds.items():
        print(f"{name:18}{kind:16}{statistics.median(values):7,.0f} µs ({min(values):,.0f} to {max(values):,.0f})")


if __name__ == "__main__":
    main()
