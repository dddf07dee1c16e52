"""Finds the modules that a running process imports after a package upgrade has replaced its files."""

from pathlib import Path
from typing import Final

_HOOK: Final = """
import os, sys

def record_import(event, arguments, report=os.path.join(os.path.dirname(__file__), "report")):
    if event == "import" and os.path.exists(report):
        with open(report, "ab") as file:
            file.write(arguments[0].encode() + b"\\n")

sys.addaudithook(record_import)
"""


class LateImports:
    """Records the imports of the processes that have `environment`, from `begin` on."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        (directory / "sitecustomize.py").write_text(_HOOK)
        self.environment = {"PYTHONPATH": str(directory)}
        self._report = directory / "report"

    def begin(self) -> None:
        self._report.touch()

    def read(self) -> list[str]:
        return self._report.read_text().split()
