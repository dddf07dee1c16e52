"""Tests how `make` keeps the compiled modules in the source tree up to date, on a tree with two tiny modules."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.tools import ROOT, requires

pytestmark = [pytest.mark.slow, requires("gcc")]


def write_module(tree: Path, name: str, value: int) -> None:
    """Writes a module with an old modification time, as `rsync -a` or `tar` can."""
    path = tree / "rocinante" / f"{name}.py"
    path.write_text(f"import cython\nRESULT = {value}, cython.compiled\n")
    os.utime(path, (value, value))


def list_modules(tree: Path, *names: str) -> None:
    (tree / "rocinante" / "compiled.py").write_text(f"COMPILED_MODULES = {[f'rocinante.{name}' for name in names]}")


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
    shutil.copy(ROOT / "packaging" / "extensions.py", tree / "packaging")
    (tree / "rocinante" / "__init__.py").touch()
    list_modules(tree, "first", "second")
    for name in ("first", "second"):
        write_module(tree, name, 1)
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
