"""Tests for host names as node addresses: normalization, identifying the local node, and listen addresses."""

import socket
import threading
from dataclasses import replace
from pathlib import Path

import pytest

from rocinante.config import ClusterConfig, NodeLockError, claim_node, load_config
from rocinante.config.external_checks import resolve_host_names
from rocinante.config.node_lock import local_node_addresses
from rocinante.config.parsers import parse_listen_addresses
from rocinante.identity import format_endpoint, server_id
from rocinante.net.resolver import RESOLVER, IpAddresses
from tests.support import fake_resolver
from tests.unit.config.helpers import loopback_config, write_config, yaml_with_nodes


def with_host_names(config: ClusterConfig, *addresses: str, listen: tuple[str, ...] = ()) -> ClusterConfig:
    """Returns a copy of `config` whose nodes have the given host names as their addresses."""
    nodes = zip(config.controllers, addresses, strict=False)
    return replace(config, controllers=tuple(replace(node, address=name, listen=listen) for node, name in nodes))


def test_node_ids_match_earlier_releases() -> None:
    """Node IDs are stored in data directories, so they must never change."""
    assert server_id("127.0.0.1", 35001) == 0xA74F70DC60FA9B31
    assert server_id("2001:DB8:0::1", 35001) == server_id("2001:db8::1", 35001)


@pytest.mark.parametrize("spelling", ["Node1.Example.NET", "node1.example.net.", "NODE1.example.net."])
def test_host_name_spellings_share_node_id(spelling: str) -> None:
    assert format_endpoint(spelling, 35001) == "node1.example.net:35001"
    assert server_id(spelling, 35001) == server_id("node1.example.net", 35001)
    assert server_id(spelling, 35001) != server_id("node1.example.net", 35002)


def test_config_with_host_names_loads(tmp_path: Path) -> None:
    text = yaml_with_nodes(
        "{address: Node1.Example., port: 1, rest: 2, listen: 0.0.0.0}",
        "{address: node2.example, port: 1, rest: 2, listen: ['::1', 10.0.0.1]}",
        "{address: rocinante_node3, port: 1, rest: 2}",
    )
    config, warnings = load_config(write_config(tmp_path, text))
    assert [node.endpoint for node in config.controllers] == ["node1.example:1", "node2.example:1", "rocinante_node3:1"]
    assert [node.listen for node in config.controllers] == [("0.0.0.0",), ("::1", "10.0.0.1"), ()]
    assert not warnings


def test_wildcard_listen_address_covers_specific_ones() -> None:
    assert parse_listen_addresses(["10.0.0.1", "0.0.0.0", "::1"]) == ("0.0.0.0", "::1")
    assert parse_listen_addresses(["10.0.0.1", "0.0.0.0", "0::0"]) == ("::",)


def test_process_runs_as_first_node_whose_name_resolves_to_this_host(monkeypatch: pytest.MonkeyPatch) -> None:
    # Documentation addresses (RFC 5737) are never assigned to an interface.
    fake_resolver.install_fake_dns(monkeypatch, far="192.0.2.1", near="203.0.113.77 127.0.0.1", here="127.0.0.1")
    with claim_node(with_host_names(loopback_config(3), "far", "near", "here")) as claimed:
        assert claimed.node.address == "near"
        assert claimed.listen == ("127.0.0.1",)


def test_host_names_are_resolved_concurrently(monkeypatch: pytest.MonkeyPatch) -> None:
    """The fake resolver responds only once all three lookups are in progress."""
    barrier = threading.Barrier(3)

    def fake_lookup(host: str) -> IpAddresses:
        try:
            barrier.wait(5)
        except threading.BrokenBarrierError:
            raise OSError("the lookups did not run concurrently") from None
        return ("192.0.2.1",) if host == "slow1" else ("203.0.113.77", "127.0.0.1")

    monkeypatch.setattr(RESOLVER, "_lookup_function", fake_lookup)
    assert local_node_addresses(with_host_names(loopback_config(3), "slow1", "slow2", "slow3")) == ["slow2", "slow3"]


def test_node_selection_error_is_transient_for_unresolved_host_name(monkeypatch: pytest.MonkeyPatch) -> None:
    records = fake_resolver.install_fake_dns(monkeypatch, far="192.0.2.1")
    config = with_host_names(loopback_config(2), "far", "late")
    for name, pattern in (
        ("node1", r"^cannot run as node1: far resolves to 192\.0\.2\.1, which is not an address of this host$"),
        ("node2", r"^cannot run as node2: late cannot be resolved yet: Name or service not known$"),
        (
            None,
            r"^no node of cluster test is available on this host \(node1: far resolves to .*; node2: "
            r"late cannot be resolved",
        ),
    ):
        with pytest.raises(NodeLockError, match=pattern) as exc_info:
            claim_node(config, name)
        assert exc_info.value.is_transient
    records["late"] = ("127.0.0.1",)
    with claim_node(config) as claimed:
        assert claimed.node.name == "node2"


def test_node_with_listen_address_needs_no_dns_record(monkeypatch: pytest.MonkeyPatch) -> None:
    fake_resolver.install_fake_dns(monkeypatch)
    config = with_host_names(loopback_config(1), "late", listen=("0.0.0.0",))
    with claim_node(config, "node1") as claimed:
        assert claimed.listen == ("0.0.0.0",)
    with claim_node(config, "node1", ("127.0.0.1",)) as claimed:
        assert claimed.listen == ("127.0.0.1",)
        with pytest.raises(NodeLockError, match=r"late:\d+ is claimed by this process") as exc_info:
            claim_node(config, "node1")
        assert not exc_info.value.is_transient
    with (
        socket.create_server(("127.0.0.1", config.controllers[0].port)),
        pytest.raises(NodeLockError, match="is in use"),
    ):
        claim_node(config, "node1")


def test_stale_dns_record_does_not_select_node(monkeypatch: pytest.MonkeyPatch) -> None:
    """The process is node2 and runs in a container that was assigned the previous address of node1."""
    fake_resolver.install_fake_dns(monkeypatch, first="127.0.0.1", second="192.0.2.9")
    config = with_host_names(loopback_config(2), "first", "second")
    with pytest.raises(
        NodeLockError, match=r"node1: cannot identify this node by its host name, .*: use --name"
    ) as exc_info:
        claim_node(config, listen=("0.0.0.0",))
    assert not exc_info.value.is_transient
    with claim_node(config, "node2", ("0.0.0.0",)) as claimed:
        assert claimed.node.address == "second"
    with claim_node(with_host_names(loopback_config(1), "first"), listen=("0.0.0.0",)) as claimed:
        assert claimed.node.address == "first"


def test_resolve_host_names_returns_addresses_and_warnings(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    fake_resolver.install_fake_dns(
        monkeypatch, node1="192.0.2.1", alias="192.0.2.1 192.0.2.9", debian="127.0.1.1", dc2="192.0.2.5"
    )
    text = yaml_with_nodes(
        "{address: node1, port: 1, rest: 2}",
        "{address: alias, port: 1, rest: 2}",
        "{address: debian, port: 1, rest: 2}",
        "{address: late, port: 1, rest: 2}",
        "{address: 192.0.2.7, port: 1, rest: 2}",
    )
    path = write_config(tmp_path, f"{text}    datacenters: [{{name: dc2, controllers: [{{address: dc2, port: 1}}]}}]\n")
    resolved, warnings = resolve_host_names(path, load_config(path)[0])
    assert resolved == {
        "node1": ("192.0.2.1",),
        "alias": ("192.0.2.1", "192.0.2.9"),
        "debian": ("127.0.1.1",),
        "late": (),
        "dc2": ("192.0.2.5",),
    }
    prefix = f"{path}:4: artifact.cluster.controllers: "
    assert warnings == [
        f"{prefix}late cannot be resolved (Name or service not known): the nodes will wait for it",
        f"{prefix}node1 and node2 both resolve to 192.0.2.1:1: each node must be listed only once",
        f"{prefix}debian resolves to 127.0.1.1 on this host, which other hosts cannot reach: correct /etc/hosts, "
        "or set `listen` for node3",
    ]
