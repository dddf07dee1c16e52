"""Prepares JavaScript programs to run on the project's release of Node.js, which Debian does not have."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.support.tools import ROOT, in_ci


def prepare_program(program: Path, directory: Path) -> list[str]:
    """Copies a program into a directory with the dependencies of package.json, and returns the command that runs it."""
    search_path = os.pathsep.join([str(ROOT / ".deps/nodejs/bin"), *os.get_exec_path()])
    node = shutil.which("node", path=search_path)
    release = (ROOT / ".node-version").read_text().strip()
    if node is None or not subprocess.check_output([node, "--version"], text=True).startswith(f"v{release}."):
        (pytest.fail if in_ci() else pytest.skip)(f"Node.js {release} is missing (run `make nodejs`)")
    shutil.copy(ROOT / "package.json", directory)
    install = ["npm", "install", "--engine-strict", "--no-audit", "--no-fund"]
    subprocess.run(install, cwd=directory, env=os.environ | {"PATH": search_path}, check=True)
    return [node, str(shutil.copy(program, directory))]
