"""Compiles the modules that rocinante/compiled.py lists, with Cython, for the Python that runs it.

The setup.py of each distribution uses `define_extensions` and `BuildWithCython`. Run as a script, as `make` does, it
brings the compiled modules in the source tree up to date. With `--can-compile`, it only tests the compiler."""

import ast
import os
import runpy
import shlex
import subprocess
import sys
import sysconfig
import tempfile
from pathlib import Path
from typing import Final

from setuptools import Distribution, Extension
from setuptools.command.build_ext import build_ext
from setuptools.errors import CompileError

ROOT: Final = Path(__file__).resolve().parents[1]
SOURCES: Final = runpy.run_path(str(ROOT / "packaging" / "compiled_sources.py"))["CompiledSources"](ROOT)
MODULES: Final[tuple[str, ...]] = SOURCES.modules
DIRECTIVES: Final = (
    # An index that is out of range or negative raises IndexError. So does any index of an attribute that has no view
    # yet, because its length is 0.
    "boundscheck=True",
    "wraparound=False",
    "initializedcheck=False",
    # Annotations have no effect, as in Python. C types come from the .pxd files, and from the values of variables.
    "annotation_typing=False",
    "infer_types=True",
    "show_performance_hints=False",
)
SYNTAX_VERSION: Final = (3, 13)
"""The newest syntax that Cython understands. It takes 3.14's `except A, B:` for `except A as B:`, without a warning."""
_INLINE_WARNING: Final = "Declarations should not be declared inline"
"""Cython inlines them nevertheless, and a function in a .py file has no other way to ask for that."""


def can_compile() -> bool:
    """Returns whether a C compiler finds Python's headers. The compiled modules rely on the GIL."""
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
            [os.path.relpath(SOURCES.locate(module))],
            # A view is a struct of 208 bytes. Each call that is not inlined copies it, which can double the time.
            define_macros=[("CYTHON_INLINE", "inline __attribute__((always_inline))")],
            extra_compile_args=["-O3", "-g0", "-Wno-unused"],
            extra_link_args=["-s"],
        )
        for module in modules
    ]


def translate(source: Path, output: Path) -> None:
    """Translates a module to C, and appends its fingerprint. `source` is relative to the root of the tree."""
    try:
        ast.parse((ROOT / source).read_bytes(), source, feature_version=SYNTAX_VERSION)
    except SyntaxError as error:
        raise CompileError(f"{error}. Cython needs the syntax of Python 3.{SYNTAX_VERSION[1]}.") from None
    fingerprint = SOURCES.compute_fingerprint(".".join(source.with_suffix("").parts))
    with tempfile.TemporaryDirectory(prefix="rocinante-constants-") as constants:
        for module, text in SOURCES.constants.items():
            path = Path(constants, *module.split(".")).with_suffix(".pxd")
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(text)
        cython = [sys.executable, "-m", "cython", "-3", "--directive", ",".join(DIRECTIVES), "--include-dir", constants]
        command = [*cython, "--output-file", str(output.resolve()), str(source)]
        result = subprocess.run(command, cwd=ROOT, stderr=subprocess.PIPE, text=True, check=False)
    sys.stderr.writelines(line for line in result.stderr.splitlines(keepends=True) if _INLINE_WARNING not in line)
    if result.returncode:
        raise CompileError(f"Cython cannot translate {source}")
    with output.open("a") as file:
        file.write(f'const char rocinante_fingerprint[] = "{fingerprint}";\n')


class BuildWithCython(build_ext):
    """Translates each module to C and compiles it. An editable install compiles nothing, because only `make` notices
    that a source file has changed."""

    def run(self) -> None:
        self.parallel = os.cpu_count()
        self.force = True  # otherwise, a module in build/ would be reused whenever it is newer than its source
        if self.editable_mode:
            self.extensions = []
        super().run()

    def build_extensions(self) -> None:
        # A Python that is installed under a custom prefix would add its own library path to every module.
        self.compiler.linker_so = [flag for flag in self.compiler.linker_so if not flag.startswith("-Wl,-rpath")]
        super().build_extensions()

    def build_extension(self, ext: Extension) -> None:
        source = Path(next(iter(ext.sources))).resolve().relative_to(ROOT)
        if source.suffix == ".py":
            translated = Path(self.build_temp, f"{ext.name}.c")
            translated.parent.mkdir(parents=True, exist_ok=True)
            translate(source, translated)
            ext.sources = [str(translated)]
        super().build_extension(ext)


def update_source_tree() -> None:
    """Deletes each compiled module that is outdated or no longer listed, and compiles those that are missing."""
    for path in SOURCES.find_outdated():
        path.unlink()
    suffix = sysconfig.get_config_var("EXT_SUFFIX")
    missing = tuple(module for module in MODULES if not SOURCES.locate(module, suffix).exists())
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


if __name__ == "__main__":
    if sys.argv[1:] == ["--can-compile"]:
        sys.exit(not can_compile())
    os.chdir(ROOT)
    update_source_tree()
