"""Tests the client-only distribution (`pip install ./packaging/client`) with only its declared dependencies."""

from __future__ import annotations

import shutil
import subprocess
import sys
import sysconfig
import tomllib
import zipfile
from importlib.metadata import distribution
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from tests.e2e.packaging.commands import call
from tests.support.cluster import Cluster
from tests.support.tools import ROOT

PROJECT = ROOT / "packaging" / "client" / "pyproject.toml"
LIBRARIES = [Path(sysconfig.get_path("purelib"))]
EVERY_MODULE = """
import importlib, pkgutil, rocinante
modules = [found.name for found in pkgutil.walk_packages(rocinante.__path__, "rocinante.")]
for name in modules:  # except those that need the server's dependencies
    if not name.startswith(("rocinante.client.rest", "rocinante.__main__", "rocinante.testing", "rocinante.net")):
        importlib.import_module(name)
print(len(modules))
"""
FIRST_IMPORT = """
import sys, rocinante.client
from rocinante.client import Client
later = {"numpy", "httpx", "sortedcontainers", "greenlet", "rocinante.flows", "rocinante.tables"}
later |= {"rocinante.net.tls"}
own = {name for name in sys.modules if name.startswith(("rocinante.client.", "rocinante.pb.v1."))}
parts = {"admin", "cluster", "flows", "links", "sticks", "txn", "types"}
print(*sorted(later & set(sys.modules)), *sorted(own & {f"rocinante.client.{part}" for part in parts}))
print(*sorted(own & {f"rocinante.pb.v1.{name}_pb2" for name in ("admin", "flow", "link", "stick")}))
"""

WORK = """
from rocinante.client import Client, FlowSelection
from rocinante.client.txn import put, version
from rocinante.errors import InvalidArgument
from rocinante.flows import FlowRecord, FlowTuple
from rocinante.sticks import KeyType, StickEntry, StickTable

with Client(ENDPOINT, timeout_s=60) as client:
    client.kv.put("a", "1", ttl=1_000)
    client.kv.txn().when(version("a") == 1).then(put("b", "2")).commit()
    written = client.kv.put("c", "3").revision
    with client.kv.watch("c", from_revision=written) as changes:
        next(iter(changes))
    flow = FlowTuple.from_text("tcp", "192.0.2.1:1", "198.51.100.7:443")
    client.flows.put(FlowRecord(flow, backend="10.0.0.5:8443"))
    client.sticks.put(StickTable("web", KeyType.INT, 4, 0, ()), [StickEntry(b"1234", b"")])
    try:
        client.kv.put("", "")
    except InvalidArgument:
        keys = [item.key.decode() for item in client.kv.prefix("")]
        print(*keys, client.flows.get(flow).record.backend, len(list(client.sticks.list("web"))))
"""


@pytest.fixture(scope="module")
def unpacked(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns the unpacked wheel. It is built from a copy, so the source tree stays clean."""
    source, out = tmp_path_factory.mktemp("source"), tmp_path_factory.mktemp("wheel")
    shutil.copytree(ROOT / "rocinante", source / "rocinante", ignore=shutil.ignore_patterns("__pycache__", "*.so"))
    shutil.copytree(PROJECT.parent, source / "packaging" / "client")
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check", "wheel", "--no-index", "--no-deps"]
    call([*pip, "--no-build-isolation", "--wheel-dir", str(out), str(source / "packaging" / "client")], out)
    with zipfile.ZipFile(next(out.glob("rocinante_client-*.whl"))) as wheel:
        wheel.extractall(out / "files")
    return out / "files"


def test_it_shares_no_file_with_the_whole_software(unpacked: Path, tmp_path: Path) -> None:
    """A project may install the client and, for its tests, the full package. Removing one must not break the other."""
    names = {path.name for path in unpacked.iterdir() if path.suffix != ".dist-info"}
    assert names == {"_rocinante_client", "rocinante.py", "rocinante-client.pth"}
    where = "import rocinante.client; print(rocinante.client.__file__)"
    both = tmp_path / "both"
    shutil.copytree(unpacked, both)
    assert run(where, both, *LIBRARIES) == str(both / "_rocinante_client/rocinante/client/__init__.py")
    shutil.copytree(ROOT / "rocinante", both / "rocinante", ignore=shutil.ignore_patterns("__pycache__"))
    assert run(where, both, *LIBRARIES) == str(both / "rocinante/client/__init__.py")
    for name in names:
        (shutil.rmtree if (both / name).is_dir() else Path.unlink)(both / name)
    assert run(where, both, *LIBRARIES) == str(both / "rocinante/client/__init__.py")


@pytest.fixture(scope="module")
def libraries(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns a directory that contains only the client's direct and transitive dependencies."""
    place = tmp_path_factory.mktemp("libraries")
    wanted, seen = list(tomllib.loads(PROJECT.read_text())["project"]["dependencies"]), set()
    while wanted:
        requirement = Requirement(wanted.pop())
        if requirement.name in seen or (requirement.marker and not requirement.marker.evaluate({"extra": ""})):
            continue
        seen.add(requirement.name)
        found = distribution(requirement.name)
        wanted += found.requires or []
        for top in {path.parts[0] for path in found.files or [] if path.parts[0] not in ("..", "__pycache__")}:
            (place / top).symlink_to(Path(str(found.locate_file(top))))
    assert len(seen) <= 6
    return place


def run(program: str, *path: Path) -> str:
    start = f"import sys; sys.path[:0] = {[str(each) for each in path]}\n"
    done = subprocess.run([sys.executable, "-I", "-S", "-c", start + program], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return done.stdout.strip()


def test_every_module_of_it_finds_what_it_needs(unpacked: Path, libraries: Path) -> None:
    assert int(run(EVERY_MODULE, unpacked, libraries)) > 80


def test_it_works_with_the_oldest_libraries_that_it_admits(unpacked: Path, libraries: Path, tmp_path: Path) -> None:
    """Applications choose the protobuf version, and many pin an old one."""
    bounds = [each for each in tomllib.loads(PROJECT.read_text())["project"]["dependencies"] if ">=" in each]
    oldest = [each for each in bounds if each.startswith("protobuf")]
    assert len(oldest) == 1
    uv = subprocess.run([ROOT / "packaging" / "uv.sh"], capture_output=True, text=True, check=True).stdout.strip()
    install = [uv, "pip", "install", "--quiet", "--no-deps", "--only-binary", ":all:", "--resolution", "lowest-direct"]
    call([*install, "--python", sys.executable, "--target", str(tmp_path / "oldest"), *oldest], tmp_path)
    with Cluster(tmp_path / "cluster", nodes=1) as cluster:
        cluster.start()
        cluster.wait_leader()
        work = f"ENDPOINT = {cluster.endpoint(1)!r}\n{WORK}"
        assert run(work, unpacked, tmp_path / "oldest", libraries) == "a b c 10.0.0.5:8443 1"


def test_it_has_no_server(unpacked: Path) -> None:
    rooms = {path.parent.name for path in (unpacked / "_rocinante_client/rocinante").glob("*/__init__.py")}
    shared = {"flows", "formats", "native", "net", "pb", "ratelimit", "sticks", "tables"}
    assert rooms == {"client", *shared}


def test_importing_it_waits_for_nothing_that_a_key_does_not_need(unpacked: Path, libraries: Path) -> None:
    assert run(FIRST_IMPORT, unpacked, libraries) == ""


def test_its_dependencies_are_those_of_the_whole_software() -> None:
    both = [tomllib.loads(path.read_text())["project"] for path in (PROJECT, ROOT / "pyproject.toml")]
    here, there = ({line.partition(";")[0] for line in each["dependencies"]} for each in both)
    assert here <= there
    assert both[0]["requires-python"] == both[1]["requires-python"]
