"""Tests that install-lock.sh installs exactly the locked versions, even if newer releases exist."""

import hashlib
import os
import subprocess
import venv
import zipfile
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).resolve().parents[3]


def make_wheel(shelf: Path, name: str, version: str, *metadata: str) -> str:
    """Builds an empty wheel and returns its lock file entry."""
    info = f"{name}-{version}.dist-info"
    path = shelf / f"{name}-{version}-py3-none-any.whl"
    headers = ("Metadata-Version: 2.1", f"Name: {name}", f"Version: {version}", *metadata)
    with zipfile.ZipFile(path, "w") as wheel:
        wheel.writestr(f"{info}/METADATA", "\n".join(headers) + "\n")
        wheel.writestr(
            f"{info}/WHEEL", "Wheel-Version: 1.0\nGenerator: test\nRoot-Is-Purelib: true\nTag: py3-none-any\n"
        )
        wheel.writestr(f"{info}/RECORD", f"{info}/METADATA,,\n{info}/WHEEL,,\n{info}/RECORD,,\n")
    return f"{name}=={version} \\\n    --hash=sha256:{hashlib.sha256(path.read_bytes()).hexdigest()}\n"


@pytest.mark.parametrize("installer", ["uv", "pip"])
def test_locked_versions_installed_despite_newer_releases(tmp_path: Path, installer: str) -> None:
    """`browser` requires `http` with an extra, and `http` has a newer release than the locked one."""
    wheelhouse = tmp_path / "shelf"
    wheelhouse.mkdir()
    lock = tmp_path / "old.lock"
    lock.write_text(
        make_wheel(wheelhouse, "browser", "1.0", "Requires-Dist: http[socks]<3,>=2.6")
        + make_wheel(wheelhouse, "http", "2.8.0", "Provides-Extra: socks")
    )
    make_wheel(wheelhouse, "http", "2.8.1", "Provides-Extra: socks")
    venv.create(tmp_path / "venv", with_pip=True, symlinks=True)
    python = tmp_path / "venv" / "bin" / "python"
    index_env = {"UV_NO_INDEX": "1", "PIP_NO_INDEX": "1", "PIP_FIND_LINKS": str(wheelhouse)}
    if installer == "uv":  # without this, uv finds nothing and the script falls back to pip
        index_env["UV_FIND_LINKS"] = str(wheelhouse)
    result = subprocess.run(
        [ROOT / "packaging" / "install-lock.sh", python, lock],
        env={**os.environ, **index_env}, capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert result.returncode == 0, result.stdout + result.stderr
    assert ("trying with pip" in result.stderr) == (installer == "pip")
    installed = {path.name for path in (tmp_path / "venv").glob("lib/python*/site-packages/*.dist-info")}
    assert {"browser-1.0.dist-info", "http-2.8.0.dist-info"} <= installed
    assert "http-2.8.1.dist-info" not in installed
