"""Tests that limit files loaded in a subprocess yield the same rules, and that the decision thread gets real-time
priority where the system allows it."""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
from pathlib import Path
from typing import Any, cast

import pytest

from rocinante.agents.errors import AgentError
from rocinante.agents.ratelimit import bounds, config_reload
from rocinante.agents.ratelimit.config import load_rules
from rocinante.agents.ratelimit.config_reload import in_pieces, load_rules_aside
from rocinante.agents.ratelimit.metrics import RatelimitTally
from rocinante.agents.ratelimit.rules import LimitRules
from rocinante.agents.ratelimit.service import Decider
from rocinante.errors import ConfigError
from tests.integration.agents.ratelimit.sample_rules import SHOP


@pytest.fixture
def path(tmp_path: Path) -> Path:
    made = tmp_path / "limits.yaml"
    made.write_text(SHOP)
    (tmp_path / "empty.yaml").write_text("domain: empty")
    return made


def test_the_rules_arrive_as_they_are_in_the_files(path: Path) -> None:
    expected, found = load_rules([path.parent]), asyncio.run(load_rules_aside([path.parent]))
    assert found.domains == expected.domains
    assert found.count == expected.count == 7
    assert list(found.descriptors()) == list(expected.descriptors())


def test_mistakes_arrive_too(path: Path) -> None:
    path.write_text("domain: a\ndescriptors: [{key: b, x: 1}]")
    with pytest.raises(ConfigError) as expected:
        load_rules([path])
    with pytest.raises(ConfigError) as found:
        asyncio.run(load_rules_aside([path]))
    assert found.value.problems == expected.value.problems


def test_a_process_that_fails_is_no_mistake_in_the_files(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(config_reload, "_PROGRAM", "raise SystemExit(1)")
    with pytest.raises(AgentError, match="exited prematurely"):
        asyncio.run(load_rules_aside([path]))


def test_the_figures_of_a_rule_begin_before_its_first_hit(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Metrics that are labeled with request values are created only on the first hit."""
    tally, nobody = RatelimitTally(), cast(Any, None)
    decider = Decider(nobody, LimitRules({}), tally)
    asyncio.run(in_pieces(decider.use(load_rules([path]))))
    assert set(tally.rules) == {("shop", rule) for rule in ("user", "user_ann", "free", "code_404")}
    assert decider.rules.count == 7
    monkeypatch.setattr(bounds, "METRICS_BEGUN_MAX", 6)
    many = RatelimitTally()
    Decider(nobody, decider.rules, many)
    assert not many.rules, "the capacity is reserved for rules that are hit"
    old = decider.rules
    asyncio.run(in_pieces(decider.use(LimitRules({}))))
    assert not old.domains


SCRIPT = """
import json, threading
from rocinante.agents.ratelimit.priority import enable_realtime_priority, has_realtime_priority
enabled, others = enable_realtime_priority(), []
thread = threading.Thread(target=lambda: others.append(has_realtime_priority()))
thread.start()
thread.join()
print(json.dumps([enabled, has_realtime_priority(), *others]))
"""


def started(*by: str) -> Any:
    """Returns the result of `enable_realtime_priority` in a subprocess, and whether the calling thread and a thread
    started later have real-time priority."""
    return json.loads(subprocess.run([*by, sys.executable, "-c", SCRIPT], capture_output=True, check=True).stdout)


@pytest.mark.root
def test_only_the_thread_that_decides_comes_first() -> None:
    """Some containers and cgroups deny real-time priority even to root. The agent still works there."""
    is_allowed = subprocess.run(["chrt", "--rr", "1", "true"], capture_output=True, check=False).returncode == 0
    assert started() == [is_allowed, is_allowed, False]


@pytest.mark.root
def test_without_leave_it_runs_as_any_other_program() -> None:
    assert started("setpriv", "--bounding-set=-sys_nice") == [False, False, False]
