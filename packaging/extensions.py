"""Compiles the modules that rocinante/compiled.py lists, with Cython, for the stable ABI of Python 3.11 and later.

The setup.py of each distribution uses `define_extensions` and `BuildWithCython`. Run as a script, as `make` does, it
brings the compiled modules in the source tree up to date. With `--can-compile`, it only tests the compiler."""

import hashlib
import os
import runpy
import shlex
import subprocess
import sys
import sysconfig
import tempfile
from importlib.metadata import version
from pathlib import Path
from typing import Final

from setuptools import Distribution, Extension
from setuptools.command.build_ext import build_ext

ROOT: Final = Path(__file__).resolve().parents[1]
MODULES: Final[tuple[str, ...]] = runpy.run_path(str(ROOT / "rocinante" / "compiled.py"))["COMPILED_MODULES"]
SUFFIX: Final = ".abi3.so"
STAMPS: Final = ROOT / ".deps" / "compiled"
"""Holds a hash of the inputs of each compiled module in the source tree."""
DIRECTIVES: Final = (
    "boundscheck=True,wraparound=False,initializedcheck=False,infer_types=True,show_performance_hints=False"
)
"""An index that is out of range or negative raises IndexError. So does any index of an attribute that has no view yet,
because its length is 0."""


def locate(module: str, suffix: str = ".py") -> Path:
    return ROOT / (module.replace(".", "/") + suffix)


def can_compile() -> bool:
    """Returns whether a C compiler finds Python's headers. Free-threaded Python has no stable ABI to compile for."""
    if sysconfig.get_config_var("Py_GIL_DISABLED"):
        return False
    compiler = shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc")
    command = [*compiler, "-E", "-I", sysconfig.get_path("include"), "-"]
    try:
        return not subprocess.run(command, input=b"#include <Python.h>", capture_output=True, check=False).returncode
    except OSError:
        return False


def define_extensions(modules: tuple[str, ...] = MODULES, prefix: str = "") -> list[Extension]:
    """Returns the extensions for these modules, or none without a compiler. `prefix` precedes their names."""
    if not can_compile():
        return []
    return [
        Extension(
            prefix + module,
            [os.path.relpath(locate(module))],
            define_macros=[("Py_LIMITED_API", "0x030B0000")],
            extra_compile_args=["-O3", "-g0", "-Wno-unused"],
            extra_link_args=["-s"],
            py_limited_api=True,
        )
        for module in modules
    ]


class BuildWithCython(build_ext):
    """Translates each module to C and compiles it. An editable install compiles nothing, because only `make` notices
    that a source file has changed."""

    def run(self) -> None:
        self.parallel = os.cpu_count()
        self.force = True  # otherwise, a module in build/ would be reused whenever it is newer than its source
        if self.editable_mode:
            self.extensions = []
        super().run()

    def get_ext_filename(self, fullname: str) -> str:
        # Python 3.15 would add the platform to the suffix, and earlier versions do not import such a file.
        return fullname.replace(".", "/") + SUFFIX

    def build_extensions(self) -> None:
        # A Python that is installed under a custom prefix would add its own library path to every module.
        self.compiler.linker_so = [flag for flag in self.compiler.linker_so if not flag.startswith("-Wl,-rpath")]
        super().build_extensions()

    def build_extension(self, ext: Extension) -> None:
        source = Path(next(iter(ext.sources))).resolve().relative_to(ROOT)
        if source.suffix == ".py":
            translated = Path(self.build_temp, f"{ext.name}.c")
            translated.parent.mkdir(parents=True, exist_ok=True)
            cython = [sys.executable, "-m", "cython", "-3", "--directive", DIRECTIVES]
            subprocess.run([*cython, "--output-file", translated.resolve(), source], cwd=ROOT, check=True)
            ext.sources = [str(translated)]
        super().build_extension(ext)


def hash_inputs(module: str) -> str:
    inputs = locate(module).read_bytes() + Path(__file__).read_bytes() + version("cython").encode()
    return hashlib.sha256(inputs).hexdigest()


def update_source_tree() -> None:
    """Deletes each compiled module that is outdated or no longer listed, and compiles those that are missing."""
    STAMPS.mkdir(parents=True, exist_ok=True)
    hashes = {module: hash_inputs(module) for module in MODULES}
    stamps = {path.name: path.read_text() for path in STAMPS.iterdir()}
    current = {locate(module, SUFFIX) for module in MODULES if stamps.get(module) == hashes[module]}
    for path in set((ROOT / "rocinante").rglob(f"*{SUFFIX}")) - current:
        path.unlink()
    missing = tuple(module for module in MODULES if not locate(module, SUFFIX).exists())
    if not missing:
        return
    if not (extensions := define_extensions(missing)):
        print("found no C compiler or no Python.h, so some modules will run interpreted", file=sys.stderr)
        return
    print(f"compiling {', '.join(missing)}", file=sys.stderr)
    with tempfile.TemporaryDirectory(prefix="rocinante-build-") as directory:
        command = BuildWithCython(Distribution({"ext_modules": extensions, "packages": []}))
        command.inplace = True
        command.build_lib = command.build_temp = directory
        command.ensure_finalized()
        command.run()
    for module in missing:
        (STAMPS / module).write_text(hashes[module])


if __name__ == "__main__":
    if sys.argv[1:] == ["--can-compile"]:
        sys.exit(not can_compile())
    os.chdir(ROOT)
    update_source_tree()
