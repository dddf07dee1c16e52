"""Build steps that pyproject.toml cannot express: bundles the web UI (www/) so that an installed Rocinante can serve
it, and compiles the C extension (rocinante/native) where possible."""

from __future__ import annotations

import os
import runpy
import shlex
import shutil
import sysconfig
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext
from setuptools.command.build_py import build_py

HERE = Path(__file__).parent
WWW = HERE / "www"
DOCS = HERE / "docs"
NATIVE = Path("rocinante", "native")
WANTED = os.environ.get("ROCINANTE_COMPILED", "")
"""`no` skips the C extension and `yes` requires it. With any other value, it is built only if it can be compiled."""


class BuildWithPage(build_py):
    """Copies the web UI (www/) to rocinante/www in the build, together with the docs, whose runbooks the UI displays.
    An editable install uses both from the source tree."""

    def run(self) -> None:
        super().run()
        if not self.editable_mode:
            shutil.copytree(WWW, self._target, dirs_exist_ok=True)
            for page in DOCS.rglob("*.md"):
                copy = self._target / "docs" / page.relative_to(DOCS)
                copy.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(page, copy)

    def get_outputs(self, include_bytecode: bool = True) -> list[str]:
        page = [str(self._target / path.relative_to(WWW)) for path in WWW.rglob("*") if path.is_file()]
        manual = [str(self._target / "docs" / path.relative_to(DOCS)) for path in DOCS.rglob("*.md")]
        return [*super().get_outputs(include_bytecode), *page, *manual]

    @property
    def _target(self) -> Path:
        return Path(self.build_lib) / "rocinante" / "www"


class BuildForAnyHost(build_ext):
    """Builds extensions without the -rpath flags that a Python installed under a custom prefix adds to every module."""

    def build_extensions(self) -> None:
        linker = self.compiler.linker_so
        self.compiler.linker_so = [word for word in linker if not word.startswith("-Wl,-rpath")]
        super().build_extensions()


def can_compile() -> bool:
    compiler = shlex.split(os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc")[0]
    return shutil.which(compiler) is not None and Path(sysconfig.get_path("include"), "Python.h").exists()


def compiled() -> Extension:
    """Returns the definition of the C extension. It supports Python 3.11 and later, and the same compiler builds it
    reproducibly on any host."""
    version = runpy.run_path(str(HERE / NATIVE / "source_hash.py"))["version_of"](HERE / NATIVE)
    return Extension(
        "rocinante.native._compiled",
        sorted(str(NATIVE / path.name) for path in (HERE / NATIVE).glob("*.c")),
        depends=sorted(str(NATIVE / path.name) for path in (HERE / NATIVE).glob("*.h")),
        define_macros=[("Py_LIMITED_API", "0x030B0000"), ("SOURCES", f'"{version}"')],
        extra_compile_args=["-O3", "-g0", "-fvisibility=hidden"],
        extra_link_args=["-Wl,--strip-all"],
        py_limited_api=True,
        optional=WANTED != "yes",
    )


def should_compile() -> bool:
    if sysconfig.get_config_var("Py_GIL_DISABLED"):  # free-threaded builds have no stable ABI, and the extension relies on the GIL
        if WANTED == "yes":
            raise SystemExit("ROCINANTE_COMPILED is yes, but free-threaded Python cannot use the C extension")
        return False
    return WANTED == "yes" or (WANTED != "no" and can_compile())


is_compiled = should_compile()
setup(
    cmdclass={"build_py": BuildWithPage, "build_ext": BuildForAnyHost},
    ext_modules=[compiled()] if is_compiled else [],
    options={"bdist_wheel": {"py_limited_api": "cp311"}} if is_compiled else {},
)
