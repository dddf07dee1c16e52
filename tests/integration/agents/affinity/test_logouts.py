"""Tests that applications end their sessions and drain themselves, with real agents and proxies."""

import pytest

from rocinante.client import Client
from rocinante.flows import session_flow
from tests.integration.agents.affinity.browser import Browser
from tests.integration.agents.affinity.generated import needs_proxies, start_generated
from tests.integration.agents.affinity.harness import PROXIES, Site, send, web_service
from tests.support.polling import wait_until

pytestmark = [pytest.mark.slow, needs_proxies]
CHECK = {"path": "/health", "status": ["200-399", 405], "drainStatus": 404, "timeout": "30s"}


@pytest.fixture(scope="module")
def deployment(cluster, tmp_path_factory):
    """An application, a spare one, and three agents, of which the last has no mirror and no HTTP check."""
    with Site(tmp_path_factory.mktemp("site")) as site, Client(cluster.endpoints()) as client:
        app, spare = apps = site.start_apps(2)

        def list_services(check, **options):
            return web_service([app], learned=True, **options) | {
                "blog": web_service([app], learned=True, **options)["web"],
                "tools": {"header": "Mcp-Session-Id", "learned": True, "backends": [app.address], **options},
                "rest": {"header": "X-Session", "learned": True, "backends": [app.address]},
                "shop": {
                    "cookie": "sid",
                    "learned": False,
                    "backends": [item.address for item in apps],
                    "check": check,
                },
            }

        services = [list_services(CHECK), list_services(CHECK), list_services(True, mirror=False)]
        yield client, app, spare, [site.start_agent(client.endpoints, item) for item in services]


def assert_ends_everywhere(client, agents, service, key, end_session):
    def list_statuses():
        return {agent.call("lookup", key, service=service).status for agent in agents}

    wait_until(lambda: list_statuses() == {200})
    end_session()
    assert list(client.flows.get([session_flow(service, key)])) == [None], "the response waits for the release"
    wait_until(lambda: list_statuses() == {404})
    for agent in agents:  # a late request must not store it again
        assert send(agent.port, f"/route/{service}", {"Cookie": f"sid={key}", "Mcp-Session-Id": key}).status == 200
    assert list(client.flows.get([session_flow(service, key)])) == [None]


@pytest.mark.parametrize("kind", PROXIES)
def test_deleted_cookie_ends_the_session_at_all_hosts(deployment, site, monkeypatch, kind):
    client, app, _, agents = deployment
    port = start_generated(site, kind, agents[0]).port
    user = Browser()
    user.open(port, "/login")

    def delete_cookie(attributes):
        deletion = f"sid=deleted; expires=Thu, 01-Jan-1970 00:00:01 GMT; Max-Age=0{attributes}"
        monkeypatch.setattr(app, "extra_headers", [("Set-Cookie", deletion), ("Set-Cookie", "theme=light")])
        response = send(port, "/logout", user.headers)
        assert response.text == "GET /logout 0"
        assert response.headers.get_all("Set-Cookie") == [deletion, "theme=light"]

    delete_cookie("; Path=/old")
    assert_ends_everywhere(client, agents, "web", user.cookies["sid"], lambda: delete_cookie(""))
    assert agents[0].call("lookup", "deleted").status == 404


def test_host_that_has_seen_no_login_recognizes_a_logout(deployment):
    client, app, _, (first, second, _) = deployment

    def observe(agent, cookie, issued):
        headers = {"Cookie": cookie, "X-Affinity-Backend": app.address, "X-Affinity-Issued": issued}
        assert send(agent.port, "/observe/web", headers).status == 200
        return agent.call("lookup", "ann").status

    assert observe(first, "", "sid=ann") == 200
    wait_until(lambda: second.call("lookup", "ann").status == 200)
    wait_until(lambda: observe(second, "sid=ann", "sid=") == 404, poll_s=0.05)
    assert list(client.flows.get([session_flow("web", "ann")])) == [None]


@pytest.mark.parametrize("kind", PROXIES)
def test_accepted_delete_ends_an_mcp_session_at_all_hosts(deployment, site, monkeypatch, kind):
    client, app, _, agents = deployment
    tools, rest = (start_generated(site, kind, agents[0], service).port for service in ("tools", "rest"))
    headers = {"Mcp-Session-Id": kind, "X-Session": kind}

    def call(port, method, status, *, echoes=False):
        monkeypatch.setattr(app, "status", status)
        monkeypatch.setattr(app, "extra_headers", list(headers.items()) if echoes else [])
        response = send(port, "/mcp?delete=200", headers, method)
        assert response[:2] == (status, "" if status == 204 else f"{method} /mcp?delete=200 0")

    for port in (tools, rest):
        monkeypatch.setattr(app, "extra_headers", list(headers.items()))
        assert send(port, "/mcp", method="POST").status == 200
        call(port, "GET", 200, echoes=True)
    call(rest, "DELETE", 200, echoes=True)
    assert agents[0].call("lookup", kind, service="rest").status == 200
    call(tools, "DELETE", 405)
    assert_ends_everywhere(client, agents, "tools", kind, lambda: call(tools, "DELETE", 204))


def test_drain_ends_at_the_logout_although_the_ttl_is_an_hour(deployment, site, monkeypatch):
    client, app, _, agents = deployment
    ports = [start_generated(site, "nginx", agent, "blog").port for agent in (agents[0], agents[2])]
    user = Browser()
    user.open(ports[0], "/login")
    assert user.open(ports[1]).status == 200

    def get_status():
        return client.backends.list("blog")[0].backends[0]

    client.backends.change_states([app.address], "draining", service="blog", force=True)
    assert get_status().sessions == 1
    monkeypatch.setattr(app, "extra_headers", [("Set-Cookie", "sid=; Max-Age=0")])
    assert user.open(ports[0], "/logout").status == 200
    wait_until(lambda: get_status().safe_to_stop, lambda: str(get_status()), poll_s=0.1)


def test_application_drains_itself_at_all_hosts(deployment, monkeypatch):
    client, app, spare, agents = deployment

    def wait_for_choices(agent, *apps):
        def list_choices():
            return {send(agent.port, "/route/shop").headers["X-Affinity-Backend"] for _ in range(30)}

        wait_until(lambda: list_choices() == {item.address for item in apps}, poll_s=0.1)

    def get_status():
        return client.backends.list("shop", spare.address)[0].backends[0]

    agents[0].call("learn", "ann", spare.address, "shop")
    monkeypatch.setattr(spare, "status", 404)
    for agent in agents:
        wait_for_choices(agent, app)
        assert agent.call("assign", "ann", service="shop").text == f"{spare.address}\n"
    wait_until(lambda: get_status().draining_in_file, poll_s=0.1)
    assert get_status().health == "up"
    assert get_status().drains_itself
    assert not get_status().safe_to_stop
    agents[0].call("release", "ann", service="shop")
    wait_until(lambda: get_status().safe_to_stop, lambda: str(get_status()), poll_s=0.1)

    monkeypatch.setattr(app, "status", 404)
    wait_until(lambda: not get_status().safe_to_stop, poll_s=0.1)
    for agent in agents:
        wait_for_choices(agent, app, spare)
    monkeypatch.setattr(spare, "status", 200)
    for agent in agents:
        wait_for_choices(agent, spare)
