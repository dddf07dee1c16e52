"""Tests that the sdist and the wheel built from it are complete. Installed outside the source tree, the wheel must find
the web UI, load a configuration and run the CLI."""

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

from rocinante.compiled import COMPILED_MODULES
from tests.e2e.packaging.commands import run_checked
from tests.support import tools
from tests.support.tools import ROOT

pytestmark = pytest.mark.slow

SDIST_SOURCES = (
    *("pyproject.toml", "setup.py", "MANIFEST.in", "LICENSE", "README.md", "CHANGELOG.md", "ARCHITECTURE.md"),
    *("rocinante", "www", "proto", "docs", "systemd", "packaging"),
)


@pytest.fixture(scope="module")
def sdist(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns an sdist built from a copy of the sources, so that build/ and files ignored by git are not included."""
    source = tmp_path_factory.mktemp("source")
    for path in (ROOT / name for name in SDIST_SOURCES):
        if path.is_dir():
            shutil.copytree(path, source / path.name, ignore=shutil.ignore_patterns("__pycache__", "*.so"))
        else:
            shutil.copy(path, source)
    out = tmp_path_factory.mktemp("sdist")
    script = "import sys; from setuptools import build_meta; build_meta.build_sdist(sys.argv[1])"
    run_checked([sys.executable, "-c", script, str(out)], source)
    return next(out.glob("rocinante-*.tar.gz"))


@pytest.fixture(scope="module")
def wheel(sdist: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns a wheel built from the sdist, as `make wheel` does."""
    out = tmp_path_factory.mktemp("wheel")
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check", "wheel", "--no-index", "--no-deps"]
    run_checked([*pip, "--no-build-isolation", "--wheel-dir", str(out), str(sdist)], out)
    return next(out.glob("rocinante-*.whl"))


@pytest.fixture(scope="module")
def installed(wheel: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Returns a virtual environment with the wheel installed. A .pth file provides the current environment's
    libraries."""
    venv_dir = tmp_path_factory.mktemp("installed") / "venv"
    venv.create(venv_dir, with_pip=False, symlinks=True)
    python = venv_dir / "bin" / "python"
    pip = [sys.executable, "-m", "pip", "--disable-pip-version-check", "--python", str(python), "install", "--no-index"]
    subprocess.run([*pip, "--no-deps", str(wheel)], capture_output=True, check=True)
    site_packages = next(venv_dir.glob("lib/python*/site-packages"))
    (site_packages / "libraries.pth").write_text(sysconfig.get_path("purelib") + "\n")
    return venv_dir


def run_in_venv(venv_dir: Path, *command: str) -> str:
    """Runs a program of the virtual environment outside the source tree, and returns its stdout."""
    program, *arguments = command
    result = subprocess.run(
        [str(venv_dir / "bin" / program), *arguments], cwd=venv_dir, capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def test_sdist_contains_all_source_files(sdist: Path) -> None:
    with tarfile.open(sdist) as file:
        names = {name.partition("/")[2] for name in file.getnames()}
    for directory in ("rocinante", "www", "proto", "docs", "systemd", "packaging"):
        files = {str(path.relative_to(ROOT)) for path in (ROOT / directory).rglob("*") if path.is_file()}
        missing = {name for name in files - names if "__pycache__" not in name and not name.endswith(".so")}
        assert files
        assert not missing
    assert {"LICENSE", "README.md", "CHANGELOG.md", "ARCHITECTURE.md", "pyproject.toml", "setup.py"} <= names
    assert not [name for name in names if name.endswith((".pyc", ".so"))]


def test_wheel_contains_web_ui_types_and_license(wheel: Path) -> None:
    names = set(zipfile.ZipFile(wheel).namelist())
    web_files = {
        f"rocinante/www/{path.relative_to(ROOT / 'www')}" for path in (ROOT / "www").rglob("*") if path.is_file()
    }
    assert web_files
    assert web_files <= names
    manual = {f"rocinante/www/{path.relative_to(ROOT)}" for path in (ROOT / "docs").rglob("*.md")}
    assert "rocinante/www/docs/alerts.md" in manual
    assert manual <= names, "the wheel must include the manual for the web UI"
    assert {"rocinante/py.typed", "rocinante/pb/v1/flow_pb2.pyi", "rocinante/cli/main.py"} <= names
    assert any(name.endswith("/LICENSE") for name in names)
    assert not [name for name in names if name.startswith(("tests/", "www/", "proto/"))]


@tools.requires("gcc")
@pytest.mark.parametrize("module", COMPILED_MODULES)
def test_wheel_contains_compiled_module(wheel: Path, module: str) -> None:
    assert "-cp{0}{1}-cp{0}{1}-linux_".format(*sys.version_info) in wheel.name
    library = zipfile.ZipFile(wheel).read(module.replace(".", "/") + sysconfig.get_config_var("EXT_SUFFIX"))
    assert max(int(minor) for minor in re.findall(rb"GLIBC_2\.(\d+)", library)) <= 28, (
        "must not need a newer glibc than the dependencies' wheels"
    )


def test_wheel_contains_every_module(wheel: Path) -> None:
    names = set(zipfile.ZipFile(wheel).namelist())
    modules = {str(path.relative_to(ROOT)) for path in (ROOT / "rocinante").rglob("*.py")}
    assert modules <= names


def test_installed_package_finds_web_ui(installed: Path) -> None:
    output = run_in_venv(
        installed,
        "python",
        "-I",
        "-c",
        "from rocinante.server.api.rest.static import find_wwwroot; print(find_wwwroot(None))",
    )
    root = Path(output.strip())
    assert root.is_relative_to(installed.resolve())
    assert (root / "index.html").read_bytes() == (ROOT / "www" / "index.html").read_bytes()


def test_installed_package_has_the_templates_and_scripts_of_the_proxies(installed: Path, wheel: Path) -> None:
    files = {str(path.relative_to(ROOT)) for path in ROOT.glob("rocinante/agents/affinity/proxy_config/[ts]*/**/*.*")}
    assert files <= set(zipfile.ZipFile(wheel).namelist())
    command = "proxy", "config", "nginx", "--part=script", f"--services={ROOT}/tests/golden/services.yaml"
    assert "export default" in run_in_venv(installed, "rocinante", *command)


def test_installed_cli_runs(installed: Path, wheel: Path) -> None:
    from rocinante.version import __version__

    assert __version__ in run_in_venv(installed, "rocinante", "version")
    assert json.loads(run_in_venv(installed, "rocinante", "version", "-o", "json"))["compiled"] == (
        not wheel.name.endswith("-none-any.whl")
    )
    run_in_venv(installed, "rocinante", "config", "check", str(ROOT / "packaging" / "rocinante.example.yaml"))
