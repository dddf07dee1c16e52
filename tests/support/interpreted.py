"""Makes this process import the modules of `rocinante/compiled.py` from their source files."""

import os
import sys
from importlib.machinery import ModuleSpec
from importlib.util import spec_from_file_location
from typing import Final

from rocinante.compiled import COMPILED_MODULES
from tests.support.tools import ROOT

ENV_VAR: Final = "ROCINANTE_TEST_INTERPRETED"


class _SourceFinder:
    @staticmethod
    def find_spec(name: str, *_: object) -> ModuleSpec | None:
        if name not in COMPILED_MODULES:
            return None
        return spec_from_file_location(name, ROOT / f"{name.replace('.', '/')}.py")


def import_from_source() -> None:
    imported = sys.modules.keys() & COMPILED_MODULES
    assert not imported, f"already imported: {imported}"
    os.environ[ENV_VAR] = "1"
    sys.meta_path.insert(0, _SourceFinder)
