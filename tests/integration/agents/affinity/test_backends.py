"""Tests the services file, the health states of backends, and the choice among them."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from rocinante.agents.affinity.agent import AffinityAgent, AffinityAgentOptions
from rocinante.agents.affinity.backends import BackendPool
from rocinante.agents.affinity.config import BackendConfig, ServiceConfig, load_services
from rocinante.agents.errors import AgentError
from rocinante.client import Client
from rocinante.errors import ConfigError
from rocinante.flows import Backend
from tests.support.ports import refused_endpoint

A, B, C = (Backend("10.0.0.5", port) for port in (1, 2, 3))
CONFIG = ServiceConfig("web", (BackendConfig(A), BackendConfig(B, weight=3), BackendConfig(C, is_draining=True)))


def count_choices(pool: BackendPool) -> Counter[Backend]:
    return Counter(pool.choose(number.to_bytes(2)) for number in range(1000))


def test_choice_follows_weights_health_and_draining() -> None:
    pool = BackendPool(CONFIG)
    pool.record_checks({A: True, B: True, C: True})
    assert count_choices(pool) == pytest.approx({A: 250, B: 750}, abs=50)
    pool.record_checks({A: True, B: False, C: True})
    assert (set(count_choices(pool)), pool.keeps_sessions(B)) == ({A}, True)
    pool.record_checks({A: False, B: False, C: True})
    assert (set(count_choices(pool)), pool.keeps_sessions(B)) == ({C}, False)


def test_fault_of_the_host_moves_no_session() -> None:
    pool = BackendPool(CONFIG)
    partial = {A: True, B: False, C: False}
    for results in [partial, *[dict.fromkeys(partial, False)] * 5, partial, *[{A: True, B: None, C: None}] * 5]:
        pool.record_checks(results)
        assert all(map(pool.keeps_sessions, (A, B, C)))


@pytest.mark.parametrize(
    ("service", "cause"),
    [
        ("", "expected a mapping"),
        ("{}", "backends: missing"),
        ("{backends: ['web1:80']}", "an IP address and a port"),
        ("{backends: [10.0.0.5]}", "an IP address and a port"),
        ("{backends: [{weight: 2}]}", "an IP address and a port"),
        ("{backends: [[]]}", "got a list"),
        ("{backends: ['10.0.0.5:80', '[::ffff:10.0.0.5]:80']}", "listed twice"),
        ("{backends: [{address: '10.0.0.5:80', weight: 0}]}", "from 1 to 1000"),
        ("{backends: [{address: '10.0.0.5:80', drain: true}]}", "did you mean draining"),
        ("{ttl: 10ms}", "ttl: expected a duration"),
        ("{cookie: a, header: b}", "cannot be combined"),
        ("{cookie: a=b}", "the name of a cookie"),
        ("{}\n  a-name-that-is-too-long: {}", "at most 16"),
    ],
)
def test_invalid_service_is_rejected_with_its_line(tmp_path: Path, service: str, cause: str) -> None:
    (tmp_path / "services.yaml").write_text(f"services:\n  web: {service}\n")
    with pytest.raises(ConfigError, match=rf"services.yaml:\d: services\..*{cause}"):
        load_services(tmp_path / "services.yaml")


def test_agent_refuses_address_that_other_hosts_reach(tmp_path: Path) -> None:
    with refused_endpoint() as endpoint, Client([endpoint]) as client, pytest.raises(AgentError, match="loopback"):
        AffinityAgent(client, AffinityAgentOptions(tmp_path, ("0.0.0.0:8082",)), print)
