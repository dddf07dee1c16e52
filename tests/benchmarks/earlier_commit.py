"""Builds the package of an earlier commit, so that a benchmark can compare it with the current one."""

import compileall
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from tests.support.tools import ROOT

_CACHE_DIR: Final = ROOT / ".pytest_cache" / "d" / "builds"


def build_commit(commit: str) -> Path:
    """Returns the directory from which `python -m rocinante` runs that commit, with its own compiled modules."""
    name = subprocess.check_output(["git", "-C", ROOT, "rev-parse", "--verify", f"{commit}^{{commit}}"], text=True)
    tree = _CACHE_DIR / name.strip()
    if tree.exists():
        return tree
    _CACHE_DIR.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=_CACHE_DIR) as directory:
        (staging := Path(directory, "tree")).mkdir()
        archive = subprocess.check_output(["git", "-C", ROOT, "archive", tree.name, ":!tests", ":!ansible"])
        subprocess.run(["tar", "-x", "-C", staging], input=archive, check=True)
        command = [sys.executable, "setup.py", "--quiet", "build_ext", "--inplace"]
        subprocess.run(command, cwd=staging, stdout=sys.stderr, check=True)
        compileall.compile_dir(staging / "rocinante", quiet=1)
        staging.rename(tree)
    return tree
