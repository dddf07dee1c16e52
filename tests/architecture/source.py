"""Parses the project's source files once and caches them for the architecture tests."""

import ast
import gc
import subprocess
from collections.abc import Iterable
from dataclasses import dataclass
from functools import cache, cached_property
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[2]
PACKAGE: Final = ROOT / "rocinante"
GENERATED: Final = PACKAGE / "pb"


@dataclass(frozen=True)
class ImportedName:
    """One imported name. `name` is the name that is imported from `module`, or empty for a plain `import`."""

    module: str
    name: str
    line: int
    typing_only: bool
    """Whether the import is inside `if TYPE_CHECKING:`."""

    @property
    def qualified_name(self) -> str:
        return f"{self.module}.{self.name}" if self.name else self.module


@dataclass(frozen=True)
class SourceFile:
    path: Path
    text: str
    tree: ast.Module

    @property
    def relative_path(self) -> str:
        return str(self.path.relative_to(ROOT))

    @property
    def module(self) -> str:
        parts = self.path.relative_to(ROOT).with_suffix("").parts
        return ".".join(parts[:-1] if parts[-1] == "__init__" else parts)

    @property
    def package(self) -> str:
        """The top-level package or module: `raft` for rocinante/raft/log.py, `limits` for rocinante/limits.py."""
        parts = self.module.split(".")
        return parts[1] if len(parts) > 1 else ""

    @cached_property
    def imports(self) -> list[ImportedName]:
        nodes = list(ast.walk(self.tree))
        type_checking_nodes = {
            id(child)
            for node in nodes
            if isinstance(node, ast.If) and getattr(node.test, "id", getattr(node.test, "attr", "")) == "TYPE_CHECKING"
            for statement in node.body
            for child in ast.walk(statement)
        }
        imports: list[ImportedName] = []
        for node in nodes:
            if isinstance(node, ast.Import):
                typing_only = id(node) in type_checking_nodes
                imports += [ImportedName(alias.name, "", node.lineno, typing_only) for alias in node.names]
            elif isinstance(node, ast.ImportFrom):
                typing_only = id(node) in type_checking_nodes
                module = node.module or ""
                if node.level:  # resolve a relative import
                    base = self.module.split(".") if self.path.name == "__init__.py" else self.module.split(".")[:-1]
                    module = ".".join([*base[: len(base) - node.level + 1], *([module] if module else [])])
                imports += [ImportedName(module, alias.name, node.lineno, typing_only) for alias in node.names]
        return imports


def _parse_files(paths: Iterable[Path]) -> list[SourceFile]:
    """Reads and parses source files. Garbage collection is disabled while parsing and the trees are then frozen,
    because scanning them would take longer than all checks."""
    gc.disable()
    try:
        texts = [(path, path.read_text()) for path in paths]
        return [SourceFile(path, text, ast.parse(text, str(path))) for path, text in texts]
    finally:
        gc.freeze()
        gc.enable()


@cache
def package_sources() -> list[SourceFile]:
    """Returns all source files of the package, except generated ones."""
    return _parse_files(path for path in sorted(PACKAGE.rglob("*.py")) if not path.is_relative_to(GENERATED))


@cache
def sources_of_tests() -> list[SourceFile]:
    """Returns all test source files, except programs that run in their own environments."""
    paths = sorted((ROOT / "tests").rglob("*.py"))
    return _parse_files(path for path in paths if "programs" not in path.relative_to(ROOT).parts)


@cache
def repository_files() -> list[Path]:
    """Returns the files that git tracks or would add, without ignored files. Outside a git clone, returns all files."""
    try:
        listing = subprocess.run(
            ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"],
            cwd=ROOT, capture_output=True, check=True,
        ).stdout.decode()  # fmt: skip
    except OSError, subprocess.CalledProcessError:
        return sorted(path for path in ROOT.rglob("*") if path.is_file() and ".venv" not in path.parts)
    paths = [ROOT / name for name in listing.split("\0") if name]
    return sorted(path for path in paths if path.is_file())
