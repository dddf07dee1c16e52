"""Tests the client-only distribution (`pip install ./packaging/client`) with only its declared dependencies."""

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

from rocinante.compiled import COMPILED_MODULES
from tests.e2e.packaging.commands import run_checked
from tests.e2e.platforms.environments import VirtualEnv, run_isolated
from tests.support.cluster import Cluster
from tests.support.tools import ROOT, requires

CLIENT_PYPROJECT = ROOT / "packaging" / "client" / "pyproject.toml"
SITE_PACKAGES = [Path(sysconfig.get_path("purelib"))]
IMPORT_ALL_SCRIPT = """
import importlib, pkgutil, rocinante
modules = [found.name for found in pkgutil.walk_packages(rocinante.__path__, "rocinante.")]
for name in modules:  # except those that need the server's dependencies
    if not name.startswith(("rocinante.client.rest", "rocinante.__main__", "rocinante.testing", "rocinante.net")):
        importlib.import_module(name)
print(len(modules))
"""
EAGER_IMPORTS_SCRIPT = """
import sys, rocinante.client
from rocinante.client import Client
later = {"numpy", "httpx", "sortedcontainers", "greenlet", "rocinante.flows", "rocinante.tables"}
later |= {"rocinante.net.tls"}
own = {name for name in sys.modules if name.startswith(("rocinante.client.", "rocinante.pb.v1."))}
parts = {"admin", "cluster", "flows", "links", "sticks", "txn", "types"}
print(*sorted(later & set(sys.modules)), *sorted(own & {f"rocinante.client.{part}" for part in parts}))
print(*sorted(own & {f"rocinante.pb.v1.{name}_pb2" for name in ("admin", "flow", "link", "stick")}))
"""

CLIENT_SCRIPT = """
from rocinante.client import Client, FlowSelection
from rocinante.client.txn import put, version
from rocinante.errors import InvalidArgument
from rocinante.flows import FlowRecord, FlowTuple
from rocinante.stick_tables import KeyType, StickEntry, StickTable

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
ENVIRONMENT_SCRIPT = """
from importlib.util import find_spec
from rocinante.net import http2
print(http2.library, find_spec("cython"))
"""


def build_client(directory: Path, compiler: str | None = None) -> Path:
    """Returns the unpacked wheel, which lies beside it. It is built from a copy, so the source tree stays clean."""
    source, out = directory / "source", directory
    shutil.copytree(ROOT / "rocinante", source / "rocinante", ignore=shutil.ignore_patterns("__pycache__", "*.so"))
    shutil.copytree(CLIENT_PYPROJECT.parent, source / "packaging" / "client")
    for name in ("compiled_sources.py", "extensions.py"):
        shutil.copy(ROOT / "packaging" / name, source / "packaging")
    pip = [
        "env",
        *([f"CC={compiler}"] if compiler else []),
        sys.executable,
        "-m",
        "pip",
        "--disable-pip-version-check",
        "wheel",
        "--no-index",
        "--no-deps",
    ]
    run_checked([*pip, "--no-build-isolation", "--wheel-dir", str(out), str(source / "packaging" / "client")], out)
    with zipfile.ZipFile(next(out.glob("rocinante_client-*.whl"))) as wheel:
        wheel.extractall(out / "files")
    return out / "files"


@pytest.fixture(scope="module")
def unpacked(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_client(tmp_path_factory.mktemp("client"))


@pytest.mark.slow
def test_client_shares_no_files_with_full_package(unpacked: Path, tmp_path: Path) -> None:
    """A project may install the client and, for its tests, the full package. Removing one must not break the other."""
    names = {path.name for path in unpacked.iterdir() if path.suffix != ".dist-info"}
    assert names == {"_rocinante_client", "rocinante.py", "rocinante-client.pth"}
    locate_script = "import rocinante.client; print(rocinante.client.__file__)"
    both = tmp_path / "both"
    shutil.copytree(unpacked, both)
    assert run_python(locate_script, both, *SITE_PACKAGES) == str(
        both / "_rocinante_client/rocinante/client/__init__.py"
    )
    shutil.copytree(ROOT / "rocinante", both / "rocinante", ignore=shutil.ignore_patterns("__pycache__"))
    assert run_python(locate_script, both, *SITE_PACKAGES) == str(both / "rocinante/client/__init__.py")
    for name in names:
        (shutil.rmtree if (both / name).is_dir() else Path.unlink)(both / name)
    assert run_python(locate_script, both, *SITE_PACKAGES) == str(both / "rocinante/client/__init__.py")


@pytest.fixture(scope="module")
def libraries(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns a directory that contains only the client's direct and transitive dependencies."""
    directory = tmp_path_factory.mktemp("libraries")
    pending, seen = list(tomllib.loads(CLIENT_PYPROJECT.read_text())["project"]["dependencies"]), set()
    while pending:
        requirement = Requirement(pending.pop())
        if requirement.name in seen or (requirement.marker and not requirement.marker.evaluate({"extra": ""})):
            continue
        seen.add(requirement.name)
        dist = distribution(requirement.name)
        pending += dist.requires or []
        for top in {path.parts[0] for path in dist.files or [] if path.parts[0] not in ("..", "__pycache__")}:
            (directory / top).symlink_to(Path(str(dist.locate_file(top))))
    assert len(seen) <= 8
    return directory


def run_python(program: str, *path: Path) -> str:
    prelude = f"import sys; sys.path[:0] = {[str(entry) for entry in path]}\n"
    result = subprocess.run([sys.executable, "-I", "-S", "-c", prelude + program], capture_output=True, text=True)
    assert result.returncode == 0, result.stderr
    return result.stdout.strip()


@pytest.mark.slow
@requires("gcc")
def test_client_is_compiled_if_compiler_is_available(unpacked: Path, libraries: Path) -> None:
    for module in COMPILED_MODULES:
        if not module.startswith("rocinante.agents."):
            assert run_python(f"import {module} as m; print(m.__file__)", unpacked, libraries).endswith(".so")


@pytest.mark.slow
def test_client_works_without_compiler(libraries: Path, tmp_path: Path) -> None:
    unpacked = build_client(tmp_path, "no-such-compiler")
    assert not list(unpacked.rglob("*.so"))
    with Cluster(tmp_path / "cluster", nodes=1) as cluster:
        cluster.start()
        script = f"ENDPOINT = {cluster.endpoint(1)!r}\n{CLIENT_SCRIPT}"
        assert run_python(script, unpacked, libraries) == "a b c 10.0.0.5:8443 1"


@pytest.mark.slow
def test_modules_import_with_declared_dependencies(unpacked: Path, libraries: Path) -> None:
    assert int(run_python(IMPORT_ALL_SCRIPT, unpacked, libraries)) > 80


@pytest.fixture(scope="module")
def installed(unpacked: Path, tmp_path_factory: pytest.TempPathFactory) -> VirtualEnv:
    environment = VirtualEnv(tmp_path_factory.mktemp("installed") / "venv")
    environment.install(next(unpacked.parent.glob("*.whl")))
    return environment


@pytest.mark.slow
@pytest.mark.parametrize("library", ["h2", "ngh2"])
def test_installed_client_works_with_each_http2_library(installed: VirtualEnv, library: str, tmp_path: Path) -> None:
    """SECURITY.md switches every application to h2 after an advisory for ngh2."""
    with Cluster(tmp_path / "cluster", nodes=1) as cluster:
        cluster.start()
        script = f"ENDPOINT = {cluster.endpoint(1)!r}\n{CLIENT_SCRIPT}{ENVIRONMENT_SCRIPT}"
        output = run_isolated(installed.python, "-I", "-c", script, ROCINANTE_HTTP2=library)
    assert output.splitlines() == ["a b c 10.0.0.5:8443 1", f"{library} None"]


@pytest.mark.slow
def test_distribution_excludes_server_packages(unpacked: Path) -> None:
    subpackages = {path.parent.name for path in (unpacked / "_rocinante_client/rocinante").glob("*/__init__.py")}
    shared = {"backends", "flows", "formats", "net", "pb", "ratelimit", "stick_tables", "tables"}
    assert subpackages == {"client", *shared}


@pytest.mark.slow
def test_client_import_defers_optional_modules(unpacked: Path, libraries: Path) -> None:
    assert run_python(EAGER_IMPORTS_SCRIPT, unpacked, libraries) == ""


def test_client_dependencies_are_subset_of_full_package() -> None:
    projects = [tomllib.loads(path.read_text())["project"] for path in (CLIENT_PYPROJECT, ROOT / "pyproject.toml")]
    client_deps, server_deps = ({line.partition(";")[0] for line in project["dependencies"]} for project in projects)
    assert client_deps <= server_deps
    assert projects[0]["requires-python"] == projects[1]["requires-python"]
