"""Tests the cp311-abi3 tag: a wheel built by any supported Python works on all of them (`make wheel-test`)."""

from __future__ import annotations

import json
import sys
import zipfile
from collections.abc import Callable
from functools import cache
from pathlib import Path
from typing import Final

import pytest

from tests.e2e.platforms.environments import PLATFORMS_DIR, VirtualEnv, copy_checkout, run_isolated
from tests.support.tools import ROOT

PYTHONS: Final = ("3.11", "3.12", "3.13", "3.14")
FREE_THREADED: Final = "3.14t"
CALLS_SCRIPT: Final = PLATFORMS_DIR / "compiled_calls.py"
LOCK_FILE: Final = ROOT / "requirements.lock"

pytestmark = [pytest.mark.extended, pytest.mark.timeout(1200)]


def build(directory: Path, version: str, **variables: str) -> Path:
    builder = VirtualEnv(directory / "builder", version)
    builder.install("--constraint", LOCK_FILE, "setuptools")
    return builder.build_wheel(copy_checkout(directory / "source"), directory / "dist", **variables)


@pytest.fixture(scope="module")
def wheel_of(tmp_path_factory: pytest.TempPathFactory) -> Callable[[str], Path]:
    return cache(lambda version: build(tmp_path_factory.mktemp("build"), version, ROCINANTE_COMPILED="yes"))


@pytest.fixture(scope="module", params=PYTHONS, ids="on-{}".format)
def runtime(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> tuple[str, VirtualEnv]:
    environment = VirtualEnv(tmp_path_factory.mktemp("runtime") / "venv", request.param)
    environment.install("--no-deps", "--require-hashes", "--requirement", LOCK_FILE)
    return request.param, environment


@pytest.fixture(scope="module")
def expected_results() -> object:
    """Returns the result digests of the checkout's own C extension, which the rest of the test suite verifies."""
    return json.loads(run_isolated(sys.executable, CALLS_SCRIPT, PYTHONPATH=str(ROOT)))


@pytest.mark.parametrize("builder", PYTHONS, ids="built-by-{}".format)
def test_c_extension_works_across_python_versions(
    runtime: tuple[str, VirtualEnv], builder: str, wheel_of: Callable[[str], Path], expected_results: object
) -> None:
    _, environment = runtime
    assert "-cp311-abi3-" in wheel_of(builder).name
    environment.install("--no-deps", "--reinstall", wheel_of(builder))
    assert json.loads(run_isolated(environment.python, "-I", CALLS_SCRIPT)) == expected_results


def test_node_runs_from_wheel_built_with_other_python_version(
    runtime: tuple[str, VirtualEnv], wheel_of: Callable[[str], Path]
) -> None:
    version, environment = runtime
    builder = max(PYTHONS, key=lambda other: abs(PYTHONS.index(other) - PYTHONS.index(version)))
    environment.install("--no-deps", "--reinstall", wheel_of(builder))
    environment.smoke_test()


def test_free_threaded_build_omits_c_extension(tmp_path: Path) -> None:
    wheel = build(tmp_path, FREE_THREADED)
    assert wheel.name.endswith("-py3-none-any.whl")
    with zipfile.ZipFile(wheel) as archive:
        assert "rocinante/native/fallback/__init__.py" in archive.namelist()
        assert not [name for name in archive.namelist() if name.endswith(".so")]


def test_free_threaded_build_fails_if_extension_required(tmp_path: Path) -> None:
    with pytest.raises(AssertionError, match="free-threaded Python cannot use the C extension"):
        build(tmp_path, FREE_THREADED, ROCINANTE_COMPILED="yes")
