"""Checks that the thread table in docs/internals/decisions.md matches the thread names in the code."""

from __future__ import annotations

import ast
import re

from tests.architecture.source import ROOT, Source, sources

DOCUMENT = ROOT / "docs" / "internals" / "threads.md"


def names_in_code(source: Source) -> set[str]:
    """Returns the names of all threads and named tasks that a source file creates. Parts that are filled in at run time
    appear as `<>`."""
    found = set()
    for node in ast.walk(source.tree):
        if not isinstance(node, ast.Call):
            continue
        given = {keyword.arg: keyword.value for keyword in node.keywords}
        function = ast.unparse(node.func)
        name = given.get("thread_name") or given.get("thread_name_prefix")
        if function in {"Thread", "threading.Thread"}:
            name = given.get("name")
            assert name is not None, f"{source.relative}:{node.lineno}: thread has no name"
        elif function.endswith(".create_task"):
            name = given.get("name")
        if name is not None and not isinstance(name, ast.Attribute):  # an attribute is named where it is set
            found.add(_pattern(name))
    return found


def _pattern(name: ast.expr) -> str:
    if isinstance(name, ast.Constant):
        return str(name.value)
    assert isinstance(name, ast.JoinedStr), f"a thread name must be a string literal or an f-string, got {ast.unparse(name)}"
    parts = [str(part.value) if isinstance(part, ast.Constant) else "<>" for part in name.values]
    return "".join(parts)


def names_in_document() -> set[str]:
    """Returns the names in the first column of the table under the "Threads" heading, such as `driver` and
    `append-<peer>`."""
    text = DOCUMENT.read_text()
    match = re.search(r"^#+ Threads of a node\n(.*?)(?=^#+ |\Z)", text, re.M | re.S)
    assert match, "docs/internals/threads.md has no section about threads"
    cells = [line.split("|")[1] for line in match[1].splitlines() if line.startswith("|")]
    return {name for cell in cells for name in re.findall(r"`([^`]+)`", cell)}


def test_the_table_of_threads_is_true() -> None:
    documented = {re.sub(r"<[^>]*>", "<>", name) for name in names_in_document()}
    in_code = {name for source in sources() for name in names_in_code(source)}
    expanded = set()
    for name in in_code:  # expand f"{kind}-{peer.name}" to append-… and heartbeat-…
        if name == "<>-<>":
            expanded |= {each for each in documented if each in {"append-<>", "heartbeat-<>"}}
        else:
            expanded.add(name)
    assert documented == expanded
