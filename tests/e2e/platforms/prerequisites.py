"""Gives a test system the prerequisites that no supported distribution has: the required Python, and micromamba."""

import shutil
from pathlib import Path
from typing import Final

from tests.support.tools import ROOT

PYTHON: Final = (ROOT / ".python-version").read_text().strip()
INSTALL_PYTHON_SCRIPT: Final = f"""
micromamba create --quiet --yes --prefix /opt/python --channel conda-forge python={PYTHON}
ln -s /opt/python/bin/python{PYTHON} /usr/local/bin
"""
"""Installs Python as docs/install.md describes. Requires root, the network and `copy_micromamba`."""


def copy_micromamba(root: Path) -> None:
    """Copies the local host's micromamba into another system's root directory."""
    program = shutil.which("micromamba")
    assert program is not None, "Python comes from conda-forge: please install micromamba"
    (root / "usr/local/bin").mkdir(parents=True, exist_ok=True)
    shutil.copy(program, root / "usr/local/bin")
