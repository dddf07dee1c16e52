"""Checks that the thread table in docs/internals/threads.md matches the names of a node's threads."""

import ast
import re

import pytest

from tests.architecture.source import ROOT, SourceFile, package_sources

pytestmark = pytest.mark.slow

DOCUMENT = ROOT / "docs" / "internals" / "threads.md"


def find_thread_names(source: SourceFile) -> set[str]:
    """Returns the names of all threads and named tasks that a source file creates. Parts that are filled in at run time
    appear as `<>`."""
    names = set()
    for node in ast.walk(source.tree):
        if not isinstance(node, ast.Call):
            continue
        keywords = {keyword.arg: keyword.value for keyword in node.keywords}
        function = ast.unparse(node.func)
        name = keywords.get("thread_name") or keywords.get("thread_name_prefix")
        if function in {"Thread", "threading.Thread"}:
            name = keywords.get("name")
            assert name is not None, f"{source.relative_path}:{node.lineno}: thread has no name"
        elif function.endswith(".create_task"):
            name = keywords.get("name")
        if name is not None and not isinstance(name, ast.Attribute | ast.Name):  # a variable is named where it is set
            names.add(_to_name_pattern(name))
    return names


def _to_name_pattern(name: ast.expr) -> str:
    if isinstance(name, ast.Constant):
        return str(name.value)
    assert isinstance(name, ast.JoinedStr), (
        f"a thread name must be a string literal or an f-string, got {ast.unparse(name)}"
    )
    parts = [str(part.value) if isinstance(part, ast.Constant) else "<>" for part in name.values]
    return "".join(parts)


def read_documented_thread_names() -> set[str]:
    """Returns the names in the first column of the table under the "Threads" heading, such as `driver` and
    `append-<peer>`."""
    text = DOCUMENT.read_text()
    match = re.search(r"^#+ Threads of a node\n(.*?)(?=^#+ |\Z)", text, re.M | re.S)
    assert match, "docs/internals/threads.md has no section about threads"
    cells = [line.split("|")[1] for line in match[1].splitlines() if line.startswith("|")]
    return {name for cell in cells for name in re.findall(r"`([^`]+)`", cell)}


def test_documented_thread_names_match_code() -> None:
    """Searching the whole package also checks that the threads of clients and agents have names."""
    documented = {re.sub(r"<[^>]*>", "<>", name) for name in read_documented_thread_names()}
    in_package, in_server = set(), set()
    for source in package_sources():
        names = find_thread_names(source)
        if "<>-<>" in names:  # f"{kind}-{peer.name}"
            names = names - {"<>-<>"} | {"append-<>", "heartbeat-<>"}
        in_package |= names
        if source.path.is_relative_to(ROOT / "rocinante" / "server"):
            in_server |= names
    assert "driver" in in_server
    assert in_server - documented == set()
    assert documented - in_package == set()
