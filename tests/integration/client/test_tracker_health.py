"""Tests the health checks of Python balancers, and their identity, with a real node."""

import asyncio
import errno
import subprocess
import sys
import threading
import urllib.error
from contextlib import ExitStack

import pytest

from rocinante.backends.backend_record import CheckOutcome
from rocinante.client import Client, aio, constants
from rocinante.client.backends.check_rounds import CheckRounds, judge_result
from rocinante.errors import InvalidArgument
from rocinante.flows import Backend
from tests.integration.client.servers import WAIT_TIMEOUT_S, in_process_cluster
from tests.support.polling import wait_until

A, B = BACKENDS = "10.0.0.5:80", "10.0.0.6:80"
FAST = {"check_interval_s": 0.05}


@pytest.fixture(scope="module")
def cluster():
    with in_process_cluster(node_count=1) as cluster:
        yield cluster


@pytest.fixture
def client(cluster):
    with Client(cluster.endpoints, timeout_s=WAIT_TIMEOUT_S) as client:
        yield client


@pytest.fixture
def service(request):
    return f"s{abs(hash(request.node.name)) % 10**12}"


def get_health(client, service):
    services = client.backends.list(service, sessions=False)
    return [str(backend.health) for item in services for backend in item.backends]


def refuse(refusing):
    def check(backend):
        if str(backend) in refusing:
            raise ConnectionRefusedError

    return check


def test_failed_check_reaches_the_cluster_and_a_balancer_without_checks(client, service):
    refusing = set()
    with (
        client.backends.track(service, BACKENDS, check=refuse(refusing), **FAST) as checking,
        client.backends.track(service, BACKENDS) as following,
    ):
        assert checking.wait()
        wait_until(lambda: get_health(client, service) == ["up", "up"])
        refusing.add(A)
        wait_until(lambda: get_health(client, service) == ["down", "up"])
        for tracker in checking, following:
            wait_until(lambda tracker=tracker: tracker.get_plan().ending == {A})
            assert tracker.get_plan().targets == (B,)
        refusing.clear()
        wait_until(lambda: following.get_plan().targets == BACKENDS)


def test_balancer_that_alone_finds_a_failure_avoids_the_backend_but_moves_no_session(client, service):
    with ExitStack() as stack:
        alone, *others = (stack.enter_context(client.backends.track(service, BACKENDS)) for _ in range(3))
        for tracker in others:
            tracker.report_health(A, True)
        wait_until(lambda: get_health(client, service) == ["up", "unchecked"])
        alone.report_health(A, ConnectionRefusedError())
        assert alone.get_plan().targets == (B,)
        assert not alone.gets_new_sessions(A)
        wait_until(lambda: A in alone._view.verdict.backends and alone._view.verdict.backends[A].revision == 11)
        assert not alone.get_plan().ending
        assert others[0].get_plan().targets == BACKENDS
        others[0].report_health(A, ConnectionRefusedError())
        wait_until(lambda: alone.get_plan().ending == {A})


def test_reported_result_expires(client, service, monkeypatch):
    monkeypatch.setattr(constants, "BACKEND_RESULT_LIFETIME_S", 0.2)
    with client.backends.track(service, BACKENDS, **FAST) as tracker:
        tracker.report_health(A, False)
        assert tracker.get_plan().targets == (B,)
        wait_until(lambda: tracker.get_plan().targets == BACKENDS)
        wait_until(lambda: get_health(client, service) == ["unchecked", "unchecked"])


def test_enabled_backend_gets_no_confirmation_before_its_next_result(client, service):
    def get_status():
        return client.backends.list(service, A, sessions=False)[0]

    with client.backends.track(service, BACKENDS) as tracker:
        tracker.report_health(A, True)
        wait_until(lambda: get_health(client, service) == ["up", "unchecked"])
        client.backends.set_state(A, "draining", service=service)
        wait_until(lambda: client.backends.list(service, A)[0].backends[0].safe_to_stop)
        client.backends.set_state(A, "enabled", service=service)
        wait_until(lambda: tracker.get_plan().targets == BACKENDS)
        tracker.report_health(B, True)  # shows that the cluster has a later report
        wait_until(lambda: get_health(client, service) == ["up", "up"])
        assert not get_status().backends[0].gets_new_sessions
        tracker.report_health(A, True)
        wait_until(lambda: get_status().backends[0].gets_new_sessions)


def test_coroutine_check_runs_in_the_event_loop(cluster, service):
    async def main():
        loop = asyncio.get_running_loop()

        async def check(backend):
            assert asyncio.get_running_loop() is loop
            if str(backend) == A:
                await asyncio.Event().wait()

        async with (
            aio.Client(cluster.endpoints) as client,
            client.backends.track(service, BACKENDS, check=check, **FAST) as tracker,
        ):
            await asyncio.to_thread(wait_until, lambda: tracker.get_plan().targets == (B,))

    asyncio.run(main())


def test_hanging_check_fails_each_round_without_another_thread():
    calls, release = [], threading.Event()
    rounds = CheckRounds(lambda backend: calls.append(backend) or release.wait(), 0.01, None)
    backend = Backend(bytes((10, 0, 0, 5)), 80)
    for _ in range(3):
        assert rounds.run_round([backend])[backend].cause == "no response within 0.01 s"
    wait_until(lambda: calls)
    assert calls == [backend]
    release.set()
    wait_until(lambda: rounds.run_round([backend])[backend].is_pass)


def wrap(error):
    wrapper = urllib.error.URLError(error)
    wrapper.__context__ = error
    return wrapper


@pytest.mark.parametrize(
    ("result", "outcome"),
    [
        (None, CheckOutcome.PASSED),
        (True, CheckOutcome.PASSED),
        (False, CheckOutcome.UNHEALTHY),
        (TimeoutError(), CheckOutcome.UNHEALTHY),
        (wrap(ConnectionRefusedError()), CheckOutcome.REFUSED),
        (wrap(OSError(errno.EHOSTUNREACH, "")), CheckOutcome.UNREACHABLE),
        (wrap(OSError(errno.EMFILE, "")), CheckOutcome.UNKNOWN),
    ],
)
def test_result_of_a_check_has_an_outcome(result, outcome):
    assert judge_result(result).outcome is outcome


@pytest.mark.parametrize(
    "options", [{"check": "/health"}, {"check_interval_s": 0}, {"forget_after": "8d"}, {"forget_after": "soon"}]
)
def test_track_rejects_invalid_option(client, options):
    with pytest.raises(InvalidArgument, match=next(iter(options))):
        client.backends.track("web", BACKENDS, **options)


@pytest.mark.slow
def test_successor_of_a_killed_process_replaces_its_report_but_not_its_siblings(cluster, client, service):
    program = f"""
import os, sys
from rocinante.client import Client
with Client({cluster.endpoints!r}) as client, client.backends.track({service!r}, {BACKENDS!r}) as tracker:
    tracker.set_session_count(os.getpid())
    print(tracker.wait(), flush=True)
    sys.stdin.read()
"""

    def start():
        command = [sys.executable, "-c", program]
        process = stack.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE))
        assert process.stdout.readline() == b"True\n"
        return process

    def list_pids():
        (status,) = client.backends.check_failover(service, sessions=False).services
        return {balancer.sessions for balancer in status.balancers}

    with ExitStack() as stack:
        killed, sibling = start(), start()
        wait_until(lambda: list_pids() == {killed.pid, sibling.pid})
        killed.kill()
        killed.wait()
        successor = start()
        wait_until(lambda: list_pids() == {successor.pid, sibling.pid})
