"""Determines what each module of rocinante/compiled.py is built from, and which built modules are outdated.

Every built module contains a fingerprint of its sources. File times would not do, because `git` and `rsync` set them
freely. This file is separate from extensions.py so that a test run can use it without loading setuptools."""

import hashlib
import runpy
from importlib.metadata import version
from pathlib import Path
from typing import Final

_C_INT_MAX: Final = 2**31 - 1


class CompiledSources:
    """The sources in the tree at `root`, as they are when the object is created."""

    def __init__(self, root: Path) -> None:
        self.root = root
        listed = runpy.run_path(str(self.locate("rocinante.compiled")))
        self.modules: tuple[str, ...] = listed["COMPILED_MODULES"]
        self.constants = {module: self._declare_constants(module) for module in listed["LAYOUT_MODULES"]}
        """The text of a .pxd file for each layout module."""

    def locate(self, module: str, suffix: str = ".py") -> Path:
        return self.root / (module.replace(".", "/") + suffix)

    def _declare_constants(self, module: str) -> str:
        """Declares each integer with its value as its C name, so that the C compiler sees a literal."""
        lines = ["cdef extern from *:"]
        for name, value in runpy.run_path(str(self.locate(module))).items():
            if type(value) is not int:
                continue
            if not 0 <= value < 2**64:
                raise ValueError(f"{module}.{name} is not an unsigned 64-bit integer")
            c_type, suffix = ("int", "") if value <= _C_INT_MAX else ("unsigned long long", "ULL")
            lines.append(f'    const {c_type} {name} "{value}{suffix}"')
        return "\n".join(lines) + "\n"

    def compute_fingerprint(self, module: str) -> str:
        """Hashes the module's two files, and what all modules share: constants, other .pxd files and the build."""
        others = {self.locate(other, ".pxd") for other in self.modules if other != module}
        declarations = sorted(set((self.root / "rocinante").rglob("*.pxd")) - others)
        scripts = [self.root / "packaging" / name for name in ("compiled_sources.py", "extensions.py")]
        contents = [path.read_bytes() for path in (self.locate(module), *declarations, *scripts)]
        return hashlib.sha256(repr((contents, self.constants, version("cython"))).encode()).hexdigest()

    def find_outdated(self) -> list[Path]:
        """Returns the built modules in the tree that were built from other sources, or are no longer listed."""
        outdated = []
        for path in sorted((self.root / "rocinante").rglob("*.so")):
            module = ".".join(path.relative_to(self.root).parts).removesuffix(path.name) + path.name.partition(".")[0]
            if module not in self.modules or self.compute_fingerprint(module).encode() not in path.read_bytes():
                outdated.append(path)
        return outdated
