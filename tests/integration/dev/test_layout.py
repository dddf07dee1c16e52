"""Tests how `rocinante dev` assigns ports and directories to one cluster or to several datacenters."""

from __future__ import annotations

import os
import shutil
import socket
from pathlib import Path

import pytest

from rocinante.config import StorageEngine, load_config
from rocinante.tools.dev.forwarder import Route
from rocinante.tools.dev.layout import DevError, NodePlace, config_path, is_usual, locked, passed_over, wipe
from rocinante.tools.dev.layout import lay_out as lay_out_all
from tests.support.ports import free_block

DISK, MEMORY = StorageEngine.LEVELDB, StorageEngine.MEMORY


def lay_out(directory: Path, nodes: int, storage: StorageEngine, base_port: int | None) -> list[NodePlace]:
    places, routes = lay_out_all(directory, 1, nodes, storage, base_port)
    assert not routes
    return places


def test_the_yaml_is_one_that_a_node_loads(tmp_path: Path) -> None:
    places = lay_out(tmp_path, 3, MEMORY, None)
    config, warnings = load_config(config_path(tmp_path))
    assert [(c.name, c.address, c.port, c.rest) for c in config.controllers] == [
        (place.name, "127.0.0.1", place.port, place.rest) for place in places
    ]
    assert config.storage.engine is MEMORY
    assert not warnings
    assert len({port for place in places for port in (place.port, place.rest)}) == 6


def test_taken_ports_are_stepped_over(tmp_path: Path) -> None:
    base = free_block(6)
    with socket.create_server(("127.0.0.1", base)), socket.create_server(("127.0.0.1", base + 2)):
        places = lay_out(tmp_path, 2, DISK, base)
        assert passed_over(places, base) == [base, base + 2]
        assert passed_over(places, None) == []
    assert [place.port for place in places] == [base + 1, base + 3]
    assert [place.rest for place in places] == [base + 4, base + 5]


@pytest.mark.parametrize(
    ("ports", "usual"),
    [((35001, 35002, 35003), True), ((35001,), True), ((35001, 35002, 35003, 35009), True), ((35001, 35003), False),
     ((35004, 35005, 35006), False)],
)  # fmt: skip
def test_whether_the_command_finds_it_by_itself(ports: tuple[int, ...], usual: bool, tmp_path: Path) -> None:
    assert is_usual([NodePlace(n, port, 8000 + n, tmp_path) for n, port in enumerate(ports, 1)]) is usual


def test_a_small_datacenter_beside_another_one_is_not_found_by_itself(tmp_path: Path) -> None:
    """Otherwise the CLI could connect to either datacenter."""
    one, two, four = (NodePlace(n, 35_000 + n, 8_000 + n, tmp_path) for n in (1, 2, 4))
    assert not is_usual([one], [two])
    assert is_usual([one], [four])


def test_with_data_the_ports_stay(tmp_path: Path) -> None:
    first = lay_out(tmp_path, 2, DISK, free_block(6))
    first[0].data.mkdir()
    assert lay_out(tmp_path, 2, DISK, None) == first


def test_a_node_that_was_renamed_in_the_yaml(tmp_path: Path) -> None:
    (place,) = lay_out(tmp_path, 1, DISK, free_block(6))
    place.data.mkdir()
    config = config_path(tmp_path)
    config.write_text(config.read_text().replace("name: node1", "name: alpha"))
    (renamed,) = lay_out(tmp_path, 1, DISK, None)
    assert (renamed.name, renamed.data, renamed.port) == ("alpha", tmp_path / "alpha", place.port)
    place.data.rename(renamed.data)  # the node does this at startup
    (renamed.data / "identity.json").touch()
    assert lay_out(tmp_path, 1, DISK, None) == [renamed]
    wipe(tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_with_data_a_taken_port_is_an_error_that_names_it(tmp_path: Path) -> None:
    first = lay_out(tmp_path, 1, DISK, free_block(6))
    first[0].data.mkdir()
    with (
        socket.create_server(("127.0.0.1", first[0].rest)),
        pytest.raises(DevError, match=rf"port {first[0].rest} \(REST of node1, .*is in use: .*--fresh"),
    ):
        lay_out(tmp_path, 1, DISK, None)


@pytest.mark.parametrize(
    ("nodes", "storage", "base_port", "message"),
    [
        (5, DISK, None, "contains data of a cluster with 3 nodes, not 5: use --fresh or another --dir"),
        (3, MEMORY, None, "storage leveldb, not memory"),
        (3, DISK, 60_000, "ports starting at .*, not 60000"),
    ],
)
def test_with_data_another_cluster_is_refused(
    nodes: int, storage: StorageEngine, base_port: int | None, message: str, tmp_path: Path
) -> None:
    lay_out(tmp_path, 3, DISK, free_block(6))[2].data.mkdir()
    with pytest.raises(DevError, match=message) as raised:
        lay_out(tmp_path, nodes, storage, base_port)
    assert raised.value.status == 2


def test_a_broken_yaml_beside_data_is_an_error(tmp_path: Path) -> None:
    lay_out(tmp_path, 1, DISK, free_block(6))[0].data.mkdir()
    config_path(tmp_path).write_text("artifact: [")
    with pytest.raises(DevError, match=r"cluster\.yaml: .*fix it or use --fresh"):
        lay_out(tmp_path, 1, DISK, None)


def test_wipe_leaves_what_is_not_ours(tmp_path: Path) -> None:
    place = lay_out(tmp_path, 1, DISK, free_block(6))[0]
    place.data.mkdir()
    (place.data / "log").write_text("x")
    place.log.write_text("x")
    (tmp_path / "notes.txt").write_text("mine")
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "node_modules").mkdir()
    (tmp_path / "node1.log.1").write_text("x")
    (tmp_path / "dev-node1").mkdir()
    (tmp_path / "node9").symlink_to(tmp_path / "elsewhere")
    wipe(tmp_path)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["elsewhere", "node9", "node_modules", "notes.txt"]


def test_two_launchers_do_not_share_a_directory(tmp_path: Path) -> None:
    with (
        locked(tmp_path / "dev"),
        pytest.raises(DevError, match=rf"another `rocinante dev` \(pid {os.getpid()}\)"),
        locked(tmp_path / "dev"),
    ):
        pass
    with locked(tmp_path / "dev"):
        pass


def test_a_directory_that_cannot_be_made(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(DevError, match=r"--dir .*file/dev: Not a directory"), locked(tmp_path / "file" / "dev"):
        pass


PORTS = 3 * 4 + 6 * 2
"""Number of ports for three datacenters of two nodes each, including the forwarded ports between them."""


def with_data(places: list[NodePlace]) -> None:
    for place in places:
        place.data.mkdir()


def leads_to(routes: list[Route], asking: str, asked: str) -> list[int]:
    return [route.target for route in routes if (route.asking, route.asked) == (asking, asked)]


def test_each_datacenter_is_a_cluster_that_knows_the_others_by_the_ways(tmp_path: Path) -> None:
    places, routes = lay_out_all(tmp_path, 3, 2, DISK, free_block(PORTS))
    assert [(place.datacenter, place.name) for place in places] == [
        (f"dc{1 + n // 2}", f"node{1 + n}") for n in range(6)
    ]
    ports = [port for place in places for port in (place.port, place.rest)] + [route.port for route in routes]
    assert len(ports) == len(set(ports)) == PORTS
    for name in ("dc1", "dc2", "dc3"):
        config, warnings = load_config(config_path(tmp_path / name))
        assert [text for text in warnings if "odd number" not in text] == []
        own = [place for place in places if place.datacenter == name]
        assert (config.name, config.datacenter, config.storage.data_dir) == ("dev", name, tmp_path / name)
        assert [(each.name, each.port, each.rest) for each in config.controllers] == [
            (place.name, place.port, place.rest) for place in own
        ]
        assert {each.name: each.endpoints for each in config.datacenters} == {
            other: tuple(f"127.0.0.1:{route.port}" for route in routes if (route.asking, route.asked) == (name, other))
            for other in ("dc1", "dc2", "dc3")
            if other != name
        }
        for other in ("dc1", "dc2", "dc3"):
            expected = [place.port for place in places if place.datacenter == other and other != name]
            assert leads_to(routes, name, other) == expected


def test_with_data_all_ports_stay_and_one_datacenter_can_begin_anew(tmp_path: Path) -> None:
    base = free_block(7)
    places, routes = lay_out_all(tmp_path, 2, 1, DISK, base)
    with_data(places)
    assert lay_out_all(tmp_path, 2, 1, DISK, None) == (places, routes)
    shutil.rmtree(tmp_path / "dc2")
    with socket.create_server(("127.0.0.1", places[1].port)):
        later, later_routes = lay_out_all(tmp_path, 2, 1, DISK, base)
    assert later[0] == places[0]
    assert later[1].port != places[1].port
    assert [route.port for route in later_routes if route.asking == "dc1"] == [routes[0].port], (
        "dc1 must keep its forwarded port"
    )
    assert leads_to(later_routes, "dc1", "dc2") == [later[1].port]
    assert leads_to(later_routes, "dc2", "dc1") == [places[0].port]


@pytest.mark.parametrize(
    ("datacenters", "nodes", "message"),
    [
        (3, 1, "dc1 contains data of a datacenter that is linked to dc2, but the options require dc2, dc3 with 1 nodes each"),
        (2, 3, "dc1 contains data of a cluster with 1 nodes, not 3"),
    ],
)
def test_with_data_other_datacenters_are_refused(datacenters: int, nodes: int, message: str, tmp_path: Path) -> None:
    with_data(lay_out_all(tmp_path, 2, 1, DISK, free_block(6))[0])
    with pytest.raises(DevError, match=f"{message}: use --fresh or another --dir") as raised:
        lay_out_all(tmp_path, datacenters, nodes, DISK, None)
    assert raised.value.status == 2


def test_wipe_takes_all_datacenters_and_nothing_else(tmp_path: Path) -> None:
    with_data(lay_out_all(tmp_path, 2, 1, DISK, free_block(6))[0])
    (tmp_path / "dc2" / "notes.txt").write_text("mine")
    (tmp_path / "dc9").mkdir()
    wipe(tmp_path)
    assert sorted(str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*")) == ["dc2", "dc2/notes.txt", "dc9"]
