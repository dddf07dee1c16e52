"""Tests the collection's scripts that compare the inventory with each host's stored identity and move old data
aside."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path
from typing import Any, Final

import pytest

from rocinante.storage import found_identity
from tests.e2e.ansible.commands import COLLECTION
from tests.e2e.ansible.node_files import ADDRESSES, write_data, write_yaml

READ: Final = COLLECTION / "roles/facts/files/read_identity.py"
COMPARE: Final = COLLECTION / "roles/facts/files/compare_identity.py"
MOVE: Final = COLLECTION / "roles/membership/files/move_aside.py"


def run(script: Path, *arguments: object, stdin: str = "") -> str:
    command = [sys.executable, "-I", str(script), *map(str, arguments)]
    return subprocess.run(command, input=stdin, capture_output=True, text=True, check=True).stdout


def node(root: Path, host: str, units: list[str] | None = None, **changes: object) -> dict[str, Any]:
    """Returns an inventory entry with the identity report of its host. By default, its unit is enabled if it has
    data."""
    report = json.loads(run(READ, root / host / "etc", root / host / "data"))
    report["units"] = [host] if units is None and report["directories"] else units or []
    given = {"host": host, "name": host, "cluster": "shop", "datacenter": "dc1", "address": ADDRESSES[host]}
    flags = {"unreachable": False, "joins": False, "limited_out": False}
    return given | flags | {"port": 7400, "report": json.dumps(report)} | changes


def compare(*nodes: dict[str, Any]) -> Any:
    return json.loads(run(COMPARE, stdin=json.dumps(nodes)))


def problems(*nodes: dict[str, Any]) -> str:
    return " ".join(problem for result in compare(*nodes).values() for problem in result["problems"])


@pytest.fixture
def hosts(tmp_path: Path) -> Path:
    """Returns the hosts' root directory. Hosts a and b belong to a cluster, and c is new."""
    for name in "ab":
        write_yaml(tmp_path / name)
        write_data(tmp_path / name, name)
    return tmp_path


def test_identity_accepts_other_spellings_of_an_address(hosts: Path) -> None:
    write_data(hosts / "c", "c")
    nodes = node(hosts, "a"), node(hosts, "b", address="FD00:0:0::2"), node(hosts, "c", address="C.example.net.")
    assert problems(*nodes) == ""


@pytest.mark.parametrize("source", ["identity.json", "rocinante.yaml"])
@pytest.mark.parametrize(
    ("key", "wrong", "stored"),
    [
        ("cluster", "store", "shop"),
        ("datacenter", "dc2", "dc1"),
        ("name", "first", "a"),
        ("address", "127.0.0.9", "127.0.0.1"),
        ("port", 7500, 7400),
    ],
)
def test_identity_names_variable_and_both_values(
    tmp_path: Path, source: str, key: str, wrong: object, stored: object
) -> None:
    write_yaml(tmp_path / "a")
    if source == "identity.json":
        write_data(tmp_path / "a", "a")
    message = problems(node(tmp_path, "a") | {key: wrong})
    assert f"a: rocinante_{key} is {wrong} in the inventory, but {stored} in " in message
    assert f"{source}. This value is permanent: set rocinante_{key} to {stored}." in message


def test_identity_of_data_outranks_overwritten_yaml(hosts: Path) -> None:
    for name in "ab":
        write_yaml(hosts / name, cluster="store", port=7500)
    assert problems(node(hosts, "a"), node(hosts, "b")) == ""
    message = problems(node(hosts, "a", cluster="store", port=7500))
    assert "set rocinante_cluster to shop" in message
    assert "set rocinante_port to 7400" in message


def test_identity_refuses_address_that_no_file_has_any_more(hosts: Path) -> None:
    (hosts / "a/etc/rocinante.yaml").write_text("{damaged")
    assert "belongs to node" in problems(node(hosts, "a", address="127.0.0.9"))


def test_identity_refuses_swapped_hosts(hosts: Path) -> None:
    first, second = node(hosts, "a"), node(hosts, "b")
    message = problems(first | {"report": second["report"]}, second | {"report": first["report"]})
    assert "a: rocinante_name is a in the inventory, but b in" in message


@pytest.mark.parametrize("datacenter", ["dc1", "dc2"])
def test_identity_refuses_new_host_with_mistyped_cluster(hosts: Path, datacenter: str) -> None:
    old = node(hosts, "a", limited_out=True)
    assert problems(old, node(hosts, "c", datacenter=datacenter)) == ""
    message = problems(old, node(hosts, "c", datacenter=datacenter, cluster="shpo"))
    assert "c: rocinante_cluster is shpo in the inventory, but shop in the cluster of a" in message


def test_identity_refuses_two_cluster_names_in_new_datacenter(tmp_path: Path) -> None:
    assert "but shop for a" in problems(node(tmp_path, "a"), node(tmp_path, "b", cluster="shpo"))


def test_identity_of_joining_host_counts_only_while_its_node_is_enabled(hosts: Path) -> None:
    write_data(hosts / "c", "c", cluster="other")
    assert problems(node(hosts, "a"), node(hosts, "c", units=[], joins=True)) == ""
    assert "but other in" in problems(node(hosts, "a"), node(hosts, "c", joins=True))


def test_identity_reports_data_under_an_earlier_name(hosts: Path) -> None:
    result = compare(node(hosts, "a"), node(hosts, "b", units=[], joins=True, name="second"))["b"]
    assert (result["problems"], result["directories"]) == ([], [str(hosts / "b/data/b")])


def test_identity_ignores_data_that_was_moved_aside(hosts: Path) -> None:
    write_data(hosts / "c", "c", cluster="other").rename(hosts / "c/data/c.bad")
    assert problems(node(hosts, "a"), node(hosts, "c")) == ""


def test_bootstrap_is_refused_while_existing_cluster_does_not_respond(hosts: Path) -> None:
    new = node(hosts, "c")
    assert "does not list c" in compare(node(hosts, "a"), new)["c"]["doubt"]
    assert "a cannot be reached" in compare(node(hosts, "a", report="", unreachable=True), new)["c"]["doubt"]
    assert compare(node(hosts, "a", report=""), new)["c"]["doubt"] == ""
    write_yaml(hosts / "a", names="abc")
    assert compare(node(hosts, "a"), new)["c"]["doubt"] == "", "an interrupted first run or a replaced host must be accepted"


def test_move_aside_completes_an_interrupted_move(tmp_path: Path) -> None:
    directory = write_data(tmp_path, "a")
    (directory / "before-incomplete").mkdir()
    (directory / "identity.json").rename(directory / "before-incomplete/identity.json")
    aside = directory.with_name("a.before-1")
    assert run(MOVE, 1, directory, tmp_path / "missing") == f"{aside}\n"
    assert found_identity(aside) is not None
    assert (aside / "log").is_dir()
    assert [path.name for path in directory.iterdir()] == ["LOCK"]
    assert run(MOVE, 2, directory) == ""


@pytest.mark.root
@pytest.mark.parametrize("has_data", [False, True])
def test_move_aside_stays_on_a_mounted_disk(tmp_path: Path, has_data: bool) -> None:
    disk = write_data(tmp_path, "a") if has_data else tmp_path / "disk"
    (disk / "lost+found").mkdir(parents=True)
    (mounted := tmp_path / "mounted").mkdir()
    script = 'mount --bind "$1" "$2" && "$3" "$4" 1 "$2"'
    subprocess.run(["unshare", "--mount", "sh", "-c", script, "-", disk, mounted, sys.executable, MOVE], check=True)
    left = {path.name for path in disk.iterdir()}
    assert left == ({"LOCK", "before-1", "lost+found"} if has_data else {"lost+found"})
    assert (found_identity(disk / "before-1") is not None) == has_data
