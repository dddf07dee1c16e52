"""Tests how `rocinante dev` assigns ports and directories to one cluster or to several datacenters."""

import os
import shutil
import socket
from pathlib import Path

import pytest

from rocinante.config import StorageEngine, load_config
from rocinante.tools.dev.layout import (
    DevError,
    NodeLayout,
    config_path,
    find_skipped_ports,
    lock_directory,
    uses_default_ports,
    wipe_directory,
)
from rocinante.tools.dev.layout import plan_layout as lay_out_all
from rocinante.tools.dev.partition_proxy import ForwardedPort
from tests.support.ports import free_port_range

DISK, MEMORY = StorageEngine.LEVELDB, StorageEngine.MEMORY


def plan_single_cluster(directory: Path, nodes: int, storage: StorageEngine, base_port: int | None) -> list[NodeLayout]:
    layouts, routes = lay_out_all(directory, 1, nodes, storage, base_port)
    assert not routes
    return layouts


def test_generated_config_is_valid(tmp_path: Path) -> None:
    layouts = plan_single_cluster(tmp_path, 3, MEMORY, None)
    config, warnings = load_config(config_path(tmp_path))
    assert [(c.name, c.address, c.port, c.rest) for c in config.controllers] == [
        (layout.name, "127.0.0.1", layout.port, layout.rest_port) for layout in layouts
    ]
    assert config.storage.engine is MEMORY
    assert not warnings
    assert len({port for layout in layouts for port in (layout.port, layout.rest_port)}) == 6


def test_ports_in_use_are_skipped(tmp_path: Path) -> None:
    base = free_port_range(6)
    with socket.create_server(("127.0.0.1", base)), socket.create_server(("127.0.0.1", base + 2)):
        layouts = plan_single_cluster(tmp_path, 2, DISK, base)
        assert find_skipped_ports(layouts, base) == [base, base + 2]
        assert find_skipped_ports(layouts, None) == []
    assert [layout.port for layout in layouts] == [base + 1, base + 3]
    assert [layout.rest_port for layout in layouts] == [base + 4, base + 5]


@pytest.mark.parametrize(
    ("ports", "is_default"),
    [((35001, 35002, 35003), True), ((35001,), True), ((35001, 35002, 35003, 35009), True), ((35001, 35003), False),
     ((35004, 35005, 35006), False)],
)  # fmt: skip
def test_default_ports_are_detected(ports: tuple[int, ...], is_default: bool, tmp_path: Path) -> None:
    assert (
        uses_default_ports([NodeLayout(n, port, 8000 + n, tmp_path) for n, port in enumerate(ports, 1)]) is is_default
    )


def test_default_ports_are_not_used_if_split_across_datacenters(tmp_path: Path) -> None:
    """Otherwise the CLI could connect to either datacenter."""
    one, two, four = (NodeLayout(n, 35_000 + n, 8_000 + n, tmp_path) for n in (1, 2, 4))
    assert not uses_default_ports([one], [two])
    assert uses_default_ports([one], [four])


def test_existing_data_keeps_its_ports(tmp_path: Path) -> None:
    first = plan_single_cluster(tmp_path, 2, DISK, free_port_range(6))
    first[0].data_dir.mkdir()
    assert plan_single_cluster(tmp_path, 2, DISK, None) == first


def test_renamed_node_keeps_its_port_and_data(tmp_path: Path) -> None:
    (layout,) = plan_single_cluster(tmp_path, 1, DISK, free_port_range(6))
    layout.data_dir.mkdir()
    config = config_path(tmp_path)
    config.write_text(config.read_text().replace("name: node1", "name: alpha"))
    (renamed,) = plan_single_cluster(tmp_path, 1, DISK, None)
    assert (renamed.name, renamed.data_dir, renamed.port) == ("alpha", tmp_path / "alpha", layout.port)
    layout.data_dir.rename(renamed.data_dir)  # the node does this at startup
    (renamed.data_dir / "identity.json").touch()
    assert plan_single_cluster(tmp_path, 1, DISK, None) == [renamed]
    wipe_directory(tmp_path)
    assert list(tmp_path.iterdir()) == []


def test_port_conflict_with_existing_data_fails(tmp_path: Path) -> None:
    first = plan_single_cluster(tmp_path, 1, DISK, free_port_range(6))
    first[0].data_dir.mkdir()
    with (
        socket.create_server(("127.0.0.1", first[0].rest_port)),
        pytest.raises(DevError, match=rf"port {first[0].rest_port} \(REST of node1, .*is in use: .*--fresh"),
    ):
        plan_single_cluster(tmp_path, 1, DISK, None)


@pytest.mark.parametrize(
    ("nodes", "storage", "base_port", "message"),
    [
        (5, DISK, None, "contains data of a cluster with 3 nodes, not 5: use --fresh or another --dir"),
        (3, MEMORY, None, "storage leveldb, not memory"),
        (3, DISK, 60_000, "ports starting at .*, not 60000"),
    ],
)
def test_options_conflicting_with_existing_cluster_are_rejected(
    nodes: int, storage: StorageEngine, base_port: int | None, message: str, tmp_path: Path
) -> None:
    plan_single_cluster(tmp_path, 3, DISK, free_port_range(6))[2].data_dir.mkdir()
    with pytest.raises(DevError, match=message) as raised:
        plan_single_cluster(tmp_path, nodes, storage, base_port)
    assert raised.value.status == 2


def test_invalid_config_with_existing_data_fails(tmp_path: Path) -> None:
    plan_single_cluster(tmp_path, 1, DISK, free_port_range(6))[0].data_dir.mkdir()
    config_path(tmp_path).write_text("artifact: [")
    with pytest.raises(DevError, match=r"cluster\.yaml: .*fix it or use --fresh"):
        plan_single_cluster(tmp_path, 1, DISK, None)


def test_wipe_keeps_unrelated_files(tmp_path: Path) -> None:
    layout = plan_single_cluster(tmp_path, 1, DISK, free_port_range(6))[0]
    layout.data_dir.mkdir()
    (layout.data_dir / "log").write_text("x")
    layout.log_path.write_text("x")
    (tmp_path / "notes.txt").write_text("mine")
    (tmp_path / "elsewhere").mkdir()
    (tmp_path / "node_modules").mkdir()
    (tmp_path / "node1.log.1").write_text("x")
    (tmp_path / "dev-node1").mkdir()
    (tmp_path / "node9").symlink_to(tmp_path / "elsewhere")
    wipe_directory(tmp_path)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["elsewhere", "node9", "node_modules", "notes.txt"]


def test_directory_lock_excludes_second_launcher(tmp_path: Path) -> None:
    with (
        lock_directory(tmp_path / "dev"),
        pytest.raises(DevError, match=rf"another `rocinante dev` \(pid {os.getpid()}\)"),
        lock_directory(tmp_path / "dev"),
    ):
        pass
    with lock_directory(tmp_path / "dev"):
        pass


def test_uncreatable_directory_is_reported(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(DevError, match=r"--dir .*file/dev: Not a directory"), lock_directory(tmp_path / "file" / "dev"):
        pass


PORT_COUNT = 3 * 4 + 6 * 2
"""Number of ports for three datacenters of two nodes each, including the forwarded ports between them."""


def create_data_dirs(layouts: list[NodeLayout]) -> None:
    for layout in layouts:
        layout.data_dir.mkdir()


def get_target_ports(routes: list[ForwardedPort], source: str, target: str) -> list[int]:
    return [
        route.target_port for route in routes if (route.source_datacenter, route.target_datacenter) == (source, target)
    ]


def test_datacenters_are_linked_through_forwarded_ports(tmp_path: Path) -> None:
    layouts, routes = lay_out_all(tmp_path, 3, 2, DISK, free_port_range(PORT_COUNT))
    assert [(layout.datacenter, layout.name) for layout in layouts] == [
        (f"dc{1 + n // 2}", f"node{1 + n}") for n in range(6)
    ]
    ports = [port for layout in layouts for port in (layout.port, layout.rest_port)] + [route.port for route in routes]
    assert len(ports) == len(set(ports)) == PORT_COUNT
    for name in ("dc1", "dc2", "dc3"):
        config, warnings = load_config(config_path(tmp_path / name))
        assert [text for text in warnings if "odd number" not in text] == []
        local_layouts = [layout for layout in layouts if layout.datacenter == name]
        assert (config.name, config.datacenter, config.storage.data_dir) == ("dev", name, tmp_path / name)
        assert [(item.name, item.port, item.rest) for item in config.controllers] == [
            (layout.name, layout.port, layout.rest_port) for layout in local_layouts
        ]
        assert {item.name: item.endpoints for item in config.datacenters} == {
            other: tuple(
                f"127.0.0.1:{route.port}"
                for route in routes
                if (route.source_datacenter, route.target_datacenter) == (name, other)
            )
            for other in ("dc1", "dc2", "dc3")
            if other != name
        }
        for other in ("dc1", "dc2", "dc3"):
            expected = [layout.port for layout in layouts if layout.datacenter == other and other != name]
            assert get_target_ports(routes, name, other) == expected


def test_resetting_one_datacenter_keeps_ports_of_the_other(tmp_path: Path) -> None:
    base = free_port_range(7)
    layouts, routes = lay_out_all(tmp_path, 2, 1, DISK, base)
    create_data_dirs(layouts)
    assert lay_out_all(tmp_path, 2, 1, DISK, None) == (layouts, routes)
    shutil.rmtree(tmp_path / "dc2")
    with socket.create_server(("127.0.0.1", layouts[1].port)):
        later_layouts, later_routes = lay_out_all(tmp_path, 2, 1, DISK, base)
    assert later_layouts[0] == layouts[0]
    assert later_layouts[1].port != layouts[1].port
    assert [route.port for route in later_routes if route.source_datacenter == "dc1"] == [routes[0].port], (
        "dc1 must keep its forwarded port"
    )
    assert get_target_ports(later_routes, "dc1", "dc2") == [later_layouts[1].port]
    assert get_target_ports(later_routes, "dc2", "dc1") == [layouts[0].port]


@pytest.mark.parametrize(
    ("datacenters", "nodes", "message"),
    [
        (
            3,
            1,
            "dc1 contains data of a datacenter that is linked to dc2, but the options require dc2, "
            "dc3 with 1 nodes each",
        ),
        (2, 3, "dc1 contains data of a cluster with 1 nodes, not 3"),
    ],
)
def test_changed_datacenter_or_node_count_is_rejected_if_data_exists(
    datacenters: int, nodes: int, message: str, tmp_path: Path
) -> None:
    create_data_dirs(lay_out_all(tmp_path, 2, 1, DISK, free_port_range(6))[0])
    with pytest.raises(DevError, match=f"{message}: use --fresh or another --dir") as raised:
        lay_out_all(tmp_path, datacenters, nodes, DISK, None)
    assert raised.value.status == 2


def test_wipe_removes_only_datacenter_files(tmp_path: Path) -> None:
    create_data_dirs(lay_out_all(tmp_path, 2, 1, DISK, free_port_range(6))[0])
    (tmp_path / "dc2" / "notes.txt").write_text("mine")
    (tmp_path / "dc9").mkdir()
    wipe_directory(tmp_path)
    assert sorted(str(path.relative_to(tmp_path)) for path in tmp_path.rglob("*")) == ["dc2", "dc2/notes.txt", "dc9"]
