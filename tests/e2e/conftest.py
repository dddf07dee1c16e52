"""The fixture that builds the Debian package once for all tests of a run."""

import os
from pathlib import Path

import pytest

from tests.e2e.packaging.debian_package import build_deb


@pytest.fixture(scope="session")
def package(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Builds the package, unless ROCINANTE_PACKAGE points to an existing one."""
    prebuilt = os.environ.get("ROCINANTE_PACKAGE")
    return Path(prebuilt) if prebuilt else build_deb(tmp_path_factory.mktemp("package"))
