"""Runs applications, proxies and logged-in users in the network namespace of a host with an affinity agent.

    python -m tests.e2e.hosts.users SERVICES MARKER

Creates the marker file once the users are logged in, and lets them browse until it is deleted. Fails if a request does,
or if a user is logged out."""

import shutil
import sys
import tempfile
from pathlib import Path

from tests.integration.agents.affinity.harness import PROXIES, Agent, Site, send
from tests.integration.agents.affinity.logins import Users, start_php, start_realtime
from tests.support.polling import wait_until

TIMEOUT_S = 1200


def main(services: Path, marker: Path) -> None:
    with tempfile.TemporaryDirectory() as directory, Site(Path(directory)) as site:
        for port in (8001, 8002, 8003):
            start_php(site, port)
        for port in (8011, 8012):
            start_realtime(site, port)
        agent = Agent(Path(directory), 8082, "rocinante", [])  # systemd runs it
        shutil.copy(services, agent.directory / "services.yaml")
        wait_until(lambda: send(agent.port, "/route/chat").status == 200, "the services", timeout_s=300, poll_s=0.5)
        users = Users(site, dict.fromkeys(PROXIES, agent))
        for kind in PROXIES:
            users.log_in(10, kind)
        with users.browsing():
            marker.touch()
            wait_until(lambda: not marker.exists(), "the end of the scenario", timeout_s=TIMEOUT_S, poll_s=0.5)
        sessions = len(users.realtime_backends)
        print(f"{len(users.browsers)} logins and {sessions} other sessions survived {users.requests} requests")


if __name__ == "__main__":
    main(*map(Path, sys.argv[1:]))
