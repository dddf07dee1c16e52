"""A directory as the host of the module balancer_host, with the real `rocinante` command and a fake systemd."""

from collections.abc import Iterator
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from io import BytesIO, TextIOWrapper
from pathlib import Path
from subprocess import CompletedProcess
from types import ModuleType
from typing import Any, Self
from unittest.mock import patch

from rocinante.cli.main import run
from tests.e2e.ansible.modules import import_plugin


def import_part(name: str) -> ModuleType:
    return import_plugin(f"module_utils.balancers.{name}")


HostProblem = import_part("host").HostProblem
execute_program = import_part("host").execute
BALANCERS = {
    "proxy": import_part("proxy").ManagedProxy(),
    "affinity": import_part("unmanaged_proxy").UnmanagedProxy(),
    "gateway": import_part("gateway").Gateway(),
    "director": import_part("director").Director(),
}


def complete(output: str = "", status: int = 0) -> CompletedProcess[str]:
    return CompletedProcess((), status, output, "")


class DirectoryHost:
    def __init__(self, root: Path) -> None:
        self.root = root
        self.version = "0.18.0"
        self.active: set[str] = set()
        self.enabled: set[str] = set()
        self.actions: list[str] = []
        for name in ("rocinante", "default", "nginx/conf.d", "caddy", "envoy"):
            (root / "etc" / name).mkdir(parents=True)

    @contextmanager
    def select(self) -> Iterator[Self]:
        """Makes this the host of the module's functions."""
        with (
            patch.object(import_part("files"), "ROOT", self.root),
            patch.object(import_part("host"), "execute", self.execute),
        ):
            yield self

    def run_step(self, step: str, request: dict[str, Any]) -> dict[str, Any]:
        return getattr(import_part("procedure"), step)(BALANCERS[request.get("kind", "proxy")], request)

    def deploy(self, request: dict[str, Any]) -> list[str]:
        """Plans, applies and commits a request, and returns the warnings."""
        self.actions.clear()
        results = [self.run_step(step, request) for step in ("plan", "apply", "commit")]
        return list(dict.fromkeys(notice for result in results for notice in result["notices"]))

    def read(self, path: str) -> str | None:
        return import_part("files").read_file(path)

    def write(self, path: str, text: str) -> None:
        file = self.root / path.lstrip("/")
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)

    def read_files(self) -> dict[Path, bytes]:
        paths = [*self.root.glob("etc/**/*"), *self.root.glob("proc/**/*")]
        return {path: path.read_bytes() for path in paths if path.is_file()}

    def execute(self, program: str, *arguments: str) -> CompletedProcess[str]:
        if program == "systemctl":
            return self.run_systemctl(arguments[0], arguments[-1])
        if program == "dpkg-query":
            return complete(self.version)
        assert program == "rocinante"
        output, errors = (TextIOWrapper(BytesIO(), write_through=True) for _ in range(2))
        with redirect_stdout(output), redirect_stderr(errors):  # saves the start of a process
            status = run(list(arguments))
        return CompletedProcess((), status, output.buffer.getvalue().decode(), errors.buffer.getvalue().decode())

    def run_systemctl(self, action: str, unit: str) -> CompletedProcess[str]:
        if action == "daemon-reload":
            return complete()
        units = self.enabled if action in ("is-enabled", "enable", "disable") else self.active
        if action.startswith("is-"):
            return complete(status=unit not in units)
        (units.discard if action in ("stop", "disable") else units.add)(unit)
        if units is self.active:
            self.actions.append(f"{action} {unit}")
        return complete()
