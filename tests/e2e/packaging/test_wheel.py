"""Tests that the sdist and the wheel built from it are complete. Installed outside the source tree, the wheel must find
the web UI, load a configuration and run the CLI."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
import sysconfig
import tarfile
import venv
import zipfile
from pathlib import Path

import pytest

from tests.e2e.packaging.commands import call
from tests.support import tools
from tests.support.tools import ROOT

IN_SDIST = (
    *("pyproject.toml", "setup.py", "MANIFEST.in", "LICENSE", "README.md", "CHANGELOG.md", "ARCHITECTURE.md"),
    *("rocinante", "www", "proto", "docs", "systemd", "packaging"),
)


@pytest.fixture(scope="module")
def sdist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns an sdist built from a copy of the sources, so that build/ and files ignored by git are not included."""
    source = tmp_path_factory.mktemp("source")
    for path in (ROOT / name for name in IN_SDIST):
        if path.is_dir():
            shutil.copytree(path, source / path.name, ignore=shutil.ignore_patterns("__pycache__", "*.so"))
        else:
            shutil.copy(path, source)
    out = tmp_path_factory.mktemp("sdist")
    script = "import sys; from setuptools import build_meta; build_meta.build_sdist(sys.argv[1])"
    call([sys.executable, "-c", script, str(out)], source)
    return next(out.glob("rocinante-*.tar.gz"))


@pytest.fixture(scope="module")
def wheel(sdist: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns a wheel built from the sdist, as `make wheel` does."""
    out = tmp_path_factory.mktemp("wheel")
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check", "wheel", "--no-index", "--no-deps"]
    call([*pip, "--no-build-isolation", "--wheel-dir", str(out), str(sdist)], out)
    return next(out.glob("rocinante-*.whl"))


@pytest.fixture(scope="module")
def installed(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns a virtual environment with the wheel installed. A .pth file provides the current environment's
    libraries."""
    place = tmp_path_factory.mktemp("installed") / "venv"
    venv.create(place, with_pip=False, symlinks=True)
    python = place / "bin" / "python"
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check", "--python", str(python), "install", "--no-index"]
    subprocess.run([*pip, "--no-deps", str(wheel)], capture_output=True, check=True)
    packages = next(place.glob("lib/python*/site-packages"))
    (packages / "libraries.pth").write_text(sysconfig.get_path("purelib") + "\n")
    return place


def run(place: Path, *command: str) -> str:
    """Runs a program of the virtual environment outside the source tree, and returns its stdout."""
    program, *arguments = command
    done = subprocess.run(
        [str(place / "bin" / program), *arguments], cwd=place, capture_output=True, text=True, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_the_sdist_has_what_is_needed_to_build_and_to_run_it(sdist: Path) -> None:
    with tarfile.open(sdist) as file:
        names = {name.partition("/")[2] for name in file.getnames()}
    for folder in ("rocinante", "www", "proto", "docs", "systemd", "packaging"):
        files = {str(path.relative_to(ROOT)) for path in (ROOT / folder).rglob("*") if path.is_file()}
        missing = {name for name in files - names if "__pycache__" not in name and not name.endswith(".so")}
        assert files
        assert not missing
    assert {"LICENSE", "README.md", "CHANGELOG.md", "ARCHITECTURE.md", "pyproject.toml", "setup.py"} <= names
    assert not [name for name in names if name.endswith((".pyc", ".so"))]


def test_the_wheel_has_the_page_the_types_and_the_licence(wheel: Path) -> None:
    names = set(zipfile.ZipFile(wheel).namelist())
    page = {f"rocinante/www/{path.relative_to(ROOT / 'www')}" for path in (ROOT / "www").rglob("*") if path.is_file()}
    assert page
    assert page <= names
    manual = {f"rocinante/www/{path.relative_to(ROOT)}" for path in (ROOT / "docs").rglob("*.md")}
    assert "rocinante/www/docs/operations.md" in manual
    assert manual <= names, "the wheel must include the manual for the web UI"
    assert {"rocinante/py.typed", "rocinante/pb/v1/flow_pb2.pyi", "rocinante/cli/main.py"} <= names
    assert any(name.endswith("/LICENSE") for name in names)
    assert not [name for name in names if name.startswith(("tests/", "www/", "proto/"))]


def test_the_wheel_has_the_compiled_module_for_every_python(wheel: Path) -> None:
    """One abi3 extension covers Python 3.11 and later. Without a compiler, the wheel is pure Python and has none."""
    native = {name.partition("/native/")[2] for name in zipfile.ZipFile(wheel).namelist() if "/native/" in name}
    is_compiled = wheel.name.partition("-py3-")[0] == wheel.name
    sources = ROOT / "rocinante/native"
    written = {str(path.relative_to(sources)) for end in ("*.py", "*.pyi") for path in sources.rglob(end)}
    assert native == written | ({"_compiled.abi3.so"} if is_compiled else set())
    assert "-cp311-abi3-linux_" in wheel.name or not is_compiled
    assert is_compiled or not tools.in_ci()
    if is_compiled:
        module = zipfile.ZipFile(wheel).read("rocinante/native/_compiled.abi3.so")
        assert max(int(minor) for minor in re.findall(rb"GLIBC_2\.(\d+)", module)) <= 28, "must not need a newer glibc than the dependencies' wheels"


def test_the_wheel_has_every_module(wheel: Path) -> None:
    names = set(zipfile.ZipFile(wheel).namelist())
    modules = {str(path.relative_to(ROOT)) for path in (ROOT / "rocinante").rglob("*.py")}
    assert modules <= names


def test_an_installed_rocinante_finds_its_page(installed: Path) -> None:
    found = run(
        installed,
        "python",
        "-I",
        "-c",
        "from rocinante.server.api.rest.static import find_wwwroot; print(find_wwwroot(None))",
    )
    root = Path(found.strip())
    assert root.is_relative_to(installed.resolve())
    assert (root / "index.html").read_bytes() == (ROOT / "www" / "index.html").read_bytes()


def test_the_command_of_an_installed_rocinante_works(installed: Path, wheel: Path) -> None:
    from rocinante.version import __version__

    assert __version__ in run(installed, "rocinante", "version")
    assert json.loads(run(installed, "rocinante", "version", "-o", "json"))["compiled"] == ("-abi3-" in wheel.name)
    run(installed, "rocinante", "config", "check", str(ROOT / "packaging" / "rocinante.example.yaml"))
