"""Prepares copies of the checkout, virtual environments and other systems' network settings for installation tests."""

import os
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path
from typing import Final

from tests.support.tools import ROOT

PLATFORMS_DIR: Final = Path(__file__).resolve().parent
OUTPUT_CHARACTERS_MAX: Final = 8_000
NETWORK_VARIABLES: Final = ("http_proxy", "https_proxy", "no_proxy", "PIP_INDEX_URL", "UV_DEFAULT_INDEX")
CA_BUNDLE: Final = "/etc/host-ca-certificates.crt"


def run_isolated(*command: str | Path, cwd: Path = Path("/"), **variables: str) -> str:
    """Runs a command without this checkout on its Python path, and returns its stdout."""
    inherited = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    result = subprocess.run(
        command, cwd=cwd, env=inherited | variables, stdin=subprocess.DEVNULL, capture_output=True, text=True
    )
    output = result.stdout[-OUTPUT_CHARACTERS_MAX:] + result.stderr[-OUTPUT_CHARACTERS_MAX:]
    assert result.returncode == 0, f"exit status {result.returncode}\n{output}"
    return result.stdout


@cache
def find_uv() -> str:
    return run_isolated(ROOT / "packaging" / "uv.sh").strip()


def copy_checkout(target: Path) -> Path:
    """Copies the files that git tracks or would add, which excludes the output of earlier builds."""
    for name in run_isolated("git", "ls-files", "-z", "--cached", "--others", "--exclude-standard", cwd=ROOT).split(
        "\0"
    ):
        if (ROOT / name).is_file() or (ROOT / name).is_symlink():
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / name, target / name, follow_symlinks=False)
    return target


def clone_checkout(target: Path) -> Path:
    """Copies the checkout with its history and its uncommitted changes."""
    run_isolated("git", "clone", "--quiet", "--no-checkout", ROOT, target)
    run_isolated("git", "reset", "--quiet", cwd=copy_checkout(target))
    return target


def share_network_settings(root: Path) -> dict[str, str]:
    """Copies the local host's DNS settings and CA certificates into another system's root directory. Returns the
    environment variables with which programs there can download packages."""
    shutil.copy("/etc/resolv.conf", root / "etc")
    shutil.copy("/etc/ssl/certs/ca-certificates.crt", root / CA_BUNDLE.lstrip("/"))
    variables = {name: os.environ[name] for name in NETWORK_VARIABLES if name in os.environ}
    return variables | dict.fromkeys(("SSL_CERT_FILE", "PIP_CERT", "MAMBA_SSL_VERIFY"), CA_BUNDLE)


class VirtualEnv:
    """A fresh virtual environment of the Python that runs the tests."""

    def __init__(self, directory: Path) -> None:
        run_isolated(find_uv(), "venv", "--quiet", "--no-project", "--python", sys.executable, directory)
        self.python = directory / "bin" / "python"

    def install(self, wheel: Path) -> None:
        """Installs a wheel, and only the dependencies that it declares, in the versions that those allow."""
        run_isolated(find_uv(), "pip", "install", "--quiet", "--no-config", "--python", self.python, wheel)
