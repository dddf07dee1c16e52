"""Runs the output of `rocinante proxy config haproxy` in the manual's site, with real agents and nodes."""

import csv
import json
import re
import socket
import subprocess
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import pytest

from rocinante.agents.control_client import send_control_request
from rocinante.cli.main import run
from rocinante.errors import FailedPrecondition
from tests.compatibility.released import PREVIOUS_RELEASE
from tests.integration.agents.affinity import harness
from tests.integration.agents.affinity.browser import Browser
from tests.integration.agents.affinity.generated import generate, generate_with_release
from tests.integration.agents.affinity.harness import Server, send, web_service
from tests.support.ca import CertificateAuthority
from tests.support.doc_examples import read_example
from tests.support.polling import TIMEOUT_S, wait_until
from tests.support.ports import free_port
from tests.support.tools import ROOT, requires

pytestmark = [pytest.mark.slow, requires("haproxy")]
ISSUED = {"cookie": "route", "issued": True}
QUICK_CHECK = {"path": "/", "interval": "200ms", "fall": 1}


def start_alone(site, services, text=""):
    """Starts a HAProxy whose agent never runs."""
    return site.start_haproxy(Server(*site.allocate(), "true", []), free_port(), services, text)


def visit(user, haproxy, path="/"):
    response = user.open(haproxy.port, path)
    assert "X-Served-By" in response.headers, response.status
    return response.headers["X-Served-By"]


def log_in(haproxy, count=6):
    users = [Browser() for _ in range(count)]
    return {user: visit(user, haproxy, "/login") for user in users}


def read_states(haproxy, backend="rocinante_web", column="status"):
    rows = csv.DictReader(haproxy.run_command("show stat").splitlines())
    return {row["svname"]: row[column].partition(" ")[0] for row in rows if row["# pxname"] == backend}


def wait_state(haproxy, app, state, backend="rocinante_web"):
    wait_until(lambda: read_states(haproxy, backend)[app.address] == state, lambda: haproxy.run_command("show stat"))


def start_checked(site, client, services, **options):
    """Returns an agent and its HAProxy, once the agent's checks decide."""
    agent, peer_port = site.start_haproxy_agent(client.endpoints)
    haproxy = site.start_haproxy(agent, peer_port, services, **options)
    wait_until(lambda: re.search(r":agent,agent,.*,L7OK,", haproxy.run_command("show stat")))
    wait_until(client.backends.list, "the agent has listed its backends")
    return agent, haproxy


def get_status(client, app):
    return client.backends.list("web", app.address)[0].backends[0]


def test_drain_waits_for_sessions_by_hashed_keys(site, client):
    apps = site.start_apps(2)
    services = web_service(apps, ttl="6s", check=QUICK_CHECK, **ISSUED)
    haproxy = site.start_haproxy(*site.start_haproxy_agent(client.endpoints), services)
    wait_until(lambda: [len(service.backends) for service in client.backends.list()] == [2])
    client.backends.set_state(apps[1].address, "draining")
    wait_until(lambda: get_status(client, apps[1]).safe_to_stop, lambda: str(client.backends.list()))
    assert {send(haproxy.port).status for _ in range(5)} == {200}  # first visitors share one entry
    users = log_in(haproxy, 3)
    assert [visit(user, haproxy) for user in [*users][:2]] == [apps[0].address] * 2
    client.backends.set_state(apps[1].address, "enabled")
    client.backends.set_state(apps[0].address, "draining")
    wait_until(lambda: get_status(client, apps[0]).sessions == 4, lambda: str(client.backends.list()))
    assert not get_status(client, apps[0]).safe_to_stop
    keys = b"".join(entry.key for entry in client.sticks.list("rocinante_web"))
    assert not [value for user in users for value in user.cookies.values() if value[-12:].encode() in keys]
    assert {visit(user, haproxy) for user in users} == {apps[0].address}
    wait_until(lambda: get_status(client, apps[0]).safe_to_stop, lambda: str(client.backends.list()))


def test_enable_waits_for_a_backend_that_fails_its_check(site, client):
    kept, app = apps = site.start_apps(2)
    start_checked(site, client, web_service(apps, check=QUICK_CHECK, **ISSUED))
    client.backends.set_state(app.address, "disabled")
    wait_until(lambda: get_status(client, app).safe_to_stop, lambda: str(client.backends.list()))
    app.status = 500
    client.backends.set_state(app.address, "enabled")
    wait_until(lambda: get_status(client, app).health == "down", lambda: str(client.backends.list()))
    assert not get_status(client, app).gets_new_sessions
    with pytest.raises(FailedPrecondition):
        client.backends.set_state(kept.address, "draining")
    app.status = 200
    wait_until(lambda: get_status(client, app).gets_new_sessions, lambda: str(client.backends.list()))


def test_agent_without_the_service_vouches_for_no_backend(site, client):
    (app,) = site.start_apps(1)
    agent, haproxy = start_checked(site, client, web_service([app], check=QUICK_CHECK, **ISSUED))
    wait_until(lambda: get_status(client, app).gets_new_sessions)
    (agent.directory / "services.yaml").unlink()
    wait_until(lambda: "services file lacks the service" in str(client.backends.check_failover("web")))
    assert not get_status(client, app).gets_new_sessions
    assert send(haproxy.port).status == 200


def test_drain_waits_for_a_first_visitor_without_a_cookie(site, client):
    (app,) = site.start_apps(1)
    _, haproxy = start_checked(site, client, web_service([app], **ISSUED))
    assert {send(haproxy.port).status for _ in range(3)} == {200}
    wait_until(lambda: get_status(client, app).sessions == 1, lambda: str(client.backends.list()))


def test_drain_waits_for_users_whose_entries_a_restart_has_erased(site, client):
    (app,) = site.start_apps(1)
    agent, haproxy = start_checked(site, client, web_service([app], ttl="8s", check=QUICK_CHECK, **ISSUED))
    saved = agent.directory / "control.servers"
    wait_until(lambda: saved.exists() and app.address in saved.read_text(), "the host is no longer new")
    agent.kill()
    log_in(haproxy)
    logged_in_s = time.monotonic()
    haproxy.stop()
    agent.start()
    haproxy.start()
    client.backends.set_state(app.address, "draining", service="web", force=True)
    wait_until(lambda: get_status(client, app).safe_to_stop, lambda: str(client.backends.list()))
    assert time.monotonic() - logged_in_s >= 8


def test_agent_with_an_invalid_services_file_keeps_its_checks_and_is_not_ready(site, client):
    def get_problem():
        return send_control_request(agent.directory / "control", "GET", "/status", TIMEOUT_S)[1]["why"]

    (app,) = site.start_apps(1)
    agent, haproxy = start_checked(site, client, web_service([app], check=QUICK_CHECK, **ISSUED))
    (agent.directory / "services.yaml").write_text("services: {web: {tll: 1h}}")
    wait_until(lambda: "still using the previous services" in get_problem())
    agent.kill()
    agent.start()
    wait_until(lambda: (agent.directory / "control").exists() and "tll" in get_problem())
    app.stop()
    wait_until(lambda: "refused" in str(get_status(client, app).failures))
    app.status = 500
    app.start()
    wait_until(lambda: "500" in "".join(item.cause for item in get_status(client, app).failures))
    haproxy.reload()
    assert "mismatch" not in haproxy._log.read_text()


def test_states_survive_a_reload_without_the_agent(site, client):
    kept, drained, disabled = apps = site.start_apps(3)
    agent, peer_port = site.start_haproxy_agent(client.endpoints)
    haproxy = site.start_haproxy(agent, peer_port, web_service(apps, check=QUICK_CHECK, **ISSUED))
    users = log_in(haproxy)

    def set_states(*pairs):
        for app, state in pairs:
            client.backends.set_state(app.address, state, service="web", force=True)
        words = {"enabled": "UP", "draining": "DRAIN", "disabled": "MAINT"}
        expected = {app.address: words[state] for app, state in pairs}
        wait_until(lambda: expected.items() <= read_states(haproxy).items(), lambda: str(read_states(haproxy)))
        agent.kill()
        haproxy.reload()

    set_states((drained, "draining"), (disabled, "disabled"))
    assert set(log_in(haproxy).values()) == {kept.address}
    for user, backend in users.items():
        assert visit(user, haproxy) == (kept.address if backend == disabled.address else backend)
    agent.start()
    set_states((drained, "enabled"), (disabled, "enabled"))
    assert set(log_in(haproxy).values()) == {app.address for app in apps}


def test_failing_backend_keeps_its_sessions_until_it_refuses_connections(site, client):
    failing, *others = apps = site.start_apps(3)
    _, haproxy = start_checked(site, client, web_service(apps, check=QUICK_CHECK, **ISSUED))
    users = log_in(haproxy)
    failing.status = 500
    wait_state(haproxy, failing, "DRAIN")
    haproxy.reload()
    wait_state(haproxy, failing, "DOWN", "rocinante_web:checks")
    assert set(log_in(haproxy).values()) == {app.address for app in others}
    assert {user: visit(user, haproxy) for user in users} == users
    failing.stop()
    moved = {user: visit(user, haproxy) for user in users}
    failing.status = 200
    failing.start()
    wait_state(haproxy, failing, "UP")
    assert {user: visit(user, haproxy) for user in users} == moved
    assert failing.address not in moved.values()


def test_backend_that_most_observers_reach_keeps_its_sessions(site, client):
    hidden, _ = apps = site.start_apps(2)
    _, haproxy = start_checked(site, client, web_service(apps, check=QUICK_CHECK, **ISSUED))
    (user,) = [user for user, backend in log_in(haproxy, 2).items() if backend == hidden.address]
    site.enter_context(client.backends.track("web", [app.address for app in apps], check=bool)).wait()
    wait_until(lambda: client.backends.list("web")[0].balancers == 2)
    hidden.stop()
    with ThreadPoolExecutor(1) as pool:
        waiting = pool.submit(visit, user, haproxy)
        wait_state(haproxy, hidden, "DRAIN")
        wait_until(lambda: int(read_states(haproxy, column="wretr")[hidden.address]) >= 5)
        hidden.start()
        assert waiting.result() == hidden.address


@pytest.mark.extended
def test_file_of_the_previous_release_is_replaced_without_a_logout(site, client, monkeypatch):
    def render_released(*_):
        (file,) = site._directory.glob("*/services.yaml")
        return generate_with_release(PREVIOUS_RELEASE, file, "haproxy").replace(":35012", ":25012")

    services = web_service(site.start_apps(3), check=QUICK_CHECK, **ISSUED)
    agent, peer_port = site.start_haproxy_agent(client.endpoints)
    with monkeypatch.context() as patch:
        patch.setattr(harness, "render_backends", render_released)
        haproxy = site.start_haproxy(agent, peer_port, services)
    users = log_in(haproxy)
    wait_until(
        lambda: [item.gets_new_sessions for found in client.backends.list() for item in found.backends] == [True] * 3
    )
    assert "_held" in haproxy.files[1].read_text()
    current = site.start_haproxy(agent, peer_port, services)
    current.stop()
    haproxy.files[1].write_text(current.files[1].read_text())
    haproxy.reload()
    wait_until(lambda: re.search(r":agent,agent,.*,L7OK,", haproxy.run_command("show stat")))
    assert {user: visit(user, haproxy) for user in users} == users


def test_own_check_decides_without_the_agent(site, client):
    failing, other = apps = site.start_apps(2)
    agent, haproxy = start_checked(site, client, web_service(apps, check=QUICK_CHECK, **ISSUED))
    agent.kill()
    failing.status = 500
    wait_state(haproxy, failing, "DOWN")
    assert set(log_in(haproxy).values()) == {other.address}
    failing.status = 200
    wait_state(haproxy, failing, "UP")


def test_servers_stay_up_while_haproxy_is_at_its_connection_limit(site):
    (app,) = site.start_apps(1)
    haproxy = start_alone(site, web_service([app], check=QUICK_CHECK, **ISSUED))
    wait_until(lambda: re.search(rf"(?m)^rocinante_web,{app.address},.*L4OK", haproxy.run_command("show stat")))
    with socket.create_connection(("127.0.0.1", haproxy.port)):
        haproxy.run_command("set maxconn global 1")
        checks = len(app.paths)
        wait_until(lambda: len(app.paths) >= checks + 2)  # 2 s apart
        assert read_states(haproxy)[app.address] == "UP"


def test_maintenance_on_the_admin_socket_moves_the_sessions(site, client):
    closed, other = apps = site.start_apps(2)
    _, haproxy = start_checked(site, client, web_service(apps, **ISSUED))
    users = log_in(haproxy)
    haproxy.run_command(f"set server rocinante_web/{closed.address} state maint")
    assert {visit(user, haproxy) for user in users} == {other.address}


@pytest.mark.parametrize("has_agent", [True, False], ids=["agent", "alone"])
def test_move_after_keeps_sessions_on_a_backend_that_restarts(site, client, has_agent):
    restarted, _ = apps = site.start_apps(2)
    services = web_service(apps, moveAfter="5m", **ISSUED)
    haproxy = start_checked(site, client, services)[1] if has_agent else start_alone(site, services)
    (user,) = [user for user, backend in log_in(haproxy, 2).items() if backend == restarted.address]
    wait_until(lambda: haproxy.run_command("show stat").count("L4OK") >= 2)
    restarted.stop()
    assert user.open(haproxy.port).status == 503
    assert set(log_in(haproxy).values()) == {apps[1].address}
    restarted.start()
    assert visit(user, haproxy) == restarted.address


@pytest.mark.parametrize("has_failover", [False, True], ids=["local", "failover"])
def test_remote_backend_gets_its_own_users_and_new_ones_only_with_failover(site, client, has_failover):
    local, remote = site.start_apps(2)
    settings = {"check": QUICK_CHECK, "failover": has_failover, **ISSUED}
    (user,) = log_in(start_alone(site, web_service([remote], **settings)), 1)
    _, haproxy = start_checked(site, client, web_service([local], **settings), remote=[remote])
    assert visit(user, haproxy) == remote.address
    assert set(log_in(haproxy).values()) == {local.address}
    local.status = 500
    wait_until(lambda: get_status(client, local).health == "down")
    expected = remote if has_failover else local
    wait_until(lambda: set(log_in(haproxy).values()) == {expected.address})
    local.status = 200
    wait_state(haproxy, local, "UP")
    remote.stop()
    assert visit(user, haproxy) == local.address


def test_settings_of_the_service_apply(site, client):
    heavy, light, draining = apps = site.start_apps(3)
    backends = [{"address": heavy.address, "weight": 3}, light.address, {"address": draining.address, "draining": True}]
    check = QUICK_CHECK | {"path": "/health?a='%41'#$b", "status": ["200-204", 401], "drainStatus": 418}
    attributes = "Path=/a%20b; SameSite=Lax"
    _, haproxy = start_checked(
        site, client, web_service(apps, backends=backends, check=check, cookieAttributes=attributes, **ISSUED)
    )
    assert Counter(log_in(haproxy, 8).values()) == {heavy.address: 6, light.address: 2}
    assert send(haproxy.port).headers["Set-Cookie"].partition("; ")[2] == attributes
    wait_until(lambda: check["path"] in heavy.paths, lambda: str(heavy.paths))
    for status, state in (418, "DRAIN"), (401, "UP"), (302, "DRAIN"), (204, "UP"):
        heavy.status = status
        wait_state(haproxy, heavy, state)


def test_cookie_is_private_and_secure_with_tls(site):
    (app,) = site.start_apps(1)
    app.extra_headers = [("CDN-Cache-Control", "max-age=60")]
    haproxy = start_alone(site, web_service([app], **ISSUED))
    forged = {"Cookie": 'route-web="x|.; Domain=example.com; Max-Age=999999"'}
    for headers, attributes in (forged, ""), ({"X-Forwarded-Proto": "https"}, "; SameSite=None; Secure"):
        response = send(haproxy.port, "/", headers).headers
        assert re.fullmatch(r"route-web=\w{16}\|\.[-\w]{36}; Path=/; HttpOnly" + attributes, response["Set-Cookie"])
        assert response["Cache-Control"] == "private"
        assert "CDN-Cache-Control" not in response
    response = send(haproxy.port, "/login", {"Cookie": response["Set-Cookie"].partition(";")[0]}).headers
    assert "route-web" not in str(response)
    assert "CDN-Cache-Control" in response


@pytest.mark.parametrize("protocol", ["https", "h2", "h2c"])
def test_backend_is_reached_and_checked_with_its_protocol(site, tmp_path, protocol):
    ca = CertificateAuthority(tmp_path)
    ca.files("app", addresses=("app.test",))
    (pem := tmp_path / "app.pem").write_text((tmp_path / "app.crt").read_text() + (tmp_path / "app.key").read_text())
    address = f"[::1]:{free_port()}"
    options = "proto h2" if protocol == "h2c" else f"ssl crt {pem} alpn h2,http/1.1"
    text = f"frontend app\n  bind {address} {options}\n  http-request return status 200 hdr x-version %[req.ver]\n"
    for name, status in ("app.test", 200), ("other.test", 200 if protocol == "h2c" else 503):
        tls = {} if protocol == "h2c" else {"tls": {"ca": str(ca.path), "serverName": name}}
        services = web_service([], backends=[address], protocol=protocol, check=QUICK_CHECK, **tls, **ISSUED)
        haproxy = start_alone(site, services, read_example("haproxy/haproxy.cfg") + text)
        wait_until(lambda haproxy=haproxy: re.search(":checks,.*(L7OK|L6RSP)", haproxy.run_command("show stat")))
        wait_until(lambda haproxy=haproxy: re.search("(?m)^rocinante_web,.*L4", haproxy.run_command("show stat")))
        wait_until(lambda haproxy=haproxy, status=status: send(haproxy.port).status == status)
        response = send(haproxy.port)
        assert status != 200 or response.headers["X-Version"] == ("1.1" if protocol == "https" else "2.0")
        haproxy.stop()


@pytest.mark.parametrize(
    "method",
    [
        "cookie own insert indirect dynamic\n  dynamic-cookie-key key",
        "stick-table type string size 1k\n  stick store-response res.cook(sid)\n  stick match req.cook(sid)",
    ],
    ids=["cookie", "table"],
)
def test_handover_logs_nobody_out(site, tmp_path, method, capsys):
    apps = site.start_apps(3)
    services = web_service(apps, **ISSUED)
    (file := tmp_path / "services.yaml").write_text(json.dumps({"services": services}))
    selection, marking = generate(file, "haproxy", "--handover").split("# In your own backend:")
    own = f"backend app\n  balance roundrobin\n  {method}\n"
    own += "".join(f"  server s{app.port} {app.address}\n" for app in apps)
    text = read_example("haproxy/haproxy.cfg").replace("rocinante_web", "app") + "# selection\n" + own
    haproxy = start_alone(site, services, text)
    users = log_in(haproxy)
    table = haproxy.table("app") if "table" in method else {}
    config = haproxy.files[0]
    config.write_text(config.read_text().replace("# selection", selection) + marking)
    haproxy.reload()
    for key, columns in table.items():  # as its peers would
        haproxy.run_command(f"set table app key {key} data.server_id {columns['server_id']}")
    users |= log_in(haproxy, 2)
    assert {user: visit(user, haproxy) for user in users} == users
    arguments = ["proxy", "check", f"--services={file}", *(f"--haproxy={path}" for path in haproxy.files)]
    assert run(arguments) == 0, capsys.readouterr().err
    switched = start_alone(site, services)
    users |= log_in(switched, 2)
    for proxy in switched, haproxy, switched:
        assert {user: visit(user, proxy) for user in reversed(users)} == users


@pytest.mark.parametrize("name", ["web", "rpc"])
def test_haproxy_accepts_the_golden_services(tmp_path, name):
    (file := tmp_path / "rocinante.cfg").write_text(
        generate(ROOT / "tests/golden/services.yaml", "haproxy", f"--service={name}")
    )
    (main := tmp_path / "haproxy.cfg").write_text(read_example("haproxy/haproxy.cfg").replace("_web", f"_{name}"))
    result = subprocess.run(["haproxy", "-c", "-f", main, "-f", file], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
