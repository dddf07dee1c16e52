"""Runs the `rocinante` command and parses its output."""

import re
import sys
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import pytest

from rocinante.cli.main import run
from tests.support.ports import refused_endpoint

CLI_COMMAND = (sys.executable, "-m", "rocinante")
TUPLE_OPTIONS = ("--protocol", "tcp", "--source", "192.0.2.1:41234", "--destination", "198.51.100.7:443")


@dataclass
class CliResult:
    """The exit status and captured output of one CLI invocation."""

    status: int
    out: bytes
    err: str

    @property
    def text(self) -> str:
        return self.out.decode()


RunCli = Callable[..., CliResult]


@pytest.fixture
def unreachable_endpoint(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Points `ROCINANTE_CLUSTER` to an endpoint that refuses connections, and yields it. A command that wrongly passes
    validation then cannot do any harm."""
    with refused_endpoint() as endpoint:
        monkeypatch.setenv("ROCINANTE_CLUSTER", endpoint)
        yield endpoint


@pytest.fixture
def cli(capfdbinary: pytest.CaptureFixture[bytes], monkeypatch: pytest.MonkeyPatch) -> Iterator[RunCli]:
    """Yields a function that runs a command line in this process and asserts that it prints no traceback. The default
    cluster is an endpoint that refuses connections."""

    def run_cli(*arguments: str) -> CliResult:
        capfdbinary.readouterr()
        status = run(arguments)
        out, err = capfdbinary.readouterr()
        assert b"Traceback" not in err
        return CliResult(status, out, err.decode())

    with refused_endpoint() as endpoint:
        monkeypatch.setenv("ROCINANTE_CLUSTER", endpoint)
        yield run_cli


def split_columns(line: str) -> list[str]:
    return re.split(r"\s{2,}", line.strip())
