"""Tests that limit files loaded in a subprocess yield the same rules, and that the decision thread gets real-time
priority where the system allows it."""

import asyncio
import json
import subprocess
import sys
from pathlib import Path
from typing import Any, cast

import pytest

from rocinante.agents.errors import AgentError
from rocinante.agents.ratelimit import config_reload, constants
from rocinante.agents.ratelimit.config import load_rules
from rocinante.agents.ratelimit.config_reload import load_rules_in_subprocess, run_in_time_slices
from rocinante.agents.ratelimit.metrics import RatelimitCounters
from rocinante.agents.ratelimit.rules import LimitRules
from rocinante.agents.ratelimit.service import RatelimitDecider
from rocinante.errors import ConfigError
from tests.integration.agents.ratelimit.sample_rules import SHOP_RULES


@pytest.fixture
def path(tmp_path: Path) -> Path:
    limits_path = tmp_path / "limits.yaml"
    limits_path.write_text(SHOP_RULES)
    (tmp_path / "empty.yaml").write_text("domain: empty")
    return limits_path


def test_subprocess_loads_same_rules(path: Path) -> None:
    expected, actual = load_rules([path.parent]), asyncio.run(load_rules_in_subprocess([path.parent]))
    assert actual.domains == expected.domains
    assert actual.count == expected.count == 7
    assert list(actual.iter_descriptors()) == list(expected.iter_descriptors())


def test_subprocess_reports_same_config_errors(path: Path) -> None:
    path.write_text("domain: a\ndescriptors: [{key: b, x: 1}]")
    with pytest.raises(ConfigError) as expected:
        load_rules([path])
    with pytest.raises(ConfigError) as actual:
        asyncio.run(load_rules_in_subprocess([path]))
    assert actual.value.problems == expected.value.problems


def test_subprocess_failure_is_not_config_error(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(config_reload, "_PROGRAM", "raise SystemExit(1)")
    with pytest.raises(AgentError, match="exited prematurely"):
        asyncio.run(load_rules_in_subprocess([path]))


def test_rule_metrics_exist_before_first_hit(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Metrics that are labeled with request values are created only on the first hit."""
    counters, no_client = RatelimitCounters(), cast(Any, None)
    decider = RatelimitDecider(no_client, LimitRules({}), counters)
    asyncio.run(run_in_time_slices(decider.replace_rules(load_rules([path]))))
    assert set(counters.rules) == {("shop", rule) for rule in ("user", "user_ann", "free", "code_404")}
    assert decider.rules.count == 7
    monkeypatch.setattr(constants, "PREALLOCATED_METRICS_MAX", 6)
    over_capacity = RatelimitCounters()
    RatelimitDecider(no_client, decider.rules, over_capacity)
    assert not over_capacity.rules, "the capacity is reserved for rules that are hit"
    old = decider.rules
    asyncio.run(run_in_time_slices(decider.replace_rules(LimitRules({}))))
    assert not old.domains


PRIORITY_SCRIPT = """
import json, threading
from rocinante.agents.ratelimit.thread_priority import enable_realtime_priority, has_realtime_priority
enabled, others = enable_realtime_priority(), []
thread = threading.Thread(target=lambda: others.append(has_realtime_priority()))
thread.start()
thread.join()
print(json.dumps([enabled, has_realtime_priority(), *others]))
"""


def probe_priority(*wrapper: str) -> Any:
    """Returns the result of `enable_realtime_priority` in a subprocess, and whether the calling thread and a thread
    started later have real-time priority."""
    return json.loads(
        subprocess.run([*wrapper, sys.executable, "-c", PRIORITY_SCRIPT], capture_output=True, check=True).stdout
    )


@pytest.mark.root
def test_only_decision_thread_gets_realtime_priority() -> None:
    """Some containers and cgroups deny real-time priority even to root. The agent still works there."""
    is_allowed = subprocess.run(["chrt", "--rr", "1", "true"], capture_output=True, check=False).returncode == 0
    assert probe_priority() == [is_allowed, is_allowed, False]


@pytest.mark.root
def test_priority_stays_normal_without_capability() -> None:
    assert probe_priority("setpriv", "--bounding-set=-sys_nice") == [False, False, False]
