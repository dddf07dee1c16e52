"""Tests that real agents spread new sessions by the cluster's counts."""

import os
from collections import Counter

import pytest

from rocinante.backends.records import parse_backend_address
from rocinante.client.backends.session_counts import fetch_session_counts
from rocinante.errors import InvalidArgument
from rocinante.flows import FlowRecord, session_flow
from tests.integration.agents.affinity.harness import run_agent, send, web_service
from tests.support.polling import TIMEOUT_S, wait_until

pytestmark = pytest.mark.slow


def visit(port):
    """Sends the first two requests of a new browser, and returns its backend."""
    first = send(port, "/route/web", {"User-Agent": os.urandom(8).hex()})
    second = send(port, "/route/web", {"Cookie": first.headers["X-Affinity-Cookie"].partition(";")[0]})
    assert second.headers["X-Affinity-Backend"] == first.headers["X-Affinity-Backend"]
    return first.headers["X-Affinity-Backend"]


def test_agents_with_and_without_mirror_fill_an_empty_backend(site, client, tmp_path_factory):
    apps = site.start_apps(3)
    first, second, empty = (app.address for app in apps)
    stored = Counter({first: 550, second: 780})
    client.flows.put(
        [
            FlowRecord(session_flow("web", str(number)), backend=parse_backend_address(address))
            for number, address in enumerate(stored.elements())
        ],
        ttl="1h",
    )
    for has_mirror in (False, True):
        services = web_service(apps, issued=True, mirror=has_mirror, check=False)
        with run_agent(client, tmp_path_factory.mktemp("agent"), services) as port:

            def prefers_empty_backend(port=port):
                visits = Counter(visit(port) for _ in range(100))
                stored.update(visits)
                assert visits[empty] < 95
                return visits[empty] > 55

            wait_until(prefers_empty_backend, "the agent to prefer the empty backend")
    wait_until(lambda: fetch_session_counts(client._connection, "web", TIMEOUT_S).counts == stored, "the node's counts")
    with pytest.raises(InvalidArgument):
        fetch_session_counts(client._connection, "", TIMEOUT_S)
