"""Tests node startup before the node has resolved its own address or discovered its cluster's lineage."""

import errno
import json
import logging
import socket
from dataclasses import replace

import httpx
import pytest

from rocinante.config import ClusterConfig, NodeLockError, claim_node
from rocinante.server.daemon import discovery, startup_probe
from rocinante.server.daemon.discovery import claim_node_with_retry
from rocinante.server.node import constants
from tests.support import fake_resolver
from tests.support.fake_resolver import FakeDns
from tests.unit.config.helpers import loopback_config


def make_config(*addresses: str) -> ClusterConfig:
    config = loopback_config(len(addresses))
    nodes = zip(config.controllers, addresses, strict=True)
    return replace(config, controllers=tuple(replace(node, address=address) for node, address in nodes))


class ScriptedDnsClock:
    """Replaces the `time` module. Each call to `sleep` applies the next update to the DNS records."""

    def __init__(self, records: FakeDns, *steps: dict[str, tuple[str, ...]]) -> None:
        self._records, self._steps = records, list(steps)

    def sleep(self, _seconds: float) -> None:
        self._records.update(self._steps.pop(0))


def test_startup_waits_until_hostname_resolves_locally_and_logs_reason(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    records = fake_resolver.install_fake_dns(monkeypatch, node2="192.0.2.1")
    steps = ScriptedDnsClock(records, {}, {"node1": ("203.0.113.77",)}, {"node1": ("127.0.0.1",)})
    monkeypatch.setattr(discovery, "time", steps)
    caplog.set_level(logging.INFO, logger=discovery.__name__)
    with claim_node_with_retry(make_config("node1", "node2"), "node1") as claimed:
        assert claimed.listen == ("127.0.0.1",)
    assert [record.getMessage() for record in caplog.records] == [
        "not ready, retrying: cannot run as node1: node1 cannot be resolved yet: Name or service not known",
        "not ready, retrying: cannot run as node1: node1 resolves to 203.0.113.77, "
        "which is not an address of this host",
        "node1 is listening on 127.0.0.1",
        "node1 resolves to 127.0.0.1 on this host, which other hosts cannot reach: fix /etc/hosts or set `listen`",
    ]


def test_health_probes_respond_while_startup_waits_for_dns(monkeypatch: pytest.MonkeyPatch) -> None:
    config = make_config("node1", "node2")
    port = config.controllers[0].rest
    records, responses = fake_resolver.install_fake_dns(monkeypatch), {}
    monkeypatch.setattr(startup_probe, "primary_addresses", lambda: ["127.0.0.1"])

    class ProbingClock(ScriptedDnsClock):
        def sleep(self, _seconds: float) -> None:
            for path in ("livez", "readyz", "v1/status"):
                response = httpx.get(f"http://127.0.0.1:{port}/{path}", timeout=60, trust_env=False)
                responses[path] = response.status_code, response.text
            super().sleep(0)

    monkeypatch.setattr(discovery, "time", ProbingClock(records, {"node1": ("127.0.0.1",)}))
    reason = "not ready: cannot run as node1: node1 cannot be resolved yet: Name or service not known"
    with claim_node_with_retry(config, "node1"):
        assert responses["livez"] == (200, "ok\n")
        assert responses["readyz"] == (503, f"{reason}\n")
        assert responses["v1/status"][0] == 503
        assert json.loads(responses["v1/status"][1]) == {"error": {"code": "UNAVAILABLE", "message": reason}}
        socket.create_server(("127.0.0.1", port)).close()


def test_node_waiting_for_dns_releases_address_owned_by_peer(monkeypatch: pytest.MonkeyPatch) -> None:
    config = make_config("node1", "node2")
    first, second = config.controllers
    config = replace(config, controllers=(first, replace(second, rest=first.rest)))
    reached = list[bool]()

    class ConnectingClock(ScriptedDnsClock):
        def sleep(self, _seconds: float) -> None:
            with socket.socket() as probe:
                reached.append(not probe.connect_ex(("127.0.0.1", first.rest)))
            super().sleep(0)

    monkeypatch.setattr(startup_probe, "primary_addresses", lambda: ["127.0.0.1"])
    monkeypatch.setattr(constants, "ADDRESS_LOOKUP_TIMEOUT_S", 60.0)
    records = fake_resolver.install_fake_dns(monkeypatch)
    steps = ConnectingClock(records, {"node2": ("127.0.0.1",)}, {"node1": ("127.0.0.1",), "node2": ("127.0.0.2",)})
    monkeypatch.setattr(discovery, "time", steps)
    with claim_node_with_retry(config, "node1"):
        assert reached == [True, False]


def test_node_waiting_for_dns_binds_only_configured_listen_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    config = make_config("node1")
    port = config.controllers[0].rest
    reached = dict[str, bool]()

    class ConnectingClock(ScriptedDnsClock):
        def sleep(self, _seconds: float) -> None:
            for host in ("127.0.0.1", "127.0.0.2"):
                with socket.socket() as probe:
                    reached[host] = not probe.connect_ex((host, port))
            super().sleep(0)

    monkeypatch.setattr(
        discovery, "time", ConnectingClock(fake_resolver.install_fake_dns(monkeypatch), {"node1": ("127.0.0.1",)})
    )
    with claim_node_with_retry(config, None, ("127.0.0.2",)):
        assert reached == {"127.0.0.1": False, "127.0.0.2": True}


def test_node_waiting_for_dns_does_not_block_other_node_on_same_host(monkeypatch: pytest.MonkeyPatch) -> None:
    """The nodes use the same port on different addresses."""
    config = make_config("node1", "node2")
    first, second = config.controllers
    config = replace(config, controllers=(first, replace(second, rest=first.rest)))
    listened = list[tuple[str, ...]]()

    class ClaimingClock(ScriptedDnsClock):
        def sleep(self, _seconds: float) -> None:
            with claim_node(config, "node2") as other:
                listened.append(other.listen)
            super().sleep(0)

    records = fake_resolver.install_fake_dns(monkeypatch, node2="127.0.0.2")
    monkeypatch.setattr(discovery, "time", ClaimingClock(records, {}, {"node1": ("127.0.0.1",)}))
    with claim_node_with_retry(config, "node1") as claimed:
        assert (claimed.listen, listened) == (("127.0.0.1",), [("127.0.0.2",)] * 2)


def test_running_node_listens_on_new_hostname_address(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    records = fake_resolver.install_fake_dns(monkeypatch, node1="127.0.0.1")
    monkeypatch.setattr(constants, "ADDRESS_POLL_S", 0.0)
    monkeypatch.setattr(constants, "ADDRESS_LOOKUP_TIMEOUT_S", 60.0)
    grpc, rest = list[str](), list[str]()

    def open_rest(address: str) -> None:
        if "ready" not in records:
            raise OSError(errno.EADDRINUSE, "taken")
        rest.append(address)

    with claim_node_with_retry(make_config("node1"), "node1") as claimed:
        watcher = discovery.HostnameWatcher(claimed, grpc.append, open_rest)
        watcher.poll()
        assert (grpc, rest) == ([], [])
        records["node1"] = ("203.0.113.77", "127.0.0.2")
        watcher.poll()
        assert (grpc, rest) == (["127.0.0.2"], [])
        assert "node1 now resolves to 127.0.0.2, but the node cannot listen there: taken" in caplog.text
        records["ready"] = ()
        watcher.poll()
        watcher.poll()
        assert (grpc, rest) == (["127.0.0.2"], ["127.0.0.2"])
        del records["node1"]
        watcher.poll()
    with claim_node_with_retry(make_config("node1"), "node1", ("127.0.0.1",)) as claimed:
        records["node1"] = ("127.0.0.2",)
        discovery.HostnameWatcher(claimed, grpc.append).poll()
        assert grpc == ["127.0.0.2"], "an explicit `listen` must not follow the host name"


def test_startup_fails_without_retry_if_node_is_already_running(monkeypatch: pytest.MonkeyPatch) -> None:
    fake_resolver.install_fake_dns(monkeypatch, node1="127.0.0.1")
    config = make_config("node1")
    with claim_node_with_retry(config, "node1"), pytest.raises(NodeLockError, match="is claimed by this process"):
        claim_node_with_retry(config, "node1")
