"""Tests `rocinante backend` and `client.backends` against real nodes. The tests write the balancers' reports."""

import asyncio
import json
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import replace
from itertools import count

import httpx
import pytest

from rocinante.backends.records import AFFINITY_AGENT, BalancerReport, digest_intents, encode_report
from rocinante.backends.votes import BackendEntry, Loss, Vote
from rocinante.cli import backend_wait
from rocinante.client import Client, RestClient, aio
from rocinante.client.connection import Connection
from rocinante.errors import EXIT_CONDITION, EXIT_FAILED, EXIT_USAGE, FailedPrecondition, Reason
from rocinante.flows import FlowRecord, session_flow
from rocinante.flows.session import StatusKind
from rocinante.state.cluster_versions import LATEST_CLUSTER_VERSION
from tests.integration.cli.runner import split_columns
from tests.support.cluster import Cluster
from tests.support.polling import TIMEOUT_S, wait_until

pytestmark = pytest.mark.slow
A, B = "192.0.2.1:80", "192.0.2.2:80"
IDLE = BackendEntry(Vote.UP, connections=0)
DEAD = BackendEntry(Vote.DEAD, connections=0, cause="connection refused")
SERVICE_NUMBERS = count()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("backends")) as cluster:
        cluster.start()
        cluster.wait_cluster_version(LATEST_CLUSTER_VERSION.number)
        with Client(cluster.endpoints()) as client:
            client.backends.set_state("192.0.2.9:80", "disabled", service="gone", reason="retired", force=True)
        for endpoint in cluster.endpoints():
            with Client(endpoint, discover=False) as member:
                wait_until(lambda member=member: not member.backends.list()[0].unconfirmed, poll_s=0.2)
        yield cluster


class Service:
    """A service of one test. Its balancer confirms the states whenever the command pauses between two polls."""

    def __init__(self, client, cli):
        self.name = f"web{next(SERVICE_NUMBERS)}"
        self.client = client
        self.entries = {A: IDLE, B: IDLE}
        self.steps = []
        """What happens in the next pauses."""
        self._cli = cli
        self.report()

    def report(self, instance=1, **fields):
        statuses = [backend for item in self.client.backends.list(self.name) for backend in item.backends]
        digest = digest_intents(backend for backend in statuses if backend.state != "enabled")
        report = BalancerReport(instance, 1000, self.entries, self.name, AFFINITY_AGENT, f"lb{instance}", 7, digest)
        report = report._replace(**{"counts_connections": True} | fields)
        self.client.flows.put(encode_report(self.name, StatusKind.REPORT, report, 0), ttl=900)

    def pause(self):
        if self.steps:
            self.steps.pop(0)()
        self.report()

    def add_session(self):
        self.client.flows.put([FlowRecord(session_flow(self.name, "ann"), backend=A)], ttl="1h")

    def change(self, state, address=A, **options):
        return self.client.backends.change_states(address, state, service=self.name, **options)

    def get_backend(self):
        return self.client.backends.list(self.name, A)[0].backends[0]

    def run(self, *arguments):
        return self._cli("backend", *arguments, "--service", self.name)

    def run_json(self, *arguments):
        result = self.run(*arguments, "-o", "json")
        assert result.status == 0, result.err
        return json.loads(result.out)

    def fail(self, *arguments):
        """Returns the exit status and the reason."""
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("ROCINANTE_ERROR_FORMAT", "json")
            result = self.run(*arguments)
        return result.status, json.loads(result.err)["error"]["reason"]


@pytest.fixture
def service(cluster, cli, monkeypatch):
    monkeypatch.setenv("ROCINANTE_CLUSTER", ",".join(cluster.endpoints()))
    pause = backend_wait.Wait.pause
    with Client(cluster.endpoints(), timeout_s=TIMEOUT_S) as client:
        service = Service(client, cli)
        monkeypatch.setattr(backend_wait, "POLL_INTERVAL_S", 0.05)
        monkeypatch.setattr(backend_wait.Wait, "pause", lambda *args, **kw: (service.pause(), pause(*args, **kw)))
        yield service


@pytest.fixture
def patient_clients(monkeypatch):
    """Keeps new clients from retrying a slow change. The retry would find it applied, and report no change."""
    monkeypatch.setitem(Connection.__init__.__kwdefaults__, "try_timeout_s", TIMEOUT_S)


@pytest.mark.usefixtures("patient_clients")
def test_json_says_what_changed(service):
    change = {"service": service.name, "address": A, "state": "draining", "deadline_ms": 0}
    for previous, changed in ("enabled", True), ("draining", False):
        assert service.run_json("drain", A) == {
            "address": A,
            "state": "draining",
            "services": [service.name],
            "changed": changed,
            "backends": [change | {"previous_state": previous, "changed": changed}],
        }
    document = service.run_json("enable", "192.0.2.1", B)
    assert document["address"] is None
    assert [(item["address"], item["changed"]) for item in document["backends"]] == [(A, True), (B, False)]


def test_node_resolves_host_name(service):
    service.entries["127.0.0.1:81"] = IDLE
    service.report()
    assert service.run("drain", "localhost:81").text == f"127.0.0.1:81 is draining in {service.name}\n"
    assert "127.0.0.1" in service.run("drain", "localhost:82").err


def test_errors_have_reasons(service):
    service.change("disabled", reason="disk failure")
    assert service.fail("enable", A, "--owner", "ci") == (EXIT_FAILED, Reason.BACKEND_HAS_OTHER_OWNER)
    assert service.fail("drain", "192.0.2.3") == (EXIT_FAILED, Reason.UNKNOWN_BACKEND)
    assert service.fail("drain", B, "--wait", "0.2") == (EXIT_FAILED, Reason.LAST_USABLE_BACKEND)
    assert service.fail("enable", A, "--owner", "") == (EXIT_USAGE, "")
    assert service.fail("drain", A, "--exclude", "lb1") == (EXIT_USAGE, "")
    service.add_session()
    assert service.fail("drain", A, "--wait", "0.2") == (EXIT_CONDITION, Reason.WAIT_TIMED_OUT)


def test_wait_shows_what_remains_and_warns_once(service):
    service.add_session()
    service.entries[A] = IDLE._replace(connections=2)

    def end_use():
        service.entries[A] = IDLE
        service.client.flows.delete([session_flow(service.name, "ann")])
        service.report(2, counts_connections=False)

    service.steps = [lambda: None, end_use]
    result = service.run("drain", A, "--deadline", "1h", "--wait", "1m")
    assert result.text == f"{A} is draining in {service.name}, and safe to stop\n"
    assert "1 session remains, 2 connections remain\n" in result.err
    assert result.err.count("- 1 session: dc1\n") == 1
    assert result.err.count("- 2 connections: affinity agent on lb1 in dc1, pid 7\n") == 1
    assert max(map(len, result.err.splitlines())) <= 120
    assert "its deadline is 2" in result.err
    assert "its last session expires at 2" in result.err
    assert "unless it is used or released before" in result.err
    assert result.err.count("warning") == result.err.count("does not count open connections") == 1


def test_exclusion_skips_balancer_and_is_reported(service):
    service.report(2)
    assert "lb2 in dc1, pid 7: has not confirmed" in service.run("drain", A, "--wait", "0.2").err
    arguments = "drain", A, "--wait", "1m", "--exclude", "lb2", "--exclude", "typo"
    document = service.run_json(*arguments)
    assert (document["excluded"], document["unmatched_exclusions"]) == (["lb2"], ["typo"])
    assert service.run(*arguments).text.splitlines()[1:] == [
        "excluded: lb2",
        "not excluded, because nothing has that name: typo",
    ]


def test_wait_skips_sessions_of_dead_backend(service):
    service.add_session()
    service.entries[A] = DEAD._replace(loss=Loss.CONNECTIONS)
    assert "it is down, so its sessions and connections were not" in service.run("drain", A, "--wait", "1m").text


def test_wait_retries_while_backend_is_the_last_usable_one(service):
    service.change("draining", B)
    service.steps = [lambda: service.change("enabled", B)]
    result = service.run("drain", A, "--wait", "1m")
    assert result.status == 0
    assert "last usable backend" in result.err


@pytest.mark.parametrize(
    ("arguments", "state"), [(["drain"], "enabled"), (["drain", "--owner", "ci"], "disabled"), (["enable"], "draining")]
)
def test_wait_fails_when_somebody_else_changes_the_state(service, arguments, state):
    service.change("draining", owner="ci")
    service.report()
    service.steps = [lambda: service.change(state)]
    assert service.fail(*arguments, A, "--wait", "1m") == (EXIT_CONDITION, Reason.BACKEND_STATE_CHANGED)


def test_enable_waits_until_backend_gets_new_sessions(service):
    service.change("draining")
    service.entries[A] = DEAD
    service.report()
    assert service.fail("enable", A, "--wait", "0.2") == (EXIT_CONDITION, Reason.WAIT_TIMED_OUT)
    service.steps = [lambda: service.entries.update({A: IDLE})]
    result = service.run("enable", A, "--wait", "1m")
    assert "connection refused" in result.err
    assert result.text == f"{A} is enabled in {service.name}, and gets new sessions\n"


def test_deadline_ends_wait_and_reports_what_was_cut(service, cli):
    service.add_session()
    service.entries[A] = IDLE._replace(connections=2)
    service.change("draining", owner="ci")
    service.report()
    arguments = "drain", A, "--owner", "ci", "--deadline", "0.1"
    service.run(*arguments)
    wait_until(lambda: service.get_backend().state == "disabled", poll_s=0.1)
    result = service.run(*arguments, "--wait", "1m")
    assert "has not confirmed" in result.err
    assert result.text == f"{A} is disabled in {service.name}: its deadline cut 1 session and 2 connections\n"
    assert "stay open until you stop the backend" in result.err
    document = service.run_json(*arguments, "--wait", "1m")
    expected = {"state": "disabled", "changed": False, "safe_to_stop": False, "cut_sessions": 1, "cut_connections": 2}
    assert document.items() >= expected.items()

    header, row = map(split_columns, service.run("list").text.splitlines()[:2])
    assert dict(zip(header, row, strict=True)).items() >= {"CONNECTIONS": "2", "OWNER": "ci"}.items()
    wait_until(lambda: "(owner ci, 1 session and 2 connections cut)" in cli("events").text, poll_s=0.2)


def test_status_mentions_backend_that_no_balancer_lists(service, cli):
    assert "Backend 192.0.2.9:80 of gone is disabled: retired; no balancer lists it any more" in cli("status").text
    item = {"service": "gone", "address": "192.0.2.9:80", "state": "disabled"}
    assert item in json.loads(cli("status", "-o", "json").out)["backends_out_of_service"]


@pytest.mark.usefixtures("patient_clients")
def test_rest_and_asynchronous_clients_make_the_same_changes(service, cluster):
    options = {"service": service.name, "owner": "ci", "deadline_s": 3600}

    async def change():
        async with aio.Client(cluster.endpoints()) as client:
            return await client.backends.change_states([A], "draining", **options)

    with RestClient(cluster.url(1)) as rest:
        first = rest.backends.change_states("192.0.2.1", "draining", **options)
        assert first.changed
        assert first.backends[0].deadline_ms == service.get_backend().deadline_ms > 0
        assert rest.backends.change_states(A, "draining", **options) == asyncio.run(change())
        with pytest.raises(FailedPrecondition) as caught:
            rest.backends.change_states(A, "enabled", service=service.name, owner="other")
    assert caught.value.reason == Reason.BACKEND_HAS_OTHER_OWNER
    for fields in {}, {"address": A, "backends": [A]}, {"backends": A}, {"backends": [1]}, {"backends": []}:
        response = httpx.post(f"{cluster.url(1)}/v1/backends/status", json={"state": "enabled"} | fields)
        assert response.status_code == 400, fields


def test_one_of_concurrent_owners_on_different_nodes_wins(service, cluster):
    def drain(client, owner):
        try:
            client.backends.change_states(A, "draining", service=service.name, owner=owner)
        except FailedPrecondition:
            return None
        return owner

    with ExitStack() as stack, ThreadPoolExecutor(3) as pool:
        clients = [stack.enter_context(Client(endpoint, discover=False)) for endpoint in cluster.endpoints()]
        for _ in range(10):
            winners = list(filter(None, pool.map(drain, clients, ("ann", "bob", "eve"))))
            assert winners == [service.get_backend().owner]
            service.change("enabled")


def test_deadline_survives_the_leader(service, cluster):
    leader = cluster.wait_leader()
    service.change("draining", deadline_s=1)
    cluster.kill(leader)
    wait_until(lambda: service.get_backend().has_passed_deadline, poll_s=0.1)
    cluster.start(leader)


def test_deadline_survives_restart_of_all_nodes(tmp_path):
    with Cluster(tmp_path, 1) as cluster, Client(cluster.endpoints(), timeout_s=60) as client:
        cluster.start()
        cluster.wait_cluster_version(LATEST_CLUSTER_VERSION.number)
        client.backends.change_states(A, "draining", service="web", force=True, deadline_s=1)
        cluster.kill(1)
        cluster.start()
        wait_until(lambda: client.backends.list()[0].backends[0].has_passed_deadline, poll_s=0.1)


def test_deadline_ends_wait_for_a_silent_host_that_status_has_shown(service, cli):
    report = BalancerReport(2, 0, {}, service.name, AFFINITY_AGENT, "lost", 7)
    (record,) = encode_report(service.name, StatusKind.REPORT, report, 0)
    service.client.flows.put([replace(record, updated_ms=int(1000 * time.time()) - 600_000)], ttl=900)
    cause = "affinity agent on lost in dc1, pid 7: silent for 10 min"
    wait_until(lambda: f"Drains of {service.name} will wait for the {cause}" in " ".join(cli("status").text.split()))
    document = service.run_json("drain", A, "--deadline", "0.1", "--wait", "1m")
    assert document["deadline_passed"]
    assert not document["safe_to_stop"]
    assert document["warnings"] == [f"{service.name}: the deadline ended the wait for {cause}"]
