"""Build steps that pyproject.toml cannot express: bundles the web UI (www/) so that an installed Rocinante can serve
it, and compiles the modules of rocinante/compiled.py where possible."""

import runpy
import shutil
from pathlib import Path

from setuptools import setup
from setuptools.command.build_py import build_py

HERE = Path(__file__).parent
WWW = HERE / "www"
DOCS = HERE / "docs"
EXTENSIONS = runpy.run_path(str(HERE / "packaging" / "extensions.py"))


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


setup(
    cmdclass={"build_py": BuildWithWebUi, "build_ext": EXTENSIONS["BuildWithCython"]},
    ext_modules=EXTENSIONS["define_extensions"](),
)
