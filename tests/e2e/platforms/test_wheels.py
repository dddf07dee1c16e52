"""Tests the cp311-abi3 tag: a wheel built by any supported Python works on all of them (`make wheel-test`)."""

from pathlib import Path
from typing import Final

import pytest

from tests.e2e.platforms.environments import VirtualEnv, copy_checkout, run_isolated
from tests.support.tools import ROOT

PYTHONS: Final = ("3.11", "3.12", "3.13", "3.14", "3.15")
LOCK_FILE: Final = ROOT / "requirements.lock"
IMPORT_SCRIPT: Final = """
import importlib, rocinante.compiled
for name in rocinante.compiled.COMPILED_MODULES:
    assert importlib.import_module(name).__file__.endswith(".abi3.so"), name
"""

pytestmark = [pytest.mark.extended, pytest.mark.timeout(1200)]


def build(directory: Path, version: str) -> Path:
    builder = VirtualEnv(directory / "builder", version)
    builder.install("--constraint", LOCK_FILE, "cython", "setuptools")
    return builder.build_wheel(copy_checkout(directory / "source"), directory / "dist")


@pytest.mark.parametrize(("version", "builder"), list(zip(PYTHONS, (PYTHONS[-1], *PYTHONS[:-1]), strict=True)))
def test_node_runs_from_wheel_built_with_other_python_version(tmp_path: Path, version: str, builder: str) -> None:
    environment = VirtualEnv(tmp_path / "venv", version)
    environment.install("--no-deps", "--require-hashes", "--requirement", LOCK_FILE)
    environment.install("--no-deps", build(tmp_path, builder))
    run_isolated(environment.python, "-I", "-c", IMPORT_SCRIPT)
    environment.smoke_test()


def test_free_threaded_python_builds_wheel_without_compiled_modules(tmp_path: Path) -> None:
    assert build(tmp_path, "3.14t").name.endswith("-py3-none-any.whl")
