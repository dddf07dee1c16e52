"""Tests the modules `backend` and `backend_info`, and the example deployment, with three nodes and an affinity agent.

The nodes require TLS and a token. The tests share them, and the last one kills the leader."""

import json
import socket
import ssl
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
import yaml

from rocinante.client import Client
from rocinante.net.tls import create_client_context
from rocinante.net.tokens import TOKEN_ENV_VAR, attach_authorities, bearer_header
from rocinante.server.auth.policy import hash_token
from tests.e2e.ansible.commands import BIN, run_ansible
from tests.e2e.ansible.modules import run_module
from tests.integration.agents.affinity.drains import get_backend, wait_connections
from tests.integration.agents.affinity.harness import Site, web_service
from tests.support.ca import CertificateAuthority
from tests.support.cluster import Cluster
from tests.support.polling import TIMEOUT_S, wait_until
from tests.support.ports import free_port

pytestmark = pytest.mark.slow
TOKENS = {name: f"token-of-the-{name}" for name in ("operator", "pipeline", "reader")}
CALLERS = [
    {"name": "operator", "token": hash_token(TOKENS["operator"]), "may": ["admin"]},
    {"name": "pipeline", "token": hash_token(TOKENS["pipeline"]), "may": ["backends: write web"]},
    {"name": "reader", "token": hash_token(TOKENS["reader"]), "may": ["backends: read web"]},
    {"name": "runner", "certificate": "runner.example.net", "may": ["backends: read api"]},
]
WAIT = {"wait": True, "wait_timeout": int(TIMEOUT_S)}


class Shop(ExitStack):
    """The services `web` and `api`, which have the same two backends."""

    def start(self, directory):
        self.ca = CertificateAuthority(directory / "ca")
        files = self.ca.files()
        tls = {"authority": str(self.ca.path), "certificate": str(files.certificate), "key": str(files.key)}
        (access := directory / "access.yaml").write_text(yaml.safe_dump({"callers": CALLERS}))
        (tokens := directory / "tokens").write_text("token-of-the-nodes")
        tokens.chmod(0o600)
        auth = {"accessFile": str(access), "tokenFile": str(tokens)}
        self.cluster = self.enter_context(Cluster(directory / "nodes", tls=tls, auth=auth))
        for node in self.cluster.nodes.values():
            node.tls = create_client_context(files)
            node.headers = bearer_header(TOKENS["operator"])
        self.cluster.start()
        self.cluster.wait_leader()
        site = self.enter_context(Site(directory))
        self.apps = site.start_apps(2)
        self.first, self.second = (app.address for app in self.apps)
        services = web_service(self.apps, check={"path": "/health", "interval": "200ms", "timeout": "20s"})
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv(TOKEN_ENV_VAR, TOKENS["operator"])
            patch.setenv("ROCINANTE_CACERT", str(self.ca.path))
            self.agent = site.start_agent(self.cluster.endpoints(), services | {"api": services["web"]})
            self.client = self.enter_context(Client(self.cluster.endpoints(), timeout_s=TIMEOUT_S))
        self.pool = self.enter_context(ThreadPoolExecutor())
        self.endpoints = [self.get_url(number) for number in self.cluster.nodes]

    def get_url(self, number):
        return self.cluster.url(number).replace("http:", "https:")

    def run(self, name="backend", **options):
        defaults = {"endpoints": self.endpoints, "ca_path": str(self.ca.path), "token": TOKENS["pipeline"]}
        defaults |= {"host": self.first, "service": "web"} if name == "backend" else {}
        return run_module(name, **defaults | options)

    def succeed(self, name="backend", **options):
        result = self.run(name, **options)
        assert not result["failed"], result
        return result

    def get_states(self, service="web"):
        return [get_backend(self.client, service, app.address).state for app in self.apps]

    def connect(self):
        return socket.create_connection(("127.0.0.1", self.apps[0].port))


@pytest.fixture(scope="module")
def running_shop(tmp_path_factory):
    with Shop() as shop:
        shop.start(tmp_path_factory.mktemp("shop"))
        yield shop


@pytest.fixture
def shop(running_shop):
    """Returns the shop when all its backends are in service."""
    shop = running_shop
    wait_until(lambda: len(shop.client.backends.list()) == 2, poll_s=0.1)
    shop.client.backends.change_states([shop.first, shop.second], "enabled")
    for app in shop.apps:
        app.status = 200
    wait_until(
        lambda: all(backend.gets_new_sessions for item in shop.client.backends.list() for backend in item.backends),
        lambda: str(shop.client.backends.list()),
        poll_s=0.1,
    )
    return shop


def test_check_mode_predicts_change_and_diff(shop):
    options = {"state": "drain", "owner": "ci", "reason": "für 42"}
    name = f"{shop.first} of web"
    drained = {"state": "draining", "owner": "ci", "reason": "für 42"}
    assert shop.run(**options, service=None)["error_reason"] == "BACKEND_HAS_OTHER_SERVICE"
    predicted = shop.succeed(**options, **WAIT, _ansible_check_mode=True)
    assert shop.get_states() == ["enabled", "enabled"]
    for result in predicted, shop.succeed(**options):
        assert result["changed"]
        assert result["diff"] == {"before": {name: {"state": "enabled"}}, "after": {name: drained}}
    assert shop.get_states() == ["draining", "enabled"]
    assert shop.get_states("api") == ["enabled", "enabled"], "the task names only one service"
    assert not shop.succeed(**options)["changed"]
    assert not shop.succeed(**options, _ansible_check_mode=True)["changed"]

    last = {"host": shop.second, "state": "draining", "_ansible_check_mode": True}
    assert shop.run(**last)["error_reason"] == "LAST_USABLE_BACKEND"
    assert "would wait for another backend" in shop.succeed(**last, **WAIT)["warnings"]
    assert shop.get_states() == ["draining", "enabled"]


def test_rejected_caller_changes_nothing(shop):
    wrong = shop.run(state="draining", token="not-a-token-of-anybody")
    assert wrong["error_reason"] == "UNAUTHENTICATED"
    assert "not-a-token" not in json.dumps(wrong)
    narrow = shop.run(state="draining", token=TOKENS["reader"])
    assert narrow["error_reason"] == "PERMISSION_DENIED"
    assert "backends: write" in narrow["msg"]
    assert shop.run(state="draining", ca_path=None)["error_reason"] == "UNTRUSTED_CERTIFICATE"
    plaintext = shop.run(state="draining", ca_path=None, endpoints=[shop.cluster.url(1)])
    assert plaintext["error_reason"] == "TLS_REQUIRED", plaintext
    assert shop.get_states() == ["enabled", "enabled"]


def test_info_identifies_caller_by_certificate_after_dead_first_node(shop):
    files = shop.ca.files("runner", addresses=("runner.example.net",))
    identity = {"token": None, "client_cert": str(files.certificate), "client_key": str(files.key)}
    endpoints = [f"https://127.0.0.1:{free_port()}", *shop.endpoints]
    result = shop.succeed("backend_info", endpoints=endpoints, address=shop.second, **identity)
    assert not result["changed"]
    (service,) = result["services"]
    assert service["name"] == "api"
    assert [(item["address"], item["health"], item["sessions"]) for item in service["backends"]] == [
        (shop.second, "up", 0)
    ]


def test_wait_times_out_on_open_connection_and_ends_at_deadline(shop):
    with shop.connect():
        shop.succeed(state="draining")
        wait_connections(shop.client, "web", shop.first, 1)
        result = shop.run(state="draining", reason="upgrade", wait=True, wait_timeout=1)
        assert result["error_reason"] == "WAIT_TIMED_OUT"
        assert result["changed"]
        assert "1 connection remains" in result["msg"]
        assert shop.get_states() == ["draining", "enabled"]

        result = shop.succeed(state="draining", deadline=1, **WAIT)
    assert result["deadline_passed"]
    assert not result["safe_to_stop"]
    assert "was disabled at its deadline" in result["warnings"]
    assert [(item["previous_state"], item["state"]) for item in result["backends"]] == [("draining", "disabled")]
    assert not shop.succeed(state="draining", deadline=1)["changed"]


@pytest.mark.extended
def test_deployment_leaves_backend_that_operator_disabled(shop):
    with shop.connect():
        drain = shop.pool.submit(shop.run, state="draining", owner="ci", **WAIT)
        wait_until(lambda: shop.get_states()[0] == "draining", poll_s=0.1)
        shop.client.backends.change_states([shop.first], "disabled", service="web", reason="disk failure")
        assert drain.result()["error_reason"] == "BACKEND_STATE_CHANGED"
    assert "operator has set it to disabled (disk failure)" in drain.result()["msg"]
    assert shop.run(state="enabled", owner="ci")["error_reason"] == "BACKEND_HAS_OTHER_OWNER"
    assert shop.get_states() == ["disabled", "enabled"]


@pytest.mark.extended
def test_drain_and_enable_wait_for_unhealthy_backend(shop):
    shop.apps[1].status = 500
    wait_until(lambda: get_backend(shop.client, "web", shop.second).health == "down", poll_s=0.1)
    drain = shop.pool.submit(shop.succeed, state="disabled", **WAIT)
    assert shop.run(state="draining", wait=True, wait_timeout=1)["error_reason"] == "LAST_USABLE_BACKEND"
    result = shop.run(host=shop.second, state="enabled", wait=True, wait_timeout=1)
    assert result["error_reason"] == "WAIT_TIMED_OUT"
    assert "500" in result["msg"]
    assert not drain.done()
    shop.apps[1].status = 200
    assert shop.succeed(host=shop.second, state="enabled", **WAIT)["backends"][0]["status"]["gets_new_sessions"]
    assert drain.result()["safe_to_stop"]


UPDATE_TASKS = """\
- ansible.builtin.uri: {url: "http://{{ deploy_backend }}/deploy", use_proxy: false, status_code: [200, 500]}
- ansible.builtin.fail:
  when: inventory_hostname == broken | default('')
"""


@pytest.mark.extended
def test_example_stops_at_failed_host_and_resumes(shop, tmp_path):
    (tmp_path / "update.yml").write_text(UPDATE_TASKS)
    variables = {
        "ansible_connection": "local",
        "ansible_host": "127.0.0.1",
        "ansible_python_interpreter": sys.executable,
        "deploy_backend": "{{ ansible_host }}:{{ app_port }}",
        "deploy_endpoints": shop.endpoints,
        "deploy_token": attach_authorities(TOKENS["pipeline"], [ssl.PEM_cert_to_DER_cert(shop.ca.path.read_text())]),
        "deploy_service": "web",
        "deploy_tasks": str(tmp_path / "update.yml"),
    }
    hosts = {f"app{number}": {"app_port": app.port} for number, app in enumerate(shop.apps, 1)}
    (tmp_path / "hosts.yml").write_text(yaml.safe_dump({"app": {"vars": variables, "hosts": hosts}}))

    def deploy(*options, succeeds):
        command = (str(BIN / "ansible-playbook"), "-i", str(tmp_path / "hosts.yml"), "examples/deploy.yml", "-vvv")
        result = run_ansible(tmp_path, *command, "--diff", *options)
        assert (result.returncode == 0) == succeeds, result.stdout + result.stderr
        assert TOKENS["pipeline"] not in result.stdout + result.stderr
        assert "[WARNING]" not in result.stderr or "--check" in options
        return [app.paths.count("/deploy") for app in shop.apps]

    shop.apps[0].status = 500
    assert deploy("-e", "deploy_health_timeout_s=1", succeeds=False) == [1, 0]
    assert shop.get_states() == ["disabled", "enabled"]
    shop.apps[0].status = 200
    assert deploy("-e", "broken=app2", succeeds=False) == [2, 1]
    assert shop.get_states() == ["enabled", "draining"]
    assert deploy("--check", succeeds=True) == [2, 1]
    assert shop.get_states() == ["enabled", "draining"]
    assert deploy(succeeds=True) == [3, 2]
    assert shop.get_states() == ["enabled", "enabled"]
    shop.client.backends.change_states([shop.second], "disabled", service="web")
    assert deploy(succeeds=False) == [3, 2]
    assert shop.get_states() == ["enabled", "disabled"]


def test_drain_outlasts_its_node_and_ends_with_last_connection(shop):
    leader = shop.cluster.wait_leader()
    endpoints = sorted(shop.endpoints, key=lambda url: url != shop.get_url(leader))
    with shop.connect():
        drain = shop.pool.submit(shop.succeed, endpoints=endpoints, state="draining", owner="ci", **WAIT)
        wait_connections(shop.client, "web", shop.first, 1)
        shop.cluster.kill(leader)
        shop.cluster.wait_leader(other_than=leader)
        assert not drain.done(), drain.result()
    result = drain.result()
    assert result["changed"]
    assert result["safe_to_stop"]
    assert not result["deadline_passed"]
    assert result["backends"][0]["status"]["connections"] == 0
    assert shop.succeed(endpoints=endpoints, state="enabled", owner="ci", **WAIT)["changed"]
    assert shop.get_states() == ["enabled", "enabled"]
