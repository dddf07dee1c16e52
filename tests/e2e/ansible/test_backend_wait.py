"""Tests that the module `backend` waits exactly as long as the command line, and with the same result."""

import json
import random
from collections import Counter
from types import SimpleNamespace

import pytest

from rocinante.cli import backend_wait as cli_wait
from rocinante.cli.common import ConditionNotMet
from rocinante.errors import Unavailable
from rocinante.formats.backends import BackendChange, BackendHealth, BackendState, BackendStatus, ServiceStatus
from rocinante.formats.dataclass_convert import dataclass_to_dict
from tests.e2e.ansible.modules import import_plugin

module_wait = import_plugin("module_utils.backend_wait")
rest = import_plugin("module_utils.rest")
ADDRESSES = "10.0.0.5:8000", "10.0.0.6:8000"
DURATION_S = 4
CASES = 2000


class Clock:
    now_s = 0

    def monotonic(self):
        return self.now_s

    def sleep(self, seconds):
        self.now_s += seconds


def generate_status(rng, state):
    """Returns the services at one poll, or None if no node responds."""

    def generate_backend(address):
        (current,) = rng.choices([state, BackendState.DISABLED, *BackendState], [30, 8, 1, 1, 1])
        return BackendStatus(
            *(address, current, "", "", 0, False, ("dc1",), rng.choice(list(BackendHealth)), 1, 0, ()),
            sessions=rng.choice([None, 0, 2]),
            connections=rng.choice([None, 0, 1]),
            safe_to_stop=rng.random() < 0.6,
            gets_new_sessions=rng.random() < 0.3,
            owner="ci" if rng.random() < 0.97 else "",
            deadline_ms=rng.choice([0, 1000]),
        )

    backends = tuple(generate_backend(address) for address in ADDRESSES if rng.random() < 0.98)
    return None if rng.random() < 0.1 else [ServiceStatus("web", 1, rng.choice([(), ("lb1: silent",)]), backends)]


def to_json(items):
    return json.loads(json.dumps([dataclass_to_dict(item) for item in items]))


def run_command(clock, statuses, changes, owner):
    def list_services(*_, **__):
        if (status := statuses[int(clock.now_s)]) is None:
            raise Unavailable("no leader")
        return status

    wait = cli_wait.Wait(SimpleNamespace(backends=SimpleNamespace(list=list_services)), DURATION_S)
    try:
        if changes[0].state is BackendState.ENABLED:
            wait.until_serving(changes)
        else:
            wait.until_drained(changes, owner)
    except ConditionNotMet as error:
        return error.reason
    return "success"


def run_task(clock, statuses, changes, owner):
    def list_services(*_, **__):
        if (status := statuses[int(clock.now_s)]) is None:
            raise rest.Unavailable("no leader", "NO_LEADER")
        return to_json(status)

    wait = module_wait.Wait(SimpleNamespace(list_services=list_services), DURATION_S)
    try:
        if changes[0].state is BackendState.ENABLED:
            wait.until_serving(to_json(changes))
        else:
            wait.until_drained(to_json(changes), owner)
    except rest.ClusterError as error:
        return error.reason
    return "success"


@pytest.mark.slow
@pytest.mark.parametrize("state", [BackendState.DRAINING, BackendState.ENABLED])
def test_module_waits_like_command(state, monkeypatch):
    clock = Clock()
    for implementation in cli_wait, module_wait:
        monkeypatch.setattr(implementation, "time", clock)
        monkeypatch.setattr(implementation, "format_time", str)
    monkeypatch.setattr(cli_wait, "_print_progress", lambda _: None)
    outcomes = Counter()
    for seed in range(CASES):
        rng = random.Random(seed)
        statuses = [generate_status(rng, state) for _ in range(DURATION_S + 2)]
        changes = [
            BackendChange("web", address, state, state, True, rng.choice([0, 1000]))
            for address in ADDRESSES[: rng.randint(1, 2)]
        ]
        owner = rng.choice(["", "ci"])
        results = []
        for run in run_command, run_task:
            clock.now_s = 0
            results.append((run(clock, statuses, changes, owner), clock.now_s))
        assert results[0] == results[1], f"seed {seed}"
        outcomes[results[0][0]] += 1
    assert min(outcomes[name] for name in ("success", "WAIT_TIMED_OUT", "BACKEND_STATE_CHANGED")) > CASES / 50


def test_drain_warns_about_what_it_cannot_know(monkeypatch):
    monkeypatch.setattr(module_wait, "time", Clock())
    backend = {"address": ADDRESSES[0], "state": "draining", "safe_to_stop": True}
    service = {"name": "web", "unconfirmed": [], "backends": [backend], "warnings": ["no counts"], "excluded": ["lb1"]}
    wait = module_wait.Wait(SimpleNamespace(list_services=lambda *_, **__: [service]), DURATION_S, ["LB1", "lb9"])
    wait.until_drained([{"service": "web", "address": ADDRESSES[0], "deadline_ms": 0}], "")
    assert list(wait.warnings) == [
        "exclude: lb9 matches no host or datacenter of the service",
        "web: no counts",
    ]
