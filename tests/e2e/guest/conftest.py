"""Fixtures for the tests in the guest, which boots once per run."""

from collections.abc import Iterator

import pytest

from tests.e2e.guest.machine import GuestLab, boot_guest
from tests.support.datacenters import Datacenters


@pytest.fixture(scope="package")
def datacenters(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Datacenters]:
    with Datacenters(tmp_path_factory.mktemp("nodes"), nodes=1) as datacenters:
        datacenters.start()
        datacenters.wait_links()
        yield datacenters


@pytest.fixture(scope="package")
def guest(tmp_path_factory: pytest.TempPathFactory, datacenters: Datacenters) -> Iterator[GuestLab]:
    ports = [datacenters[name].nodes[1].grpc for name in datacenters]
    with boot_guest(tmp_path_factory.mktemp("guest"), ports) as guest:
        yield guest


@pytest.fixture
def lab(guest: GuestLab, datacenters: Datacenters) -> Iterator[GuestLab]:
    """Provides the lab without directors, and prints the logs of the test's hosts afterwards."""
    yield guest
    print(guest.reset())
    for name in datacenters:
        if not datacenters[name].running():
            datacenters[name].start()
