"""Tests the collection's scripts that compare the inventory with each host's stored identity and move old data
aside."""

import json
import subprocess
import sys
from pathlib import Path
from typing import Any, Final

import pytest

from rocinante.storage import read_identity
from tests.e2e.ansible.commands import COLLECTION
from tests.e2e.ansible.node_files import ADDRESSES, create_data_directory, write_config

pytestmark = pytest.mark.slow

READ_SCRIPT: Final = COLLECTION / "roles/facts/files/read_identity.py"
COMPARE_SCRIPT: Final = COLLECTION / "roles/facts/files/compare_identity.py"
MOVE_SCRIPT: Final = COLLECTION / "roles/membership/files/move_aside.py"


def run_script(script: Path, *arguments: object, stdin: str = "") -> str:
    command = [sys.executable, "-I", str(script), *map(str, arguments)]
    return subprocess.run(command, input=stdin, capture_output=True, text=True, check=True).stdout


def make_node(root: Path, host: str, units: list[str] | None = None, **changes: object) -> dict[str, Any]:
    """Returns an inventory entry with the identity report of its host. By default, its unit is enabled if it has
    data."""
    report = json.loads(run_script(READ_SCRIPT, root / host / "etc", root / host / "data"))
    report["units"] = [host] if units is None and report["directories"] else units or []
    inventory_vars = {"host": host, "name": host, "cluster": "shop", "datacenter": "dc1", "address": ADDRESSES[host]}
    flags = {"unreachable": False, "joins": False, "limited_out": False}
    return inventory_vars | flags | {"port": 7400, "report": json.dumps(report)} | changes


def compare_identities(*nodes: dict[str, Any]) -> Any:
    return json.loads(run_script(COMPARE_SCRIPT, stdin=json.dumps(nodes)))


def format_problems(*nodes: dict[str, Any]) -> str:
    return " ".join(problem for result in compare_identities(*nodes).values() for problem in result["problems"])


@pytest.fixture
def hosts(tmp_path: Path) -> Path:
    """Returns the hosts' root directory. Hosts a and b belong to a cluster, and c is new."""
    for name in "ab":
        write_config(tmp_path / name)
        create_data_directory(tmp_path / name, name)
    return tmp_path


def test_identity_accepts_equivalent_address_spellings(hosts: Path) -> None:
    create_data_directory(hosts / "c", "c")
    nodes = (
        make_node(hosts, "a"),
        make_node(hosts, "b", address="FD00:0:0::2"),
        make_node(hosts, "c", address="C.example.net."),
    )
    assert format_problems(*nodes) == ""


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
def test_identity_mismatch_reports_variable_and_both_values(
    tmp_path: Path, source: str, key: str, wrong: object, stored: object
) -> None:
    write_config(tmp_path / "a")
    if source == "identity.json":
        create_data_directory(tmp_path / "a", "a")
    message = format_problems(make_node(tmp_path, "a") | {key: wrong})
    assert f"a: rocinante_{key} is {wrong} in the inventory, but {stored} in " in message
    assert f"{source}. This value is permanent: set rocinante_{key} to {stored}." in message


def test_stored_identity_overrides_overwritten_config(hosts: Path) -> None:
    for name in "ab":
        write_config(hosts / name, cluster="store", port=7500)
    assert format_problems(make_node(hosts, "a"), make_node(hosts, "b")) == ""
    message = format_problems(make_node(hosts, "a", cluster="store", port=7500))
    assert "set rocinante_cluster to shop" in message
    assert "set rocinante_port to 7400" in message


def test_identity_rejects_changed_address_with_corrupt_config(hosts: Path) -> None:
    (hosts / "a/etc/rocinante.yaml").write_text("{damaged")
    assert "belongs to node" in format_problems(make_node(hosts, "a", address="127.0.0.9"))


def test_identity_rejects_swapped_hosts(hosts: Path) -> None:
    first, second = make_node(hosts, "a"), make_node(hosts, "b")
    message = format_problems(first | {"report": second["report"]}, second | {"report": first["report"]})
    assert "a: rocinante_name is a in the inventory, but b in" in message


@pytest.mark.parametrize("datacenter", ["dc1", "dc2"])
def test_identity_rejects_new_host_with_mistyped_cluster(hosts: Path, datacenter: str) -> None:
    old = make_node(hosts, "a", limited_out=True)
    assert format_problems(old, make_node(hosts, "c", datacenter=datacenter)) == ""
    message = format_problems(old, make_node(hosts, "c", datacenter=datacenter, cluster="shpo"))
    assert "c: rocinante_cluster is shpo in the inventory, but shop in the cluster of a" in message


def test_identity_rejects_conflicting_cluster_names(tmp_path: Path) -> None:
    assert "but shop for a" in format_problems(make_node(tmp_path, "a"), make_node(tmp_path, "b", cluster="shpo"))


def test_joining_host_identity_checked_only_if_enabled(hosts: Path) -> None:
    create_data_directory(hosts / "c", "c", cluster="other")
    assert format_problems(make_node(hosts, "a"), make_node(hosts, "c", units=[], joins=True)) == ""
    assert "but other in" in format_problems(make_node(hosts, "a"), make_node(hosts, "c", joins=True))


def test_identity_check_finds_data_directory_of_previous_node_name(hosts: Path) -> None:
    result = compare_identities(make_node(hosts, "a"), make_node(hosts, "b", units=[], joins=True, name="second"))["b"]
    assert (result["problems"], result["directories"]) == ([], [str(hosts / "b/data/b")])


def test_identity_ignores_data_moved_aside(hosts: Path) -> None:
    create_data_directory(hosts / "c", "c", cluster="other").rename(hosts / "c/data/c.bad")
    assert format_problems(make_node(hosts, "a"), make_node(hosts, "c")) == ""


def test_bootstrap_rejected_while_existing_cluster_is_unresponsive(hosts: Path) -> None:
    new = make_node(hosts, "c")
    assert "does not list c" in compare_identities(make_node(hosts, "a"), new)["c"]["doubt"]
    assert (
        "a cannot be reached"
        in compare_identities(make_node(hosts, "a", report="", unreachable=True), new)["c"]["doubt"]
    )
    assert compare_identities(make_node(hosts, "a", report=""), new)["c"]["doubt"] == ""
    write_config(hosts / "a", names="abc")
    assert compare_identities(make_node(hosts, "a"), new)["c"]["doubt"] == "", (
        "an interrupted first run or a replaced host must be accepted"
    )


def test_data_directory_archiving_resumes_after_interruption(tmp_path: Path) -> None:
    directory = create_data_directory(tmp_path, "a")
    (directory / "before-incomplete").mkdir()
    (directory / "identity.json").rename(directory / "before-incomplete/identity.json")
    moved_to = directory.with_name("a.before-1")
    assert run_script(MOVE_SCRIPT, 1, directory, tmp_path / "missing") == f"{moved_to}\n"
    assert read_identity(moved_to) is not None
    assert (moved_to / "log").is_dir()
    assert [path.name for path in directory.iterdir()] == ["LOCK"]
    assert run_script(MOVE_SCRIPT, 2, directory) == ""


@pytest.mark.root
@pytest.mark.parametrize("has_data", [False, True])
def test_mounted_data_directory_is_archived_on_same_disk(tmp_path: Path, has_data: bool) -> None:
    disk = create_data_directory(tmp_path, "a") if has_data else tmp_path / "disk"
    (disk / "lost+found").mkdir(parents=True)
    (mounted := tmp_path / "mounted").mkdir()
    script = 'mount --bind "$1" "$2" && "$3" "$4" 1 "$2"'
    subprocess.run(
        ["unshare", "--mount", "sh", "-c", script, "-", disk, mounted, sys.executable, MOVE_SCRIPT], check=True
    )
    remaining = {path.name for path in disk.iterdir()}
    assert remaining == ({"LOCK", "before-1", "lost+found"} if has_data else {"lost+found"})
    assert (read_identity(disk / "before-1") is not None) == has_data


def deploy_without_forming(root: Path) -> None:
    for name in "ab":
        write_config(root / name, header="# Written by Ansible\n")
        (create_data_directory(root / name, name) / "CATCHING-UP").touch()


def test_cluster_that_never_formed_accepts_any_correction(tmp_path: Path) -> None:
    deploy_without_forming(tmp_path)
    results = compare_identities(*(make_node(tmp_path, name, port=7500, may_start_over=True) for name in "abc"))
    assert [result["problems"] for result in results.values()] == [[], [], []]
    assert results["a"]["leftovers"] == {"units": ["a"], "directories": [str(tmp_path / "a/data/a")]}
    assert results["c"]["leftovers"] == {}


@pytest.mark.parametrize("peer", ["voted", "unreachable", "limited_out", "manual", "memory"])
def test_deployment_does_not_start_over_if_a_peer_may_have_data(tmp_path: Path, peer: str) -> None:
    deploy_without_forming(tmp_path)
    if peer == "voted":
        (tmp_path / "b/data/b/CATCHING-UP").unlink()
    elif peer == "manual":
        write_config(tmp_path / "b")
    elif peer == "memory":
        write_config(tmp_path / "b", header="# Written by Ansible\n", storage={"engine": "memory"})
    flags = {peer: True} if peer in ("unreachable", "limited_out") else {}
    first = make_node(tmp_path, "a", port=7500, may_start_over=True)
    result = compare_identities(first, make_node(tmp_path, "b", may_start_over=True, **flags))["a"]
    assert result["leftovers"] == {}
    assert "set rocinante_port to 7400" in result["problems"][0]
