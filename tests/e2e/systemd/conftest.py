"""Fixtures that provide a systemd host with the package installed."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.hosts.lab import Lab
from tests.e2e.packaging.debian_package import build
from tests.e2e.systemd.systemd_host import Host


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with Lab("systemd", {"dc1": ["dc1a"]}) as found:
        yield found


@pytest.fixture(scope="module")
def host(lab: Lab, tmp_path_factory: pytest.TempPathFactory) -> Host:
    """Returns a host with the package installed. The package is built unless ROCINANTE_PACKAGE points to an existing
    one."""
    named = os.environ.get("ROCINANTE_PACKAGE")
    package = Path(named) if named else build(tmp_path_factory.mktemp("package"))
    found = Host(lab.machine("dc1a"))
    into = Path("/proc", str(found.machine.leader()), "root", "var/tmp/rocinante.deb")
    into.write_bytes(package.read_bytes())
    found.sh("dpkg --install /var/tmp/rocinante.deb; rm /var/tmp/rocinante.deb")
    found.configure()
    return found
