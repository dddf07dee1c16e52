"""Prints the modules and names of the standard library that a source tree uses, and that this interpreter lacks."""

import ast
import sys
from collections.abc import Iterator
from pathlib import Path
from pkgutil import resolve_name


def list_used_names(source: str) -> Iterator[str]:
    nodes = list(ast.walk(ast.parse(source)))
    modules = {alias.name for node in nodes if isinstance(node, ast.Import) for alias in node.names}
    yield from modules
    for node in nodes:
        match node:
            case ast.ImportFrom(module=str(module), level=0):
                yield from (f"{module}.{alias.name}" for alias in node.names)
            case ast.Attribute(value=ast.Name(id=module)) if module in modules:
                yield f"{module}.{node.attr}"


if __name__ == "__main__":
    for path in Path(sys.argv[1]).rglob("*.py"):
        for name in set(list_used_names(path.read_text())):
            if name.partition(".")[0] in sys.stdlib_module_names:
                try:
                    resolve_name(name)
                except ImportError, AttributeError:
                    print(path, name)
