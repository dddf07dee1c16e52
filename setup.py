"""Build steps that pyproject.toml cannot express: bundles the web UI (www/) so that an installed Rocinante can serve
it, and compiles the C extension (rocinante/native) where possible."""

from __future__ import annotations

import os
import runpy
import shutil
import sysconfig
from pathlib import Path

from setuptools import Extension, setup
from setuptools.command.build_py import build_py

HERE = Path(__file__).parent
WWW = HERE / "www"
DOCS = HERE / "docs"
EXTENSIONS = runpy.run_path(str(HERE / "packaging" / "extensions.py"))
NATIVE = Path("rocinante", "native")
COMPILE_MODE = os.environ.get("ROCINANTE_COMPILED", "")
"""`no` skips the C extension and `yes` requires it. With any other value, it is built only if it can be compiled."""


class BuildWithWebUi(build_py):
    """Copies the web UI (www/) to rocinante/www in the build, together with the docs, whose runbooks the UI displays.
    An editable install uses both from the source tree."""

    def run(self) -> None:
        super().run()
        if not self.editable_mode:
            shutil.copytree(WWW, self._web_ui_dir, dirs_exist_ok=True)
            for page in DOCS.rglob("*.md"):
                destination = self._web_ui_dir / "docs" / page.relative_to(DOCS)
                destination.parent.mkdir(parents=True, exist_ok=True)
                shutil.copy(page, destination)

    def get_outputs(self, include_bytecode: bool = True) -> list[str]:
        web_ui_files = [str(self._web_ui_dir / path.relative_to(WWW)) for path in WWW.rglob("*") if path.is_file()]
        doc_files = [str(self._web_ui_dir / "docs" / path.relative_to(DOCS)) for path in DOCS.rglob("*.md")]
        return [*super().get_outputs(include_bytecode), *web_ui_files, *doc_files]

    @property
    def _web_ui_dir(self) -> Path:
        return Path(self.build_lib) / "rocinante" / "www"


def define_extension() -> Extension:
    """Returns the definition of the C extension. It supports Python 3.11 and later, and the same compiler builds it
    reproducibly on any host."""
    version = runpy.run_path(str(HERE / NATIVE / "source_hash.py"))["hash_sources"](HERE / NATIVE)
    return Extension(
        "rocinante.native._compiled",
        sorted(str(NATIVE / path.name) for path in (HERE / NATIVE).glob("*.c")),
        depends=sorted(str(NATIVE / path.name) for path in (HERE / NATIVE).glob("*.h")),
        define_macros=[("Py_LIMITED_API", "0x030B0000"), ("SOURCES", f'"{version}"')],
        extra_compile_args=["-O3", "-g0", "-fvisibility=hidden"],
        extra_link_args=["-Wl,--strip-all"],
        py_limited_api=True,
        optional=COMPILE_MODE != "yes",
    )


def should_compile() -> bool:
    # free-threaded builds have no stable ABI, and the extension relies on the GIL.
    if sysconfig.get_config_var("Py_GIL_DISABLED"):
        if COMPILE_MODE == "yes":
            raise SystemExit("ROCINANTE_COMPILED is yes, but free-threaded Python cannot use the C extension")
        return False
    return COMPILE_MODE == "yes" or (COMPILE_MODE != "no" and EXTENSIONS["can_compile"]())


modules = [] if COMPILE_MODE == "native" else EXTENSIONS["define_extensions"]()
modules += [define_extension()] if should_compile() else []
setup(
    cmdclass={"build_py": BuildWithWebUi, "build_ext": EXTENSIONS["BuildWithCython"]},
    ext_modules=modules,
    options={"bdist_wheel": {"py_limited_api": "cp311"}} if modules else {},
)
