"""Tests the pins of the bundled interpreter, and the checks of its build."""

import re
import subprocess
from importlib import import_module
from pathlib import Path

import pytest

from tests.e2e.packaging.debian_package import read_pinned_versions
from tests.support.tools import ROOT, requires


@pytest.fixture(autouse=True)
def _find_runtime(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(ROOT / "packaging")


def test_security_policy_names_the_pinned_versions() -> None:
    wheels = re.findall(r"^(\S+)==(\S+)", (ROOT / "requirements.lock").read_text(), re.M)
    pinned = read_pinned_versions() | dict(wheels)
    rows = re.findall(r"^\| (\w+) (\d[\d.]*)[ ,]", (ROOT / "SECURITY.md").read_text(), re.M)
    named = {name.lower(): version for name, version in rows}
    assert named == {name: pinned[name] for name in ("python", "openssl", "leveldb", "cryptography", "grpcio", "ngh2")}


def test_pinned_python_is_the_required_release() -> None:
    assert read_pinned_versions()["python"].rpartition(".")[0] == (ROOT / ".python-version").read_text().strip()


@pytest.mark.extended
def test_package_with_another_checksum_is_rejected(tmp_path: Path) -> None:
    conda = import_module("runtime.conda")
    pin = next(pin for pin in conda.read_pins() if pin.name == "libffi")
    with pytest.raises(SystemExit, match=f"has the SHA-256 {pin.sha256}, but conda.lock pins 0000"):
        conda.install([pin._replace(sha256="0" * 64)], tmp_path, Path("/opt/rocinante"))


@requires("gcc")
@pytest.mark.parametrize(
    ("library", "version", "search_path", "problem"),
    [
        ("libstdc++.so.6", "GLIBCXX_3.4.30", "$ORIGIN/..", None),
        ("libstdc++.so.6", "GLIBCXX_3.4.32", "$ORIGIN/..", "needs GLIBCXX_3.4.32, which Debian 12 lacks"),
        ("libleveldb.so.1d", "LEVELDB_1", "$ORIGIN/..", "needs libleveldb.so.1d, which is not bundled"),
        (
            "libstdc++.so.6",
            "GLIBCXX_3.4",
            "$ORIGIN:/opt/python/lib",
            "searches for libraries in $ORIGIN:/opt/python/lib",
        ),
    ],
)
def test_binary_that_depends_on_its_build_host_is_reported(
    tmp_path: Path, library: str, version: str, search_path: str, problem: str | None
) -> None:
    def link(source: str, *options: str) -> None:
        command = ["gcc", "-shared", "-fPIC", "-x", "c", "-", "-x", "none", *options]
        subprocess.run(command, input=source, text=True, cwd=tmp_path, check=True)

    (tmp_path / "tree").mkdir()
    (tmp_path / "versions").write_text(f"{version} {{ global: used; }};")
    link("void used(void) {}", f"-Wl,-soname,{library},--version-script,versions", "-o", "host.so")
    link("void used(void); void f(void) { used(); }", "host.so", f"-Wl,-rpath,{search_path}", "-o", "tree/module.so")
    problems = import_module("runtime.linkage").find_problems(tmp_path / "tree")
    assert [text.partition(": ")[0] for text in problems] == ([f"module.so {problem}"] if problem else [])
