"""Runs the `rocinante` command and parses its output."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import pytest

from rocinante.cli.main import run
from tests.support.ports import refusing

COMMAND = (sys.executable, "-m", "rocinante.cli.main")
TUPLE = ("--protocol", "tcp", "--source", "192.0.2.1:41234", "--destination", "198.51.100.7:443")


@dataclass
class Ran:
    status: int
    out: bytes
    err: str

    @property
    def text(self) -> str:
        return self.out.decode()


Run = Callable[..., Ran]


@pytest.fixture
def nobody(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """The cluster of commands that name none. Nobody answers there, so a check that fails to stop a command does no
    harm."""
    with refusing() as endpoint:
        monkeypatch.setenv("ROCINANTE_CLUSTER", endpoint)
        yield endpoint


@pytest.fixture
def cli(capfdbinary: pytest.CaptureFixture[bytes], monkeypatch: pytest.MonkeyPatch) -> Iterator[Run]:
    """Run a command line in this process; what a failure prints is checked to be single lines without a stack. A
    command that names no cluster reaches nobody."""

    def call(*arguments: str) -> Ran:
        capfdbinary.readouterr()
        status = run(arguments)
        out, err = capfdbinary.readouterr()
        assert b"Traceback" not in err
        return Ran(status, out, err.decode())

    with refusing() as endpoint:
        monkeypatch.setenv("ROCINANTE_CLUSTER", endpoint)
        yield call


def columns(line: str) -> list[str]:
    return re.split(r"\s{2,}", line.strip())
