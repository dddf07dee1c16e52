"""Tests for host names as node addresses: normalization, identifying the local node, and listen addresses."""

from __future__ import annotations

import socket
import threading
from dataclasses import replace
from pathlib import Path

import pytest

from rocinante.config import ClaimError, ClusterConfig, claim, load_config
from rocinante.config.external_checks import look_names_up
from rocinante.config.node_lock import addresses_here
from rocinante.config.parsers import listen_addresses
from rocinante.identity import endpoint, server_id
from rocinante.net.resolver import RESOLVER, Addresses
from tests.support import fake_resolver
from tests.unit.config.helpers import controllers, local, write


def named(config: ClusterConfig, *addresses: str, listen: tuple[str, ...] = ()) -> ClusterConfig:
    """Returns a copy of `config` whose nodes have the given host names as their addresses."""
    nodes = zip(config.controllers, addresses, strict=False)
    return replace(config, controllers=tuple(replace(node, address=name, listen=listen) for node, name in nodes))


def test_ids_are_those_of_earlier_versions() -> None:
    """Node IDs are stored in data directories, so they must never change."""
    assert server_id("127.0.0.1", 35001) == 0xA74F70DC60FA9B31
    assert server_id("2001:DB8:0::1", 35001) == server_id("2001:db8::1", 35001)


@pytest.mark.parametrize("spelling", ["Node1.Example.NET", "node1.example.net.", "NODE1.example.net."])
def test_two_spellings_of_a_name_are_one_node(spelling: str) -> None:
    assert endpoint(spelling, 35001) == "node1.example.net:35001"
    assert server_id(spelling, 35001) == server_id("node1.example.net", 35001)
    assert server_id(spelling, 35001) != server_id("node1.example.net", 35002)


def test_a_file_with_names(tmp_path: Path) -> None:
    file = controllers(
        "{address: Node1.Example., port: 1, rest: 2, listen: 0.0.0.0}",
        "{address: node2.example, port: 1, rest: 2, listen: ['::1', 10.0.0.1]}",
        "{address: rocinante_node3, port: 1, rest: 2}",
    )
    config, warnings = load_config(write(tmp_path, file))
    assert [node.endpoint for node in config.controllers] == ["node1.example:1", "node2.example:1", "rocinante_node3:1"]
    assert [node.listen for node in config.controllers] == [("0.0.0.0",), ("::1", "10.0.0.1"), ()]
    assert not warnings


def test_an_address_for_all_covers_others() -> None:
    assert listen_addresses(["10.0.0.1", "0.0.0.0", "::1"]) == ("0.0.0.0", "::1")
    assert listen_addresses(["10.0.0.1", "0.0.0.0", "0::0"]) == ("::",)


def test_the_name_of_this_host_is_claimed(monkeypatch: pytest.MonkeyPatch) -> None:
    # Documentation addresses (RFC 5737) are never assigned to an interface.
    fake_resolver.use(monkeypatch, far="192.0.2.1", near="203.0.113.77 127.0.0.1", here="127.0.0.1")
    with claim(named(local(3), "far", "near", "here")) as mine:
        assert mine.controller.address == "near"
        assert mine.listen == ("127.0.0.1",)


def test_a_resolver_that_is_slow_is_waited_for_once(monkeypatch: pytest.MonkeyPatch) -> None:
    """The fake resolver responds only once all three lookups are in progress."""
    together = threading.Barrier(3)

    def look_up(host: str) -> Addresses:
        try:
            together.wait(5)
        except threading.BrokenBarrierError:
            raise OSError("the lookups did not run concurrently") from None
        return ("192.0.2.1",) if host == "slow1" else ("203.0.113.77", "127.0.0.1")

    monkeypatch.setattr(RESOLVER, "_look_up", look_up)
    assert addresses_here(named(local(3), "slow1", "slow2", "slow3")) == ["slow2", "slow3"]


def test_a_name_without_an_address_may_get_one(monkeypatch: pytest.MonkeyPatch) -> None:
    records = fake_resolver.use(monkeypatch, far="192.0.2.1")
    config = named(local(2), "far", "late")
    for name, said in (
        ("node1", r"^cannot run as node1: far resolves to 192\.0\.2\.1, which is not an address of this host$"),
        ("node2", r"^cannot run as node2: late cannot be resolved yet: Name or service not known$"),
        (None, r"^no node of cluster test is available on this host \(node1: far resolves to .*; node2: late cannot be resolved"),
    ):
        with pytest.raises(ClaimError, match=said) as failed:
            claim(config, name)
        assert failed.value.may_pass
    records["late"] = ("127.0.0.1",)
    with claim(config) as mine:
        assert mine.controller.name == "node2"


def test_who_says_where_to_listen_needs_no_address(monkeypatch: pytest.MonkeyPatch) -> None:
    fake_resolver.use(monkeypatch)
    config = named(local(1), "late", listen=("0.0.0.0",))
    with claim(config, "node1") as mine:
        assert mine.listen == ("0.0.0.0",)
    with claim(config, "node1", ("127.0.0.1",)) as mine:
        assert mine.listen == ("127.0.0.1",)
        with pytest.raises(ClaimError, match=r"late:\d+ is claimed by this process") as failed:
            claim(config, "node1")
        assert not failed.value.may_pass
    with socket.create_server(("127.0.0.1", config.controllers[0].port)), pytest.raises(ClaimError, match="is in use"):
        claim(config, "node1")


def test_an_old_record_does_not_make_a_node_another_one(monkeypatch: pytest.MonkeyPatch) -> None:
    """The process is node2 and runs in a container that was assigned the previous address of node1."""
    fake_resolver.use(monkeypatch, first="127.0.0.1", second="192.0.2.9")
    config = named(local(2), "first", "second")
    with pytest.raises(ClaimError, match=r"node1: cannot identify this node by its host name, .*: use --name") as failed:
        claim(config, listen=("0.0.0.0",))
    assert not failed.value.may_pass
    with claim(config, "node2", ("0.0.0.0",)) as mine:
        assert mine.controller.address == "second"
    with claim(named(local(1), "first"), listen=("0.0.0.0",)) as mine:
        assert mine.controller.address == "first"


def test_what_each_name_gives_now(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fake_resolver.use(monkeypatch, node1="192.0.2.1", alias="192.0.2.1 192.0.2.9", debian="127.0.1.1", dc2="192.0.2.5")
    file = controllers(
        "{address: node1, port: 1, rest: 2}",
        "{address: alias, port: 1, rest: 2}",
        "{address: debian, port: 1, rest: 2}",
        "{address: late, port: 1, rest: 2}",
        "{address: 192.0.2.7, port: 1, rest: 2}",
    )
    path = write(tmp_path, f"{file}    datacenters: [{{name: dc2, controllers: [{{address: dc2, port: 1}}]}}]\n")
    found, warnings = look_names_up(path, load_config(path)[0])
    assert found == {
        "node1": ("192.0.2.1",),
        "alias": ("192.0.2.1", "192.0.2.9"),
        "debian": ("127.0.1.1",),
        "late": (),
        "dc2": ("192.0.2.5",),
    }
    where = f"{path}:4: artifact.cluster.controllers: "
    assert warnings == [
        f"{where}late cannot be resolved (Name or service not known): the nodes will wait for it",
        f"{where}node1 and node2 both resolve to 192.0.2.1:1: each node must be listed only once",
        f"{where}debian resolves to 127.0.1.1 on this host, which other hosts cannot reach: correct /etc/hosts, or set `listen` for node3",
    ]
