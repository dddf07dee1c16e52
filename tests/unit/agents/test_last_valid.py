"""Tests that every agent with a file of services or limits can start after a typo in it."""

from unittest import mock

import pytest

from rocinante.agents.affinity.agent import AffinityAgent, AffinityAgentOptions
from rocinante.agents.balancer.runner import BalancerOptions, BalancerRunner
from rocinante.agents.ratelimit.agent import RatelimitAgent, RatelimitAgentOptions
from rocinante.errors import ConfigError
from tests.support.gateway_plans import FakeHost
from tests.unit.agents.balancer.fake_plane import FakePlane

SERVICES = "services: {web: {protocol: tcp, listen: '192.0.2.1:80', backends: ['10.0.0.5:80']}}\n"
LIMITS = "domain: web\ndescriptors: [{key: a, rate_limit: {unit: second, requests_per_unit: 1}}]\n"


def start_affinity(file, state, uses_copy):
    options = AffinityAgentOptions(file, state_directory=state, uses_last_valid=uses_copy)
    agent = AffinityAgent(mock.MagicMock(), options, print)
    agent._file.watcher.close()
    assert list(agent.configs) == ["web"]
    return agent.collect_metrics().why


def start_balancer(file, state, uses_copy):
    options = BalancerOptions(file, "agent", state_directory=state, uses_last_valid=uses_copy)
    runner = BalancerRunner(FakePlane(), FakeHost(), options, mock.MagicMock, print)
    runner._file.watcher.close()
    runner._loop.close()
    assert list(runner.configs) == ["web"]
    return runner._file.problem


def start_ratelimit(file, state, uses_copy):
    options = RatelimitAgentOptions((file,), copy_directory=state if uses_copy else None)
    agent = RatelimitAgent(mock.MagicMock(), options, print)
    agent._watcher.close()
    return agent._config_error


@pytest.mark.parametrize(
    ("start", "text"), [(start_affinity, SERVICES), (start_balancer, SERVICES), (start_ratelimit, LIMITS)]
)
def test_agent_starts_with_its_last_valid_file_and_reports_the_error(tmp_path, start, text):
    file, state = tmp_path / "file.yaml", tmp_path / "state"
    file.write_text(text)
    assert not start(file, state, True)
    file.write_text(f"{text}typo: 1\n")
    for _ in range(2):
        assert "typo" in start(file, state, True)
    with pytest.raises(ConfigError, match="typo"):
        start(file, state, False)
    file.unlink()
    assert "file.yaml" in start(file, state, True)
    (state / "last-valid.json").write_text("[")
    with pytest.raises(ConfigError, match=r"file\.yaml"):
        start(file, state, True)
