"""Tests how `make` updates the compiled modules and how pytest notices outdated ones, with two tiny modules."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.outdated_modules import find_outdated_modules
from tests.support.tools import ROOT, requires

pytestmark = [pytest.mark.slow, requires("gcc")]


def write_module(tree: Path, name: str, value: int) -> None:
    """Writes a module with an old modification time, as `rsync -a` or `tar` can."""
    path = tree / "rocinante" / f"{name}.py"
    path.write_text(f"from rocinante import layout\nRESULT = {value} * layout.FACTOR, __file__.endswith('.so')\n")
    os.utime(path, (value, value))


def list_modules(tree: Path, *names: str) -> None:
    modules = [f"rocinante.{name}" for name in names]
    (tree / "rocinante" / "compiled.py").write_text(
        f"COMPILED_MODULES = {modules}\nLAYOUT_MODULES = ['rocinante.layout']"
    )


def update(tree: Path, **variables: str) -> subprocess.CompletedProcess[str]:
    command = [sys.executable, "-P", tree / "packaging" / "extensions.py"]
    return subprocess.run(command, env=os.environ | variables, capture_output=True, text=True)


def import_result(tree: Path, name: str) -> str:
    script = f"from rocinante.{name} import RESULT; print(*RESULT)"
    return subprocess.check_output([sys.executable, "-B", "-c", script], cwd=tree, text=True).strip()


@pytest.fixture(scope="module")
def compiled_tree(tmp_path_factory: pytest.TempPathFactory) -> Path:
    tree = tmp_path_factory.mktemp("tree")
    for name in ("packaging", "rocinante"):
        (tree / name).mkdir()
    for name in ("compiled_sources.py", "extensions.py"):
        shutil.copy(ROOT / "packaging" / name, tree / "packaging")
    (tree / "rocinante" / "layout.py").write_text("FACTOR = 1\n")
    (tree / "rocinante" / "shared.pxd").touch()
    (tree / "rocinante" / "__init__.py").touch()
    list_modules(tree, "first", "second")
    for name in ("first", "second"):
        write_module(tree, name, 1)
        (tree / "rocinante" / f"{name}.pxd").write_text("from rocinante cimport layout\n")
    update(tree).check_returncode()
    return tree


@pytest.fixture
def tree(compiled_tree: Path, tmp_path: Path) -> Path:
    return shutil.copytree(compiled_tree, tmp_path / "tree")


def test_update_recompiles_only_changed_module(tree: Path) -> None:
    assert update(tree).stderr == ""
    write_module(tree, "first", 2)
    assert update(tree).stderr == "compiling rocinante.first\n"
    assert import_result(tree, "first") == "2 True"
    assert import_result(tree, "second") == "1 True"


def test_changed_module_runs_interpreted_without_compiler(tree: Path) -> None:
    write_module(tree, "first", 2)
    result = update(tree, CC="no-such-compiler")
    assert result.returncode == 0
    assert "interpreted" in result.stderr
    assert import_result(tree, "first") == "2 False"


def test_update_deletes_module_that_is_no_longer_listed(tree: Path) -> None:
    list_modules(tree, "second")
    update(tree).check_returncode()
    assert import_result(tree, "first") == "1 False"


def test_update_fails_and_keeps_no_stale_module_if_source_is_invalid(tree: Path) -> None:
    (tree / "rocinante" / "first.py").write_text("def")
    assert update(tree).returncode != 0
    assert not list(tree.glob("rocinante/first*.so"))


def test_constants_are_compiled_in(tree: Path) -> None:
    (tree / "rocinante" / "layout.py").write_text("FACTOR = 7\n")
    assert import_result(tree, "first") == "1 True"


def test_build_rejects_syntax_that_cython_misreads(tree: Path) -> None:
    (tree / "rocinante" / "first.py").write_text("try:\n    pass\nexcept KeyError, IndexError:\n    pass\n")
    result = update(tree)
    assert result.returncode != 0
    assert "Cython needs the syntax of Python 3.13" in result.stderr


def test_annotations_have_no_effect_in_compiled_module(tree: Path) -> None:
    source = "def f(x: float, y: bytes, z: Undefined = 0) -> Undefined:\n    return x, y\nRESULT = f(1, 'text')\n"
    (tree / "rocinante" / "first.py").write_text(source)
    update(tree).check_returncode()
    assert import_result(tree, "first") == "1 text"


@pytest.mark.parametrize(
    ("name", "addition", "outdated"),
    [
        ("rocinante/first.py", "# changed", ["first"]),
        ("rocinante/first.pxd", "# changed", ["first"]),
        ("rocinante/shared.pxd", "# changed", ["first", "second"]),
        ("rocinante/layout.py", "FACTOR = 2", ["first", "second"]),
        ("rocinante/layout.py", "# changes no constant", []),
        ("packaging/extensions.py", "# changed", ["first", "second"]),
        ("rocinante/first.abi3.so", "of an earlier release", ["first"]),
    ],
)
def test_change_outdates_modules_that_are_built_from_it(
    tree: Path, name: str, addition: str, outdated: list[str]
) -> None:
    with (tree / name).open("a") as file:
        print(addition, file=file)
    assert [path.name.partition(".")[0] for path in find_outdated_modules(tree)] == outdated


def test_pytest_refuses_outdated_module(tree: Path) -> None:
    """The project's own conftest.py runs as a plugin, with this tree as pytest's root directory."""
    (tree / "test_nothing.py").write_text("def test_nothing(): pass")
    command = [sys.executable, "-m", "pytest", "-p", "tests.conftest", f"--rootdir={tree}", "--collect-only", tree]
    environment = {name: value for name, value in os.environ.items() if name != "PYTEST_XDIST_WORKER"}
    assert subprocess.run(command, cwd=ROOT, env=environment, capture_output=True).returncode == 0
    write_module(tree, "first", 2)
    result = subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True)
    assert result.returncode == pytest.ExitCode.USAGE_ERROR
    assert "outdated: rocinante/first." in result.stderr
    assert "make setup-dev" in result.stderr
