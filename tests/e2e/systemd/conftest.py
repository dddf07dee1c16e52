"""Fixtures that provide a systemd host with the package installed."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.e2e.hosts.lab import Lab
from tests.e2e.systemd.systemd_host import SystemdHost


@pytest.fixture(scope="module")
def lab() -> Iterator[Lab]:
    with Lab("systemd", {"dc1": ["dc1a"]}) as running_lab:
        yield running_lab


@pytest.fixture(scope="module")
def host(lab: Lab, package: Path) -> SystemdHost:
    """Returns a host with the package installed."""
    systemd_host = SystemdHost(lab.machine("dc1a"))
    systemd_host.install(package)
    systemd_host.configure()
    return systemd_host
