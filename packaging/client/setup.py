"""Builds the client from the files of the whole software, into a directory of its own (rocinante.py says why)."""

import runpy
from pathlib import Path

from setuptools import find_packages, setup
from setuptools.command.build_py import build_py

PLACE = "_rocinante_client"
PARTS = ("backends", "client", "flows", "formats", "net", "pb", "ratelimit", "stick_tables", "tables")


class BuildWithPath(build_py):
    """Adds a path file, by which type checkers find the package."""

    def run(self) -> None:
        super().run()
        self._path.write_text(f"{PLACE}\n")

    def get_outputs(self, include_bytecode: bool = True) -> list[str]:
        return [*super().get_outputs(include_bytecode), str(self._path)]

    @property
    def _path(self) -> Path:
        return Path(self.build_lib) / "rocinante-client.pth"


found = find_packages("../..", include=["rocinante", *(f"rocinante.{part}*" for part in PARTS)])
extensions = runpy.run_path("../extensions.py")
compiled = tuple(module for module in extensions["MODULES"] if module.rpartition(".")[0] in found)
modules = extensions["define_extensions"](compiled, f"{PLACE}.")
setup(
    version=runpy.run_path("../../rocinante/version.py")["__version__"],
    cmdclass={"build_py": BuildWithPath, "build_ext": extensions["BuildWithCython"]},
    ext_modules=modules,
    package_dir={"": ".", PLACE: "../.."},
    packages=[f"{PLACE}.{name}" for name in found],
    py_modules=["rocinante"],
)
