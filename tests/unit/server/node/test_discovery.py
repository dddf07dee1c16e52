"""Tests node startup before the node has resolved its own address or discovered its cluster's lineage."""

from __future__ import annotations

import errno
import json
import logging
import socket
import threading
from dataclasses import replace

import httpx
import pytest

from rocinante.config import ClaimError, ClusterConfig, Controller, claim
from rocinante.net.resolver import RESOLVER
from rocinante.server.daemon import discovery, startup_probe
from rocinante.server.daemon.discovery import Told, claim_patiently, lineage_of_the_others
from rocinante.server.node import bounds
from tests.support import fake_resolver
from tests.support.fake_resolver import Names
from tests.unit.config.helpers import local


def named(*addresses: str) -> ClusterConfig:
    config = local(len(addresses))
    nodes = zip(config.controllers, addresses, strict=True)
    return replace(config, controllers=tuple(replace(node, address=address) for node, address in nodes))


class Steps:
    """Replaces the `time` module. Each call to `sleep` applies the next update to the DNS records."""

    def __init__(self, records: Names, *steps: dict[str, tuple[str, ...]]) -> None:
        self._records, self._steps = records, list(steps)

    def sleep(self, _seconds: float) -> None:
        self._records.update(self._steps.pop(0))


def test_it_waits_for_its_name_and_says_why(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    records = fake_resolver.use(monkeypatch, node2="192.0.2.1")
    steps = Steps(records, {}, {"node1": ("203.0.113.77",)}, {"node1": ("127.0.0.1",)})
    monkeypatch.setattr(discovery, "time", steps)
    caplog.set_level(logging.INFO, logger=discovery.__name__)
    with claim_patiently(named("node1", "node2"), "node1") as mine:
        assert mine.listen == ("127.0.0.1",)
    assert [record.getMessage() for record in caplog.records] == [
        "not ready, retrying: cannot run as node1: node1 cannot be resolved yet: Name or service not known",
        "not ready, retrying: cannot run as node1: node1 resolves to 203.0.113.77, which is not an address of this host",
        "node1 is listening on 127.0.0.1",
        "node1 resolves to 127.0.0.1 on this host, which other hosts cannot reach: fix /etc/hosts or set `listen`",
    ]


def test_probes_get_an_answer_meanwhile(monkeypatch: pytest.MonkeyPatch) -> None:
    config = named("node1", "node2")
    port = config.controllers[0].rest
    records, said = fake_resolver.use(monkeypatch), {}
    monkeypatch.setattr(startup_probe, "main_addresses", lambda: ["127.0.0.1"])

    class Probes(Steps):
        def sleep(self, _seconds: float) -> None:
            for path in ("livez", "readyz", "v1/status"):
                answer = httpx.get(f"http://127.0.0.1:{port}/{path}", timeout=60, trust_env=False)
                said[path] = answer.status_code, answer.text
            super().sleep(0)

    monkeypatch.setattr(discovery, "time", Probes(records, {"node1": ("127.0.0.1",)}))
    why = "not ready: cannot run as node1: node1 cannot be resolved yet: Name or service not known"
    with claim_patiently(config, "node1"):
        assert said["livez"] == (200, "ok\n")
        assert said["readyz"] == (503, f"{why}\n")
        assert said["v1/status"][0] == 503
        assert json.loads(said["v1/status"][1]) == {"error": {"code": "UNAVAILABLE", "message": why}}
        socket.create_server(("127.0.0.1", port)).close()


def test_while_it_waits_it_leaves_the_main_address_to_another_node_that_has_it(monkeypatch: pytest.MonkeyPatch) -> None:
    config = named("node1", "node2")
    first, second = config.controllers
    config = replace(config, controllers=(first, replace(second, rest=first.rest)))
    reached = list[bool]()

    class Look(Steps):
        def sleep(self, _seconds: float) -> None:
            with socket.socket() as asking:
                reached.append(not asking.connect_ex(("127.0.0.1", first.rest)))
            super().sleep(0)

    monkeypatch.setattr(startup_probe, "main_addresses", lambda: ["127.0.0.1"])
    monkeypatch.setattr(bounds, "ADDRESS_WAIT_S", 60.0)
    records = fake_resolver.use(monkeypatch)
    steps = Look(records, {"node2": ("127.0.0.1",)}, {"node1": ("127.0.0.1",), "node2": ("127.0.0.2",)})
    monkeypatch.setattr(discovery, "time", steps)
    with claim_patiently(config, "node1"):
        assert reached == [True, False]


def test_while_it_waits_it_answers_only_where_it_will_listen(monkeypatch: pytest.MonkeyPatch) -> None:
    config = named("node1")
    port = config.controllers[0].rest
    reached = dict[str, bool]()

    class Look(Steps):
        def sleep(self, _seconds: float) -> None:
            for host in ("127.0.0.1", "127.0.0.2"):
                with socket.socket() as asking:
                    reached[host] = not asking.connect_ex((host, port))
            super().sleep(0)

    monkeypatch.setattr(discovery, "time", Look(fake_resolver.use(monkeypatch), {"node1": ("127.0.0.1",)}))
    with claim_patiently(config, None, ("127.0.0.2",)):
        assert reached == {"127.0.0.1": False, "127.0.0.2": True}


def test_while_it_waits_others_on_its_host_can_begin(monkeypatch: pytest.MonkeyPatch) -> None:
    """The nodes use the same port on different addresses."""
    config = named("node1", "node2")
    first, second = config.controllers
    config = replace(config, controllers=(first, replace(second, rest=first.rest)))
    listened = list[tuple[str, ...]]()

    class Other(Steps):
        def sleep(self, _seconds: float) -> None:
            with claim(config, "node2") as other:
                listened.append(other.listen)
            super().sleep(0)

    records = fake_resolver.use(monkeypatch, node2="127.0.0.2")
    monkeypatch.setattr(discovery, "time", Other(records, {}, {"node1": ("127.0.0.1",)}))
    with claim_patiently(config, "node1") as mine:
        assert (mine.listen, listened) == (("127.0.0.1",), [("127.0.0.2",)] * 2)


def test_it_follows_its_name_while_it_runs(monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture) -> None:
    records = fake_resolver.use(monkeypatch, node1="127.0.0.1")
    monkeypatch.setattr(bounds, "ADDRESS_LOOK_S", 0.0)
    monkeypatch.setattr(bounds, "ADDRESS_WAIT_S", 60.0)
    grpc, rest = list[str](), list[str]()

    def late(address: str) -> None:
        if "ready" not in records:
            raise OSError(errno.EADDRINUSE, "taken")
        rest.append(address)

    with claim_patiently(named("node1"), "node1") as mine:
        own = discovery.OwnName(mine, grpc.append, late)
        own.look()
        assert (grpc, rest) == ([], [])
        records["node1"] = ("203.0.113.77", "127.0.0.2")
        own.look()
        assert (grpc, rest) == (["127.0.0.2"], [])
        assert "node1 now resolves to 127.0.0.2, but the node cannot listen there: taken" in caplog.text
        records["ready"] = ()
        own.look()
        own.look()
        assert (grpc, rest) == (["127.0.0.2"], ["127.0.0.2"])
        del records["node1"]
        own.look()
    with claim_patiently(named("node1"), "node1", ("127.0.0.1",)) as mine:
        records["node1"] = ("127.0.0.2",)
        discovery.OwnName(mine, grpc.append).look()
        assert grpc == ["127.0.0.2"], "an explicit `listen` must not follow the host name"


def test_it_does_not_wait_for_what_does_not_pass(monkeypatch: pytest.MonkeyPatch) -> None:
    fake_resolver.use(monkeypatch, node1="127.0.0.1")
    config = named("node1")
    with claim_patiently(config, "node1"), pytest.raises(ClaimError, match="is claimed by this process"):
        claim_patiently(config, "node1")


@pytest.fixture
def config(monkeypatch: pytest.MonkeyPatch) -> ClusterConfig:
    """Returns a configuration whose peers all report the lineage of a restored cluster."""

    def answer(_config: ClusterConfig, other: Controller, *_more: object) -> Told:
        return Told(other.name, "2026-11-23")

    monkeypatch.setattr(discovery, "_ask", answer)
    config = local(2)
    own, other = config.controllers
    return replace(config, controllers=(own, replace(other, address="other")))


def test_a_name_that_does_not_exist_is_not_waited_for(config: ClusterConfig, monkeypatch: pytest.MonkeyPatch) -> None:
    fake_resolver.use(monkeypatch)
    monkeypatch.setattr(discovery, "sleep", pytest.fail)
    assert lineage_of_the_others(config, config.controllers[0], "") == ""


def test_a_resolver_that_is_not_ready_is_waited_for(config: ClusterConfig, monkeypatch: pytest.MonkeyPatch) -> None:
    records, ready = fake_resolver.use(monkeypatch, other="192.0.2.1"), threading.Event()

    def look_up(host: str) -> tuple[str, ...]:
        if not ready.is_set():
            raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
        return records(host)

    monkeypatch.setattr(RESOLVER, "_look_up", look_up)
    monkeypatch.setattr(discovery, "sleep", lambda _seconds: ready.set())
    assert lineage_of_the_others(config, config.controllers[0], "") == "2026-11-23"
