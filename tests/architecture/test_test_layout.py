"""Checks that shared test code is in helper modules, not in test modules or `conftest.py` files."""

from typing import Final

import pytest

from tests.architecture.source import ROOT, ImportedName, sources_of_tests

pytestmark = pytest.mark.slow

EXEMPT_MODULE: Final = "tests/integration/client/test_aio_parity.py"
"""The only exempt module. It imports the test modules of the blocking client to rerun them with the asyncio client."""


def is_from_test_module(imported: ImportedName) -> bool:
    """Returns whether the import names a `test_*.py` or `conftest.py` module, or something in one."""
    paths = (ROOT / f"{name.replace('.', '/')}.py" for name in (imported.module, imported.qualified_name))
    return any((path.name.startswith("test_") or path.name == "conftest.py") and path.is_file() for path in paths)


@pytest.mark.slow
def test_nothing_imports_test_modules_or_conftest() -> None:
    violations = [
        f"{source.relative_path}:{imported.line}: move {imported.qualified_name} to a helper module"
        for source in sources_of_tests()
        if source.relative_path != EXEMPT_MODULE
        for imported in source.imports
        if is_from_test_module(imported)
    ]
    assert violations == []


def test_exempt_module_still_imports_from_test_module() -> None:
    (source,) = (source for source in sources_of_tests() if source.relative_path == EXEMPT_MODULE)
    assert any(is_from_test_module(imported) for imported in source.imports)
