"""Tests the services file, the health states of backends, and the choice among them."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest

from rocinante.agents.affinity.agent import AffinityAgent, AffinityAgentOptions
from rocinante.agents.affinity.backends import BackendPool
from rocinante.agents.affinity.config import BackendConfig, HealthCheckConfig, load_services
from rocinante.agents.errors import AgentError
from rocinante.client import Client
from rocinante.errors import ConfigError
from rocinante.flows import Backend
from tests.support.ports import refused_endpoint

A, B, C = (Backend("10.0.0.5", port) for port in (1, 2, 3))


def make_pool(**check: int) -> BackendPool:
    pool = BackendPool("web")
    listed = {A: BackendConfig(A), B: BackendConfig(B, weight=3), C: BackendConfig(C, is_draining=True)}
    pool.configure(listed, HealthCheckConfig(**check))
    return pool


def count_choices(pool: BackendPool) -> Counter[Backend]:
    return Counter(pool.choose(number.to_bytes(2)) for number in range(1000))


def test_choice_follows_weights_health_and_draining() -> None:
    pool = make_pool()
    pool.record_checks({A: "", B: "", C: ""})
    assert count_choices(pool) == pytest.approx({A: 250, B: 750}, abs=50)
    pool.record_checks({A: "", B: "refused", C: ""})
    assert (set(count_choices(pool)), pool.keeps_sessions(B)) == ({A}, True)
    pool.record_checks({A: "refused", B: "refused", C: ""})
    assert (set(count_choices(pool)), pool.keeps_sessions(B)) == ({C}, False)


def test_thresholds_count_consecutive_results() -> None:
    pool = make_pool(fall=3, rise=2)
    states = ""
    for result in "+--+---++":
        pool.record_checks({A: "", B: "refused" if result == "-" else ""})
        states += "U" if B in pool.up else "k" if pool.keeps_sessions(B) else "D"
    assert states == "UkkkkkDkU"


def test_fault_of_the_host_moves_no_session() -> None:
    pool = make_pool()
    partial = {A: "", B: "refused", C: "refused"}
    for results in [partial, *[dict.fromkeys(partial, "refused")] * 5, partial, *[{A: "", B: None, C: None}] * 5]:
        pool.record_checks(results)
        assert all(map(pool.keeps_sessions, (A, B, C)))


@pytest.mark.parametrize(
    ("service", "cause"),
    [
        ("", "expected a mapping"),
        ("{}", "backends: missing"),
        ("{backends: ['web1;x:80']}", "an IP address and a port"),
        ("{backends: ['10.0.0.256:80']}", "an IP address and a port"),
        ("{backends: ['web1:0']}", "an IP address and a port"),
        ("{issued: true}", "requires cookie"),
        ("{cookie: a, issued: true, learned: true}", "cannot be combined with learned"),
        ("{mirror: sometimes}", "true or false"),
        ("{cookie: a, cookieAttributes: Secure}", "requires an issued"),
        ('{cookie: a, issued: true, cookieAttributes: "a\\r\\nb"}', "expected attributes"),
        ("{check: {path: health}}", "such as /health"),
        ("{check: {status: 200}}", "requires path"),
        ("{check: {path: /, status: 300-200}}", "a range such as"),
        ("{check: {interval: 1ms}}", "from 100ms"),
        ("{backends: [10.0.0.5]}", "an IP address and a port"),
        ("{backends: [{weight: 2}]}", "an IP address and a port"),
        ("{backends: [[]]}", "got a list"),
        ("{backends: ['10.0.0.5:80', '[::ffff:10.0.0.5]:80']}", "listed twice"),
        ("{backends: [{address: '10.0.0.5:80', weight: 0}]}", "from 1 to 1000"),
        ("{backends: [{address: '10.0.0.5:80', drain: true}]}", "did you mean draining"),
        ("{ttl: 10ms}", "ttl: expected a duration"),
        ("{cookie: a, header: b}", "cannot be combined"),
        ("{cookie: a=b}", "the name of a cookie"),
        ("{}\n  " + "a" * 64 + ": {}", "at most 63"),
    ],
)
def test_invalid_service_is_rejected_with_its_line(tmp_path: Path, service: str, cause: str) -> None:
    (tmp_path / "services.yaml").write_text(f"services:\n  web: {service}\n")
    with pytest.raises(ConfigError, match=rf"services.yaml:\d: services\..*{cause}"):
        load_services(tmp_path / "services.yaml")


def test_agent_refuses_address_that_other_hosts_reach(tmp_path: Path) -> None:
    with refused_endpoint() as endpoint, Client([endpoint]) as client, pytest.raises(AgentError, match="loopback"):
        AffinityAgent(client, AffinityAgentOptions(tmp_path, ("0.0.0.0:8082",)), print)
